//! What is different with Patroni (`CLUSTER=patroni`). The tests in [`planned`](crate::planned) run there too.

mod asynchronous;
mod cut_off;
mod failsafe;
mod hook;
mod newest;
mod prepared;
mod remote;
mod shortcut;
mod silent;

use std::time::Duration;

use pgcm_system::clock;
use pgcm_testing::{equal, eventually, eventually_within, goal};
use serde_json::{Value, json};

use crate::{
    CLIENTS,
    checks::{Case, walk},
    docker::{
        cluster::{Afterwards, Cluster, MACHINES, NODES, RECOVERY, others},
        load::Load,
    },
    flowing_load, median, rounds,
};

const EXPIRED_ROLE: Case = Case {
    at: "PRIMARY",
    provoke: "runuser -u postgres -- psql -X -d postgres -c \"ALTER ROLE replicator VALID UNTIL 'yesterday'\"",
    put_back: "runuser -u postgres -- psql -X -d postgres -c \"ALTER ROLE replicator VALID UNTIL 'infinity'\"",
    args: &[],
    found: &[("replication-login", "refuse", &["SYNC still streams, but cannot log in again"])],
};

const CASES: &[Case] = &[
    Case {
        at: "PRIMARY",
        provoke: "curl -sf -X PATCH localhost:8008/config -d '{\"pause\": true}'",
        put_back: "curl -sf -X PATCH localhost:8008/config -d '{\"pause\": null}'",
        args: &[],
        found: &[("maintenance", "refuse", &["maintenance mode", "patronictl -c FILE resume"])],
    },
    Case {
        at: "OTHER",
        provoke: "printf 'tags:\\n  nofailover: true\\n' >> /etc/patroni/config.yml; systemctl reload patroni",
        put_back: "sed -i '/^tags:/,$d' /etc/patroni/config.yml; systemctl reload patroni",
        args: &["--target", "OTHER"],
        found: &[("target", "refuse", &["tag nofailover", "OTHER"])],
    },
    Case {
        at: "PRIMARY",
        provoke: "curl -sf -X PATCH localhost:8008/config \
                  -d '{\"postgresql\": {\"parameters\": {\"max_connections\": 210}}}'",
        put_back: "curl -sf -X PATCH localhost:8008/config \
                   -d '{\"postgresql\": {\"parameters\": {\"max_connections\": 200}}}'",
        args: &[],
        found: &[("pending-restart", "warn", &["need a restart", "pgcm restart --pending"])],
    },
    Case {
        at: "SYNC",
        provoke: "sed -i 's/^  pg_hba:$/&\\n    - host replication all samehost scram-sha-256 # test\\n    \
                  - host replication all all reject # test/' /etc/patroni/config.yml; systemctl reload patroni",
        put_back: "sed -i '/# test$/d' /etc/patroni/config.yml; systemctl reload patroni",
        args: &[],
        found: &[(
            "replication-login",
            "refuse",
            &["could not follow after the move", "correct pg_hba.conf"],
        )],
    },
    EXPIRED_ROLE,
    Case {
        at: "PRIMARY",
        provoke: "true",
        put_back: "true",
        args: &[],
        found: &[("failsafe-mode", "warn", &["failsafe_mode", "patronictl -c FILE edit-config"])],
    },
    Case {
        at: "PRIMARY",
        provoke: "iptables -I INPUT -p tcp --dport 8008 -j REJECT",
        put_back: "iptables -D INPUT -p tcp --dport 8008 -j REJECT",
        args: &[],
        found: &[("patroni", "refuse", &["Patroni's API does not answer at"])],
    },
    Case {
        at: "PRIMARY",
        provoke: "chmod 0555 /run/pgcm",
        put_back: "chmod 0755 /run/pgcm",
        args: &[],
        found: &[("patroni", "refuse", &["cannot write to /run/pgcm", "restart pgcm-supervise"])],
    },
];

#[tokio::test]
async fn what_is_wrong_with_patroni_is_named_with_its_remedy() {
    walk(CASES).await;
}

