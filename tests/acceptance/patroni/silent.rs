//! Patroni is silent on the primary, and Postgres runs on. Replication is asynchronous, and there is no watchdog.

mod essential;
mod harmless;

use std::time::{Duration, Instant};

use pgcm_testing::{Says, eventually, eventually_within, goal};
use serde_json::json;
use tokio::time::sleep;

use super::{asynchronous::asynchronous, cut_off::FROM_ETCD, failsafe, patch, short_ttl};
use crate::{
    docker::{
        cluster::{Afterwards, Cluster, NODES, RECOVERY, is_debian_12, others},
        sessions::Transaction,
    },
    firewall::CONNECT,
    flowing_paced_load, rounds,
};

const PACE: Duration = Duration::from_millis(10);
/// Longer than the `ttl` of [`short_ttl`].
const BEYOND_TTL: Duration = Duration::from_secs(25);

const BY_SUPERVISE: &str = "patroni.fence.stop";
const BY_PROXY: &str = "proxy.fence.begin";

const KILL: &str = "systemctl kill --kill-whom=main --signal=KILL patroni";
const FREEZE: &str = "systemctl kill --kill-whom=main --signal=STOP patroni";
const STOP_SUPERVISE: &str = "systemctl stop pgcm-supervise";
const NO_RESTART: &str =
    "mkdir -p /run/systemd/system/patroni.service.d && cd /run/systemd/system/patroni.service.d
    printf '[Service]\\nRestart=no\\nKillMode=process\\n' > silent.conf && systemctl daemon-reload";
const START: &str = "rm -f /run/systemd/system/patroni.service.d/silent.conf; systemctl daemon-reload
    systemctl kill --kill-whom=main --signal=CONT patroni pgcm-supervise; systemctl start patroni pgcm-supervise";

/// Runs the `scripts` on `node`, until the result is dropped.
async fn break_node<'a>(cluster: &'a Cluster, node: &'a str, scripts: &[&str]) -> Afterwards<'a> {
    let mended = cluster.afterwards(node, &format!("{CONNECT}\n{START}"));
    for script in [NO_RESTART].iter().chain(scripts) {
        cluster.shell(node, script).await;
    }
    mended
}

/// Returns the node that Patroni has promoted.
async fn is_replaced(cluster: &Cluster, old: &str) -> &'static str {
    eventually_within(RECOVERY, &format!("{old} is replaced"), async || {
        for node in others(old) {
            if cluster.timeline(node).await.is_ok() {
                return Some(node);
            }
        }
        None
    })
    .await
}

/// Where the PgBouncer of `node` leads. Empty if the client must wait, or gets an error.
async fn server_of_a_new_client(cluster: &Cluster, node: &str) -> String {
    let ask = "PGPASSWORD=app timeout 3 psql -XAt -h 127.0.0.1 -p 6432 -U app -c 'SELECT host(inet_server_addr())'";
    cluster.try_shell(node, ask).await.stdout.trim().to_owned()
}

/// The transactions are older than the fault, and try to commit as soon as there is another primary. One of them uses the
/// PgBouncer of the old primary, which may not hear of the new one. That node must log the `event`.
async fn loses_nothing(scripts: &[&str], event: &str) {
    for _ in 0..rounds() {
        let cluster = Cluster::whole().await;
        let (_ttl, _mode) = (short_ttl(&cluster).await, asynchronous(&cluster).await);
        let old = cluster.primary().await;
        let load = flowing_paced_load(&cluster, PACE).await;
        let open = [Transaction::open(&cluster).await, Transaction::open_at(&cluster, old).await];
        let (address, begun_ms) = (cluster.address(old).await, pgcm_system::clock::unix_ms());
        assert_eq!(server_of_a_new_client(&cluster, old).await, address);
        let mended = break_node(&cluster, old, scripts).await;
        is_replaced(&cluster, old).await;
        for transaction in open {
            assert!(!transaction.commits().await, "{old} has acknowledged a commit");
        }
        assert_ne!(server_of_a_new_client(&cluster, old).await, address, "a client got to {old}");
        assert!(
            !cluster.logged(old, event, begun_ms).await.is_empty(),
            "{old} has not logged {event}"
        );
        load.flows().await;
        let seen = load.stop_and_print(&format!("{old}, {scripts:?}")).await;
        assert_eq!(seen.lost(&cluster).await, 0, "{seen}");
        drop(mended);
        cluster.becomes_whole().await;
    }
}

#[tokio::test]
async fn a_frozen_patroni_costs_no_commit() {
    loses_nothing(&[FREEZE], BY_SUPERVISE).await;
}

#[tokio::test]
async fn a_patroni_that_dies_after_it_has_lost_its_store_costs_no_commit() {
    loses_nothing(&[FROM_ETCD, "sleep 6", KILL], BY_SUPERVISE).await;
}

#[tokio::test]
async fn a_supervise_that_starts_again_still_knows_the_deadline() {
    loses_nothing(&[KILL, "sleep 5; systemctl restart pgcm-supervise"], BY_SUPERVISE).await;
}

