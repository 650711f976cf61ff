//! The result of the last poll, for health checks, roles and the API.

use std::time::Duration;

use pgcm_postgres::facts::LocalFacts;
use tokio::time::Instant;

use crate::{
    agent::{
        supervise::decision::{NotPublished, Refused},
        web::Role,
    },
    model::{Attempt, ClusterView, Observation},
};

/// How long a standby keeps its role while it does not stream. It needs a moment to find a new primary.
const RECONNECT: Duration = Duration::from_secs(10);

const NOT_YET: &str = "not polled yet";

/// The result of the last poll. An error is the reason, in one line.
#[derive(Debug, Clone)]
pub struct Latest {
    /// The cluster manager's answer.
    pub observed: Result<Observation, String>,
    pub local: Result<LocalFacts, String>,
    /// Whether the cluster manager and Postgres say that this node is the primary.
    pub primary_here: bool,
    /// Since when this standby has not streamed, although another node is the primary.
    pub cut_off_since: Option<Instant>,
    /// The role of this node when the cluster manager last answered, and the timeline that its Postgres wrote then.
    pub last_role: (Role, u32),
    pub stored: Result<Stored, String>,
    pub outcome: Outcome,
}

/// The published view and the failover lock, as a poll has read them from etcd.
#[derive(Debug, Clone, Default)]
pub struct Stored {
    /// The published view. `None` if there is none, or if it cannot be read.
    pub view: Option<ClusterView>,
    /// Whether somebody holds the failover lock.
    pub is_locked: bool,
    /// Who holds the failover lock. `None` also when its value cannot be read.
    pub holder: Option<Attempt>,
}

/// Whether a poll has published this node as the primary, or why not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// There was no poll yet.
    NotYet,
    /// This node published its view.
    Written,
    /// The published view is already correct.
    Unchanged,
    /// This node has nothing to publish.
    Held(NotPublished),
    /// The published view must not be replaced by this node's view.
    Refused(Refused),
    /// Another client wrote at the same time. The next poll decides again.
    Outrun,
    /// The cluster manager or etcd did not answer.
    Failed(String),
}

impl Outcome {
    /// Short name for metrics. It never changes.
    pub fn name(&self) -> &'static str {
        match self {
            Self::NotYet => "none",
            Self::Written => "written",
            Self::Unchanged => "unchanged",
            Self::Held(_) => "held",
            Self::Refused(_) => "refused",
            Self::Outrun => "outrun",
            Self::Failed(_) => "failed",
        }
    }

    /// A problem that somebody must look at. None if this node publishes, or if it need not.
    pub fn trouble(&self) -> Option<String> {
        match self {
            Self::Written | Self::Unchanged | Self::Outrun => None,
            Self::Held(NotPublished::OtherNode { .. } | NotPublished::StandbyCluster) => None,
            Self::NotYet => Some(NOT_YET.to_owned()),
            Self::Held(hold) => Some(hold.to_string()),
            Self::Refused(refused) => Some(refused.to_string()),
            Self::Failed(why) => Some(why.clone()),
        }
    }
}

impl Latest {
    /// The published view, if etcd has answered and has one.
    pub fn view(&self) -> Option<&ClusterView> {
        self.stored.as_ref().ok()?.view.as_ref()
    }

    /// Whether this node is the primary, according to the cluster manager and its Postgres. It continues to serve its
    /// clients while etcd is unavailable. False if the published view contradicts it.
    pub fn is_primary(&self) -> bool {
        self.primary_here && !matches!(self.outcome, Outcome::Refused(_))
    }

