//! Reads etcd and asks the agents, and makes the status of that.

use std::{net::IpAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use pgcm_system::{
    clock,
    error::chain,
    printable::{from_json, one_line},
};

use crate::{
    checks::status::{Seen, problems},
    config::Config,
    manager::profile::{self, Profile},
    model::{
        AGENTS, Admission, AgentKind, AgentStatus, CLUSTER, Change, Check, ClusterView, Finding,
        Format, HISTORY, JOURNAL, LOCK, MACHINES, MASTER, NewerAgent, Registered, Registration,
        ShownFailure, WrittenTimeline,
        change::Kind,
        cluster::REFRESH,
        expected::{absent_by_machine, missing},
        failed_action::merged,
        restore,
    },
    operation::restart::record,
    report::{
        status::{Status, last_failover::LastFailover, restart::UnfinishedRestart},
        upgrade::UpgradeStatus,
    },
    rpc::{Peer, PeerOptions, convert::all},
    store::{
        Snapshot, Store, StoreError,
        upgrade::{self, Stored},
    },
    wiring,
};

/// Maximum time for each agent; all are asked in parallel.
pub(crate) const LIMIT: Duration = Duration::from_secs(4);

/// If the view is older than this, and older than three polls, supervise has stopped publishing it.
const OLDEST_VIEW: Duration = REFRESH.saturating_mul(2);

/// The last planned failover is searched in this many changes of the primary.
const RECENT: u32 = 5;

/// Reads what `status` shows. The history is long, so only its end is read.
pub(crate) async fn read(store: &Store) -> Result<Snapshot, StoreError> {
    let keys = [&upgrade::KEYS[..], &[JOURNAL, record::KEY, restore::KEY]].concat();
    let (mut snapshot, agents, passive, machines, past) = tokio::try_join!(
        store.get_all(&keys),
        store.get_prefix(AGENTS),
        store.get_prefix(upgrade::PASSIVE_AGENTS),
        store.get_prefix(MACHINES),
        store.get_last(HISTORY, RECENT)
    )?;
    snapshot.entries.extend(agents.entries);
    snapshot.entries.extend(passive.entries);
    snapshot.entries.extend(machines.entries);
    snapshot.entries.extend(past);
    Ok(snapshot)
}

/// The answers of agents and etcd members.
#[derive(Debug, Clone, Default)]
pub(crate) struct Answers {
    /// Why this machine cannot ask agents.
    unasked: Option<String>,
    agents: Vec<AgentStatus>,
    store_problems: Vec<Finding>,
}

/// Asks every registered agent and every member of etcd.
pub(crate) async fn ask_all(
    store: &Arc<Store>,
    snapshot: &Snapshot,
    options: &PeerOptions,
) -> Answers {
    let unasked = options.certificates.for_calls().err().map(|error| chain(&error).to_string());
    let agents = ask_agents(snapshot, options);
    let (agents, store_problems) = tokio::join!(agents, store.problems());
    Answers { unasked, agents, store_problems }
}

/// The same without the members of etcd.
pub(crate) async fn only_agents(snapshot: &Snapshot, options: &PeerOptions) -> Answers {
    Answers { agents: ask_agents(snapshot, options).await, ..Answers::default() }
}

async fn ask_agents(snapshot: &Snapshot, options: &PeerOptions) -> Vec<AgentStatus> {
    let (known, _) = registered(snapshot, &mut Vec::new());
    let mut agents = join_all(known.into_iter().map(|it| ask(it, options))).await;
    agents.sort_by_key(|agent| (agent.registration.host.clone(), agent.registration.kind));
    agents
}

/// Makes the status. `answers` may be older than `snapshot`.
pub(crate) fn assemble(snapshot: &Snapshot, answers: Answers, config: &Config) -> Status {
    let Answers { unasked, agents, store_problems } = answers;
    let mut unreadable = Vec::new();
    let master = snapshot.get(MASTER).map(|entry| one_line(&entry.value).into_owned());
    if let Some(value) = master.as_ref().filter(|value| value.parse::<IpAddr>().is_err()) {
        let words = format!("{MASTER} in the store is `{value}`, which is not an address");
        unreadable.push(Check::Status.warn(words, "supervise on the primary corrects it"));
    }
    let cluster: Option<ClusterView> = parse(snapshot, CLUSTER, &mut unreadable);
    let failover = parse(snapshot, LOCK, &mut unreadable);
    let past = snapshot.entries.iter().filter(|entry| entry.key.starts_with(HISTORY));
    let past: Vec<Change> = past.filter_map(|entry| entry.parsed()).collect();
    let last_failover = LastFailover::of(&past, failover.as_ref());
    let (registered, newer_agents) = registered(snapshot, &mut unreadable);
    unreadable.extend(newer_agents.iter().filter_map(NewerAgent::obstacle));

    let failed_actions = failed_actions(&agents, config);
    let mut status = Status {
        primary_address: master,
        cluster,
        unasked,
        agents,
        newer_agents,
        failover,
        last_failover,
        last_change: past
            .into_iter()
            .find(|change| change.rewind.is_none() && change.kind != Kind::Pause),
        failed_actions,
        upgrade: UpgradeStatus::of(&Stored::of(snapshot.clone()))
            .filter(|it| it.side(it.active).is_guarded || it.stage.is_some()),
        restart: UnfinishedRestart::of(snapshot),
        restore: stopped_for_restore(snapshot),
        problems: Vec::new(),
    };
    let mut found =
        Vec::from_iter(status.unasked.iter().map(|why| Check::Configuration.refuse(why, "")));
    found.extend(problems(&seen(&status, &registered, config)));
    let names = registered.iter().map(|agent| format!("{}/{}", agent.host, agent.kind));
    let passive =
        snapshot.passive_hosts().into_iter().map(|host| format!("{host}/{}", AgentKind::Supervise));
    let mut names: Vec<String> = names.chain(passive).collect();
    names.sort();
    names.dedup();
    found.extend(status.upgrade.iter().flat_map(|it| it.problems.clone()));
    found.extend(missing(&config.failover.expected_agents, &names));
    found.extend(absent_by_machine(&snapshot.machines(), &names));
    found.extend(store_problems);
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
        manager: manager(agents, config),
    }
}

