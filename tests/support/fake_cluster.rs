//! Agents that keep a cluster in memory: real gRPC, real etcd, no Postgres behind.
//!
//! The failover's own behaviour is at stake here, under faults that real agents cannot be told to
//! have at an exact instant. What real agents do has tests of its own.

mod agent;

use std::{
    collections::{HashMap, HashSet},
    ops::Deref,
    sync::{Arc, Mutex},
    time::Instant,
};

use pgcm::{
    model::{
        cluster::{ClusterView, Primary},
        inventory::Inventory,
        registration::{AgentKind, Registration},
    },
    rpc::pb,
    store::{Put, Store},
};
use pgcm_postgres::standby::Standby;
use pgcm_system::clock;
use pgcm_testing::eventually;

use super::etcd::put;

/// What goes wrong with a call, from then on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// An error, nothing done.
    Fail,
    /// The agent has ended, nothing done.
    Gone,
    /// No answer, nothing done.
    Hang,
    /// Done, but no answer.
    DoneButHangs,
    /// Done, and answered with an error.
    DoneButFails,
    /// Only for a pause: waits for a transaction, until the cluster is healed or the pause's limit is over.
    Busy,
    /// Done and answered, but only once the cluster is healed.
    Waits,
}

pub struct FakeCluster {
    etcd: Arc<Store>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    primary: String,
    /// `agent call`, in the order of their arrival.
    calls: Vec<String>,
    /// By `call`, or by `agent call`.
    faults: HashMap<String, Fault>,
    /// By agent: what its checks find.
    findings: HashMap<String, pb::Finding>,
    /// By agent: the logical failover slots that it tells of.
    slots: HashMap<String, Vec<String>>,
    /// By agent: its slots, sessions and connections.
    inventories: HashMap<String, Inventory>,
    /// By agent: how it sorts text.
    collations: HashMap<String, String>,
    /// By agent: a user and the salt of the password.
    secrets: HashMap<String, String>,
    /// By agent: its shared_preload_libraries.
    preloaded: HashMap<String, String>,
    /// By agent: a setting that its clients notice.
    settings: HashMap<String, String>,
    /// Host to the expiry of its pause.
    paused: HashMap<String, Instant>,
    /// Hosts, and the attempts that they have resumed.
    resumed: HashSet<(String, String)>,
    followed: HashMap<String, String>,
    /// By agent, where it is not as the others: its version, what it calls itself, and whom it takes
    /// for the primary.
    versions: HashMap<String, String>,
    kinds: HashMap<String, String>,
    /// By host: how many milliseconds its clock is ahead.
    clocks: HashMap<String, i64>,
    /// What every supervise tells of failed actions.
    failed_actions: Vec<pb::FailedAction>,
    /// By agent: what its health tells of.
    components: HashMap<String, pb::Component>,
    suggestions: HashMap<String, pb::Finding>,
    constraint: bool,
    /// Whether replay on the target waits for sessions.
    replay_waits: bool,
    /// Whether no standby is synchronous, and if so, whether the operator chose that.
    asynchronous: Option<bool>,
    /// Why the nodes cannot be prepared after all; empty if they can.
    unprepared: String,
    /// Whether supervises know the calls that only shorten the wait.
    has_shortcuts: bool,
    /// Whether agents take part in several tries to pause, and report about their clients.
    drains: bool,
    /// The agent whose clients are all at standbys.
    only_readers: Option<String>,
    /// Calls with arguments that are wrong in every test.
    surprises: Vec<String>,
}

/// The cluster of one test. Dropping it fails the test if an agent got wrong arguments. A panic of the agent would reach
/// the test only as a failed call, and some tests wait for one.
pub struct Judged(Arc<FakeCluster>);

impl Judged {
    /// For code that outlives a borrow.
    pub fn shared(&self) -> Arc<FakeCluster> {
        Arc::clone(&self.0)
    }
}

impl Deref for Judged {
    type Target = FakeCluster;

    fn deref(&self) -> &FakeCluster {
        &self.0
    }
}

impl Drop for Judged {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            let surprises = self.surprises();
            assert!(surprises.is_empty(), "{surprises:?}");
        }
    }
}

const NODES: [&str; 2] = ["pg01", "pg02"];
const CHANGES: [&str; 8] =
    ["terminate", "pause", "resume", "follow", "prepare", "migrate", "settle", "unmigrate"];

