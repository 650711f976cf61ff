//! `pgcm doctor`

use std::sync::Arc;

use pgcm_system::{error::chain, log::discard};

use crate::{
    cli::{
        args::{self, Output},
        check_config::{self, Examined},
        failover::dry_run,
        say, say_json,
        status::{ask_all, assemble, read, seen, unreadable_journal},
    },
    config::Config,
    exit::Exit,
    model::{
        expected::Expected,
        finding::{Finding, UNCHECKED},
        registration::AGENTS,
    },
    operation::{
        failover::{
            self,
            check::{DIRECT_SESSIONS, Found},
        },
        progress::Silent,
    },
    report::{
        doctor::{CONFIGURATION, Diagnosis, ETCD, NO_AGENT, causes},
        status::problem::unchecked,
    },
    rpc::PeerOptions,
    shutdown::{Stop, signalled},
    wiring,
};

const NEXT: &str = "the agents and the cluster. Go on in this order: the configuration and the certificates, etcd, \
                    Postgres with its cluster manager, pgcm-supervise on every Postgres node, pgcm-proxy on every \
                    machine with a PgBouncer. Then run `pgcm doctor` again";
const ONLY_ANSWERS: &str = "the agents and the cluster, because the certificate of this machine was created with \
                            --server-only. Run `pgcm doctor` on a Postgres node too";
/// These checks say what a failover would meet now, not that something is wrong.
const NOW: [&str; 6] =
    ["backups", "direct-sessions", "lock", "physical-slots", "sync-after-move", "unlogged-tables"];

pub(crate) async fn run(config: Config, args: args::Doctor) -> Exit {
    let Some(Examined { errors, warnings, .. }) = check_config::examine(&config).await else {
        return Exit::PutBack;
    };
    let errors = errors.into_iter().map(|words| Finding::refuse(CONFIGURATION, words));
    let warnings = warnings.into_iter().map(|words| Finding::warn(CONFIGURATION, words));
    let mut found: Vec<Found> = errors.chain(warnings).map(own).collect();
    let not_checked = tokio::select! {
        biased;
        _ = signalled() => return Exit::PutBack,
        not_checked = check(&config, &mut found) => not_checked,
    };
    let (gaps, findings): (Vec<_>, _) =
        causes(&found).into_iter().partition(|it| it.finding.check == UNCHECKED);
    let gaps =
        gaps.into_iter().map(|gap| gap.finding.message).chain(not_checked.map(str::to_owned));
    let diagnosis =
        Diagnosis { findings, not_checked: gaps.reduce(|all, gap| format!("{all}; also {gap}")) };
    let exit = diagnosis.exit();
    match args.output {
        Output::Text => say(diagnosis, exit),
        Output::Json => say_json(&diagnosis, exit),
    }
}

/// Checks etcd, the agents and the cluster. If one of them is missing, it does not ask for what depends on that, and
/// returns what was not checked.
async fn check(config: &Config, found: &mut Vec<Found>) -> Option<&'static str> {
    // The check of the configuration has reported the errors.
    let (Ok(etcd), Ok(node)) = (wiring::etcd(config), wiring::node_name(config)) else {
        return Some(NEXT);
    };
    let snapshot = match read(&etcd).await {
        Ok(snapshot) => snapshot,
        Err(error) => {
            found.push(silent(&chain(&error).to_string()));
            return Some(NEXT);
        }
    };
    let certificates = wiring::certificates(config, &node, discard());
    if certificates.trouble().is_some() {
        return Some(NEXT);
    }
    if certificates.for_calls().is_err() {
        return Some(ONLY_ANSWERS);
    }
    let agents = snapshot.entries.iter().filter_map(|entry| entry.key.strip_prefix(AGENTS));
    // The list of expected agents cannot name a newer kind.
    let agents: Vec<&str> = agents.filter(|name| Expected::parse(name).is_some()).collect();
    if config.failover.endpoints.is_empty() {
        if agents.is_empty() {
            let words = "no agent of pgcm is registered in etcd, so no primary is published and no PgBouncer follows \
                         it; run `systemctl enable --now` for pgcm-supervise on every Postgres node, and for pgcm-proxy on \
                         every machine with a PgBouncer. If you did, `journalctl -u pgcm-supervise` says why it fails";
            found.push(own(Finding::refuse("agent-missing", words)));
            return Some(NEXT);
        }
        if config.failover.expected_agents.is_empty() {
            found.push(own(unlisted(&agents, config)));
        }
    }
    let connect_limit = config.failover.health_check_timeout.get();
    let options = PeerOptions { connect_limit, certificates: certificates.clone() };
    let status = assemble(&snapshot, ask_all(&etcd, &snapshot, &options).await, config);
    let mut problems = unchecked(&seen(&status, &[], config));
    problems.extend(unreadable_journal(&snapshot));
    found.extend(problems.into_iter().map(|words| own(Finding::warn("status", words))));

    let (_switch, stop) = Stop::new();
    let (options, progress) = (dry_run(config), Arc::new(Silent));
    let report = failover::run(options, etcd, certificates, progress, stop, discard()).await;
    if report.exit == Exit::Unreachable {
        found.extend(report.stopped.map(|stopped| silent(&stopped.reason)));
    }
    let findings = report.findings.into_iter();
    let is_lasting = |one: &Found| {
        !NOW.contains(&one.finding.check.as_str())
            || (one.refuses() && one.finding.check == DIRECT_SESSIONS)
    };
    found.extend(findings.filter(is_lasting));
    None
}

/// The list of expected agents is empty. `agents` are those that are registered now.
fn unlisted(agents: &[&str], config: &Config) -> Finding {
    let words = format!(
        "the list of agents is empty, so nobody notices an agent that is dead or was never started, and a planned \
         failover does not hold its clients. Write this into the section [failover] of {} on every machine where \
         you run `pgcm failover`, and add what is missing: expected-agents = {agents:?}",
        config.source.path.display()
    );
    Finding::warn("agent-expected", words)
}

/// A finding that is not from an agent.
fn own(finding: Finding) -> Found {
    Found { by: NO_AGENT.to_owned(), finding, overridden: false }
}

/// `why` etcd does not answer.
fn silent(why: &str) -> Found {
    let words = format!(
        "{why}. Until etcd answers, no new primary is published; start it, or correct the section [etcd] of pgcm's \
         configuration"
    );
    own(Finding::refuse(ETCD, words))
}
