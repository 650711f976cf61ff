//! The wait that a failover predicts, and the limit that an operator gives it.

use std::time::Duration;

use pgcm::{
    exit::Exit,
    model::{Costs, Inventory},
    operation::options::OperationOptions,
    store::history,
};
use pgcm_testing::Says;

use crate::support::failover::{options, refusal, run, start};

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

    let report = run(&etcd, within(1_000)).await;
    assert_eq!(report.exit, Exit::Done, "{report}");
    assert_eq!(report.clients_waited_ms, None, "these agents do not know it");
    let (_, entries, _) = history::read(&etcd).await.unwrap();
    assert!(report.prediction.is_some() && entries[0].change.prediction == report.prediction);
}
