//! Without `synchronous_mode`, a planned failover loses nothing, and leaves Patroni's configuration as it was.

use pgcm_testing::{equal, eventually, hang_limit};
use serde_json::{Value, json};

use super::{members_use, patch};
use crate::{
    CLIENTS,
    docker::{
        cluster::{Afterwards, Cluster, NODES, RECOVERY, others},
        load::Load,
        sessions::Transaction,
        state::patient_checks,
    },
    firewall::{CONNECT, CUT_OFF},
    planned::move_under_load,
    rounds,
};

/// The standby receives no WAL, but its Patroni answers.
const LAG: &str = "iptables -w 10 -A INPUT -p tcp --sport 5432 ! -i lo -j DROP";

const OWN_NAMES: &str = "ANY 1 (pg01, pg02, pg03)";

async fn configuration(cluster: &Cluster, node: &str) -> Value {
    let answer = cluster.exec(node, &["curl", "-s", "-m", "5", "localhost:8008/config"]).await;
    serde_json::from_str(&answer.stdout).unwrap_or_default()
}

/// Switches the mode off until the first value is dropped. The second is the configuration then.
pub(super) async fn asynchronous(cluster: &Cluster) -> (Afterwards<'_>, Value) {
    let set = |mode: &Value| patch(&json!({"synchronous_mode": mode}));
    let mode = configuration(cluster, "pg01").await["synchronous_mode"].take();
    let put_back = cluster.afterwards("pg01", &set(&mode));
    let answer = cluster.shell("pg01", &set(&false.into())).await;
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
    let pid = cluster.shell("app01", start).await;
    is_switched_on(&cluster, primary).await;
    cluster.shell("app01", &format!("kill -KILL {pid}")).await;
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
        cluster.shell("app01", ": > /run/move").await;
        let command = format!("pgcm failover --target {target} >> /run/move 2>&1");
        let has_ended =
            format!("until grep -q '\"step\":\"{step}\"' /run/move; do sleep 0.01; done");
        let strike = async {
            cluster.shell("app01", &has_ended).await;
            cluster.shell(&target, fault).await;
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

/// The primary lists a standby as streaming until `wal_sender_timeout`, so Patroni makes the commits wait for it.
#[tokio::test]
async fn commits_that_wait_for_a_frozen_target_end_the_mode_and_the_failover() {
    let cluster = Cluster::whole().await;
    let (_mode, usual) = asynchronous(&cluster).await;
    let set =
        |it: &Value| patch(&json!({"postgresql": {"parameters": {"wal_sender_timeout": it}}}));
    let usual = &usual["postgresql"]["parameters"]["wal_sender_timeout"];
    let _timeout = cluster.afterwards("pg01", &set(usual));
    let before = cluster.shell("pg01", &set(&"10min".into())).await;
    let before: Value = serde_json::from_str(&before).unwrap();
    let (primary, target) = (cluster.primary().await, cluster.next_primary().await);
    let timeout = async || cluster.ask_postgres(primary, "SHOW wal_sender_timeout").await;
    eventually("the primary is patient", async || equal(timeout().await, "10min")).await;
    cluster.may_fail_over().await;
    let load = Load::start(&cluster, 1).await;
    load.every_client_commits().await;
    let receiver = cluster.ask_postgres(&target, "SELECT pid FROM pg_stat_wal_receiver").await;
    let thaw = cluster.afterwards(&target, &format!("kill -CONT {receiver}"));
    cluster.shell(&target, &format!("kill -STOP {receiver}")).await;

    let command = ["pgcm", "failover", "--target", &target, &patient_checks()];
    let moved = cluster.exec_within("app01", &command, RECOVERY * hang_limit()).await;
    assert_eq!(moved.status, 6, "{moved}");
    assert!(moved.text().contains("waited for a standby that does not answer"), "{moved}");
    becomes(&cluster, primary, &before).await;
    load.flows().await;
    drop(thaw);
    assert_eq!(cluster.primary().await, primary);
    assert_eq!(load.stop().await.lost(&cluster).await, 0);
}

fn set_names(names: Option<&str>) -> String {
    patch(&json!({"postgresql": {"parameters": {"synchronous_standby_names": names}}}))
}

async fn has_names(cluster: &Cluster, node: &str, expected: &str) {
    let names = async || cluster.ask_postgres(node, "SHOW synchronous_standby_names").await;
    eventually(&format!("{node} has the names"), async || equal(names().await, expected)).await;
}

/// Patroni keeps such a setting while its mode is off, and so must a move.
#[tokio::test]
async fn commits_never_stop_waiting_for_the_standby_that_the_operator_has_named() {
    let cluster = Cluster::whole().await;
    let (_mode, _) = asynchronous(&cluster).await;
    let _names = cluster.afterwards("pg01", &set_names(None));
    let before = cluster.shell("pg01", &set_names(Some(OWN_NAMES))).await;
    let before: Value = serde_json::from_str(&before).unwrap();
    let old = cluster.primary().await;
    has_names(&cluster, old, OWN_NAMES).await;
    let target = NODES.into_iter().find(|node| *node != old).unwrap();
    let load = Load::start(&cluster, CLIENTS).await;
    load.every_client_commits().await;

    // No standby can follow the new primary, so it must acknowledge nothing.
    let connect = cluster.afterwards(target, CONNECT);
    for node in others(target) {
        let rule = format!(
            "iptables -w 10 -A INPUT -p tcp --dport 5432 -s {} -j REJECT",
            cluster.address(node).await
        );
        cluster.shell(target, &rule).await;
    }
    let moves = format!("pgcm failover --target {target} --override replication-login");
    let direct = "until [ \"$(psql -XAtc 'SELECT pg_is_in_recovery()')\" = f ]; do sleep 0.02; done
        exec timeout 45 psql -XAtc 'SELECT pg_logical_emit_message(true, $$a$$, $$b$$)'";
    let (moves, direct) =
        (["sh", "-c", &moves], ["runuser", "-u", "postgres", "--", "sh", "-c", direct]);
    let limit = RECOVERY * hang_limit();
    let (moved, direct) = tokio::join!(
        cluster.exec_within("app01", &moves, limit),
        cluster.exec_within(target, &direct, limit)
    );
    assert_eq!(cluster.primary().await, target, "{moved}");
    assert_eq!(direct.status, 124, "a commit without a standby was acknowledged: {direct}");
    drop(connect);
    cluster.becomes_whole().await;
    becomes(&cluster, target, &before).await;
    has_names(&cluster, target, OWN_NAMES).await;
    load.flows().await;
    assert_eq!(load.stop().await.lost(&cluster).await, 0);

    // Any member may be promoted after a crash, so each needs the names again.
    for round in 0..rounds() {
        let during = async {
            is_switched_on(&cluster, "pg01").await;
            configuration(&cluster, "pg01").await
        };
        let title = format!("with the operator's names {round}");
        let (_, during) = tokio::join!(move_under_load(&cluster, &title), during);
        assert_eq!(during["synchronous_mode_strict"], true, "{during}");
        becomes(&cluster, cluster.primary().await, &before).await;
        for node in NODES {
            has_names(&cluster, node, OWN_NAMES).await;
        }
    }
}

/// Patroni empties `synchronous_standby_names` when its mode goes off, which ends the wait of every commit.
#[tokio::test]
async fn a_standby_ends_an_expired_mode_only_when_commits_have_their_copy() {
    let cluster = Cluster::whole().await;
    let (_mode, _) = asynchronous(&cluster).await;
    let _names = cluster.afterwards("pg01", &set_names(None));
    let before = cluster.shell("pg01", &set_names(Some(OWN_NAMES))).await;
    let before: Value = serde_json::from_str(&before).unwrap();
    let primary = cluster.primary().await;
    let _supervise = cluster.afterwards(primary, "systemctl start pgcm-supervise");
    cluster.shell(primary, "systemctl stop pgcm-supervise").await;
    let left_behind = |until| {
        let saved = json!({"synchronous_mode": false, "own_standbys": 1, "own_names": OWN_NAMES, "until": until});
        patch(
            &json!({"synchronous_mode": true, "synchronous_mode_strict": true, "pgcm-mode": saved}),
        )
    };
    cluster.shell(primary, &left_behind("2999-01-01T00:00:00Z")).await;
    let has_standby = format!(
        "{}; curl -sSf localhost:8008/cluster | grep sync_standby",
        patch(&json!({"pause": null}))
    );
    eventually("a standby is synchronous", async || {
        cluster.try_shell(primary, &has_standby).await.status == 0
    })
    .await;

    let connect = cluster.afterwards(primary, CONNECT);
    cluster.shell(primary, "iptables -w 10 -A INPUT -p tcp --dport 5432 ! -i lo -j REJECT").await;
    let standbys =
        async || cluster.ask_postgres(primary, "SELECT count(*) FROM pg_stat_replication").await;
    eventually("no standby is connected", async || equal(standbys().await, "0")).await;
    let commit = "timeout 30 psql -XAtc 'SELECT pg_logical_emit_message(true, $$a$$, $$b$$)'";
    let commit = format!("sleep 3 && {} & {commit}", left_behind("2001-01-01T00:00:00Z"));
    let commit = ["runuser", "-u", "postgres", "--", "sh", "-c", &commit];
    let commit = cluster.exec_within(primary, &commit, RECOVERY * hang_limit()).await;
    assert_eq!(commit.status, 124, "a commit without a standby was acknowledged: {commit}");
    assert_eq!(
        configuration(&cluster, primary).await["pgcm-mode"]["until"],
        "2001-01-01T00:00:00Z"
    );
    drop(connect);
    becomes(&cluster, primary, &before).await;
    has_names(&cluster, primary, OWN_NAMES).await;
}

/// The names change like that whenever pgcm switches the mode off, and a member may start at any moment.
#[tokio::test]
async fn a_member_gets_the_names_that_have_changed_while_its_postgres_started() {
    let cluster = Cluster::whole().await;
    let (_mode, _) = asynchronous(&cluster).await;
    let standby = others(cluster.primary().await)[0];
    let since = cluster.shell(standby, "printf @$(date +%s)").await;

    // A standby asks its archive for the next timeline before it accepts connections.
    let waits = "while [ -e /run/slow-archive ]; do sleep 0.1; done; false";
    let restore = |it: Value| patch(&json!({"postgresql": {"recovery_conf": it}}));
    let _archive = cluster.afterwards("pg01", &restore(Value::Null));
    cluster.shell("pg01", &restore(json!({"restore_command": waits}))).await;
    members_use(&cluster, "/postgresql/recovery_conf/restore_command", &json!(waits)).await;
    let _names = cluster.afterwards("pg01", &set_names(None));
    let ask = "curl -s -m 5 localhost:8008/patroni | jq -j .state";
    let state = async || cluster.try_shell(standby, ask).await.stdout;
    let count = format!(
        "journalctl --sync; journalctl -u pgcm-supervise --since {since} | grep -c patroni.names.reload"
    );

    let stop = "kill -INT $(head -n 1 /var/lib/postgresql/*/main/postmaster.pid)";
    let crash = "kill -KILL $(runuser -u postgres -- psql -XAtc \
        \"SELECT pid FROM pg_stat_activity WHERE backend_type = 'walreceiver'\")";
    for (reloads, end, names) in [("1", stop, OWN_NAMES), ("2", crash, "FIRST 1 (*)")] {
        cluster.becomes_whole().await;
        let starts = cluster.afterwards(standby, "rm /run/slow-archive");
        cluster.shell(standby, &format!("touch /run/slow-archive; {end}")).await;
        eventually("its Postgres starts", async || equal(state().await, "starting")).await;
        cluster.shell("pg01", &set_names(Some(names))).await;
        members_use(&cluster, "/postgresql/parameters/synchronous_standby_names", &json!(names))
            .await;
        assert_eq!(state().await, "starting");
        drop(starts);
        for node in NODES {
            has_names(&cluster, node, names).await;
            let expected = if node == standby { reloads } else { "0" };
            assert_eq!(cluster.try_shell(node, &count).await.stdout.trim(), expected, "on {node}");
        }
    }
}
