//! All that a machine needs to join. Making a plan changes nothing.

pub(super) mod draft;
pub(super) mod finish;
mod words;

use std::{path::PathBuf, sync::Arc};

use pgcm_system::user::Identity;

use crate::{
    config::Config,
    haproxy::change::Change,
    model::invitation::Node,
    rpc::{authority::Authority, pb},
    setup::{owners::Loan, place::Place, record::Record},
    store::Store,
    tls::issue::Pair,
};

/// A file that the user of the services can read.
pub(super) struct NewFile {
    pub path: PathBuf,
    pub text: String,
    pub mode: u32,
    /// Otherwise that user owns it.
    pub is_roots: bool,
}

/// Who signs the certificate of this machine.
pub(super) enum Signer {
    Own(Pair),
    Other(Box<Authority>, pb::Applicant),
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
    /// The private key of this machine.
    pub(super) key: String,
    pub(super) signer: Signer,
    pub(in crate::setup) haproxy: Change,
}

impl NewFile {
    pub(super) fn secret(path: PathBuf, text: String) -> Self {
        Self { path, text, mode: 0o600, is_roots: false }
    }

    pub(super) fn public(path: PathBuf, text: String) -> Self {
        Self { path, text, mode: 0o644, is_roots: true }
    }
}
