//! Commands of the operator that decide whether a planned failover may begin.

use pgcm::{
    config::{EventCommand, section::Span},
    model::event::EventKind,
};

use super::*;

fn asking(command: &[&str]) -> Vec<EventCommand> {
    let command = command.iter().map(|&word| word.to_owned()).collect();
    let on = vec![EventKind::FailoverRequested];
    vec![EventCommand { on, command, timeout: Span(hang_limit()) }]
}

#[tokio::test]
async fn a_command_of_the_operator_can_refuse_a_planned_failover() {
    let server = start_postgres().await;
    let checks = |node: &str, command: &[&str]| SuperviseChecks {
        events: asking(command),
        ..super::checks(node, &server, scene(HEALTHY, &[]))
    };
    let busy = ["sh", "-c", "echo $PGCM_NEW_PRIMARY makes a backup; exit 1"];
    let words = "`sh` on pg01 refuses: pg02 makes a backup";
    finds(&checks("pg01", &busy), "failover-requested", Refuse, words).await;
    let words = "`no-such-program` is not installed, or not in PATH; correct [[events]]";
    let missing = checks("pg01", &["no-such-program"]);
    finds(&missing, "failover-requested", Refuse, words).await;
    // Only the primary's supervise asks, so that each command runs once.
    for allowed in [checks("pg01", &["true"]), checks("pg02", &busy)] {
        finds_no(&allowed, "failover-requested").await;
    }
}

#[tokio::test]
async fn the_published_primary_is_asked_also_if_its_manager_does_not_answer() {
    let (server, process) = (start_postgres().await, start_etcd().await);
    let etcd = process.client();
    super::cluster::publish(&etcd, "pg01", Vec::new()).await;
    let checks = SuperviseChecks {
        events: asking(&["false"]),
        ..checks_with(etcd, "pg01", &server, scene("", &[]))
    };
    finds(&checks, "pacemaker", Refuse, "pg01: ").await;
    finds(&checks, "failover-requested", Refuse, "`false` on pg01 refuses").await;
}
