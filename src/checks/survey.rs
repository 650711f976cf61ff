//! The checks that compare what several agents have. No IO.

use std::sync::Arc;

use crate::{
    checks::{collations, extensions, logins, pool_sizes, settings, slots, target},
    manager::profile::Profile,
    model::{ClusterView, Finding},
    rpc::agent::{Agent, supervise},
};

/// A cluster before a move.
#[derive(Clone, Copy)]
pub(crate) struct Survey<'a> {
    pub view: &'a ClusterView,
    /// The standby that will become the primary, if there is one.
    pub target: Option<&'a str>,
    /// Those that have answered. Another check reports the others.
    pub agents: &'a [Arc<Agent>],
    pub manager: &'static dyn Profile,
}

impl<'a> Survey<'a> {
    /// The supervise of the primary.
    pub(super) fn primary(self) -> Option<&'a Agent> {
        supervise(self.agents, &self.view.primary.name)
    }

    /// The supervise of the target.
    pub(super) fn successor(self) -> Option<&'a Agent> {
        supervise(self.agents, self.target?)
    }

    pub(crate) fn findings(self) -> Vec<Finding> {
        let mut findings = Vec::from_iter(target::alone_after_move(self));
        findings.extend(collations::findings(self));
        findings.extend(logins::old_secrets(self));
        findings.extend(pool_sizes::finding(self));
        if let Some((old, new)) = self.primary().zip(self.successor()) {
            findings.extend(slots::findings(
                self,
                &new.host,
                &old.inventory.slots,
                &new.inventory.slots,
            ));
            findings.extend(extensions::preloaded(old, new));
            findings.extend(extensions::only_on_primary(old, new));
            findings.extend(settings::for_clients(old, new));
        }
        findings
    }
}
