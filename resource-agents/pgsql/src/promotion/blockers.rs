//! Ends the sessions that the replay of WAL waits for during a promotion.

use pgcm_pacemaker::agent_notes::{self, ENDED_SESSIONS};
use pgcm_postgres::{
    replay::{Patience, Unblocker},
    terminated::Terminated,
};
use pgcm_system::error::chain;
use slog::{debug, warn};

use crate::{context::Agent, postgres::local::Local};

/// What one action has seen of those sessions, and which it has ended.
pub(crate) struct Blockers {
    unblocker: Unblocker,
    ended: Vec<Terminated>,
}

impl Blockers {
    pub(crate) fn new(patience: Patience) -> Self {
        Self { unblocker: Unblocker::new(patience), ended: Vec::new() }
    }

    /// Ends the sessions that the replay waits for now, and logs whose they were. Returns whether the replay waited: it
    /// may wait again soon.
    pub(crate) async fn end(&mut self, agent: &Agent, local: &Local) -> bool {
        match local.session.unblock_replay(&agent.postmaster.user, &mut self.unblocker).await {
            Ok(None) => false,
            Ok(Some(ended)) => {
                let waited = self.unblocker.waited();
                for one in &ended {
                    warn!(agent.log, "ended a session that the promotion waited for";
                        "event" => "agent.promote.unblock", "pid" => one.pid, "user" => &one.user,
                        "database" => &one.database, "application" => &one.application,
                        "state" => &one.state, "age_ms" => one.age_ms, "waited_ms" => waited.as_millis());
                }
                self.ended.extend(ended);
                true
            }
            Err(error) => {
                // The promotion asks again, and its own errors decide.
                debug!(agent.log, "cannot find out whether the replay waits";
                    "event" => "agent.promote.blind", "error" => %chain(&error));
                false
            }
        }
    }

    /// Lets supervise report the ended sessions. They are in the log in any case.
    pub(crate) fn report(&self, agent: &Agent) {
        let (dir, resource) = (&agent.state_dir, &agent.parameters.resource);
        let kept = match &*self.ended {
            [] => agent_notes::forget(dir, resource, ENDED_SESSIONS),
            ended => {
                agent_notes::keep(dir, resource, ENDED_SESSIONS, ended, agent.postmaster.user.gid)
            }
        };
        if let Err(error) = kept {
            warn!(agent.log, "cannot save the ended sessions for the report of pgcm failover";
                "event" => "agent.promote.note", "error" => %error);
        }
    }
}
