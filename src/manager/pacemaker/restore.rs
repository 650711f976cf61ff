//! The restore of a backup under Pacemaker. A constraint keeps Postgres stopped on each node that waits for its data.

use std::{path::PathBuf, time::Duration};

use pgcm_pacemaker::{
    WATCH_RECORD,
    crm_mon::{Node, PacemakerView, Role},
    location::{self, Location},
    xml::Element,
};
use pgcm_postgres::{installation::find_bindir, recovery::Server};
use pgcm_system::{files, poll::Poller, user::Identity};

use crate::{
    config::Config,
    manager::{
        ManagerError,
        pacemaker::{
            AGENT, PacemakerManager,
            attributes::{self, LIFETIMES},
            observed::has_had_postgres,
            obstacles,
            profile::Pacemaker,
            setup::manager,
            stops::RestartError,
        },
        restore::{Progress, Restore, Words},
        setup::USER,
    },
    model::Finding,
};

/// Limit for the stop and for the start.
const CHANGE: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
enum RestoreError {
    #[error(
        "pgcm restores only clusters with the resource agent {AGENT}, and this one has {0}; follow the manual of that agent"
    )]
    OtherAgent(String),
    #[error("Pacemaker would neither stop nor start Postgres: {0}")]
    Unmanaged(String),
    #[error(
        "Pacemaker has no clone of Postgres on this node, or has no quorum; look at: crm_mon -1"
    )]
    NoClone,
    #[error("Postgres may still run on {0}; look at: crm_mon -Afr -1")]
    Runs(String),
}

/// The nodes that wait for their data.
fn waiting(view: &PacemakerView) -> Vec<String> {
    view.bans
        .iter()
        .filter(|it| location::is_of_restore(&it.id))
        .map(|it| it.node.clone())
        .collect()
}

/// The finding for a restore that has not ended.
pub(super) fn unfinished(view: &PacemakerView) -> Option<Finding> {
    let claim = format!("{}-data-status", view.resource);
    let has_postgres =
        |it: &&Node| has_had_postgres(view, it, it.attributes.get(&claim).map(String::as_str));
    progress(view, view.nodes.iter().filter(has_postgres).map(|it| it.name.clone()).collect())
        .finding()
}

fn progress(view: &PacemakerView, nodes: Vec<String>) -> Progress {
    let primary = view.promoted().first().map(|&it| it.to_owned());
    Progress { nodes, waiting: waiting(view), primary }
}

/// The nodes that run Postgres. Only the `cib` has the claims of those that are offline.
fn nodes(view: &PacemakerView, cib: &Element, own: &str) -> Vec<String> {
    let claim = format!("{}-data-status", view.resource);
    let has_postgres = |node: &&Node| {
        let claim = attributes::of(cib, &node.name, "forever").get(&*claim).copied();
        node.name == own
            || view.instance(&node.name).is_some()
            || has_had_postgres(view, node, claim)
    };
    view.nodes.iter().filter(has_postgres).map(|it| it.name.clone()).collect()
}

/// A node on which Postgres may run.
fn running(view: &PacemakerView) -> Option<&str> {
    let active = view.instances.iter().filter(|it| it.role != Role::Stopped);
    let mut active = active.map(|it| it.node.as_deref().unwrap_or("a node"));
    active.next().or(view.nodes.iter().find(|it| it.unclean).map(|it| &*it.name))
}

impl PacemakerManager {
    /// Lets Postgres run on `node` again.
    pub(super) async fn end_waiting(&self, node: &str) -> Result<(), ManagerError> {
        let found = self.pacemaker.locations(&self.view().await?).await?;
        let is_it = |it: &&Location| it.node.as_deref() == Some(node);
        for it in found.iter().filter(is_it).filter(|it| location::is_of_restore(&it.id)) {
            self.pacemaker.forget(&it.id).await?;
        }
        Ok(())
    }