#[tokio::test]
async fn a_frozen_supervise_next_to_a_frozen_patroni_costs_no_commit() {
    loses_nothing(&[&format!("{FREEZE} pgcm-supervise")], BY_PROXY).await;
}

#[tokio::test]
async fn a_fence_that_maintenance_mode_has_ended_returns_after_it() {
    let cluster = Cluster::whole().await;
    let _ttl = super::quick_loop(&cluster, 40).await;
    let (old, begun_ms) = (cluster.primary().await, pgcm_system::clock::unix_ms());
    let standby = cluster.next_primary().await;
    // The proxy of that node would otherwise follow the next primary, with or without a fence.
    let scripts = [STOP_SUPERVISE, "sleep 3", FREEZE, FROM_ETCD];
    let _mended = break_node(&cluster, old, &scripts).await;
    let logs = async |event: &str, times: usize| {
        eventually_within(RECOVERY, event, async || {
            cluster.logged(old, event, begun_ms).await.len() >= times
        })
        .await;
    };
    let resumed = cluster.afterwards(&standby, &patch(&json!({"pause": null})));
    logs(BY_PROXY, 1).await;
    cluster.shell(&standby, &patch(&json!({"pause": true}))).await;
    logs("proxy.fence.end", 1).await;
    drop(resumed);
    logs(BY_PROXY, 2).await;
}

const KILL_PROXY: &str = "systemctl kill --signal=KILL pgcm-proxy";

#[tokio::test]
async fn a_proxy_that_crashes_too_still_knows_the_primary_without_etcd() {
    loses_nothing(&[STOP_SUPERVISE, FROM_ETCD, KILL, KILL_PROXY], BY_PROXY).await;
}

#[tokio::test]
async fn a_proxy_that_starts_without_etcd_leads_fenced_clients_to_the_new_primary() {
    let cluster = Cluster::whole().await;
    let _ttl = short_ttl(&cluster).await;
    let old = cluster.primary().await;
    let _mended =
        break_node(&cluster, old, &[FROM_ETCD, &format!("{FREEZE} pgcm-supervise")]).await;
    let new = is_replaced(&cluster, old).await;
    let restarts = async || {
        let shown = cluster.shell(old, "systemctl show --value -p NRestarts pgcm-proxy").await;
        shown.trim().parse::<u32>().unwrap()
    };
    let (address, before, begun) = (cluster.address(new).await, restarts().await, Instant::now());
    let killed_ms = pgcm_system::clock::unix_ms();
    cluster.shell(old, KILL_PROXY).await;
    let server = eventually("a client is served", async || {
        Some(server_of_a_new_client(&cluster, old).await).filter(|it| !it.is_empty())
    })
    .await;
    assert_eq!(server, address);
    goal(
        "clients continue after a crash of their proxy without etcd",
        begun.elapsed(),
        Duration::from_secs(15),
    );
    // The stand-in usually comes first, and is still at work when the proxy starts.
    cluster.first_logged(old, "daemon.start", killed_ms).await;
    assert_eq!(restarts().await, before + 1, "the proxy has failed at its start");
}

/// The proxy on the old primary reaches neither etcd nor the other nodes, so it never hears of the new primary.
#[tokio::test]
async fn when_the_hold_runs_out_clients_get_errors_and_an_answer_alone_does_not_let_them_in() {
    let cluster = Cluster::whole().await;
    let (_ttl, _mode) = (short_ttl(&cluster).await, asynchronous(&cluster).await);
    let old = cluster.primary().await;
    let from_nodes =
        "iptables -w 10 -A OUTPUT ! -o lo -p tcp -m multiport --dports 8008,9446 -j DROP";
    let _mended =
        break_node(&cluster, old, &[FROM_ETCD, from_nodes, &format!("{FREEZE} pgcm-supervise")])
            .await;
    is_replaced(&cluster, old).await;
    let _reload = cluster.afterwards(old, "systemctl reload pgbouncer");
    if is_debian_12() {
        // PgBouncer 1.18 cannot disconnect a single client, so its own limit ends the wait. This one outlasts the crash.
        let limit = "runuser -u postgres -- psql -X -p 6432 -U pgbouncer -c 'SET query_wait_timeout = 20' pgbouncer";
        cluster.shell(old, limit).await;
    }
    // The fence outlasts a crash of the proxy.
    cluster.shell(old, KILL_PROXY).await;
    let write =
        "PGPASSWORD=app timeout 100 psql -X -h 127.0.0.1 -p 6432 -U app -c 'SELECT txid_current()'";
    let ended = cluster.exec_within(old, &["sh", "-c", write], Duration::from_secs(110)).await;
    assert_eq!(ended.status, 2, "the client was not disconnected: {ended}");
    let thaw = "systemctl kill --kill-whom=main --signal=CONT pgcm-supervise patroni";
    cluster.shell(old, thaw).await;
    eventually("the old primary is stopped", async || {
        assert_eq!(server_of_a_new_client(&cluster, old).await, "");
        cluster.timeline(old).await.is_err()
    })
    .await;
}
