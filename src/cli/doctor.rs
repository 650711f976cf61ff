//! `pgcm doctor`

use std::sync::Arc;

use pgcm_system::{error::chain, log::discard};
use slog::Logger;

use crate::{
    checks::status::unchecked,
    cli::{
        CommandResult, args,
        check_config::{self, Examined},
        print, text,
    },
    config::Config,
    events::journal,
    exit::Exit,
    model::{
        AGENTS, AgentStatus, Check, Finding, Quality, ReportedFinding, StoreKind,
        expected::Expected,
        platform::{self, agent_remedy},
    },
    operation::{context::Context, failover, options::OperationOptions},
    report::{
        doctor::{Diagnosis, causes},
        status::gather::{ask_all, assemble, read, seen, stopped_for_restore},
    },
    rpc::PeerOptions,
    setup::{later, listing},
    shutdown::signalled,
    store::{Snapshot, Store},
    tls::Certificates,
    wiring,
};

const NEXT: &str = "the agents and the cluster. Go on in this order: the configuration and the certificates, the store, \
                    Postgres with its cluster manager, `pgcm supervise` on every Postgres node, `pgcm proxy` on every \
                    machine with a PgBouncer. Then run `pgcm doctor` again";
const ONLY_ANSWERS: &str = "the agents and the cluster, because the certificate of this machine was created with \
                            --server-only. Run `pgcm doctor` on a Postgres node too";

pub(crate) async fn run(config: Config, args: args::Doctor, _: Logger) -> CommandResult {
    let Examined { errors, warnings, expiry, .. } = check_config::examine(&config).await?;
    let errors = errors.into_iter().map(|words| Check::Configuration.refuse(words, ""));
    let warnings = warnings.into_iter().map(|words| Check::Configuration.warn(words, ""));
    let mut found: Vec<ReportedFinding> =
        errors.chain(warnings).chain(expiry).map(ReportedFinding::from).collect();
    let not_checked = tokio::select! {
        biased;
        _ = signalled() => return Err(Exit::PutBack),
        not_checked = check(&config, &mut found) => not_checked,
    };
    let (gaps, findings): (Vec<_>, Vec<_>) =
        causes(&found).into_iter().partition(|it| it.finding.check == Check::Unchecked);
    let gaps =
        gaps.into_iter().map(|gap| gap.finding.to_string()).chain(not_checked.map(str::to_owned));
    let not_checked = gaps.reduce(|all, gap| format!("{all}; also {gap}"));
    let (suggestions, findings) =
        findings.into_iter().partition(|it| it.finding.check == Check::Safeguards);
    let diagnosis = Diagnosis { findings, not_checked, suggestions };
    let page = |terminal| text::doctor::page(&diagnosis, terminal);
    Ok(print(args.output, &diagnosis, page, diagnosis.exit()))
}

