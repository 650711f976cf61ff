//! What a supervise finds in the way of a planned failover: real Postgres, recorded Pacemaker.

mod cluster;
mod collations;
mod commits;
mod delays;
mod exhaustion;
mod omissions;
mod permission;
mod readiness;
mod replication;
mod sessions;
mod silence;
mod unlogged;
mod walsenders;

use crate::support;

use std::{path::Path, sync::Arc, time::Duration};

use nix::sys::signal::Signal;
use pgcm::{
    agent::{checks::Checks, supervise::checks::SuperviseChecks},
    checks::MoveParameters,
    model::{
        cluster::{CLUSTER, ClusterView, Primary},
        finding::{
            Finding,
            Severity::{self, Refuse, Warn},
        },
        health::{Component, Verdict},
    },
    store::Store,
};
use pgcm_pacemaker::crm_mon::PacemakerView;
use pgcm_postgres::{
    observer::{Postgres, PostgresOptions},
    standby::Standby,
};
use pgcm_testing::{Says, hang_limit};
use support::{
    etcd::{client, no_etcd, start_etcd},
    eventually,
    postgres::{
        Postgres as Server, connect, reconfigure, start_client, start_postgres,
        start_postgres_with, start_receivewal, start_standby,
    },
    process::{directory, directory_in},
    stage::{HEALTHY, Scene, healthy_primary, manager},
};

/// Pacemaker that says `crm_mon`; its facts of Postgres are not used here.
pub(crate) fn scene(crm_mon: &str, constraints: &[&str]) -> Scene {
    let scene = healthy_primary();
    scene.set(|world| {
        world.crm_mon = (0, crm_mon.to_owned());
        world.constraints = constraints.iter().map(|&xml| xml.to_owned()).collect();
    });
    scene
}

/// The checks of the supervise on `node`, whose Postgres is `server`, where no etcd answers.
fn checks(node: &str, server: &Server, scene: Scene) -> SuperviseChecks {
    checks_with(client("http://127.0.0.1:1", "/postgres"), node, server, scene)
}

fn checks_with(etcd: Arc<Store>, node: &str, server: &Server, scene: Scene) -> SuperviseChecks {
    checks_by(server.options(), etcd, node, scene)
}

/// The same, where supervise reaches Postgres by `options`.
fn checks_by(
    options: PostgresOptions,
    etcd: Arc<Store>,
    node: &str,
    scene: Scene,
) -> SuperviseChecks {
    let postgres = Postgres::new(options);
    let manager = manager(node, scene);
    SuperviseChecks {
        node: node.to_owned(),
        manager,
        postgres: Arc::new(postgres.for_checks()),
        store: etcd,
        consoles: Vec::new(),
        latest: None,
        events: Vec::new(),
    }
}

fn terms(target: &str) -> MoveParameters {
    MoveParameters {
        operation: String::new(),
        disconnectable: Vec::new(),
        answer_within: None,
        pause_timeout: Duration::from_secs(1),
        pause_expiry: Duration::from_secs(25),
        target: Some(target.to_owned()),
    }
}

/// The finding of `check`, with its severity and a word that names the remedy.
fn told(findings: &[Finding], check: &str, severity: Severity, words: &str) -> bool {
    findings.iter().any(|finding| {
        (finding.check.name(), finding.severity) == (check, severity)
            && finding.to_string().says(words)
    })
}

async fn finds(checks: &SuperviseChecks, check: &str, severity: Severity, words: &str) {
    let what = format!("{check} {severity:?} {words}");
    eventually(&what, || async {
        let found = checks.findings(&terms("pg02")).await;
        if told(&found, check, severity, words) { Ok(()) } else { Err(found) }
    })
    .await;
}

/// Whether `check` has found anything.
fn has(findings: &[Finding], check: &str) -> bool {
    findings.iter().any(|finding| finding.check.name() == check)
}

/// Asks once about a move to pg02, and asserts that `check` finds nothing.
async fn finds_no(checks: &SuperviseChecks, check: &str) {
    let found = checks.findings(&terms("pg02")).await;
    assert!(!has(&found, check), "{check}: {found:?}");
}

/// The part `name` of the health.
async fn component(checks: &SuperviseChecks, name: &str) -> Option<Component> {
    checks.health().await.components.into_iter().find(|component| component.name == name)
}
