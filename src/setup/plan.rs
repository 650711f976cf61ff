//! All that a machine needs to join. Making a plan changes nothing.

pub(super) mod draft;
pub(super) mod finish;
mod words;

use std::sync::Arc;

use pgcm_system::user::Identity;

use crate::{
    config::Config,
    haproxy::change::Change,
    machine::{changes::NewFile, place::Place},
    model::invitation::Node,
    rpc::{authority::Authority, pb},
    setup::{owners::Loan, record::Record},
    store::Store,
    tls::issue::Pair,
};

/// Who signs the certificate of this machine.
pub(super) enum Signer {
    Own(Pair),
    Other(Box<Authority>, pb::Applicant),
}

/// What a machine needs to get its first certificate.
pub(super) struct Application {
    /// Its private key.
    pub key: String,
    pub signer: Signer,
    /// The cluster's CAs.
    pub trusted: String,
    /// That of the cluster's tokens. `None`: this machine makes them.
    pub pin: Option<String>,
}

pub(crate) struct Plan {
    pub place: Place,
    pub config: Config,
    /// What was found, what will be done, and what else the operator should know.
    pub seen: Vec<String>,
    pub steps: Vec<String>,
    pub notes: Vec<String>,
    pub nodes: Vec<Node>,
    pub(super) record: Record,
    pub(super) files: Vec<NewFile>,
    pub(super) loans: Vec<Loan>,
    pub(super) user: Identity,
    pub(super) store: Arc<Store>,
    /// `None` if the machine has joined before, and only gets another PgBouncer.
    pub(super) application: Option<Application>,
    pub(in crate::setup) haproxy: Change,
    /// Whether HAProxy must still disconnect the clients of some demoted nodes, although they have joined.
    pub(super) awaits_proxies: bool,
}

impl Plan {
    /// Whether the machine has joined before.
    pub(crate) fn only_adds(&self) -> bool {
        self.record.before.is_some()
    }
}