impl FakeCluster {
    /// pg01 (primary) and pg02 with supervise and proxy, app01 with a proxy; all registered.
    pub async fn start(etcd: Arc<Store>) -> Judged {
        // Otherwise the program would warn that these agents are of another build.
        pgcm::version::set(super::pgcm::version().leak());
        let state = State { primary: "pg01".to_owned(), ..State::default() };
        let cluster = Arc::new(Self { etcd, state: Mutex::new(state) });
        cluster.publish().await;
        for (host, kind) in [
            ("pg01", AgentKind::Supervise),
            ("pg01", AgentKind::Proxy),
            ("pg02", AgentKind::Supervise),
            ("pg02", AgentKind::Proxy),
            ("app01", AgentKind::Proxy),
        ] {
            let api = agent::serve(cluster.clone(), host, kind).await;
            let version = pgcm::version::get().to_owned();
            let registration =
                Registration { host: host.to_owned(), kind, api, version, postgres: None };
            let value = serde_json::to_string(&registration).expect("JSON");
            put(&cluster.etcd, &registration.key(), &value).await;
        }
        Judged(cluster)
    }

    pub fn fault(&self, call: &str, fault: Fault) {
        self.lock().faults.insert(call.to_owned(), fault);
    }

    /// From now on the checks of `agent` refuse.
    pub fn refuse(&self, agent: &str, check: &str) {
        let finding = pb::Finding {
            remedy: String::new(),
            check: check.to_owned(),
            severity: pb::finding::Severity::Refuse.into(),
            message: "told to refuse".to_owned(),
        };
        self.lock().findings.insert(agent.to_owned(), finding);
    }

    /// From now on the Postgres of `agent` sorts text by this version.
    pub fn sorts_by(&self, agent: &str, version: &str) {
        self.lock().collations.insert(agent.to_owned(), version.to_owned());
    }

    /// From now on `agent` knows this `USER:SALT`.
    pub fn knows_secret(&self, agent: &str, secret: &str) {
        self.lock().secrets.insert(agent.to_owned(), secret.to_owned());
    }

    /// From now on the Postgres of `agent` preloads these libraries.
    pub fn preloads(&self, agent: &str, libraries: &str) {
        self.lock().preloaded.insert(agent.to_owned(), libraries.to_owned());
    }

    /// From now on clients of the Postgres of `agent` get this `NAME = VALUE`.
    pub fn has_setting(&self, agent: &str, setting: &str) {
        self.lock().settings.insert(agent.to_owned(), setting.to_owned());
    }

    /// From now on `agent` tells of these logical failover slots.
    pub fn has_slots(&self, agent: &str, slots: &[&str]) {
        let slots = slots.iter().map(|&slot| slot.to_owned()).collect();
        self.lock().slots.insert(agent.to_owned(), slots);
    }

    /// From now on `agent` has these slots, sessions and connections.
    pub fn has(&self, agent: &str, inventory: Inventory) {
        self.lock().inventories.insert(agent.to_owned(), inventory);
    }

    /// From now on Patroni runs Postgres.
    pub fn has_patroni(&self) {
        let (name, verdict) = ("patroni".to_owned(), pb::component::Verdict::Healthy.into());
        let component = pb::Component { name, verdict, message: String::new() };
        self.lock()
            .components
            .extend(NODES.map(|it| (format!("{it}/supervise"), component.clone())));
    }

    /// From now on `component` of `agent` works, but somebody has to look at it.
    pub fn degrade(&self, agent: &str, component: &str) {
        let verdict = pb::component::Verdict::Degraded.into();
        let (name, message) = (component.to_owned(), "told to be degraded".to_owned());
        let component = pb::Component { name, verdict, message };
        self.lock().components.insert(agent.to_owned(), component);
    }

    /// From now on `agent` says that a safeguard is off.
    pub fn suggests(&self, agent: &str) {
        let finding = pgcm::model::Check::Safeguards.warn("it is off", "switch it on");
        self.lock().suggestions.insert(agent.to_owned(), finding.into());
    }

    /// From now on `agent` says that it is of another version.
    pub fn is_of_version(&self, agent: &str, version: &str) {
        self.lock().versions.insert(agent.to_owned(), version.to_owned());
    }

    /// From now on `agent` calls itself something else.
    pub fn calls_itself(&self, agent: &str, kind: &str) {
        self.lock().kinds.insert(agent.to_owned(), kind.to_owned());
    }

    /// From now on the clock of `host` is wrong.
    pub fn clock_is_ahead(&self, host: &str, ms: i64) {
        self.lock().clocks.insert(host.to_owned(), ms);
    }

    /// From now on agents tell of this failed action.
    pub fn has_failed(&self, failed: pb::FailedAction) {
        self.lock().failed_actions.push(failed);
    }

    /// From now on replay on the target waits: for PID 11 before the move, and for PID 12 during the promotion.
    pub fn has_reports(&self) {
        self.lock().replay_waits = true;
    }

    /// From now on no standby is synchronous. `is_chosen`: the operator wanted that, and the resource agent can do it.
    pub async fn replicates_asynchronously(&self, is_chosen: bool) {
        self.lock().asynchronous = Some(is_chosen);
        self.publish().await;
    }

    pub async fn replicates_synchronously(&self) {
        self.lock().asynchronous = None;
        self.publish().await;
    }

