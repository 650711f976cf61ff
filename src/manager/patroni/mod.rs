//! Patroni as the cluster manager. pgcm asks for a move with its REST API.

pub mod answers;
pub mod api;
mod asynchronous;
mod capabilities;
mod ctl;
mod election;
mod exiting;
mod follower;
pub mod hook;
mod hook_setting;
mod kept_slots;
pub mod leader_lock;
mod members;
mod mode_change;
pub mod namespace;
pub mod node_count;
pub mod obstacles;
pub mod profile;
pub mod redundancy;
pub mod request;
mod restore;
mod role_change;
mod roles;
pub mod running;
mod self_fencing;
mod settings;
mod setup;
mod shortcut;
mod standby_names;
#[cfg(test)]
mod tests;
mod turn;
mod undo;
mod upgrade;
mod values;
mod vip_manager;
mod wait;
mod yaml;
mod yaml_edit;

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use pgcm_postgres::{lsn::Lsn, observer::Postgres};
use pgcm_system::{error::chain, files};
use tokio::sync::watch;

use crate::{
    manager::{
        Capabilities, Cascade, ClusterManager, ManagerError, MoveRequest, NO_PRIMARY, Promotions,
        Task, TaskContext,
        patroni::{
            answers::{Cluster, Dynamic},
            api::{Api, BRIEF, PatroniError},
            members::{cascades, is_standby_cluster, leaders, observation},
            request::{SentRequest, unwritable},
            self_fencing::Polled,
        },
        profile::Profile,
    },
    model::{Check, Component, Finding, Health, Observation, Verdict, WithoutRequest},
};

/// Limit for the answer of the target's Patroni in the checks. The leader waits as long.
const TARGET_LIMIT: Duration = Duration::from_secs(2);

/// Patroni does not announce a promotion. A query costs a fraction of a millisecond, and clients wait for the answer.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);

/// Patroni on this node.
pub struct PatroniManager {
    node: String,
    api: Arc<Api>,
    postgres: Arc<Postgres>,
    /// For Patroni's `before_stop`, if Postgres runs on this machine.
    socket: Option<PathBuf>,
    file: PathBuf,
    asked: Mutex<Option<SentRequest>>,
    /// Held from the look at the mode to the request to move, and while the mode is switched off.
    mode: tokio::sync::Mutex<()>,
    /// Held until Patroni has applied that the mode is off. No client waits for this.
    mode_settles: tokio::sync::Mutex<()>,
    /// The `until` of the last request for the mode that was ended early, because commits stalled.
    stalled_mode: Mutex<Option<String>>,
    /// The target for which the [`shortcut`] is prepared.
    shortcut: Mutex<Option<String>>,
    /// Whether the last poll has seen what an interrupted [`shortcut`] leaves.
    has_withdrawn_request: Mutex<bool>,
    /// The last configuration that Patroni answered with.
    dynamic: Mutex<Dynamic>,
    /// Each restart that pgcm has asked for has a clone, until Patroni answers.
    restarts: Arc<()>,
    polled: watch::Sender<Option<Polled>>,
    self_fencing: Mutex<self_fencing::State>,
    /// When a Patroni that is [`exiting`] stops Postgres at the latest.
    stops_by: Mutex<Option<Instant>>,
    own_files: hook_setting::OwnFiles,
}

impl PatroniManager {
    /// `node` is Patroni's name of this member. `file` is its [`request::request_file`].
    pub fn new(node: String, api: Arc<Api>, postgres: Arc<Postgres>, file: PathBuf) -> Self {
        let earlier = files::recall(&file);
        // Nobody will hear the answer to it.
        let asked = earlier.map(|request| SentRequest {
            request,
            answer: watch::channel(None).1,
            withdrawal: None,
        });
        Self {
            node,
            api,
            postgres,
            socket: None,
            file,
            asked: Mutex::new(asked),
            mode: tokio::sync::Mutex::default(),
            mode_settles: tokio::sync::Mutex::default(),
            stalled_mode: Mutex::default(),
            shortcut: Mutex::default(),
            has_withdrawn_request: Mutex::default(),
            dynamic: Mutex::default(),
            restarts: Arc::default(),
            polled: watch::Sender::default(),
            self_fencing: Mutex::default(),
            stops_by: Mutex::default(),
            own_files: hook_setting::OwnFiles::default(),
        }
    }

    async fn seen(&self) -> Result<(Cluster, Dynamic), PatroniError> {
        Ok((self.api.cluster().await?, self.api.dynamic().await?))
    }