    /// Leaves this node as the only one with a claim, and removes all that the resource agent knew of the old data.
    async fn claim_alone(&self) -> Result<(), ManagerError> {
        let (view, cib) = (self.view().await?, self.pacemaker.cib().await?);
        let claim = format!("{}-data-status", view.resource);
        let mut all = nodes(&view, &cib, &self.node);
        // Two nodes must never have the claim at once.
        all.sort_by_key(|it| *it == self.node);
        for node in &all {
            for (name, lifetime) in attributes::names(&view.resource)
                .flat_map(|it| LIFETIMES.map(|of| (it.clone(), of)))
            {
                let status = if *node == self.node { "LATEST" } else { "DISCONNECT" };
                let value = (name == claim && lifetime == "forever").then_some(status);
                self.set_attribute(&cib, node, (&name, lifetime), value).await?;
            }
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Restore for Pacemaker {
    fn words(&self) -> Words {
        Words {
            stop: "stop Postgres on all nodes, by a constraint for each",
            start: "give this node the only claim, and let Pacemaker promote it",
            abort: "remove the constraints of the restore, so that Pacemaker starts Postgres on all nodes",
        }
    }

    async fn server(&self, config: &Config) -> Result<Server, ManagerError> {
        let manager = manager(config);
        let view = manager.view().await?;
        if !view.quorum || view.clone.is_none() {
            return Err(RestoreError::NoClone.into());
        }
        if view.agent != AGENT {
            return Err(RestoreError::OtherAgent(view.agent).into());
        }
        if let Some(finding) = obstacles::maintenance(&view).first() {
            return Err(RestoreError::Unmanaged(finding.to_string()).into());
        }
        if view.node(&manager.node).is_some_and(|it| it.standby) {
            let words = "this node is in standby mode; run: crm_standby --delete".to_owned();
            return Err(RestoreError::Unmanaged(words).into());
        }
        let mut parameters = manager.parameters(&manager.pacemaker.cib().await?).await?;
        let mut take = |name: &str| parameters.remove(name);
        let data = PathBuf::from(take("pgdata").ok_or(RestoreError::NoClone)?);
        let user = Identity::of(take("pgdba").as_deref().unwrap_or(USER))?;
        let found = user.during(async { find_bindir(&data) }).await?;
        let path = std::env::var("PATH").ok().map(|it| ("PATH".to_owned(), it));
        Ok(Server {
            variables: user.variables.iter().cloned().chain(path).collect(),
            user,
            config_file: take("config").map_or(data.join("postgresql.conf"), PathBuf::from),
            bindir: take("bindir").map_or(found, PathBuf::from),
            options: take("start_opt").unwrap_or_default(),
            data,
        })
    }

    async fn progress(&self, config: &Config) -> Result<Progress, ManagerError> {
        let manager = manager(config);
        let (view, cib) = (manager.view().await?, manager.pacemaker.cib().await?);
        Ok(progress(&view, nodes(&view, &cib, &manager.node)))
    }

    async fn stop(&self, config: &Config, _: &Server, all: &[String]) -> Result<(), ManagerError> {
        let manager = manager(config);
        let view = manager.view().await?;
        let clone = view.clone.as_deref().ok_or(RestoreError::NoClone)?;
        let nodes = view.nodes.iter().filter(|it| all.contains(&it.name));
        // All at once, or Pacemaker would promote a standby.
        let bans: String = nodes.map(|it| location::restore_ban(clone, &it.id, &it.name)).collect();
        manager.add("constraints", &bans).await?;
        let poller = Poller::new(CHANGE, POLL_INTERVAL);
        while !manager.view().await.is_ok_and(|view| running(&view).is_none()) {
            if !poller.again().await {
                return Err(RestartError::Late("stop").into());
            }
        }
        Ok(())
    }

    async fn start(&self, config: &Config, server: &Server) -> Result<(), ManagerError> {
        let manager = manager(config);
        if let Some(node) = running(&manager.view().await?) {
            return Err(RestoreError::Runs(node.to_owned()).into());
        }
        // With the record of the backup, the agent would take the recovery for a promotion by hand.
        server.user.during(async { files::remove(&server.data.join(WATCH_RECORD)) }).await??;
        manager.claim_alone().await?;
        manager.forget_failures().await?;
        manager.end_waiting(&manager.node).await?;
        Ok(manager.until("start", CHANGE, |role| role == Some(&Role::Promoted)).await?)
    }

    async fn forget(&self, config: &Config, node: &str) -> Result<(), ManagerError> {
        manager(config).end_waiting(node).await
    }

    async fn abort(&self, config: &Config, _: &Server) -> Result<(), ManagerError> {
        let manager = manager(config);
        let view = manager.view().await?;
        let clone = view.clone.ok_or(RestoreError::NoClone)?;
        let all =
            format!("//rsc_location[@rsc='{clone}'][starts-with(@id, '{}')]", location::RESTORE);
        let args = ["--delete-all", "--force", "--xpath", &all];
        Ok(manager.pacemaker.tool("cibadmin", &args).await.map(drop)?)
    }
}