    /// From now on no node can be prepared for a move, after it has ended sessions for it.
    pub fn cannot_prepare(&self, why: &str) {
        why.clone_into(&mut self.lock().unprepared);
    }

    /// From now on supervises warm their buffers and prepare twice, and a new primary demands a standby before it has one.
    pub fn has_shortcuts(&self) {
        self.lock().has_shortcuts = true;
    }

    pub fn only_readers_at(&self, agent: Option<&str>) {
        self.lock().only_readers = agent.map(str::to_owned);
    }

    /// From now on agents take part in several tries to pause. They have no clients.
    pub fn drains(&self) {
        self.lock().drains = true;
    }

    pub fn allow(&self) {
        self.lock().findings.clear();
    }

    pub fn heal(&self) {
        let mut state = self.lock();
        state.faults.clear();
        state.versions.clear();
        state.kinds.clear();
    }

    /// The calls with wrong arguments since the last time.
    pub fn surprises(&self) -> Vec<String> {
        std::mem::take(&mut self.lock().surprises)
    }

    pub fn calls(&self) -> Vec<String> {
        self.lock().calls.clone()
    }

    /// Waits until `call`, or `agent call`, has arrived `times` or more often.
    pub async fn is_called(&self, call: &str, times: usize) {
        let arrived = async || {
            let calls = self.calls();
            let count = calls.iter().filter(|made| made.ends_with(call)).count();
            if count >= times { Ok(()) } else { Err(calls) }
        };
        eventually(&format!("{times} calls of {call}"), arrived).await;
    }

    /// Calls that change something.
    pub fn changes(&self) -> Vec<String> {
        let changing = |call: &String| CHANGES.iter().any(|name| call.ends_with(name));
        self.calls().into_iter().filter(changing).collect()
    }

    /// Where `call` stands among all; panics when it was not made.
    pub fn place(&self, call: &str) -> usize {
        let calls = self.calls();
        calls.iter().position(|made| made == call).unwrap_or_else(|| panic!("{call} in {calls:?}"))
    }

    pub fn last_place(&self, call: &str) -> usize {
        let calls = self.calls();
        calls.iter().rposition(|made| made == call).unwrap_or_else(|| panic!("{call} in {calls:?}"))
    }

    pub fn paused(&self) -> Vec<String> {
        let now = Instant::now();
        let state = self.lock();
        state.paused.iter().filter(|(_, end)| **end > now).map(|(host, _)| host.clone()).collect()
    }

    pub fn has_constraint(&self) -> bool {
        self.lock().constraint
    }

    /// Notes that `found` is not `wanted`, for [`Judged`].
    fn expect<T: PartialEq + std::fmt::Debug>(&self, what: &str, found: &T, wanted: &T) {
        if found != wanted {
            self.lock().surprises.push(format!("{what}: {found:?} instead of {wanted:?}"));
        }
    }

    pub fn primary(&self) -> String {
        self.lock().primary.clone()
    }

    /// As a failover that nobody planned would.
    pub async fn move_primary(&self, to: &str) {
        to.clone_into(&mut self.lock().primary);
        self.publish().await;
    }

    /// Writes `/master`, as a real supervise does beside `/cluster`.
    pub async fn publish_address(&self) {
        put(&self.etcd, "/master", &self.primary_now().address.to_string()).await;
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().expect("no panic while it is held")
    }

    async fn publish(&self) {
        let view = self.view();
        let master = Put::new("/master", view.primary.address.to_string());
        let cluster = Put::new("/cluster", serde_json::to_string(&view).expect("JSON"));
        self.etcd.put_if(&[], &[master, cluster]).await.expect("etcd takes it");
    }

    fn view(&self) -> ClusterView {
        let primary = self.primary();
        let asynchronous = self.lock().asynchronous;
        let standbys = NODES.iter().filter(|node| **node != primary).map(|node| Standby {
            name: (*node).to_owned(),
            address: address(node).parse().ok(),
            state: "streaming".to_owned(),
            sync_state: if asynchronous.is_some() { "async" } else { "sync" }.to_owned(),
            replay_lag_bytes: 0,
        });
        let standbys: Vec<_> = standbys.collect();
        let chosen = standbys.iter().filter(|_| asynchronous == Some(true));
        ClusterView {
            asynchronous: chosen.map(|standby| standby.name.clone()).collect(),
            system_identifier: "7".to_owned(),
            observed_at: clock::now_rfc3339(),
            ..ClusterView::new(self.primary_now(), standbys)
        }
    }

    fn primary_now(&self) -> Primary {
        let name = self.primary();
        let address = address(&name).parse().expect("an address");
        Primary { name, address, timeline: 1 }
    }
}

/// The address of a Postgres node: the test's own Postgres listens on both.
pub fn address(node: &str) -> &'static str {
    if node == "pg01" { "127.0.0.1" } else { "127.0.0.2" }
}
