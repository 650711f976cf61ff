//! `pgcm restart` next to writers and readers.

use std::time::Duration;

use pgcm_testing::{Says, equal, eventually, goal, hang_limit};
use serde_json::Value;

use crate::{
    docker::cluster::{Cluster, NODES, added_by_patroni, has_patroni},
    hand_over::manager,
    obstacles::sql,
    unnoticed::{run, unnoticed},
};

/// The command of a restart runs on app01, which can reach no other machine. So it leaves the name of the node here, and
/// the test reboots that.
const ASKS: &str = "echo {node} > /run/reboot; while [ -e /run/reboot ]; do sleep 0.2; done";

/// Changes a setting on all nodes, as docs/guides/maintenance.md says.
async fn set(cluster: &Cluster, name: &str, value: &str) {
    if has_patroni() {
        let unset = format!("sed -i '/^    {name}:/d' /etc/patroni/config.yml");
        cluster.shell_on_nodes(&format!("{unset} && systemctl reload patroni")).await;
        run(cluster, "pg01", &format!("patronictl edit-config --force --pg {name}={value}")).await;
    } else {
        let append =
            format!("echo {name} = {value} | tee -a /etc/postgresql/*/main/postgresql.conf");
        cluster.shell_on_nodes(&append).await;
    }
    let pending = async || {
        cluster.status().await["agents"].to_string().matches(&format!("\"{name}\"")).count()
    };
    eventually("the status shows all three nodes", async || equal(pending().await, 3)).await;
}

async fn restart(cluster: &Cluster, flags: &[&str]) -> (i32, Value) {
    let command = [&["pgcm", "restart", "--output=json"], flags].concat();
    let ended = cluster.exec_within("app01", &command, 10 * hang_limit()).await;
    (ended.status, serde_json::from_str(&ended.stdout).unwrap_or_else(|_| panic!("{ended}")))
}

/// The actions of a restart that succeeds.
async fn restarts(cluster: &Cluster, flags: &[&str]) -> String {
    // It repeats what the checks of a failover say about the cluster, which earlier tests have used.
    let command = ["pgcm", "failover", "--dry-run", "--output=json"];
    let checked: Value =
        serde_json::from_str(&cluster.exec("app01", &command).await.stdout).unwrap();
    let findings = checked["findings"].as_array().unwrap().iter();
    let known = Vec::from_iter(findings.filter(|it| it["check"] != "pending-restart"));
    let is_new = |warning: &&Value| {
        !known
            .iter()
            .any(|it| warning.as_str().unwrap().starts_with(it["message"].as_str().unwrap()))
    };
    let (status, report) = restart(cluster, flags).await;
    println!("{}", report["steps"]);
    assert_eq!(
        (status, report["warnings"].as_array().unwrap().iter().find(is_new)),
        (0, None),
        "{report}"
    );
    let actions =
        report["steps"].as_array().unwrap().iter().map(|it| it["action"].as_str().unwrap());
    let actions = actions.collect::<Vec<_>>().join(" ");
    if has_patroni() && actions == "restart restart failover" && report["outcome"] == "done" {
        // It became synchronous when the other standby restarted, just before the failover.
        assert_eq!(report["primary"], report["steps"][0]["node"], "{report}");
    }
    actions
}

