//! `pgcm before-stop` as Patroni's `before_stop`. Patroni 3.0.2 of Debian 12 does not know that setting.

use std::time::Duration;

use super::{failovers, run_before_stop};
use crate::{
    docker::cluster::{Cluster, NODES},
    rounds,
};

async fn hook(cluster: &Cluster, change: &str) -> String {
    let command = ["runuser", "-u", "postgres", "--", "pgcm", "patroni-hook", change];
    cluster.exec("pg01", &command).await.done()
}

/// Lines with that event in the logs of supervise on all nodes.
async fn events(cluster: &Cluster, event: &str) -> usize {
    let script = format!("journalctl -u pgcm-supervise -o cat | grep -c '\"event\":\"{event}\"'");
    let mut found = 0;
    for node in NODES {
        let lines = cluster.exec(node, &["sh", "-c", &script]).await.stdout;
        found += lines.trim().parse::<usize>().unwrap();
    }
    found
}

#[tokio::test]
async fn the_hook_spares_clients_a_second() {
    let cluster = Cluster::whole().await;
    // The playground has it.
    assert!(hook(&cluster, "remove").await.contains("no command"));
    let before = events(&cluster, "patroni.stop.done").await;
    let without = failovers(&cluster, "without the hook").await;
    assert_eq!(events(&cluster, "patroni.stop.done").await, before);
    assert!(hook(&cluster, "install").await.contains("pgcm before-stop"));
    let with = failovers(&cluster, "with the hook").await;
    assert_eq!(events(&cluster, "patroni.stop.done").await, before + rounds());
    println!("the longest wait is {with:?} with the hook, {without:?} without (medians)");
    assert!(with + Duration::from_millis(500) < without, "{with:?}, {without:?}");
}

/// Runs pgcm's command as Patroni does, and notes how many milliseconds that takes.
const TIMED_HOOK: &str = "cat > /var/lib/postgresql/timed-hook <<'END'
begun=${EPOCHREALTIME/./}
/usr/bin/pgcm before-stop
echo $(((${EPOCHREALTIME/./} - begun) / 1000)) >> /var/lib/postgresql/timed-hook.ms
END";

/// What else stops the Postgres of PRIMARY.
const OTHER_STOPS: [(&str, &str); 3] = [
    (
        "a restart",
        "patronictl restart --force $(sed -n 's/^scope: //p' /etc/patroni/config.yml) PRIMARY",
    ),
    // Patroni refuses until its next loop has named the synchronous standby again.
    (
        "somebody else's switchover",
        "curl -sSf --retry 20 --retry-delay 1 --retry-all-errors localhost:8008/switchover -d '{\"leader\": \"PRIMARY\", \"candidate\": \"TARGET\"}'",
    ),
    // Patroni stands still until its ttl is over, 30 s by default. Then Postgres must stop at once.
    (
        "a lost leader lock",
        "systemctl kill --kill-whom=main --signal STOP patroni
        for _ in $(seq 180); do ! curl -sf TARGET:8008/leader || break; sleep 0.5; done
        systemctl kill --kill-whom=main --signal CONT patroni",
    ),
];

#[tokio::test]
async fn the_hook_leaves_every_other_stop_alone() {
    let cluster = Cluster::whole().await;
    let stopped = events(&cluster, "patroni.stop.done").await;
    for node in NODES {
        cluster.exec(node, &["bash", "-c", TIMED_HOOK]).await.done();
    }
    run_before_stop(&cluster, "bash /var/lib/postgresql/timed-hook").await;
    let mut slow = Vec::new();
    for (what, stop) in OTHER_STOPS {
        let primary = cluster.node_at(&cluster.published_primary().await).await;
        let target = cluster.next_primary().await;
        let stop = stop.replace("PRIMARY", primary).replace("TARGET", &target);
        cluster.exec(primary, &["bash", "-c", &stop]).await.done();
        cluster.becomes_whole(Duration::from_secs(90)).await;
        let read = "cd /var/lib/postgresql && cat timed-hook.ms && rm timed-hook.ms";
        let took = cluster.exec(primary, &["sh", "-c", read]).await.done();
        println!("{what}: the hook takes {} ms", took.trim().replace('\n', " and "));
        if took.lines().any(|ms| ms.parse::<u32>().unwrap() >= 50) {
            slow.push(what);
        }
    }
    run_before_stop(&cluster, "/usr/bin/pgcm before-stop").await;
    assert_eq!(events(&cluster, "patroni.stop.done").await, stopped);
    assert!(slow.is_empty(), "50 ms or more: {slow:?}");
}
