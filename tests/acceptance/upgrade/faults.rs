//! Kills, freezes or cuts off one party of a switch after one of its steps. `PGCM_CASE` says which: `victim:fault:step`.

use std::time::Duration;

use futures_util::future::join_all;
use pgcm::exit::Exit;
use pgcm_testing::{eventually, eventually_within};

use super::{BYPASSED, place};
use crate::{
    docker::cluster::{Cluster, NODES},
    switch::{Fault, Victim, assert_exit_is_true},
};

const OUTAGE: Duration = Duration::from_secs(8);
/// What a shell reports after SIGKILL.
const KILLED: i32 = 137;
const COMMAND: &str = "$(cat /root/switch.pid)";

/// Begins a switch on app01, and stops its process as soon as it has logged the end of the `step`.
async fn halt_after(cluster: &Cluster, step: &str) {
    let options = format!("--attempts 1 --drain-budget 4s {BYPASSED}");
    let script = format!(
        r#"cd /root; rm -f switch.*; mkfifo switch.fifo
        ({} > switch.out 2> switch.fifo & pid=$!
        while read -r line; do
            case $line in *'step is done'*'"step":"{step}"'*) kill -STOP $pid; echo $pid > switch.pid ;; esac
        done < switch.fifo
        wait $pid; echo $? > switch.status) > /dev/null 2>&1 &
        until test -s switch.pid -o -s switch.status; do sleep 0.02; done
        cat switch.out; test -s switch.pid"#,
        cluster.switch_command(&options).await
    );
    let halts = async || cluster.try_shell("app01", &script).await.result();
    eventually("the switch reaches the step", halts).await;
}

/// The machines that the `fault` hits, and the scripts that begin and end it there.
async fn aim(cluster: &Cluster, victim: Victim, fault: Fault) -> (Vec<String>, [String; 2]) {
    let is_target = matches!(victim, Victim::Target | Victim::TargetSupervise);
    let side = if (cluster.upgrade(".active").await == "old") != is_target { "old" } else { "new" };
    let (primary, own_port) = (cluster.primary_of(side).await, place(side).1);
    let instance =
        if side == "old" { String::new() } else { cluster.upgrade(r#""@\(.new.version)""#).await };
    let (machines, unit, port) = match victim {
        Victim::Command => (vec!["app01"], None, 2379),
        Victim::Etcd => (NODES.to_vec(), Some("etcd".to_owned()), 2379),
        Victim::Proxy => (vec!["app01"], Some("pgcm-proxy".to_owned()), 2379),
        Victim::Source | Victim::Target => (vec![&*primary], None, own_port),
        _ => (vec![&*primary], Some(format!("pgcm-supervise{instance}")), own_port),
    };
    let signal = |name: &str| match &unit {
        Some(unit) => format!("systemctl kill --kill-whom=main --signal={name} {unit}"),
        None if victim == Victim::Command => format!("kill -{name} {COMMAND}"),
        None => format!(
            "pid=$(head -n 1 /run/postgresql/.s.PGSQL.{port}.lock); kill -{name} $pid $(pgrep -P $pid); true"
        ),
    };
    let chain = if machines == ["app01"] { "OUTPUT" } else { "INPUT ! -i lo" };
    let restart =
        unit.as_ref().map_or(String::new(), |it| format!("systemctl start --no-block {it}"));
    let scripts = match fault {
        Fault::Kill => [signal("KILL"), restart],
        Fault::Freeze => ["STOP", "CONT"].map(signal),
        Fault::CutOff => {
            ["-A", "-D"].map(|it| format!("iptables -w {it} {chain} -p tcp --dport {port} -j DROP"))
        }
    };
    (machines.into_iter().map(str::to_owned).collect(), scripts)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make upgrade WHAT=faults` runs it"]
async fn a_fault_during_a_switch_loses_no_commit() {
    let (cluster, case) = (Cluster::named(), std::env::var("PGCM_CASE").unwrap());
    let (victim, fault, step): (Victim, Fault, String) =
        serde_json::from_value(case.split(':').collect()).unwrap();
    let last = cluster.ask_active("app", "SELECT coalesce(max(id), 0) FROM ledger").await;
    let count_earlier = format!("SELECT count(*) FROM ledger WHERE id <= {last}");
    let earlier = cluster.ask_active("app", &count_earlier).await;
    let (before, mut load) = (cluster.upgrade(".active").await, cluster.upgrade_load().await);
    let (machines, [begin, end]) = aim(&cluster, victim, fault).await;
    halt_after(&cluster, &step).await;
    join_all(machines.iter().map(|it| cluster.shell(it, &begin))).await;
    if victim != Victim::Command || fault == Fault::CutOff {
        cluster.shell("app01", &format!("kill -CONT {COMMAND}")).await;
    }
    tokio::time::sleep(OUTAGE).await;
    join_all(machines.iter().map(|it| cluster.shell(it, &end))).await;
    let code = async || {
        cluster.exec("app01", &["cat", "/root/switch.status"]).await.stdout.trim().parse::<i32>()
    };
    let code = eventually_within(2, "the command ends", code).await;
    load.goes_on(2).await;
    cluster.is_ready_or_broken(&mut load).await;

    let (has_moved, state) =
        (cluster.upgrade(".active").await != before, cluster.upgrade(".state").await);
    let errors = cluster.judge(load, has_moved.into()).await.errors;
    let said = cluster.shell("app01", "cat /root/switch.out").await;
    println!(
        "{case}: exit code {code}, moved: {has_moved}, {state}, {} errors\n{said}",
        errors.len()
    );
    assert_eq!(cluster.ask_active("app", &count_earlier).await, earlier, "of earlier cases");
    assert_ne!(code, Exit::Locked as i32);
    if (victim, fault, code) != (Victim::Command, Fault::Kill, KILLED) {
        assert_exit_is_true(code, has_moved);
    }
    let concerns_clients = match victim {
        Victim::Source | Victim::Etcd | Victim::Proxy => true,
        Victim::Command => fault == Fault::CutOff,
        Victim::Target => has_moved,
        Victim::SourceSupervise | Victim::TargetSupervise => false,
    };
    assert!(concerns_clients || errors.is_empty(), "{errors:?}");
    if state == "broken" {
        let switch =
            cluster.switch_command(&format!("{BYPASSED} --override upgrade-verified")).await;
        assert_eq!(cluster.try_shell("app01", &switch).await.status, Exit::Refused as i32);
    }
}
