//! The new primary has a second copy from its first commit, and Patroni's settings are as before afterwards.

use pgcm_testing::{equal, eventually};
use serde_json::{Value, json};

use crate::{
    CLIENTS,
    docker::{cluster::Cluster, load::Load, sessions::Transaction, state::Roles},
    planned::move_under_load,
};

/// What supervise logs when it has pointed its standby at the new primary.
const POINTED: &str = "patroni.follow.done";
/// What Patroni logs after it has slept through an election.
const AWOKE: &str = "following a different leader";

/// `synchronous_mode_strict` becomes `expected`, and pgcm's note is there only with it.
async fn is_strict(cluster: &Cluster, expected: bool) {
    let strict = async || {
        let config = cluster.exec("pg01", &["curl", "-s", "localhost:8008/config"]).await.stdout;
        let config: Value = serde_json::from_str(&config).unwrap_or_default();
        equal(
            (config["synchronous_mode_strict"] == true, config["pgcm-strict"].is_object()),
            (expected, expected),
        )
    };
    eventually("synchronous_mode_strict is as expected", strict).await;
}

#[tokio::test]
async fn strict_mode_is_restored_after_a_move_and_after_pgcm_was_killed() {
    let cluster = Cluster::whole().await;
    move_under_load(&cluster, "with the shortcut").await;
    is_strict(&cluster, false).await;

    cluster.may_fail_over().await;
    let blocker = Transaction::open(&cluster).await;
    let start = "pgcm failover --health-check-timeout 1m > /dev/null 2>&1 & echo $!";
    let pid = cluster.shell("app01", start).await;
    is_strict(&cluster, true).await;
    cluster.shell("app01", &format!("kill -KILL {pid}")).await;
    is_strict(&cluster, false).await;
    blocker.commit().await;
    cluster.lock_is_free().await;
}

#[tokio::test]
async fn clients_continue_if_the_other_standby_never_follows() {
    let cluster = Cluster::whole().await;
    let other = &Roles::of(&cluster.status().await).unwrap().other;
    let load = Load::start(&cluster, CLIENTS).await;
    let blocker = Transaction::open(&cluster).await;
    let freeze = async {
        is_strict(&cluster, true).await;
        cluster.shell(other, "systemctl kill --kill-whom=main --signal=STOP patroni").await;
        let thaw =
            cluster.afterwards(other, "systemctl kill --kill-whom=main --signal=CONT patroni");
        blocker.commit().await;
        thaw
    };
    let (report, thaw) = tokio::join!(cluster.fails_over(&[]), freeze);
    load.flows().await;
    drop(thaw);
    let seen = load.stop_and_print("without the other standby").await;
    assert_eq!((seen.errors.len(), seen.lost(&cluster).await), (0, 0), "{seen} {report}");
    is_strict(&cluster, false).await;
}

/// Moves the primary with patronictl. Returns what the other standby did until its Patroni followed, in that order.
async fn steps_of_the_other_standby() -> Vec<String> {
    let cluster = Cluster::whole().await;
    let Roles { sync, other, .. } = &Roles::of(&cluster.status().await).unwrap();
    let begun = cluster.shell(other, "date +@%s").await;
    let load = Load::start(&cluster, CLIENTS).await;
    // From 4.1.5 on, Patroni sleeps only if the request names a candidate.
    let request = format!("patronictl switchover --force --candidate {sync} | grep Successfully");
    cluster.shell(other, &request).await;
    load.flows().await;
    let seen = load.stop_and_print("moved by patronictl").await;
    assert_eq!((seen.errors.len(), seen.lost(&cluster).await), (0, 0), "{seen}");

    let steps = format!(
        "journalctl --since {} | grep -oE '{POINTED}|{AWOKE}|following a leader .{sync}' | uniq",
        begun.trim()
    );
    let steps = eventually("Patroni follows the new primary", async || {
        let steps = cluster.shell(other, &steps).await;
        let before = steps.split_once("following a leader").map(|it| it.0.to_owned());
        before.ok_or(steps)
    })
    .await;
    let left = "! grep primary_conninfo /var/lib/postgresql/*/main/postgresql.auto.conf && [ $(wc -l < ~postgres/pgpass) = 1 ]";
    cluster.shell(other, left).await;
    is_strict(&cluster, false).await;
    steps.lines().map(str::to_owned).collect()
}

#[tokio::test]
async fn the_other_standby_follows_while_its_patroni_sleeps_and_nothing_of_that_stays() {
    // The new leader of Patroni 5 ends the sleep, so supervise must leave Postgres alone.
    let is_woken = super::version(&Cluster::whole().await).await[0] >= 5;
    let expected: &[&str] = if is_woken { &[AWOKE] } else { &[POINTED, AWOKE] };
    // If the candidate has the leader key before that Patroni looks, it misses the election and does not sleep.
    for _ in 0..4 {
        let steps = steps_of_the_other_standby().await;
        if steps.iter().any(|it| it == AWOKE) {
            return assert_eq!(steps, expected);
        }
    }
    panic!("Patroni has slept in none of the moves");
}

#[tokio::test]
async fn an_interrupted_withdrawal_is_finished_and_the_schedule_of_a_person_stays() {
    let cluster = Cluster::whole().await;
    let (primary, target) = (cluster.primary().await, cluster.next_primary().await);
    let schedule = async |year| {
        let at = format!("{year}-01-01T00:00:00+00:00");
        let body = json!({"leader": primary, "candidate": target, "scheduled_at": at});
        cluster.shell(primary, &format!("curl -sSf localhost:8008/switchover -d '{body}'")).await;
    };
    let is_scheduled = async || {
        cluster
            .shell(primary, "curl -sSf localhost:8008/cluster")
            .await
            .contains("scheduled_switchover")
    };
    schedule(2998).await;
    // Time for two polls.
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    assert!(is_scheduled().await);
    schedule(2999).await;
    eventually("supervise removes it", async || !is_scheduled().await).await;
}
