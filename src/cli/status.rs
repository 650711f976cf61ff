//! `pgcm status`

use std::{
    io::{self, IsTerminal},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use pgcm_postgres::standby::Standby;
use pgcm_system::{
    clock,
    error::chain,
    log::discard,
    printable::{from_json, one_line},
};
use serde_json::json;
use slog::Logger;
use tokio::task::JoinSet;

use crate::{
    agent::supervise::publish::{CLUSTER, MASTER, REFRESH},
    checks::admission::Admission,
    cli::{
        args::{self, Output},
        complain, say, say_json, watch,
    },
    config::Config,
    etcd::{Etcd, EtcdError, Snapshot, problem::MemberProblem},
    events::journal::{JOURNAL, Journal},
    exit::Exit,
    manager::pacemaker,
    model::{
        attempt::LOCK,
        change::{Change, HISTORY},
        cluster::ClusterView,
        expected::missing,
        failed_action::{ReportedFailure, ShownFailure, merged},
        format::Format,
        health::{Component, Verdict},
        registration::{AGENTS, NewerAgent, Registered, Registration},
    },
    report::status::{
        AgentStatus, COLUMNS, Status,
        last_failover::LastFailover,
        problem::{Seen, problems},
        question::{Question, answer},
    },
    rpc::{Peer, PeerOptions, pb},
    wiring,
};

/// Maximum time for each agent; all are asked in parallel.
const LIMIT: Duration = Duration::from_secs(4);
/// If the view is older than this, and older than three polls, supervise has stopped publishing it.
const OLDEST_VIEW: Duration = REFRESH.saturating_mul(2);
/// The last planned failover is searched in this many changes of the primary.
const RECENT: u32 = 5;

pub(crate) async fn run(config: Config, args: args::Status, log: Logger) -> Exit {
    let etcd = match wiring::etcd(&config) {
        Ok(etcd) => etcd,
        Err(error) => return complain(&error, Exit::Usage),
    };
    let node = match wiring::node_name(&config) {
        Ok(node) => node,
        Err(error) => return complain(&error, Exit::Usage),
    };
    // Without valid certificates, agents cannot be asked; the status shows the reason.
    let certificates = wiring::certificates(&config, &node, discard());
    let options = PeerOptions { connect_limit: LIMIT, certificates };
    if args.watch {
        return watch::run(etcd, &config, options, args.output, log).await;
    }
    let snapshot = match read(&etcd).await {
        Ok(snapshot) => snapshot,
        Err(error) => return complain(&error, Exit::Unreachable),
    };
    let answers = match args.check {
        None | Some(args::Check::Cluster) => ask_all(&etcd, &snapshot, &options).await,
        // The other answers do not depend on the etcd members.
        Some(_) => Answers { agents: ask_agents(&snapshot, &options).await, ..Answers::default() },
    };
    let status = assemble(&snapshot, answers, &config);
    if let Some(asked) = args.check {
        let (answer, exit) = check(&status, asked, &args.node.unwrap_or(node), args.output);
        return say(answer, exit);
    }
    match args.output {
        Output::Text => {
            // A script that searches the output finds each sentence in one line.
            let columns = if io::stdout().is_terminal() { COLUMNS } else { usize::MAX };
            say(status.text(columns), Exit::Done)
        }
        Output::Json => say_json(&status, Exit::Done),
    }
}

/// The answer to `--check`, and the exit code.
pub fn check(status: &Status, asked: args::Check, node: &str, output: Output) -> (String, Exit) {
    let question = match asked {
        args::Check::Writable => Question::Writable,
        args::Check::Primary => Question::Primary,
        args::Check::Standby => Question::Standby,
        args::Check::Cluster => Question::Cluster,
    };
    let answer = answer(status, question, node);
    let (yes, reason) = (answer.is_ok(), answer.unwrap_or_else(|reason| reason));
    let exit = if yes { Exit::Done } else { Exit::Refused };
    match output {
        Output::Text => (format!("{}: {reason}\n", if yes { "yes" } else { "no" }), exit),
        Output::Json => (format!("{}\n", json!({ "yes": yes, "reason": reason })), exit),
    }
}

/// Reads what `status` shows. The history is long, so only its end is read.
pub(crate) async fn read(etcd: &Etcd) -> Result<Snapshot, EtcdError> {
    let (mut snapshot, agents, past) = tokio::try_join!(
        etcd.get_all(&[MASTER, CLUSTER, LOCK, JOURNAL]),
        etcd.get_prefix(AGENTS),
        etcd.get_last(HISTORY, RECENT)
    )?;
    snapshot.entries.extend(agents.entries);
    snapshot.entries.extend(past);
    Ok(snapshot)
}

/// The answers of agents and etcd members.
#[derive(Debug, Clone, Default)]
pub(crate) struct Answers {
    /// Why this machine cannot ask agents.
    unasked: Option<String>,
    agents: Vec<AgentStatus>,
    etcd_problems: Vec<MemberProblem>,
}

/// Asks every registered agent and every member of etcd.
pub(crate) async fn ask_all(
    etcd: &Arc<Etcd>,
    snapshot: &Snapshot,
    options: &PeerOptions,
) -> Answers {
    let unasked = options.certificates.for_calls().err().map(|error| chain(&error).to_string());
    let agents = ask_agents(snapshot, options);
    let (agents, etcd_problems) = tokio::join!(agents, etcd.problems());
    Answers { unasked, agents, etcd_problems }
}

async fn ask_agents(snapshot: &Snapshot, options: &PeerOptions) -> Vec<AgentStatus> {
    let mut agents = JoinSet::new();
    for registration in registered(snapshot, &mut Vec::new()).0 {
        agents.spawn(ask(registration, options.clone()));
    }
    let mut agents = agents.join_all().await;
    agents.sort_by_key(|agent| (agent.registration.host.clone(), agent.registration.kind));
    agents
}

/// Makes the status. `answers` may be older than `snapshot`.
pub(crate) fn assemble(snapshot: &Snapshot, answers: Answers, config: &Config) -> Status {
    let Answers { unasked, agents, etcd_problems } = answers;
    let mut unreadable = Vec::new();
    let master = snapshot.get(MASTER).map(|entry| one_line(&entry.value).into_owned());
    if let Some(value) = master.as_ref().filter(|value| value.parse::<IpAddr>().is_err()) {
        unreadable.push(format!(
            "{MASTER} in etcd is `{value}`, which is not an address; supervise on the primary corrects it"
        ));
    }
    let cluster: Option<ClusterView> = parse(snapshot, CLUSTER, &mut unreadable);
    let failover = parse(snapshot, LOCK, &mut unreadable);
    let past = snapshot.entries.iter().filter(|entry| entry.key.starts_with(HISTORY));
    let past: Vec<Change> = past.filter_map(|entry| from_json(&entry.value).ok()).collect();
    let last_failover = LastFailover::of(&past, failover.as_ref());
    let (registered, newer_agents) = registered(snapshot, &mut unreadable);
    unreadable.extend(newer_agents.iter().filter_map(NewerAgent::obstacle));
    unreadable.extend(unreadable_journal(snapshot));
    let failed_actions = failed_actions(&agents, config);
    let mut status = Status {
        primary_address: master,
        cluster,
        unasked,
        agents,
        newer_agents,
        failover,
        last_failover,
        failed_actions,
        problems: Vec::new(),
    };
    let mut found = Vec::from_iter(status.unasked.clone());
    found.extend(problems(&seen(&status, &registered, config)));
    let names = registered.iter().map(|agent| format!("{}/{}", agent.host, agent.kind));
    found.extend(missing(&config.failover.expected_agents, &names.collect::<Vec<_>>()));
    found.extend(etcd_problems.iter().map(MemberProblem::to_string));
    found.append(&mut unreadable);
    status.problems = found;
    status
}

/// What problems are looked for in.
pub(crate) fn seen<'a>(
    status: &'a Status,
    registered: &'a [Registration],
    config: &Config,
) -> Seen<'a> {
    let cluster = status.cluster.as_ref();
    // Otherwise each of them would be a problem, with the same reason.
    let agents: &[AgentStatus] = if status.unasked.is_some() { &[] } else { &status.agents };
    Seen {
        primary_address: status.primary_address.as_deref(),
        cluster,
        view_age: cluster.and_then(|view| clock::age(&view.observed_at)),
        oldest_view: OLDEST_VIEW.max(3 * config.poll_interval()),
        registered,
        agents,
        failed_actions: &status.failed_actions,
    }
}

