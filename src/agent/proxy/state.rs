//! What the proxy knows about itself: for health, for metrics, and for whoever waits until PgBouncer follows.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use serde::{Deserialize, Serialize};

use crate::{
    agent::proxy::witness::Witness,
    model::{ClusterView, LeaderLock},
};

/// A primary whose cluster manager must keep renewing a leader lock, as Patroni does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leader {
    pub name: String,
    pub server: SocketAddr,
    pub lock: LeaderLock,
}

impl Leader {
    /// The primary of `view`, if its cluster manager has a leader lock.
    pub(super) fn of(view: &ClusterView) -> Option<Self> {
        let name = view.primary.name.clone();
        let server = SocketAddr::new(view.primary.address, *view.ports.get(&name)?);
        Some(Self { name, server, lock: view.leader_lock.clone()? })
    }
}

/// The state of the proxy, for health, metrics and [`Follower`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProxyState {
    /// PgBouncer was proven to use the first rendered file.
    pub ready: bool,
    /// Primary that the files were last rendered for.
    pub address: Option<IpAddr>,
    /// Whether `address` is the floating address, because no node says that it is the primary.
    pub is_floating: bool,
    /// The HTTP port of the primary's supervise, if it has published one.
    pub web_port: Option<u16>,
    /// The primary that the files were last rendered for, if its cluster manager has a leader lock.
    pub leader: Option<Leader>,
    pub witness: Witness,
    /// The system identifier of the cluster that the files were rendered for. Empty until it is known.
    pub cluster: String,
    /// Every PgBouncer process followed the files when last checked.
    pub proven: bool,
    /// The standbys to which a PgBouncer may send readers: those in the files, and those in earlier files until each
    /// PgBouncer that runs has loaded the new ones. Empty if no template has `readers`.
    pub readers: BTreeSet<String>,
    /// Why etcd cannot be read. This and the next fields hold one current problem each; `None` if there is none.
    pub etcd: Option<String>,
    pub value: Option<String>,
    pub view: Option<String>,
    /// The warning that PgBouncer follows the nodes' own answer or the floating address, instead of etcd.
    pub found: Option<String>,
    pub render: Option<String>,
    pub pgbouncer: Option<String>,
    /// The problem with a template or a file that PgBouncer does not need.
    pub additional: Option<String>,
    /// Why a file with its own owner, mode or commands is not up to date. Its task logs that.
    pub install_error: Option<String>,
    /// The warning that PgBouncer has a database at an old primary that is no longer in its files.
    pub forgotten: Option<String>,
    /// Why PgBouncer cannot be run to test its files.
    pub untested: Option<String>,
    /// The saved copies of rendered files that somebody had edited, as far as they still exist.
    pub edits: BTreeSet<PathBuf>,
    /// Whether a rendered file lacks an edit that is still being tested in its template.
    pub has_pending_edit: bool,
    /// How often the rendered files were changed since the start.
    pub writes: u64,
    pub reloads: u64,
    /// Failed attempts for files that have an owner, a mode or commands.
    pub install_failures: u64,
    /// When PgBouncer was last proven to follow; 0 if never.
    pub proven_unix_ms: u64,
    /// When etcd last answered; 0 if never.
    pub read_unix_ms: u64,
}

impl ProxyState {
    /// What prevents PgBouncer from following the primary now, or after a change; `None` if nothing does. An invalid
    /// view is not such a problem: the address alone is enough. Additional files do not matter to PgBouncer.
    pub fn trouble(&self) -> Option<String> {
        let parts = [
            &self.etcd,
            if self.found.is_some() { &self.found } else { &self.value },
            &self.render,
            &self.pgbouncer,
        ];
        let parts: Vec<&str> = parts.into_iter().flatten().map(String::as_str).collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// The present problem of `part`, and the log events with which such a problem begins and ends.
    pub(super) fn problem(
        &mut self,
        part: Part,
    ) -> (&mut Option<String>, &'static str, &'static str) {
        match part {
            Part::Etcd => (&mut self.etcd, "proxy.etcd.lose", "proxy.etcd.regain"),
            Part::Value => (&mut self.value, "proxy.master.refuse", "proxy.master.accept"),
            Part::View => (&mut self.view, "proxy.view.doubt", "proxy.view.trust"),
            Part::Nodes => (&mut self.found, "proxy.nodes.follow", "proxy.nodes.end"),
            Part::Render => (&mut self.render, "proxy.render.fail", "proxy.render.mend"),
            Part::Pgbouncer => (&mut self.pgbouncer, "proxy.follow.fail", "proxy.follow.mend"),
            Part::Additional => {
                (&mut self.additional, "proxy.additional.fail", "proxy.additional.mend")
            }
            Part::Forgotten => {
                (&mut self.forgotten, "proxy.database.forget", "proxy.database.clear")
            }
            Part::Untested => (&mut self.untested, "proxy.test.fail", "proxy.test.mend"),
        }
    }
}

/// The kinds of problem that [`ProxyState`] records and logs separately.
#[derive(Debug, Clone, Copy)]
pub(super) enum Part {
    Etcd,
    Value,
    View,
    Nodes,
    Render,
    Pgbouncer,
    Additional,
    Forgotten,
    Untested,
}