/// The failed actions of all nodes, with the commands to run if the node is this one.
fn failed_actions(agents: &[AgentStatus], config: &Config) -> Vec<ShownFailure> {
    let reported = merged(agents.iter().flat_map(|agent| agent.failed_actions.clone()));
    let own = || wiring::node_name(config).unwrap_or_default();
    reported.into_iter().map(|it| manager(agents, config).explain(config, &own(), it)).collect()
}

fn manager(agents: &[AgentStatus], config: &Config) -> &'static dyn Profile {
    let components = agents.iter().flat_map(|agent| &agent.components);
    profile::reported(components.map(|component| &*component.name), config.manager)
}

/// The registrations in etcd. Invalid ones are added to `unreadable`.
fn registered(
    snapshot: &Snapshot,
    unreadable: &mut Vec<Finding>,
) -> (Vec<Registration>, Vec<NewerAgent>) {
    let (mut known, mut newer) = (Vec::new(), Vec::new());
    for entry in snapshot.entries.iter().filter(|entry| entry.key.starts_with(AGENTS)) {
        match Registered::read(&entry.key, &entry.value) {
            Registered::Known(agent) => known.push(agent),
            Registered::Newer(agent) => newer.push(agent),
            Registered::Invalid(error) => {
                let key = one_line(&entry.key);
                let words = format!("{key} in the store is not a valid registration: {error}");
                unreadable.push(Check::AgentAddress.refuse(words, ""));
            }
        }
    }
    (known, newer)
}

fn parse<T: serde::de::DeserializeOwned>(
    snapshot: &Snapshot,
    key: &str,
    unreadable: &mut Vec<Finding>,
) -> Option<T> {
    let value = &snapshot.get(key)?.value;
    let remedy =
        if Format::of(value).is_newer() { "a newer pgcm wrote it, so update this one" } else { "" };
    let finding =
        |error| Check::Status.warn(format!("{key} in the store cannot be read: {error}"), remedy);
    from_json(value).map_err(|error| unreadable.push(finding(error))).ok()
}

async fn ask(registration: Registration, options: &PeerOptions) -> AgentStatus {
    let name = format!("{} on {}", registration.kind, registration.host);
    let Registration { host, api, .. } = &registration;
    let answer = match Peer::new(&name, &api.to_string(), host, options) {
        Ok(peer) => peer.health_and_clock(LIMIT).await,
        Err(error) => Err(error),
    };
    let error = answer.as_ref().err().map(|error| chain(error).to_string());
    let (health, clock) = answer.unwrap_or_default();
    AgentStatus {
        registration,
        components: all(health.components),
        pauses: health.pauses || error.is_some(),
        error,
        clock,
        failed_actions: all(health.failed_actions),
        standbys: all(health.standbys),
        pending: health.pending.map(Into::into),
        suggestions: all(health.suggestions),
        writes: (health.written_timeline != 0).then_some(WrittenTimeline {
            system_identifier: health.written_cluster,
            timeline: health.written_timeline,
        }),
        in_recovery: health.in_recovery,
        routes: all(health.routes),
        admission: Admission {
            needed: all(health.needed_logins),
            barred: all(health.barred_logins),
        },
    }
}

/// The restore that has stopped the cluster, unless somebody has started that by hand.
pub(crate) fn stopped_for_restore(snapshot: &Snapshot) -> Option<restore::Begun> {
    let seen = snapshot.parsed::<ClusterView>(CLUSTER).map(|it| it.observed_at).unwrap_or_default();
    snapshot.parsed::<restore::Begun>(restore::KEY).filter(|it| !it.is_overtaken(&seen))
}