/// The failed actions of all nodes, with the commands to run if the node is this one.
fn failed_actions(agents: &[AgentStatus], config: &Config) -> Vec<ShownFailure> {
    let reported = merged(agents.iter().flat_map(|agent| agent.failed_actions.clone()));
    if reported.is_empty() {
        return Vec::new();
    }
    let own = wiring::node_name(config).unwrap_or_default();
    let note = pacemaker::own_failure(&config.pacemaker.resource);
    let note = note.map_err(|error| chain(&error).to_string());
    let note = note.as_ref().map(Option::as_ref).map_err(String::as_str);
    reported.into_iter().map(|failure| ShownFailure::new(failure, &own, note)).collect()
}

/// The registrations in etcd. Invalid ones are added to `unreadable`.
fn registered(
    snapshot: &Snapshot,
    unreadable: &mut Vec<String>,
) -> (Vec<Registration>, Vec<NewerAgent>) {
    let (mut known, mut newer) = (Vec::new(), Vec::new());
    for entry in snapshot.entries.iter().filter(|entry| entry.key.starts_with(AGENTS)) {
        match Registered::read(&entry.key, &entry.value) {
            Registered::Known(agent) => known.push(agent),
            Registered::Newer(agent) => newer.push(agent),
            Registered::Invalid(error) => {
                let key = one_line(&entry.key);
                unreadable.push(format!("{key} in etcd is not a valid registration: {error}"));
            }
        }
    }
    (known, newer)
}

