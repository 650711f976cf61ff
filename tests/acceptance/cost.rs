//! What the agent costs a machine: it runs every second for years.

use std::time::Duration;

use pgcm_testing::goal;

use crate::docker::cluster::Cluster;

/// Long enough for the clock of `/proc`, which counts hundredths of a second.
const QUIET: Duration = Duration::from_secs(20);
/// How often the playground looks at the promoted instance.
const INTERVAL: Duration = Duration::from_secs(1);

/// CPU time of what Pacemaker's executor on `node` has run, all of its children included, and of the server's
/// processes that have ended.
async fn spent(cluster: &Cluster, node: &str) -> [Duration; 2] {
    let read = "cat /proc/$(pgrep -x -f '.*pacemaker-execd')/stat \
                /proc/$(head -n 1 /var/lib/postgresql/*/main/postmaster.pid)/stat";
    let text = cluster.shell(node, read).await;
    let times = text.lines().map(|stat| {
        let (_, fields) = stat.rsplit_once(") ").expect("fields after the name");
        let ticks = fields.split_whitespace().skip(13).take(2);
        let ticks: u64 = ticks.map(|field| field.parse::<u64>().expect("a number")).sum();
        // The unit is a hundredth of a second on every Linux.
        Duration::from_millis(ticks * 10)
    });
    times.collect::<Vec<_>>().try_into().expect("two processes")
}

#[tokio::test]
async fn a_quiet_primary_is_monitored_and_the_cost_is_measured() {
    let cluster = Cluster::whole().await;
    let primary = cluster.primary().await;
    let monitors = u32::try_from(QUIET.as_secs() / INTERVAL.as_secs()).expect("few");
    let before = spent(&cluster, primary).await;
    tokio::time::sleep(QUIET).await;
    let after = spent(&cluster, primary).await;
    let [agent, server] = [0, 1].map(|part| (after[part] - before[part]) / monitors);
    println!("for each monitor: the agent with its children {agent:?}, the server {server:?}");
    assert!(!agent.is_zero(), "no monitor has run in {QUIET:?}");
    goal("CPU time of a monitor of a quiet primary", agent, Duration::from_millis(30));
}

/// Such a process would start while clients wait. pgcm's agent wakes supervise by itself.
#[tokio::test]
async fn the_alert_starts_no_process_for_the_events_of_resources() {
    let cluster = Cluster::whole().await;
    let query = "cibadmin --query --xpath \"//alert[@id='pgcm']/select\"";
    let selected = cluster.shell("pg01", query).await;
    let events = ["select_nodes", "select_fencing", "select_resources"];
    assert_eq!(events.map(|it| selected.contains(it)), [true, true, false], "{selected}");
}
