//! Events, while the machine dies that delivers them.

use pgcm_testing::{eventually, eventually_within};

use crate::docker::cluster::{Cluster, NODES, RECOVERY, others};

const CONFIG: &str = "/etc/pgsql-cluster-manager/config.toml";
const TOLD: &str = "/run/pgcm/told";
/// A machine with this file never ends the command for an event.
const HANG: &str = "/run/pgcm/hang";

/// The events that commands on `node` were run for, as lines with the ID and the name.
async fn told(cluster: &Cluster, node: &str) -> Vec<String> {
    let text = cluster.shell(node, &format!("cat {TOLD} 2> /dev/null || true")).await;
    text.lines().map(str::to_owned).collect()
}

/// Gives all nodes a command for events. `first` runs it.
async fn configure(cluster: &Cluster, first: &str) {
    let command =
        format!("echo $PGCM_EVENT_ID $PGCM_EVENT >> {TOLD}; test ! -e {HANG} || exec sleep 600");
    let section =
        format!("[[events]]\ncommand = [\"sh\", \"-c\", \"{command}\"]\ntimeout = \"10m\"");
    let script =
        format!("cp {CONFIG} {CONFIG}.before; cat >> {CONFIG} << 'END'\n\n{section}\nEND\n");
    for node in std::iter::once(first).chain(others(first)) {
        cluster.shell(node, &script).await;
        cluster.exec(node, &["systemctl", "restart", "pgcm-supervise"]).await.done();
        let get = ["etcdctl", "get", "--print-value-only", "--prefix", "/postgres/events/"];
        let holder = format!("\"holder\":\"{first}\"");
        eventually("it watches the cluster", || async {
            let found = cluster.exec(first, &get).await.stdout;
            (found.contains(&holder) && found.contains("\"pending\"")).then_some(()).ok_or(found)
        })
        .await;
    }
}

#[tokio::test]
async fn a_primary_that_dies_while_it_delivers_an_event_is_replaced_in_that_too() {
    let cluster = Cluster::whole().await;
    let target = cluster.next_primary().await;
    configure(&cluster, &target).await;
    cluster.shell(&target, &format!("touch {HANG}")).await;
    cluster.fails_over(&["--target", &target]).await;
    eventually("the new primary delivers", || async { !told(&cluster, &target).await.is_empty() })
        .await;
    let begun = told(&cluster, &target).await;
    assert!(begun.len() == 1 && begun[0].ends_with(" failover-began"), "{begun:?}");

    cluster.kill(&target).await.done();
    let others = others(&target);
    let by_others =
        async || [told(&cluster, others[0]).await, told(&cluster, others[1]).await].concat();
    let events = eventually_within(RECOVERY, "another machine delivers the rest", || async {
        let events = by_others().await;
        let has_ended = events.iter().any(|event| event.ends_with(" failover-ended"));
        if has_ended { Ok(events) } else { Err(events) }
    });
    let events = events.await;
    assert_eq!(events[0], begun[0], "{events:?}");
    assert!(events.is_sorted(), "{events:?}");

    // Pacemaker fences the node before it promotes another one, and would switch it off again.
    cluster.has_other_primary_than(&target).await;
    cluster.start(&target).await;
    cluster.becomes_whole().await;
    for node in NODES {
        cluster.shell(node, &format!("mv {CONFIG}.before {CONFIG}; rm -f {TOLD} {HANG}")).await;
        cluster.exec(node, &["systemctl", "restart", "pgcm-supervise"]).await.done();
    }
    cluster.becomes_whole().await;
}