/// Checks etcd, the agents and the cluster. If one of them is missing, it does not ask for what depends on that, and
/// returns what was not checked.
async fn check(config: &Config, found: &mut Vec<ReportedFinding>) -> Option<&'static str> {
    // The check of the configuration has reported the errors.
    let (Ok(store), Ok(node)) = (wiring::store(config), wiring::node_name(config)) else {
        return Some(NEXT);
    };
    let snapshot = match read(&store).await {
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
    let forgotten = listing::forgotten(&config.source.path, &snapshot.machines());
    found.extend(forgotten.clone().map(ReportedFinding::from));
    let unmanaged = Box::pin(later::unmanaged(&config.source.path)).await.unwrap_or_default();
    found.extend(unmanaged.into_iter().map(ReportedFinding::from));
    let agents = snapshot.entries.iter().filter_map(|entry| entry.key.strip_prefix(AGENTS));
    // The list of expected agents cannot name a newer kind.
    let agents: Vec<&str> = agents.filter(|name| Expected::parse(name).is_some()).collect();
    if config.failover.endpoints.is_empty() {
        if agents.is_empty() {
            let words = "no agent of pgcm is registered, so no primary is published and no PgBouncer follows it";
            let remedy = "run `pgcm init` and `pgcm join`, or else `systemctl enable --now` for pgcm-supervise on every \
                 Postgres node, and for pgcm-proxy on every machine with a PgBouncer. If you did, \
                 `journalctl -u pgcm-supervise` says why it fails";
            found.push(ReportedFinding::from(
                Check::AgentMissing.refuse(words, agent_remedy(None, remedy)),
            ));
            return Some(NEXT);
        }
        // The names of pods change, and their entrypoint starts a dead proxy again.
        if config.store != StoreKind::Kubernetes
            && config.failover.expected_agents.is_empty()
            && snapshot.machines().is_empty()
            && forgotten.is_none()
        {
            found.push(ReportedFinding::from(unlisted(&agents, config)));
        }
    }
    let mut of_cluster = check_cluster(config, &node, (store, &snapshot), certificates).await;
    let is_stop = |one: &ReportedFinding| one.refuses() && one.finding.check == Check::Maintenance;
    // All else that is wrong with the cluster follows from that.
    let is_restoring = stopped_for_restore(&snapshot).is_some() && of_cluster.iter().any(is_stop);
    of_cluster.retain(|it| !is_restoring || is_stop(it));
    found.extend(of_cluster);
    is_restoring.then_some("the cluster, because it has no primary during a restore")
}

/// What the agents say, and what a failover would find.
async fn check_cluster(
    config: &Config,
    node: &str,
    (store, snapshot): (Arc<Store>, &Snapshot),
    certificates: Arc<Certificates>,
) -> Vec<ReportedFinding> {
    let mut found = Vec::new();
    let connect_limit = config.failover.health_check_timeout.get();
    let options = PeerOptions { connect_limit, certificates: certificates.clone() };
    let status = assemble(snapshot, ask_all(&store, snapshot, &options).await, config);
    let mut problems = unchecked(&seen(&status, &[], config));
    problems.extend(journal::unreadable(snapshot));
    found.extend(problems.into_iter().map(ReportedFinding::from));
    for AgentStatus { registration: it, suggestions, .. } in &status.agents {
        let (by, kind) = (format!("{}/{}", it.host, it.kind), Some(it.kind));
        let of = |one: &Finding| ReportedFinding { by: by.clone(), kind, ..one.clone().into() };
        found.extend(suggestions.iter().map(of));
    }

    let options = OperationOptions { dry_run: true, ..OperationOptions::new(config, node) };
    let report = failover::run(&Context::new(options, store, certificates, discard())).await;
    if report.exit == Exit::Unreachable {
        found.extend(report.stopped.map(|stopped| silent(&stopped.reason)));
    }
    let findings = report.findings.into_iter();
    let is_lasting = |one: &ReportedFinding| {
        let check = &one.finding.check;
        !check.is(Quality::Momentary) || (one.refuses() && *check == Check::DirectSessions)
    };
    found.extend(findings.filter(is_lasting));
    found
}

/// The list of expected agents is empty. `agents` are those that are registered now.
fn unlisted(agents: &[&str], config: &Config) -> Finding {
    let words = "failover.expected-agents is empty, so nobody notices an agent that is dead or never started, and a planned \
                 failover does not hold its clients";
    let remedy = format!(
        "write this into the section [failover] of {} on every machine where you run `pgcm failover`, and add what is \
         missing: expected-agents = {agents:?}",
        config.source.path.display()
    );
    Check::AgentExpected.warn(words, remedy)
}

/// `why` etcd does not answer.
fn silent(why: &str) -> ReportedFinding {
    let words = format!("{why}. Until {} answers, no new primary is published", platform::store());
    let remedy = format!(
        "start it, or correct the section [{}] of pgcm's configuration",
        StoreKind::for_hints().section()
    );
    ReportedFinding::from(Check::Etcd.refuse(words, remedy))
}