    /// What only the Patroni of the `target` knows.
    async fn of_target(&self, cluster: &Cluster, target: &str) -> Option<Finding> {
        if target == self.node {
            return match self.api.own().await {
                Ok(own) => obstacles::watchdog(target, &own),
                Err(error) => {
                    let words = format!("the watchdog of {target}: {}", chain(&error));
                    Some(Finding::unchecked(words))
                }
            };
        }
        let is_leader = leaders(cluster) == [self.node.as_str()];
        let member = cluster.members.iter().find(|it| is_leader && it.name == target);
        let member = member.filter(|member| obstacles::unfit(member).is_none())?;
        obstacles::api_url(member, &self.api.other(&member.api_url, TARGET_LIMIT).await)
    }

    /// Returns the configuration in `answer`. If there is none, the last one.
    fn known(&self, answer: Result<Dynamic, PatroniError>) -> Dynamic {
        let mut known = self.dynamic.lock();
        if let Ok(dynamic) = answer {
            *known = dynamic;
        }
        known.clone()
    }

    fn is_restarting(&self) -> bool {
        Arc::strong_count(&self.restarts) > 1
    }

    fn asked(&self) -> Option<SentRequest> {
        self.asked.lock().clone()
    }

    /// The request that Patroni has not answered yet. It cannot be withdrawn.
    pub fn open_request(&self) -> Option<MoveRequest> {
        self.asked().filter(SentRequest::is_open).map(|asked| asked.request)
    }

    fn observation(&self, cluster: &Cluster, dynamic: &Dynamic) -> Observation {
        let mut seen = observation(cluster, dynamic);
        let is_primary = seen.promoted == [self.node.as_str()];
        if let Some(request) = self.open_request().filter(|_| is_primary) {
            seen.without_request = WithoutRequest::MayMove(format!(
                "Patroni has not finished the move to {}",
                request.target
            ));
        }
        seen
    }

    /// The task has a time limit of its own.
    fn regain_standby(&self, log: slog::Logger) {
        tokio::spawn(redundancy::after_restart(
            Arc::clone(&self.api),
            Arc::clone(&self.postgres),
            log,
        ));
    }
}