/// Patroni's sample configuration has it in `/tmp`, and pgcm's unit has a `/tmp` of its own.
#[tokio::test]
async fn the_next_login_of_a_standby_is_tried_with_a_password_file_that_systemd_hides() {
    let cluster = Cluster::whole().await;
    let (primary, mut moved) = (cluster.primary().await, Vec::new());
    // Patroni reads that setting only when it starts.
    let edit =
        |script| format!("sed -i '{script}' /etc/patroni/config.yml; systemctl restart patroni");
    let into_tmp = edit("s|^postgresql:|&\\n  pgpass: /tmp/pgpass # test|");
    let streams = "runuser -u postgres -- psql -XAt -d postgres \
        -c \"SELECT conninfo FROM pg_stat_wal_receiver WHERE status = 'streaming'\"";
    for standby in others(primary) {
        moved.push(cluster.afterwards(standby, &edit("/# test$/d")));
        cluster.shell(standby, &into_tmp).await;
        eventually_within(RECOVERY, "the standby streams with that file", || async {
            let said = cluster.try_shell(standby, streams).await.stdout;
            said.contains("/tmp/pgpass").then_some(()).ok_or(said)
        })
        .await;
    }
    walk(&[EXPIRED_ROLE]).await;
}

/// Waits until there are no problems, and the status `is_right`.
async fn becomes(cluster: &Cluster, what: &str, is_right: impl Fn(&Value) -> bool) {
    eventually_within(RECOVERY, what, || async {
        let status = cluster.status().await;
        let is_well = status["problems"].as_array().is_some_and(Vec::is_empty);
        (is_well && is_right(&status)).then_some(()).ok_or_else(|| status.to_string())
    })
    .await;
}

/// The primary does not know such a standby.
#[tokio::test]
async fn a_standby_that_streams_from_another_one_serves_readers_also_after_a_failover() {
    let cluster = Cluster::whole().await;
    let primary = cluster.primary().await;
    let upstream = cluster.next_primary().await;
    let node = NODES.into_iter().find(|node| *node != primary && *node != upstream).unwrap();
    let tag = format!(
        "printf 'tags:\\n  replicatefrom: {upstream}\\n' >> /etc/patroni/config.yml; systemctl reload patroni"
    );
    let untag = "sed -i '/^tags:/,$d' /etc/patroni/config.yml; systemctl reload patroni";
    let tagged = cluster.afterwards(node, untag);
    cluster.shell(node, &tag).await;
    let serves = |status: &Value| {
        let readers = status["cluster"]["readers"].as_array();
        readers.is_some_and(|readers| readers.iter().any(|reader| reader == node))
    };
    let streams = |status: &Value| {
        status["cluster"]["upstreams"][node] == upstream.as_str() && serves(status)
    };
    becomes(&cluster, &format!("{node} streams from {upstream} and serves readers"), streams).await;
    cluster.fails_over(&[]).await;
    becomes(&cluster, &format!("{node} serves readers"), serves).await;
    drop(tagged);
    cluster.becomes_whole().await;
}

/// Milliseconds since 1970, from the last line with these words in the log of Postgres.
async fn last_logged(cluster: &Cluster, node: &str, words: &str) -> u64 {
    let script = format!(
        "date -d \"$(grep '{words}' /var/log/postgresql/postgresql.log | tail -n 1 | cut -d' ' -f1-3)\" +%s%3N"
    );
    cluster.shell(node, &script).await.trim().parse().unwrap()
}

/// The usual clients. PGCM_CLIENTS=200 starts so many instead, of which each commits four times a second.
async fn start_load(cluster: &Cluster) -> Load {
    let many = std::env::var("PGCM_CLIENTS").ok().and_then(|count| count.parse().ok());
    match many {
        Some(count) => Load::start_paced(cluster, count, Duration::from_millis(250)).await,
        None => Load::start(cluster, CLIENTS).await,
    }
}

/// Planned failovers under load. Returns the median of the longest waits.
async fn failovers(cluster: &Cluster, what: &str) -> Duration {
    let mut waits = Vec::new();
    for _ in 0..rounds() {
        cluster.becomes_whole().await;
        let load = start_load(cluster).await;
        load.flows().await;
        let since = clock::unix_ms();
        let report = cluster.fails_over(&[]).await;
        let seen = load.stop_and_print(what).await;
        // The report has the time until Patroni would promote it, two seconds later.
        let new = report["new_primary"]["name"].as_str().unwrap();
        let writable = last_logged(cluster, new, "ready to accept connections").await;
        let synchronous = last_logged(cluster, new, "is now a synchronous standby").await;
        println!(
            "commits wait for a standby again after {} ms",
            synchronous.saturating_sub(writable)
        );
        assert!(seen.errors.is_empty(), "{:?}", seen.errors);
        assert_eq!(seen.lost(cluster).await, 0, "{seen}");
        cluster.resumed_without_expiry(since).await;
        waits.push(seen.longest_wait);
    }
    median(waits)
}

/// The script that changes Patroni's dynamic configuration. It also wakes the member on its machine.
fn patch(change: &Value) -> String {
    format!("curl -sSf -X PATCH localhost:8008/config -d '{change}'")
}

