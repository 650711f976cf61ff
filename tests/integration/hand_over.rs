//! A node that is about to stop.

use std::time::Duration;

use pgcm::{
    exit::Exit,
    model::cluster::leaving_key,
    operation::{hand_over, leaving::Leaving},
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
