//! Without `synchronous_mode`, a planned failover loses nothing, and leaves Patroni's configuration as it was.

use pgcm_testing::{equal, eventually, hang_limit};
use serde_json::Value;

use crate::{
    CLIENTS,
    docker::{
        cluster::{Afterwards, Cluster, RECOVERY},
        load::Load,
        sessions::Transaction,
    },
    interruptions::{CONNECT, CUT_OFF},
    planned::move_under_load,
    rounds,
};

/// The standby receives no WAL, but its Patroni answers.
const LAG: &str = "iptables -w 10 -A INPUT -p tcp --sport 5432 ! -i lo -j DROP";

async fn configuration(cluster: &Cluster, node: &str) -> Value {
    let answer = cluster.exec(node, &["curl", "-s", "-m", "5", "localhost:8008/config"]).await;
    serde_json::from_str(&answer.stdout).unwrap_or_default()
}

/// Switches the mode off until the first value is dropped. The second is the configuration then.
async fn asynchronous(cluster: &Cluster) -> (Afterwards<'_>, Value) {
    let set = |mode: &Value| {
        format!("curl -sf -X PATCH -d '{{\"synchronous_mode\": {mode}}}' localhost:8008/config")
    };
    let mode = configuration(cluster, "pg01").await["synchronous_mode"].take();
    let put_back = cluster.afterwards("pg01", &set(&mode));
    let answer = cluster.exec("pg01", &["sh", "-c", &set(&false.into())]).await.done();
    eventually("both standbys are asynchronous", async || {
        equal(cluster.status().await["cluster"]["asynchronous"].as_array().map(Vec::len), Some(2))
    })
    .await;
    (put_back, serde_json::from_str(&answer).unwrap())
}

async fn becomes(cluster: &Cluster, node: &str, expected: &Value) {
    let is_it = async || equal(configuration(cluster, node).await, expected.clone());
    eventually("the configuration is as before", is_it).await;
}

async fn is_switched_on(cluster: &Cluster, node: &str) {
    let is_on = async || configuration(cluster, node).await["pgcm-mode"].is_object();
    eventually("pgcm has switched the mode on", is_on).await;
}

#[tokio::test]
async fn each_move_loses_nothing_and_ends_with_the_old_configuration() {
    let cluster = Cluster::whole().await;
    let (_put_back, before) = asynchronous(&cluster).await;
    for round in 0..rounds() {
        move_under_load(&cluster, &format!("asynchronous {round}")).await;
        assert_eq!(configuration(&cluster, cluster.primary().await).await, before);
    }
}

#[tokio::test]
async fn the_mode_is_restored_after_pgcm_was_killed() {
    let cluster = Cluster::whole().await;
    let (_put_back, before) = asynchronous(&cluster).await;
    let primary = cluster.primary().await;
    cluster.may_fail_over().await;
    let blocker = Transaction::open(&cluster).await;
    let start = "pgcm failover --health-check-timeout 1m > /dev/null 2>&1 & echo $!";
    let pid = cluster.exec("app01", &["sh", "-c", start]).await.done();
    is_switched_on(&cluster, primary).await;
    cluster.exec("app01", &["sh", "-c", &format!("kill -KILL {pid}")]).await.done();
    cluster.exec(primary, &["systemctl", "kill", "--signal=KILL", "pgcm-supervise"]).await.done();
    becomes(&cluster, primary, &before).await;
    blocker.commit().await;
    cluster.lock_is_free().await;
}

#[tokio::test]
async fn a_target_that_lags_or_is_cut_off_during_the_move_loses_nothing() {
    let cluster = Cluster::whole().await;
    let (_put_back, before) = asynchronous(&cluster).await;
    for (fault, step) in
        [(LAG, "lock"), (LAG, "prepare"), (CUT_OFF, "prepare"), (LAG, "pause"), (CUT_OFF, "pause")]
    {
        cluster.becomes_whole().await;
        cluster.may_fail_over().await;
        let target = cluster.next_primary().await;
        let load = Load::start(&cluster, CLIENTS).await;
        load.every_client_commits().await;
        let connect = cluster.afterwards(&target, CONNECT);
        cluster.exec("app01", &["sh", "-c", ": > /run/move"]).await.done();
        let command = format!("pgcm failover --target {target} >> /run/move 2>&1");
        let has_ended =
            format!("until grep -q '\"step\":\"{step}\"' /run/move; do sleep 0.01; done");
        let strike = async {
            cluster.exec("app01", &["sh", "-c", &has_ended]).await.done();
            cluster.exec(&target, &["sh", "-c", fault]).await.done();
        };
        let command = ["sh", "-c", &command];
        let (moved, ()) =
            tokio::join!(cluster.exec_within("app01", &command, RECOVERY * hang_limit()), strike);
        drop(connect);
        cluster.becomes_whole().await;
        load.flows().await;
        let seen = load.stop().await;
        let what = if fault == LAG { "lags" } else { "is cut off" };
        println!("{target} {what} after `{step}`: exit code {}, {seen}", moved.status);
        assert_eq!(seen.lost(&cluster).await, 0, "{seen}");
        becomes(&cluster, cluster.primary().await, &before).await;
    }
}