/// Why the journal of events cannot be read, and what to do.
pub(crate) fn unreadable_journal(snapshot: &Snapshot) -> Option<String> {
    Journal::read(&snapshot.get(JOURNAL)?.value).err().map(|error| error.to_string())
}

fn parse<T: serde::de::DeserializeOwned>(
    snapshot: &Snapshot,
    key: &str,
    unreadable: &mut Vec<String>,
) -> Option<T> {
    let value = &snapshot.get(key)?.value;
    let remedy = if Format::of(value).is_newer() {
        "; a newer pgcm wrote it, so update this one"
    } else {
        ""
    };
    from_json(value)
        .map_err(|error| unreadable.push(format!("{key} in etcd cannot be read: {error}{remedy}")))
        .ok()
}

async fn ask(registration: Registration, options: PeerOptions) -> AgentStatus {
    let name = format!("{} on {}", registration.kind, registration.host);
    let Registration { host, api, .. } = &registration;
    let answer = match Peer::new(&name, &api.to_string(), host, &options) {
        Ok(peer) => peer.health_and_clock(LIMIT).await,
        Err(error) => Err(error),
    };
    match answer {
        Ok((health, clock)) => {
            let components = health.components.into_iter().map(component).collect();
            let failed_actions = health.failed_actions.into_iter().map(failed_action).collect();
            let standbys = health.standbys.into_iter().map(standby).collect();
            AgentStatus {
                registration,
                components,
                error: None,
                clock,
                pauses: health.pauses,
                failed_actions,
                standbys,
                admission: Admission {
                    needed: health.needed_logins.into_iter().map(Into::into).collect(),
                    barred: health.barred_logins.into_iter().map(Into::into).collect(),
                },
            }
        }
        Err(error) => {
            let error = Some(chain(&error).to_string());
            let (components, failed_actions) = (Vec::new(), Vec::new());
            AgentStatus {
                registration,
                components,
                error,
                clock: None,
                pauses: true,
                failed_actions,
                standbys: Vec::new(),
                admission: Admission::default(),
            }
        }
    }
}

fn component(told: pb::Component) -> Component {
    use pb::component::Verdict as Told;
    let verdict = match told.verdict() {
        Told::Healthy => Verdict::Healthy,
        Told::Degraded => Verdict::Degraded,
        Told::Failed | Told::Unknown => Verdict::Failed,
    };
    Component { name: told.name, verdict, message: told.message }
}

fn failed_action(told: pb::FailedAction) -> ReportedFailure {
    let pb::FailedAction { node, action, reason, has_commands } = told;
    ReportedFailure { node, action, reason, has_commands }
}

fn standby(told: pb::Standby) -> Standby {
    let pb::Standby { name, address, state, sync_state, replay_lag_bytes } = told;
    Standby { name, address: address.parse().ok(), state, sync_state, replay_lag_bytes }
}