/// The numbers in the version of Patroni.
async fn version(cluster: &Cluster) -> Vec<u32> {
    let said =
        cluster.shell("pg01", "curl -sS localhost:8008/patroni | jq -r .patroni.version").await;
    said.trim().split('.').map(|it| it.parse().unwrap()).collect()
}

/// Waits until every member uses `value` for the setting at `pointer`.
async fn members_use(cluster: &Cluster, pointer: &str, value: &Value) {
    for node in NODES {
        eventually(&format!("Patroni on {node} uses {value} for {pointer}"), || async {
            // Otherwise it would learn of the change only in its next loop.
            cluster.try_shell(node, &patch(&json!({"pause": null}))).await;
            let read = "cat /var/lib/postgresql/*/main/patroni.dynamic.json";
            let used = cluster.try_shell(node, read).await.stdout;
            let used: Value = serde_json::from_str(&used).unwrap_or_default();
            equal(used.pointer(pointer).cloned().unwrap_or_default(), value.clone())
        })
        .await;
    }
}

async fn pause(cluster: &Cluster) -> Afterwards<'_> {
    let resumed = cluster.afterwards("pg01", &patch(&json!({"pause": null})));
    cluster.shell("pg01", &patch(&json!({"pause": true}))).await;
    for node in NODES {
        let is_paused = "curl -s localhost:8008/patroni | grep -q '\"pause\": true'";
        let knows = async || cluster.try_shell(node, is_paused).await.status == 0;
        eventually(&format!("{node} is paused"), knows).await;
    }
    resumed
}

/// Sets what all members of Patroni run before they stop Postgres.
pub(crate) async fn run_before_stop(cluster: &Cluster, command: &str) {
    cluster.shell("pg01", &patch(&before_stop(command))).await;
    members_use(cluster, BEFORE_STOP, &json!(command)).await;
}

const BEFORE_STOP: &str = "/postgresql/before_stop";

fn before_stop(command: &str) -> Value {
    json!({"postgresql": {"before_stop": command}})
}

/// Gives Patroni the shortest `ttl` that it allows, until the result is dropped. The loop runs more often, so that
/// `retry_timeout` can stay nearly as long as it is by default.
pub(crate) async fn short_ttl(cluster: &Cluster) -> Afterwards<'_> {
    quick_loop(cluster, 20).await
}

/// Lets Patroni's loop run every two seconds with this `ttl`, until the result is dropped.
pub(crate) async fn quick_loop(cluster: &Cluster, ttl: u64) -> Afterwards<'_> {
    let defaults = json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10});
    let changed = cluster.afterwards("pg01", &patch(&defaults));
    let short = json!({"ttl": ttl, "loop_wait": 2, "retry_timeout": 9});
    cluster.shell("pg01", &patch(&short)).await;
    members_use(cluster, "/loop_wait", &short["loop_wait"]).await;
    changed
}

/// Milliseconds since 1970, from the first log line with `event` that came after `since_ms`.
async fn first_event(cluster: &Cluster, machine: &str, event: &str, since_ms: u64) -> u64 {
    let line = cluster.first_logged(machine, event, since_ms).await;
    let at = humantime::parse_rfc3339(line["ts"].as_str().unwrap()).unwrap();
    u64::try_from(at.duration_since(std::time::UNIX_EPOCH).unwrap().as_millis()).unwrap()
}

#[tokio::test]
async fn every_pgbouncer_follows_when_the_leader_dies() {
    let cluster = Cluster::whole().await;
    let primary = cluster.primary().await;
    let load = flowing_load(&cluster).await;
    cluster.may_fail_over().await;
    let killed = clock::unix_ms();
    cluster.kill(primary).await.done();
    // Patroni waits for its ttl, 30 s by default.
    load.flows().await;
    let seen = load.stop_and_print(&format!("{primary} killed")).await;
    assert_eq!(seen.lost(&cluster).await, 0, "{seen}");
    let new = cluster.primary().await;
    let writable = last_logged(&cluster, new, "ready to accept connections").await;
    for machine in MACHINES.into_iter().filter(|machine| *machine != primary) {
        let follows = first_event(&cluster, machine, "proxy.follow.prove", killed).await;
        let took = Duration::from_millis(follows.saturating_sub(writable));
        goal("time until a PgBouncer follows Patroni's new leader", took, Duration::from_secs(1));
    }
    cluster.start(primary).await;
    cluster.becomes_whole().await;
    assert_eq!(cluster.differs().await, None);
}
