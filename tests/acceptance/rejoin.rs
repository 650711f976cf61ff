//! A node that returns to Corosync. Each other node notices it at its own next pings, so for a moment they disagree on
//! the members. If `consensus` ends before they agree, the primary can be left alone, and lose quorum.

use pgcm_testing::eventually;

use crate::{
    docker::cluster::{Cluster, others},
    firewall::CONNECT,
    rounds,
    unnoticed::{run, unnoticed},
};

/// Counts the times at which Corosync took a node for lost that had not left.
const LOSSES: &str =
    "journalctl -u corosync -o cat | grep -c 'Failed to receive the leave' || true";

/// Waits for the first packet that the firewall drops. Lets packets pass one and a half pings later, so that this node
/// notices the sender at least a ping after the third node.
const HEARS_LATE: &str =
    "until iptables -w 10 -nvxL INPUT | grep -qE '^ *[1-9].* DROP'; do sleep 0.05; done
    sleep 1.5; iptables -w 10 -F";

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_notices_a_returning_standby_after_the_third_node() {
    let cluster = Cluster::whole().await;
    // Corosync's IDs decide who is left alone. With these roles and a short `consensus`, it is the primary.
    let (primary, standby) = ("pg03", "pg02");
    if cluster.primary().await != primary {
        cluster.fails_over_from("app01", &["--to", primary]).await;
        cluster.becomes_whole().await;
    }
    let address = cluster.address(standby).await;
    for round in 1..=rounds() {
        let mut losses = String::new();
        let work = async || {
            let _back = cluster.afterwards(standby, "systemctl start corosync pacemaker");
            run(&cluster, standby, "systemctl stop pacemaker corosync").await;
            for node in others(standby) {
                eventually("the standby has left, and its link is down", async || {
                    let state =
                        run(&cluster, node, "corosync-cfgtool -s; corosync-quorumtool -l").await;
                    state.contains("disconnected") && !state.contains(standby)
                })
                .await;
            }
            losses = run(&cluster, primary, LOSSES).await;
            let _hears = cluster.afterwards(primary, CONNECT);
            let deaf = format!("iptables -w 10 -A INPUT -p udp -s {address} --dport 5405 -j DROP");
            run(&cluster, primary, &deaf).await;
            tokio::join!(
                run(&cluster, primary, HEARS_LATE),
                run(&cluster, standby, "systemctl start corosync pacemaker")
            );
        };
        unnoticed(&cluster, &format!("{standby} returns, round {round}"), work).await;
        assert_eq!(cluster.primary().await, primary);
        assert_eq!(run(&cluster, primary, LOSSES).await, losses);
        // After its stop, a node would serve no readers for a minute.
        run(&cluster, "pg01", "etcdctl del --prefix /postgres/leaving/").await;
    }
}
