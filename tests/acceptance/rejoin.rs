//! A node that returns to Corosync. Each other node finds it at its own next pings, so for a moment they disagree on who
//! is there. If `consensus` ends before they agree, they can expel the primary.

use std::time::Duration;

use pgcm_testing::eventually;

use crate::{
    docker::cluster::{Cluster, others},
    interruptions::{CONNECT, for_a_while},
    rounds,
    unnoticed::{run, unnoticed},
};

/// The primary misses the first pings of the node that returns, so that it is certain to find that node last.
const DEAF: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_finds_a_returning_standby_after_the_third_node() {
    let cluster = Cluster::whole().await;
    let primary = cluster.primary().await;
    let expelled = async || {
        let lines = "journalctl -u corosync -o cat | grep -c 'Failed to receive the leave' || true";
        run(&cluster, primary, lines).await
    };
    let before = expelled().await;
    for (round, standby) in (1..=rounds()).zip(others(primary).into_iter().cycle()) {
        let address = cluster.address(standby).await;
        let work = async || {
            let _back = cluster.afterwards(standby, "systemctl start corosync pacemaker");
            run(&cluster, standby, "systemctl stop pacemaker corosync").await;
            for node in others(standby) {
                eventually("the link to the standby is down", async || {
                    cluster.exec(node, &["corosync-cfgtool", "-s"]).await.stdout.contains("disconn")
                })
                .await;
            }
            let deaf = format!("iptables -w 10 -A INPUT -p udp -s {address} -j DROP");
            for_a_while(&cluster, primary, DEAF, &deaf, CONNECT).await;
            run(&cluster, standby, "systemctl start corosync pacemaker").await;
        };
        unnoticed(&cluster, &format!("{standby} returns, round {round}"), work).await;
        assert_eq!((cluster.primary().await, &expelled().await), (primary, &before));
    }
}