#[tonic::async_trait]
impl ClusterManager for PatroniManager {
    fn profile(&self) -> &'static dyn Profile {
        &profile::Patroni
    }

    fn capabilities(&self) -> Capabilities<'_> {
        Capabilities {
            move_primary: Some(self),
            restart_postgres: Some(self),
            late_sync_standby: Some(self),
            keep_slots: Some(self),
            // Patroni promotes a member that was named without a comparison of WAL (4.0.7,
            // `manual_failover_process_no_leader`).
            proves_target: false,
            reports_restarts: true,
        }
    }

    fn promotions(&self) -> Promotions {
        Promotions::Watched(WATCH_INTERVAL)
    }

    fn tasks(self: Arc<Self>, context: TaskContext) -> Vec<(&'static str, Task)> {
        let (api, postgres) = (Arc::clone(&self.api), Arc::clone(&self.postgres));
        let mut tasks: Vec<(_, Task)> = vec![
            ("redundancy", Box::pin(redundancy::run(api, postgres, context.clone()))),
            ("follower", Box::pin(follower::run(Arc::clone(&self), context.clone()))),
            ("restore", Box::pin(undo::run(Arc::clone(&self), context.clone()))),
        ];
        if let Some(socket) = self.socket.clone() {
            let fencing = self_fencing::run(Arc::clone(&self), context.clone());
            tasks.push(("self-fencing", Box::pin(fencing)));
            let TaskContext { store, interceptor, stop, log, .. } = context;
            let hook = hook::Hook { manager: self, store, interceptor, log };
            tasks.push(("before-stop", Box::pin(async move { hook.run(&socket, stop).await })));
        }
        tasks
    }

    async fn observe(&self) -> Result<Observation, ManagerError> {
        Ok(self.observe_cascades(false).await?.0)
    }

    async fn observe_cascades(
        &self,
        measure: bool,
    ) -> Result<(Observation, Vec<Cascade>), ManagerError> {
        let (asked, was_delegated) = (Instant::now(), self.api.is_delegated());
        let cluster = self.api.cluster().await?;
        *self.has_withdrawn_request.lock() = cluster.has_withdrawn_request();
        // Publishing needs only the roles.
        let dynamic = self.known(self.api.dynamic_now().await);
        let (is_leader, lock) =
            (leaders(&cluster) == [self.node.as_str()], leader_lock::of(&cluster, &dynamic));
        // The answer of another member is no sign that this one renews its lock.
        if !was_delegated && !self.api.is_delegated() {
            self.polled.send_replace(Some(Polled { asked, is_leader, lock }));
        }
        let mut cascades = cascades(&cluster);
        for cascade in cascades.iter_mut().filter(|_| measure) {
            let is_it = |member: &&answers::Member| member.name == cascade.standby.name;
            if let Some(member) = cluster.members.iter().find(is_it) {
                let own = self.api.other(&member.api_url, BRIEF).await.unwrap_or_default();
                cascade.replayed = own.xlog["replayed_location"].as_u64().map(Lsn);
            }
        }
        Ok((self.observation(&cluster, &dynamic), cascades))
    }

    fn fences_in(&self) -> Option<Duration> {
        let self_fencing::State::Armed { deadline, .. } = *self.self_fencing.lock() else {
            // Otherwise proxies would end the transactions that the hook still waits for.
            return self.stops_by.lock().and_then(|it| it.checked_duration_since(Instant::now()));
        };
        Some(deadline.remaining(Instant::now()))
    }

    async fn obstacles(&self, target: Option<&str>) -> (Option<Observation>, Vec<Finding>) {
        let (cluster, dynamic) = match self.seen().await {
            Ok(seen) => seen,
            Err(error) => {
                let words = format!("{}: {}", self.node, chain(&error));
                return (None, vec![Check::Patroni.refuse(words, "")]);
            }
        };
        let seen = self.observation(&cluster, &dynamic);
        let is_elsewhere = seen.promoted.len() == 1 && seen.promoted != [self.node.as_str()];
        let mut findings = Vec::new();
        if !is_elsewhere {
            findings.extend(obstacles::of_cluster(&cluster, &dynamic, &self.node, target));
            if let Err(error) = self.api.may_change().await {
                findings.push(Check::Patroni.refuse(chain(&error).to_string(), ""));
            }
            findings.extend(unwritable(&self.node, &self.file));
            findings.extend(self.open_request().as_ref().map(obstacles::unfinished));
        }
        if let Some(target) = target {
            findings.extend(self.of_target(&cluster, target).await);
        }
        (Some(seen), findings)
    }

    /// The component is `patroni`.
    async fn health(&self) -> (Option<Observation>, Health) {
        let seen = self.seen().await;
        let (verdict, message) = match &seen {
            Err(error) => {
                let then = self.self_fencing.lock().consequence().map(|it| format!("; {it}"));
                (Verdict::Failed, format!("{}{}", chain(error), then.unwrap_or_default()))
            }
            Ok((cluster, dynamic)) if cluster.pause => {
                let words = "Patroni is in maintenance mode: there is no automatic failover";
                let restore =
                    restore::progress(cluster, dynamic).finding().map(|it| it.to_string());
                (Verdict::Degraded, restore.unwrap_or(words.to_owned()))
            }
            Ok((cluster, _)) if is_standby_cluster(cluster) => {
                (Verdict::Healthy, "standby cluster".to_owned())
            }
            Ok((cluster, _)) if leaders(cluster).is_empty() => {
                (Verdict::Failed, format!("no member is the leader; if that lasts, {NO_PRIMARY}"))
            }
            Ok((cluster, dynamic)) => {
                let in_doubt = self.asked().filter(SentRequest::is_in_doubt);
                let in_doubt = in_doubt.map(|it| obstacles::unfinished(&it.request).to_string());
                match self.why_mode_stays(cluster, dynamic).await.or(in_doubt) {
                    Some(words) => (Verdict::Degraded, words),
                    None => (Verdict::Healthy, "answers".to_owned()),
                }
            }
        };
        let components = vec![Component::new("patroni", verdict, message)];
        let mut health = Health { components, ..Health::default() };
        let Ok((cluster, dynamic)) = seen else { return (None, health) };
        let own = cluster.members.iter().find(|it| it.name == self.node);
        health.needs_restart = own.is_some_and(|it| values::is_true(&it.pending_restart));
        if cluster.leader().is_some_and(|it| it.name == self.node) {
            health.suggestions.extend(obstacles::deferred_elections(&dynamic));
        }
        if let Some(socket) = &self.socket {
            let problem = self.own_files.problem(&self.api, &dynamic, (&self.postgres, socket));
            health.suggestions.extend(problem.await);
        }
        (Some(self.observation(&cluster, &dynamic)), health)
    }
}
