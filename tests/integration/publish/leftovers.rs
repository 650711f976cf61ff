//! What a supervise does when a failover has lost the lock: it refuses its requests, and removes its constraint.

use super::*;
use crate::support::etcd::put;

#[tokio::test]
async fn whoever_has_lost_the_lock_is_refused_soon() {
    let stage = stage().await;
    stage.put("/failover", "{}").await;
    let lock = stage.etcd.get("/failover").await.unwrap().unwrap();
    let token = pgcm::store::lock::token(&lock);
    let older_is_refused = || async { stage.gate.lock().admit(token - 1).is_err() };
    eventually("the token is seen", older_is_refused).await;
    stage.gate.lock().admit(token).expect("it holds the lock");
    let gone = pgcm::store::Expect::CreateRevision(lock.create_revision);
    stage.etcd.delete_if("/failover", gone).await.unwrap();
    let is_refused = || async { stage.gate.lock().admit(token).is_err() };
    eventually("nobody has it", is_refused).await;
    stage.gate.lock().admit_resume(token).expect("nobody else has begun");
}

#[tokio::test]
async fn an_expired_constraint_of_ours_is_removed_but_not_during_a_failover() {
    let server = start_etcd().await;
    put(&server.client(), "/failover", "{}").await;
    let stage = stage_with(server, POLL).await;
    let old = "<rsc_location id=\"pgcm-move-msPostgresql\" rsc=\"msPostgresql\"><rule id=\"r\">\
               <date_expression id=\"d\" operation=\"lt\" end=\"2020-01-01T00:00:00Z\"/></rule></rsc_location>";
    stage.scene.set(|world| world.constraints = vec![old.to_owned()]);
    stage.published().await;
    assert_eq!(stage.scene.calls("--delete"), 0);
    let lock = stage.etcd.get("/failover").await.unwrap().unwrap();
    let mine = pgcm::store::Expect::CreateRevision(lock.create_revision);
    stage.etcd.delete_if("/failover", mine).await.unwrap();
    let gone = || async { stage.scene.0.lock().unwrap().constraints.is_empty() };
    eventually("the leftover is removed", gone).await;
}

/// pgcm's constraint, which counts until that year.
fn until(year: u32) -> String {
    format!(
        "<rsc_location id=\"pgcm-move-msPostgresql\" rsc=\"msPostgresql\"><rule id=\"r\">\
         <date_expression id=\"d\" operation=\"lt\" end=\"{year}-01-01T00:00:00Z\"/></rule>\
         </rsc_location>"
    )
}

#[tokio::test]
async fn a_constraint_stays_while_the_role_would_leave_without_it() {
    let stage = published_stage().await;
    // The old primary's score, which the first monitor of the new one has not lowered yet.
    let (own, other) = HEALTHY.split_once("<node_attributes>").expect("attributes");
    let scores = other.replace("\"100\"", "\"1000\"");
    assert_ne!(scores, other);
    let contested = format!("{own}<node_attributes>{scores}");
    stage.scene.set(|world| {
        world.crm_mon = (0, contested);
        world.constraints = vec![until(2200)];
    });
    stage.put("/failover", "{}").await;
    let lock = stage.etcd.get("/failover").await.unwrap().unwrap();
    let token = pgcm::store::lock::token(&lock);
    let is_seen = || async { stage.gate.lock().admit(token - 1).is_err() };
    eventually("the lock is seen", is_seen).await;
    let mine = pgcm::store::Expect::CreateRevision(lock.create_revision);
    stage.etcd.delete_if("/failover", mine).await.unwrap();
    // Longer than it takes to be taken for nobody's.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert_eq!(stage.scene.calls("--delete"), 0, "Pacemaker would move the role back");
    stage.scene.set(|world| world.crm_mon = (0, HEALTHY.to_owned()));
    let gone = || async { stage.scene.0.lock().unwrap().constraints.is_empty() };
    eventually("the leftover is removed", gone).await;
}

#[tokio::test]
async fn a_constraint_is_removed_soon_after_its_failover_has_lost_the_lock_but_no_other() {
    let stage = published_stage().await;
    stage.put("/failover", "{}").await;
    stage.scene.set(|world| world.constraints = vec![until(2200)]);
    // Longer than it takes to be taken for nobody's.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert_eq!(stage.scene.calls("--delete"), 0, "its failover lives");
    let lock = stage.etcd.get("/failover").await.unwrap().unwrap();
    let mine = pgcm::store::Expect::CreateRevision(lock.create_revision);
    let freed = Instant::now();
    stage.etcd.delete_if("/failover", mine).await.unwrap();
    tokio::time::sleep(SECOND / 2).await;
    // Another failover was quick: this one is not the one that was seen.
    let replaced = Instant::now();
    stage.scene.set(|world| world.constraints = vec![until(2201)]);
    // On a busy machine the removal of the first one may be under way by now.
    let not_before = if freed.elapsed() < SECOND { replaced } else { freed } + SECOND;
    let gone = || async { stage.scene.0.lock().unwrap().constraints.is_empty() };
    eventually("the leftover is removed", gone).await;
    assert!(Instant::now() >= not_before, "it was seen for less than a second");
}
