//! What a proxy last knew about the way to the primary. It survives a restart and a reboot, so that it needs no etcd to find
//! the nodes, and never goes back to an older primary.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use pgcm_system::files;
use serde::{Deserialize, Serialize};

use crate::{
    agent::proxy::writers::Writers,
    model::{ClusterView, Primary},
    store::Revision,
};

/// What a proxy last knew about the primary, stored in `*.pgcm-route` so that it needs no etcd after a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The view that PgBouncer follows, without the values that change all the time.
    pub view: ClusterView,
    /// The revision of `/master` that is known to be no older than the view.
    pub revision: Revision,
    /// The nodes have named this primary, and etcd has not.
    pub is_from_nodes: bool,
    /// The clients that came to this node to write. `None` unless a template has `local_or_primary`.
    pub writers: Option<Writers>,
    #[serde(default)]
    pub detour: Option<Detour>,
}

/// The fallback to the floating `address`, which PgBouncer uses until a node says that it is the primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Detour {
    pub address: IpAddr,
    pub instead_of: Primary,
}

impl Route {
    /// The path of the route file that belongs to PgBouncer's file `target`.
    pub fn file(target: &Path) -> PathBuf {
        files::beside(target, ".pgcm-route")
    }

    /// Reads the route that was stored next to PgBouncer's file `target`.
    pub fn recall(target: &Path) -> Option<Self> {
        files::recall(&Self::file(target))
    }

    /// Whether both routes differ at most in values that change all the time.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        self.view.same_facts(&other.view)
            && *self == Self { view: self.view.clone(), ..other.clone() }
    }
}
