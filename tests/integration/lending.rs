//! A holder lends the failover lock to what it runs.

use crate::support;

use std::{sync::Arc, time::Duration};

use pgcm::{
    exit::Exit,
    model::attempt::{Attempt, LOCK},
    operation::options::OperationOptions,
    store::{
        Store,
        lock::{Acquired, Lock, LockOptions, token},
    },
};
use support::{
    NEVER,
    etcd::start_etcd,
    eventually,
    failover::{options, run, start},
    fake_cluster::Fault,
    pgcm::Pgcm,
};

/// A lock that may borrow from `lender`, and the ID of its own attempt.
fn lock(etcd: &Arc<Store>, holder: &str, lender: Option<&str>) -> (Lock, String) {
    let attempt = Attempt::new(holder, "with-lock: sh", "running");
    let options = LockOptions { lease: NEVER, poll: Duration::from_millis(20) };
    let lock = Lock::new(etcd.clone(), attempt.clone(), options);
    (lock.borrowing(lender.map(str::to_owned)), attempt.id)
}

async fn take(lock: &Lock) -> Option<i64> {
    match lock.acquire(Duration::ZERO).await.unwrap() {
        Acquired::Held { token, .. } => Some(token),
        Acquired::HeldElsewhere(_) => None,
    }
}

#[tokio::test]
async fn failovers_borrow_the_lock_one_after_the_other_and_nobody_else_gets_it() {
    let (_process, etcd, cluster) = start().await;
    let (outer, id) = lock(&etcd, "outer", None);
    take(&outer).await.unwrap();
    let before = etcd.get(LOCK).await.unwrap().unwrap();
    let borrowing = |name| OperationOptions { lender: Some(id.clone()), ..options(name) };
    for lender in [None, Some("another".to_owned())] {
        assert_eq!(
            run(&etcd, OperationOptions { lender, ..options("stranger") }).await.exit,
            Exit::Locked
        );
    }
    assert_eq!(
        run(&etcd, OperationOptions { dry_run: true, ..borrowing("dry") }).await.exit,
        Exit::Done
    );

    cluster.fault("prepare", Fault::Waits);
    let meanwhile = async {
        cluster.is_called("pg01/supervise prepare", 1).await;
        let lent = etcd.get(LOCK).await.unwrap().unwrap();
        assert_eq!([&before, &lent].map(pgcm::store::lock::was_lent), [false, true]);
        assert_eq!(run(&etcd, borrowing("at the same time")).await.exit, Exit::Locked);
        cluster.heal();
    };
    let (report, ()) = tokio::join!(run(&etcd, borrowing("one")), meanwhile);
    assert_eq!((report.exit, cluster.primary().as_str()), (Exit::Done, "pg02"), "{report}");
    let report = run(&etcd, borrowing("two")).await;
    assert_eq!((report.exit, cluster.primary().as_str()), (Exit::Done, "pg01"), "{report}");

    let after = etcd.get(LOCK).await.unwrap().unwrap();
    assert_eq!((after.lease, after.create_revision), (before.lease, before.create_revision));
    assert_eq!(serde_json::from_str::<Attempt>(&after.value).unwrap().id, id);
    assert!(!outer.is_lost());
    outer.release().await.unwrap();
    assert!(etcd.get(LOCK).await.unwrap().is_none());
}

#[tokio::test]
async fn a_lent_lock_ends_with_its_borrower_and_outlives_its_lender() {
    let server = start_etcd().await;
    let etcd = server.client();
    let (outer, id) = lock(&etcd, "outer", None);
    let lent = take(&outer).await.unwrap();
    let (inner, _) = lock(&etcd, "inner", Some(&id));
    let seen = async || token(&etcd.get(LOCK).await.unwrap().unwrap());
    let first = take(&inner).await.unwrap();
    inner.update("pause", 1).await.unwrap();
    assert!(first > lent && first == seen().await, "agents read the token that the borrower sends");
    assert!(outer.update("running", 0).await.is_err() && !outer.is_lost(), "it is lent");
    inner.release().await.unwrap();
    let returned = seen().await;
    let (inner, _) = lock(&etcd, "next", Some(&id));
    assert!(
        first < returned && returned <= take(&inner).await.unwrap(),
        "each holder fences those before it"
    );
    outer.release().await.unwrap();
    inner.update("pause", 1).await.expect("it still has the lock");
    inner.release().await.unwrap();
    assert!(etcd.get(LOCK).await.unwrap().is_none());

    let (outer, id) = lock(&etcd, "second", None);
    take(&outer).await.unwrap();
    let lenders = etcd.get(LOCK).await.unwrap().unwrap().lease.unwrap();
    let (inner, _) = lock(&etcd, "killed", Some(&id));
    take(&inner).await.unwrap();
    let borrowers = etcd.get(LOCK).await.unwrap().unwrap().lease.unwrap();
    assert_ne!(borrowers, lenders);
    drop(inner);
    // As if it had expired.
    etcd.backend().revoke(borrowers).await.unwrap();
    eventually("the lock is free", async || etcd.get(LOCK).await.unwrap().is_none()).await;
    assert!(outer.update("running", 0).await.is_err() && outer.is_lost());
}

#[tokio::test]
async fn the_command_of_with_lock_can_borrow_and_others_cannot() {
    let server = start_etcd().await;
    let pgcm = Pgcm::new(&server);
    let inner = format!(
        "{} --config-file {}",
        env!("CARGO_BIN_EXE_pgcm"),
        pgcm.path("config.toml").display()
    );
    for (script, expected) in [
        (format!("{inner} with-lock -- true && {inner} with-lock -- sh -c 'exit 42'"), 42),
        (format!("env -u PGCM_LOCK {inner} with-lock -- true"), 5),
        // It gets as far as the checks, which find no cluster.
        (format!("{inner} failover"), 4),
    ] {
        let (status, stdout, stderr) = pgcm.run(&["with-lock", "--", "sh", "-c", &script]);
        assert_eq!(status, expected, "{script}: {stdout}{stderr}");
    }
    assert!(server.client().get(LOCK).await.unwrap().is_none());
}

#[tokio::test]
async fn a_lender_that_acts_again_fences_its_borrower() {
    let server = start_etcd().await;
    let etcd = server.client();
    let (outer, id) = lock(&etcd, "outer", None);
    take(&outer).await.unwrap();
    for _ in 0..2 {
        let (inner, _) = lock(&etcd, "inner", Some(&id));
        let borrowed = take(&inner).await.unwrap();
        inner.release().await.unwrap();
        for step in ["one", "two"] {
            outer.update(step, 0).await.unwrap();
            let seen = token(&etcd.get(LOCK).await.unwrap().unwrap());
            assert!(seen > borrowed && seen == outer.fencing_token(), "{seen} after {borrowed}");
        }
    }
}
