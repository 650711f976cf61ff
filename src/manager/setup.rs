//! What `pgcm init`, `join`, `leave` and `rebuild` need from a cluster manager. They run as root.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use crate::{
    config::Config,
    haproxy,
    manager::ManagerError,
    model::invitation::{Front, Node},
};

/// The user of Postgres, and of pgcm's services on a node.
pub const USER: &str = "postgres";

/// A node that runs on this machine, as its manager describes it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Local {
    /// The name of its cluster.
    pub cluster: String,
    /// The manager, and where this was read, for people.
    pub source: String,
    /// The manager's service of systemd.
    pub unit: Option<String>,
    /// The data directory of Postgres.
    pub data: PathBuf,
    /// The manager's own configuration, if supervise reads it.
    pub file: Option<PathBuf>,
    /// The settings that follow from it. All others have their defaults.
    pub found: Config,
    /// Why it has no store to offer, for people.
    pub without_store: Option<String>,
}

/// How a standby would get a new copy of the primary's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Copy {
    /// What will happen, for people.
    pub steps: Vec<String>,
    /// Whether the old data is deleted. Otherwise it is renamed, or there is none.
    pub deletes: bool,
}

#[tonic::async_trait]
pub trait Setup: Sync {
    /// Empty if this manager does not run here.
    async fn locals(&self) -> Result<Vec<Local>, ManagerError>;

    /// The nodes of the cluster. supervise calls this too.
    async fn nodes(&self, config: &Config) -> Result<Vec<Node>, ManagerError>;

    /// Fails if supervise could not move the primary with this `config`.
    async fn check_permissions(&self, _: &Config) -> Result<(), ManagerError> {
        Ok(())
    }

    /// The addresses that the manager, or a program next to it, moves with the primary.
    async fn floating(&self, config: &Config) -> Vec<IpAddr>;

    /// What leads to the primary of these `nodes`, as far as this node knows. The others probably have the same HAProxy.
    async fn fronts(&self, config: &Config, nodes: &[Node]) -> Vec<Front> {
        let port = config.postgres.port;
        let floating =
            self.floating(config).await.into_iter().chain(config.proxy.floating_address.parse());
        let mut fronts: Vec<Front> = floating.map(|it| Front::floating(it, port)).collect();
        let addresses: Vec<IpAddr> = nodes.iter().flat_map(|it| it.addresses.clone()).collect();
        for section in haproxy::sections() {
            fronts.extend(section.fronts(nodes, &addresses).await);
        }
        fronts
    }

    /// What [`Self::enter`] changes, for people.
    fn changes(&self) -> &'static [&'static str];

    /// Makes the manager ready for pgcm, after this node has joined. It can be repeated.
    async fn enter(&self, config: &Config, have_all_joined: bool) -> Result<(), ManagerError>;

    /// If this node `is_last`, undoes that, and removes what a failover has left.
    async fn leave(&self, config: &Config, is_last: bool) -> Result<(), ManagerError>;

    /// Fails if this node is known to be unable to reach the others.
    async fn check_membership(&self, _: &Config) -> Result<(), ManagerError> {
        Ok(())
    }

    /// What [`Self::rebuild`] would do on this node, which is not the primary.
    async fn copy(&self, config: &Config) -> Result<Copy, ManagerError>;

    /// Replaces the data of this node by a copy of the primary's, and shows the progress on stderr. Returns when its Postgres
    /// runs again. It deletes no data unless it `may_delete`.
    async fn rebuild(
        &self,
        config: &Config,
        may_delete: bool,
        limit: Duration,
    ) -> Result<(), ManagerError>;
}
