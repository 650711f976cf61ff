//! `pgcm before-stop` as Patroni's `before_stop`. Patroni 3.0.2 of Debian 12 does not know that setting.

use std::time::Duration;

use pgcm_system::clock;
use pgcm_testing::{Says, goal};
use serde_json::{Value, json};

use super::{BEFORE_STOP, before_stop, failovers, members_use, patch, run_before_stop};
use crate::{
    docker::cluster::{Cluster, NODES},
    rounds,
};

/// What the playground has.
const HOOK: &str = "/usr/bin/pgcm before-stop";

async fn hook(cluster: &Cluster, change: &str) -> String {
    let command = ["runuser", "-u", "postgres", "--", "pgcm", "patroni-hook", change];
    cluster.exec("pg01", &command).await.done()
}

/// How often supervise has stopped a Postgres for the hook since `since_ms`.
async fn stops(cluster: &Cluster, since_ms: u64) -> usize {
    let mut found = 0;
    for node in NODES {
        found += cluster.logged(node, "patroni.stop.done", since_ms).await.len();
    }
    found
}

#[tokio::test]
async fn with_the_hook_pgcm_stops_the_old_primary_and_without_it_patroni_does() {
    let cluster = Cluster::whole().await;
    let since = clock::unix_ms();
    let _hook = cluster.afterwards("pg01", &patch(&before_stop(HOOK)));
    assert!(hook(&cluster, "remove").await.says("no command"));
    members_use(&cluster, BEFORE_STOP, &Value::Null).await;
    let without = failovers(&cluster, "without the hook").await;
    assert_eq!(stops(&cluster, since).await, 0);
    assert!(hook(&cluster, "install").await.contains(HOOK));
    members_use(&cluster, BEFORE_STOP, &json!(HOOK)).await;
    let with = failovers(&cluster, "with the hook").await;
    assert_eq!(stops(&cluster, since).await, rounds());
    let what = "longest wait with Patroni's hook: half a second less than without it";
    goal(what, with, without.saturating_sub(Duration::from_millis(500)));
}

#[tokio::test]
async fn the_hook_stops_nothing_if_a_person_runs_it_after_a_checkpoint() {
    let cluster = Cluster::whole().await;
    let (primary, since) = (cluster.primary().await, clock::unix_ms());
    let script =
        format!("runuser -u postgres -- sh -ec 'psql -Xc CHECKPOINT; {HOOK}; psql -Xc SELECT'");
    cluster.shell(primary, &script).await;
    assert!(cluster.logged(primary, "escort.begin", since).await.is_empty());
}

/// Keeps the shutdown checkpoint from being written for three seconds.
const SLOW_HOOK: &str = r#"
pid=$(psql -XAtc "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
kill -STOP $pid
(sleep 3; kill -CONT $pid) &
exec /usr/bin/pgcm before-stop"#;

#[tokio::test]
async fn the_hook_waits_for_a_slow_shutdown_checkpoint() {
    the_hook_sees_each_stop_end(SLOW_HOOK, "with a slow shutdown").await;
}

/// Runs failovers while Patroni's `before_stop` is the `script`.
async fn the_hook_sees_each_stop_end(script: &str, what: &str) {
    let cluster = Cluster::whole().await;
    let since = clock::unix_ms();
    let _hook = cluster.afterwards("pg01", &patch(&before_stop(HOOK)));
    let file = "/var/lib/postgresql/own-hook";
    cluster.shell_on_nodes(&format!("cat > {file} <<'END'\n{script}\nEND")).await;
    run_before_stop(&cluster, &format!("bash {file}")).await;
    failovers(&cluster, what).await;
    assert_eq!(stops(&cluster, since).await, rounds());
}

/// Connects during the shutdown, and sends nothing for as long as Postgres keeps the connection.
const HOOK_WITH_A_SILENT_CLIENT: &str = r#"
pid=$(psql -XAtc "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
kill -STOP $pid
(
  while pg_isready --quiet; do sleep 0.05; done
  exec 3<> /dev/tcp/127.0.0.1/5432
  # Postgres takes connections in their order, so it has the silent one when it answers here.
  pg_isready --quiet --host 127.0.0.1
  kill -CONT $pid
  cat <&3
) > /dev/null 2>&1 &
exec /usr/bin/pgcm before-stop"#;

#[tokio::test]
async fn the_shutdown_does_not_wait_for_a_client_that_connects_meanwhile_and_sends_nothing() {
    the_hook_sees_each_stop_end(HOOK_WITH_A_SILENT_CLIENT, "with a silent client").await;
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
        "curl -sSf --retry 100 --retry-delay 1 --retry-all-errors localhost:8008/switchover -d '{\"leader\": \"PRIMARY\", \"candidate\": \"TARGET\"}'",
    ),
    // Patroni finds another name in its lock, and must stop Postgres at once. Next to a Patroni that stands still until its
    // lock has expired, self-fencing would stop Postgres first, and no hook would run.
    (
        "a lost leader lock",
        "etcdctl put /service/$(sed -n 's/^scope: //p' /etc/patroni/config.yml)/leader TARGET
        until curl -sf TARGET:8008/leader && curl -sf localhost:8008/replica; do sleep 0.5; done",
    ),
];

#[tokio::test]
async fn the_hook_holds_clients_for_other_stops_unless_the_lock_is_lost() {
    let cluster = Cluster::whole().await;
    let since = clock::unix_ms();
    let _hook = cluster.afterwards("pg01", &patch(&before_stop(HOOK)));
    cluster.shell_on_nodes(TIMED_HOOK).await;
    run_before_stop(&cluster, "bash /var/lib/postgresql/timed-hook").await;
    for (what, stop) in OTHER_STOPS {
        let primary = cluster.primary().await;
        let (target, begun) = (cluster.next_primary().await, clock::unix_ms());
        let stop = stop.replace("PRIMARY", primary).replace("TARGET", &target);
        cluster.shell(primary, &stop).await;
        cluster.becomes_whole().await;
        let read = "cd /var/lib/postgresql && cat timed-hook.ms && rm timed-hook.ms";
        let took = cluster.shell(primary, read).await;
        let longest = took.lines().map(|ms| ms.parse().unwrap()).max().expect("the hook has run");
        let is_lost = what.contains("lost");
        assert_eq!(
            cluster.logged(primary, "escort.begin", begun).await.len(),
            usize::from(!is_lost),
            "{what}"
        );
        if is_lost {
            let what = format!("time that Patroni's hook adds to {what}");
            goal(&what, Duration::from_millis(longest), Duration::from_millis(50));
        }
    }
    assert_eq!(stops(&cluster, since).await, 0);
}
