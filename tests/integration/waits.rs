//! The wait of clients: its prediction, its limit, and what is done before and after it to keep it short.

use std::time::Duration;

use pgcm::{
    exit::Exit,
    model::{Costs, Inventory},
    operation::options::OperationOptions,
    store::history,
};
use pgcm_testing::Says;

use crate::support::{
    NEVER, eventually,
    failover::{options, refusal, run, start},
    fake_cluster::Fault,
};

#[tokio::test]
async fn a_failover_that_would_take_too_long_is_refused_before_anybody_is_held() {
    let (_process, etcd, cluster) = start().await;
    let costs = Costs { pools: 100_000, ..Costs::default() };
    cluster.has("app01/proxy", Inventory { costs, ..Inventory::default() });
    let within = |seconds| OperationOptions {
        max_wait: Some(Duration::from_secs(seconds)),
        ..options("one")
    };
    let words = refusal(&etcd, within(60), "max-wait").await;
    assert!(words.says("--max-wait is 60s") && words.says("is the logins of the pools (100000)"));
    assert_eq!(cluster.changes(), [""; 0]);

    let plan = run(&etcd, OperationOptions { dry_run: true, ..options("one") }).await.plan;
    assert_eq!(plan.unwrap().prediction.unwrap().parts[0].name, "logins");

    let report = run(&etcd, within(10_000)).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    assert_eq!(report.clients_waited_ms, None, "these agents do not know it");
    let (_, entries, _) = history::read(&etcd).await.unwrap();
    assert!(report.prediction.is_some() && entries[0].change.prediction == report.prediction);
}

#[tokio::test]
async fn the_target_is_warm_before_the_last_checkpoint_and_a_failure_of_either_stops_nothing() {
    let (_process, etcd, cluster) = start().await;
    cluster.has_shortcuts();
    let warming = |holder| OperationOptions { warm_timeout: NEVER, ..options(holder) };
    let report = run(&etcd, warming("one")).await;
    assert_eq!((report.exit, report.warmed_pages), (Exit::Done, Some(7)), "{report}");
    let order = [
        "pg01/supervise hot_pages",
        "pg02/supervise warm",
        "pg01/supervise prepare_finally",
        "app01/proxy pause",
    ];
    assert!(order.map(|it| cluster.place(it)).is_sorted(), "{:?}", cluster.calls());

    cluster.fault("warm", Fault::Fail);
    cluster.fault("prepare_finally", Fault::Fail);
    let report = run(&etcd, warming("two")).await;
    assert_eq!((report.exit, report.warmed_pages), (Exit::Done, None), "{report}");
}

#[tokio::test]
async fn pools_log_in_while_a_demanded_standby_connects_and_the_lock_stays_until_it_has() {
    let (_process, etcd, cluster) = start().await;
    cluster.has_patroni();
    cluster.has_shortcuts();
    cluster.fault("copied", Fault::Waits);
    let standby_comes = async {
        cluster.is_called("pg02/supervise copied", 1).await;
        eventually("clients continue", async || cluster.paused().is_empty()).await;
        assert!(!cluster.calls().iter().any(|it| it.ends_with("unmigrate")));
        assert!(etcd.lock_holder().await.unwrap().is_some());
        cluster.heal();
    };
    let patient = OperationOptions { synchronous_wait: NEVER, ..options("one") };
    let (report, ()) = tokio::join!(run(&etcd, patient), standby_comes);
    assert_eq!(report.exit, Exit::Done, "{report}");
    assert!(!report.to_string().contains("clients continued although"), "{report}");
}
