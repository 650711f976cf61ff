//! Pacemaker as the cluster manager. pgcm asks for a move with a location constraint that expires.
//!
//! Only this module of pgcm knows Pacemaker.

mod attributes;
mod capabilities;
mod configuration;
mod constraints;
pub mod failed_action;
mod fencing_delay;
mod loopback;
mod observed;
pub mod obstacles;
pub mod profile;
mod rebuild;
mod resource;
mod restore;
mod rewinds;
mod setup;
mod stops;
#[cfg(test)]
pub(crate) mod tests;
mod upgrade;

use std::{path::Path, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pgcm_pacemaker::{
    agent_notes::{self, ENDED_SESSIONS},
    cluster::{Pacemaker, PacemakerError},
    corosync::Timeouts,
    crm_mon::PacemakerView,
    failure_note::{self, STATE_DIR},
};
use pgcm_system::{
    command::{Processes, Run},
    poke,
};

use crate::{
    config,
    manager::{
        Capabilities, Cascade, ClusterManager, Fencing, ManagerError, Promotions, Task,
        TaskContext,
        pacemaker::observed::{cascades, claims_health, fencings, observation, quorum_health},
        profile::Profile,
    },
    model::{Check, Component, Finding, Health, Observation, Verdict, finding::joined},
};

/// The resource agent that pokes supervise when a promotion begins.
const AGENT: &str = "ocf:pgcm:pgsql";

/// Pacemaker on this node.
pub struct PacemakerManager<R = Processes> {
    node: String,
    /// That of Postgres.
    port: u16,
    pacemaker: Pacemaker<R>,
    /// The last answer that had the resource's clone. Requests need its ID, and asking again would take time while
    /// clients wait.
    last: Mutex<Option<PacemakerView>>,
}

impl<R: Run> PacemakerManager<R> {
    /// `node` is Pacemaker's name of this machine, `resource` the ID of the primitive that runs Postgres. Each call of
    /// a tool takes at most `limit`.
    pub fn new(node: String, run: R, resource: String, limit: Duration) -> Self {
        let pacemaker = Pacemaker::new(run, resource, limit);
        Self { node, port: config::Postgres::default().port, pacemaker, last: Mutex::default() }
    }

    async fn roles(&self) -> Result<PacemakerView, PacemakerError> {
        Ok(self.remember(self.pacemaker.roles().await?))
    }

    async fn view(&self) -> Result<PacemakerView, PacemakerError> {
        Ok(self.remember(self.pacemaker.view().await?))
    }

    fn remember(&self, view: PacemakerView) -> PacemakerView {
        if view.clone.is_some() {
            *self.last.lock() = Some(view.clone());
        }
        view
    }

    /// The last answer that had the resource's clone. Asks if there was none.
    async fn last(&self) -> Result<PacemakerView, PacemakerError> {
        let last = self.last.lock().clone();
        match last {
            Some(view) => Ok(view),
            None => self.roles().await,
        }
    }

    /// Without a DC there is no quorum, which has its own finding.
    async fn dc(&self, view: &PacemakerView) -> Option<Finding> {
        let dc = view.dc.as_deref()?;
        obstacles::dc(dc, self.pacemaker.controller_state(dc).await)
    }

    /// Reported only by supervise on the DC, so that it is reported once, even if no node is promoted.
    async fn constraints_health(&self, view: &PacemakerView) -> Option<Component> {
        if view.dc.as_deref() != Some(&self.node) {
            return None;
        }
        Some(match self.pacemaker.locations(view).await {
            Err(error) => Component::new("constraints", Verdict::Failed, error.in_full()),
            Ok(found) => {
                let by_hand = constraints::unexpired(&found).filter(|found| !found.is_ours());
                let restore = restore::unfinished(view);
                let pins = joined(restore.into_iter().chain(by_hand.map(constraints::pins)));
                Component::of("constraints", pins, "none pins the primary")
            }
        })
    }
}

#[tonic::async_trait]
impl<R: Run + 'static> ClusterManager for PacemakerManager<R> {
    fn profile(&self) -> &'static dyn Profile {
        &profile::Pacemaker
    }

    fn capabilities(&self) -> Capabilities<'_> {
        Capabilities {
            move_primary: Some(self),
            restart_postgres: Some(self),
            // pgcm's resource agent does this.
            proves_target: true,
            ..Capabilities::default()
        }
    }

    fn promotions(&self) -> Promotions {
        Promotions::Announced(poke::socket_of(self.pacemaker.resource()))
    }

    fn tasks(self: Arc<Self>, context: TaskContext) -> Vec<(&'static str, Task)> {
        let resource = self.pacemaker.resource().to_owned();
        let rewinds: Task = Box::pin(rewinds::report(self.node.clone(), resource, context.clone()));
        let notices = self.listen(context).map(|task| ("before-stop", task));
        [("rewinds", rewinds)].into_iter().chain(notices).collect()
    }

    async fn observe(&self) -> Result<Observation, ManagerError> {
        Ok(self.observe_cascades(false).await?.0)
    }

    async fn observe_cascades(&self, _: bool) -> Result<(Observation, Vec<Cascade>), ManagerError> {
        let view = self.roles().await?;
        let mut seen = observation(&view);
        seen.members.iter_mut().for_each(|member| member.port = member.port.or(Some(self.port)));
        Ok((seen, cascades(&view)))
    }

    async fn obstacles(&self, target: Option<&str>) -> (Option<Observation>, Vec<Finding>) {
        let view = match self.view().await {
            Ok(view) => view,
            Err(error) => {
                let words = format!("{}: {}", self.node, error.in_full());
                let remedy = "look there at: crm_mon -1";
                return (None, vec![Check::Pacemaker.refuse(words, remedy)]);
            }
        };
        let promoted = view.promoted();
        let is_elsewhere = promoted.len() == 1 && promoted != [self.node.as_str()];
        let mut findings = if is_elsewhere { Vec::new() } else { obstacles::roles(&view) };
        if promoted == [self.node.as_str()] {
            let (configured, dc) = tokio::join!(self.configured(&view, target), self.dc(&view));
            findings.extend(configured);
            findings.extend(obstacles::maintenance(&view));
            findings.extend(obstacles::cluster(&view));
            findings.extend(Timeouts::read().and_then(obstacles::detection));
            findings.extend(dc);
        }
        (Some(observation(&view)), findings)
    }

    /// The components are `quorum`, `claims`, and on the DC `constraints`. The failed actions are those of Postgres on
    /// all nodes, as Pacemaker knows them, with the full message of this node's resource agent.
    async fn health(&self) -> (Option<Observation>, Health) {
        let view = self.view().await;
        let mut health = Health { components: vec![quorum_health(&view)], ..Health::default() };
        let Ok(view) = view else { return (None, health) };
        let (dir, resource) = (Path::new(STATE_DIR), self.pacemaker.resource());
        let note = failure_note::unverified(dir, resource);
        let note = note.and_then(|note| serde_json::from_str(&note).ok());
        health.failed_actions = failed_action::current(&view, &self.node, note);
        health.terminated = agent_notes::read(dir, resource, ENDED_SESSIONS).unwrap_or_default();
        health.suggestions.extend(stops::unannounced(&view));
        health.components.extend(claims_health(&view, &self.node));
        health.components.extend(self.constraints_health(&view).await);
        (Some(observation(&view)), health)
    }

    async fn fencings(&self) -> Vec<Fencing> {
        self.view().await.map(|view| fencings(&view)).unwrap_or_default()
    }
}