    /// The role of this node, which is called `node`.
    pub fn role(&self, node: &str) -> Role {
        let Ok(facts) = &self.local else { return Role::None };
        let Ok(seen) = &self.observed else { return self.kept_role(facts) };
        if self.is_primary() {
            return Role::Primary;
        }
        let is_cut_off = self.cut_off_since.is_some_and(|at| at.elapsed() > RECONNECT);
        let is_standby = facts.in_recovery && seen.has_quorum();
        match seen.member(node).filter(|member| is_standby && member.runs_postgres) {
            // Its data may be of any age.
            Some(member) if member.is_detached => Role::Reserved,
            Some(_) if is_cut_off => Role::None,
            Some(member) if member.is_reserved => Role::Reserved,
            Some(_) => Role::Standby,
            None => Role::None,
        }
    }

    /// The role while the cluster manager is silent. It is the last one, as long as Postgres confirms it.
    ///
    /// Patroni does not answer while its store is down. If the store answers, Patroni itself has failed, and another node
    /// may become the primary.
    fn kept_role(&self, facts: &LocalFacts) -> Role {
        let (role, timeline) = self.last_role;
        let is_confirmed = match role {
            Role::Primary => facts.writable && facts.timeline == timeline && self.stored.is_err(),
            Role::Standby | Role::Reserved => facts.streams,
            Role::None => false,
        };
        if is_confirmed { role } else { Role::None }
    }

    /// The state before the first poll.
    pub(super) fn not_yet() -> Self {
        let reason = || NOT_YET.to_owned();
        Self {
            observed: Err(reason()),
            local: Err(reason()),
            primary_here: false,
            cut_off_since: None,
            last_role: (Role::None, 0),
            stored: Err(reason()),
            outcome: Outcome::NotYet,
        }
    }
}

#[cfg(test)]
mod tests {
    use pgcm_postgres::lsn::Lsn;

    use super::*;

    #[test]
    fn a_primary_stays_one_unless_what_is_published_speaks_against_it() {
        let seen = |primary_here, outcome| Latest { primary_here, outcome, ..Latest::not_yet() };
        let refused = Refused::SameTimeline { node: "pg02".to_owned(), timeline: 3 };
        for (outcome, is_primary, is_well) in [
            (Outcome::Written, true, true),
            (Outcome::Unchanged, true, true),
            (Outcome::Outrun, true, true),
            (Outcome::Failed("no etcd member answered".to_owned()), true, false),
            (Outcome::Refused(refused), false, false),
        ] {
            let latest = seen(true, outcome.clone());
            assert_eq!(latest.is_primary(), is_primary, "{outcome:?}");
            assert!(!seen(false, outcome.clone()).is_primary(), "{outcome:?}");
            assert_eq!(outcome.trouble().is_none(), is_well, "{outcome:?}");
        }
        assert!(!Latest::not_yet().is_primary(), "nobody has looked");
        let other = NotPublished::OtherNode { node: "pg02".to_owned() };
        assert_eq!(Outcome::Held(other).trouble(), None);
        assert_eq!(Outcome::Held(NotPublished::StandbyCluster).trouble(), None);
        assert!(Outcome::Held(NotPublished::NoQuorum).trouble().is_some());
    }

    #[test]
    fn a_node_whose_manager_is_silent_keeps_the_role_that_postgres_confirms() {
        let (primary, standby) = ((Role::Primary, 3), (Role::Standby, 0));
        for (last_role, writable, timeline, streams, store_answers, expected) in [
            (primary, true, 3, false, false, Role::Primary),
            (primary, true, 4, false, false, Role::None),
            (primary, false, 0, true, false, Role::None),
            (primary, true, 3, false, true, Role::None),
            (standby, false, 0, true, true, Role::Standby),
            (standby, false, 0, false, true, Role::None),
        ] {
            let local = LocalFacts {
                in_recovery: !writable,
                writable,
                timeline,
                written: Lsn(0),
                system_identifier: String::new(),
                streams,
                started_at: None,
                standbys: Vec::new(),
            };
            let stored =
                if store_answers { Ok(Stored::default()) } else { Err("no answer".to_owned()) };
            let latest = Latest { local: Ok(local), last_role, stored, ..Latest::not_yet() };
            assert_eq!(latest.role("pg01"), expected, "{latest:?}");
        }
    }
}