async fn starts(cluster: &Cluster) -> Vec<String> {
    let mut all = Vec::new();
    for node in NODES {
        all.push(sql(cluster, node, "select pg_postmaster_start_time()").await);
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_need_a_restart_are_applied_in_the_right_order() {
    let cluster = Cluster::whole().await;
    let show = async |node, name| sql(&cluster, node, &format!("show {name}")).await;
    let connections: u32 = show("pg01", "max_connections").await.parse().unwrap();
    let buffers = if show("pg01", "shared_buffers").await == "72MB" { "80MB" } else { "72MB" };
    for (name, value, expected, seconds) in [
        ("shared_buffers", buffers.to_owned(), "restart restart failover", 1),
        ("max_connections", (connections + 10).to_string(), "restart restart failover", 1),
        ("max_connections", connections.to_string(), "restart_in_place restart restart", 2),
    ] {
        set(&cluster, name, &value).await;
        let before = starts(&cluster).await;
        assert_eq!(restarts(&cluster, &["--pending", "--dry-run"]).await, expected);
        assert_eq!(starts(&cluster).await, before);
        let what = format!("restart for {name} = {value}");
        let work = async || assert_eq!(restarts(&cluster, &["--pending"]).await, expected);
        goal(
            &format!("longest wait: {what}"),
            unnoticed(&cluster, &what, work).await,
            Duration::from_secs(seconds),
        );
        for node in NODES {
            assert_eq!(show(node, name).await, value, "{node}");
        }
        assert_eq!(restarts(&cluster, &["--pending"]).await, "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_machine_reboots() {
    let cluster = Cluster::whole().await;
    let (primary, mut rebooted) = (cluster.primary().await, Vec::new());
    let reboots = async {
        loop {
            let node =
                cluster.exec("app01", &["cat", "/run/reboot"]).await.stdout.trim().to_owned();
            if node.is_empty() {
                tokio::time::sleep(Duration::from_millis(500)).await;
                continue;
            }
            // As with `ssh NODE reboot`, the command ends before the machine does.
            cluster.exec(&node, &["systemctl", "poweroff"]).await;
            run(&cluster, "app01", "rm /run/reboot").await;
            cluster.start_when_off(&node).await;
            rebooted.push(node);
        }
    };
    let work = async || {
        let actions = tokio::select! {
            actions = restarts(&cluster, &["--anew", "--", "sh", "-c", ASKS]) => actions,
            () = reboots => unreachable!(),
        };
        assert_eq!(actions, "command command failover command");
    };
    let wait = unnoticed(&cluster, "reboot of each machine", work).await;
    goal("longest wait while each machine reboots", wait, Duration::from_secs(1));
    assert_eq!((rebooted.len(), &*rebooted[2]), (3, primary));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_moves_back_at_the_end() {
    let cluster = Cluster::whole().await;
    let primary = cluster.primary().await;
    let work = async || {
        let actions = restarts(&cluster, &["--anew", "--move-back"]).await;
        assert_eq!(actions, "restart restart failover move_back");
    };
    let wait = unnoticed(&cluster, "restart and move back", work).await;
    goal("longest wait with --move-back", wait, Duration::from_secs(1) + added_by_patroni());
    assert_eq!(cluster.primary().await, primary);
}

/// Such a standby streams for some seconds before its cluster manager would make it synchronous.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_has_just_returned_is_no_reason_to_refuse() {
    let cluster = Cluster::whole().await;
    let primary = cluster.primary().await;
    let standby = NODES.into_iter().rfind(|it| *it != primary).unwrap();
    let is_whole = ["pgcm", "status", "--check", "cluster"];
    run(&cluster, standby, &format!("systemctl stop {}", manager())).await;
    eventually("the standby is missed", async || {
        equal(cluster.exec("app01", &is_whole).await.status == 0, false)
    })
    .await;
    run(&cluster, standby, &format!("systemctl start {}", manager())).await;
    run(&cluster, "app01", "pgcm status --check cluster --wait 2m").await;
    let (status, report) = restart(&cluster, &["--anew", "--dry-run"]).await;
    assert_eq!((status, report["steps"].as_array().map(Vec::len)), (0, Some(3)), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_that_is_killed_in_each_step_is_finished_by_the_next() {
    let cluster = Cluster::whole().await;
    let before = starts(&cluster).await;
    let work = async || {
        for at in ["leaves the pools", "restarts Postgres", "^.2/", "move the primary"] {
            let script = format!(
                "rm -f /run/said; touch /run/said; pgcm restart 2> /run/said & \
                 until grep '{at}' /run/said; do kill -0 $! || {{ cat /run/said; exit 1; }}; sleep 0.1; done; sleep 0.3; kill -9 $!"
            );
            cluster.exec_within("app01", &["bash", "-ec", &script], 5 * hang_limit()).await.done();
        }
        let unfinished = cluster.status().await["restart"].clone();
        assert!(unfinished["done"].as_array().is_some_and(|it| !it.is_empty()), "{unfinished}");
        let (status, report) = restart(&cluster, &[]).await;
        assert_eq!(cluster.status().await.get("restart"), None);
        assert!(status == 0 && report["continues"].is_string(), "{report}");
        assert!(report["steps"].as_array().unwrap().len() < 3, "{report}");
    };
    unnoticed(&cluster, "restart that is killed", work).await;
    assert!(starts(&cluster).await.iter().zip(&before).all(|(now, before)| now != before));
    let left =
        "etcdctl get --keys-only /postgres/leaving /postgres/s | grep -E 'leaving|restart' || true";
    eventually("no key is left", async || equal(run(&cluster, "pg01", left).await, String::new()))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_command_stops_the_run_and_a_wrong_configuration_prevents_it() {
    let cluster = Cluster::whole().await;
    cluster.may_fail_over().await;
    let before = starts(&cluster).await;
    let (status, report) =
        restart(&cluster, &["--anew", "--", "sh", "-c", "echo {node}; exit 9"]).await;
    let states = report["steps"].as_array().unwrap().iter().map(|it| it["state"].as_str().unwrap());
    assert_eq!(
        (status, states.collect()),
        (6, vec!["stopped", "not_begun", "not_begun", "not_begun"])
    );

    let standby = &*cluster.next_primary().await;
    // Only Postgres itself finds the second error.
    for (node, line, word) in [
        ("pg02", "shared_bufers = 1", "shared_bufers"),
        (standby, "shared_preload_libraries = absent", "absent"),
    ] {
        let file = sql(&cluster, node, "show data_directory").await + "/postgresql.auto.conf";
        let _repaired = cluster.afterwards(node, &format!("sed -i /{word}/d {file}"));
        run(&cluster, node, &format!("echo {line} >> {file}")).await;
        let (status, report) = restart(&cluster, &[]).await;
        let reason = report["stopped"]["reason"].as_str().unwrap();
        assert!(status == 4 && reason.says("would not start") && reason.contains(word), "{report}");
    }
    let unlogged = "CREATE UNLOGGED TABLE lost AS SELECT 1";
    let primary = cluster.primary().await;
    sql(&cluster, primary, unlogged).await;
    let (_, report) = restart(&cluster, &["--dry-run", "--anew"]).await;
    sql(&cluster, primary, "DROP TABLE lost").await;
    assert!(report["warnings"].to_string().says("unlogged tables"), "{report}");
    assert_eq!(starts(&cluster).await, before);
}
