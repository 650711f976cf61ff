//! A node that is about to stop.

use std::{sync::Arc, time::Duration};

use pgcm::{
    exit::Exit,
    model::cluster::leaving_key,
    operation::{driver::report::Report, hand_over, leaving::Leaving, options::OperationOptions},
    store::Store,
};
use pgcm_testing::ends;

use crate::support::{
    NEVER,
    etcd::start_etcd,
    eventually,
    failover::{context, options, run, start},
    fake_cluster::Fault,
};

#[tokio::test]
async fn a_standby_that_is_just_being_promoted_hands_the_primary_on() {
    let (_process, etcd, cluster) = start().await;
    cluster.fault("prepare", Fault::Waits);
    let stops = async {
        cluster.is_called("pg01/supervise prepare", 1).await;
        let context = context(&etcd, hand_over::options(options("pg02"), NEVER));
        Box::pin(hand_over::run(&context, "pg02", NEVER)).await.unwrap()
    };
    let goes_on = async {
        let leaves = async || etcd.get(&leaving_key("pg02")).await.unwrap().is_some();
        eventually("pg02 leaves", leaves).await;
        // Waiting for something not to happen: the hand-over must not end.
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.heal();
    };
    let all = async { tokio::join!(run(&etcd, options("first")), stops, goes_on) };
    let (first, handed, ()) = ends("both end", Box::pin(all)).await;
    assert_eq!(first.exit, Exit::Done, "{first}");
    let second = handed.failover.expect("pg02 had become the primary");
    assert_eq!((second.exit, cluster.primary().as_str()), (Exit::Done, "pg01"), "{second}");
}

async fn hand_over_pg01(etcd: &Arc<Store>, health_check_timeout: Duration) -> Report {
    let usual = OperationOptions { health_check_timeout, ..options("pg01") };
    let context = context(etcd, hand_over::options(usual, NEVER));
    let handed = ends("the hand-over", Box::pin(hand_over::run(&context, "pg01", NEVER))).await;
    handed.unwrap().failover.expect("pg01 is the primary")
}

#[tokio::test]
async fn a_hand_over_asks_a_slow_agent_again_and_gives_it_more_time() {
    let (_process, etcd, cluster) = start().await;
    cluster.fault("pg01/supervise check", Fault::Waits);
    let answers = async {
        cluster.is_called("pg01/supervise check", 2).await;
        // Waiting for something not to happen: no third question comes after the usual limit.
        tokio::time::sleep(Duration::from_secs(7)).await;
        assert_eq!(cluster.calls().iter().filter(|it| *it == "pg01/supervise check").count(), 2);
        cluster.heal();
    };
    let (report, ()) = tokio::join!(hand_over_pg01(&etcd, Duration::from_secs(5)), answers);
    assert_eq!((report.exit, cluster.primary().as_str()), (Exit::Done, "pg02"), "{report}");
}

#[tokio::test]
async fn a_hand_over_looks_again_after_a_late_answer_but_not_after_another_refusal() {
    let (_process, etcd, cluster) = start().await;
    cluster.refuse("pg01/supervise", "postgres");
    cluster.refuse("pg02/supervise", "maintenance");
    assert_eq!(hand_over_pg01(&etcd, NEVER).await.exit, Exit::Refused);
    cluster.allow();
    for late in ["postgres", "pacemaker", "pgbouncer-follows"] {
        cluster.refuse("pg01/supervise", late);
        let asked = cluster.calls().iter().filter(|it| *it == "pg01/supervise check").count();
        let gives_up = Box::pin(hand_over_pg01(&etcd, NEVER));
        tokio::select! {
            report = gives_up => panic!("{late}: {report}"),
            () = cluster.is_called("pg01/supervise check", asked + 2) => {}
        }
    }
    cluster.allow();
    assert_eq!(hand_over_pg01(&etcd, NEVER).await.exit, Exit::Done);
}

#[tokio::test]
async fn a_node_stays_out_of_the_pools_when_another_stop_of_it_has_ended() {
    let server = start_etcd().await;
    let etcd = server.client();
    let first = Leaving::begin(&etcd, "pg02", Duration::from_secs(10)).await.unwrap();
    Leaving::begin(&etcd, "pg02", NEVER).await.unwrap().end().await;
    let is_out = async || etcd.get(&leaving_key("pg02")).await.unwrap().is_some();
    assert!(!is_out().await);
    tokio::select! {
        never = first.keep() => match never {},
        _ = eventually("it is out again", is_out) => {}
    }
}
