//! Ends the sessions that a promotion would wait for.

use std::path::Path;

use pgcm_pacemaker::agent_notes::{self, ENDED_SESSIONS};
use pgcm_postgres::terminated::Terminated;
use pgcm_system::error::chain;
use slog::{debug, warn};

use crate::{context::Agent, postgres::local::Local};

/// Ends the sessions that the replay of WAL waits for now, logs whose they were, and adds them to `all`. Returns whether
/// the replay waited: it may wait again soon.
pub(crate) async fn replay(agent: &Agent, local: &Local, all: &mut Vec<Terminated>) -> bool {
    match local.session.unblock_replay(&agent.postmaster.user).await {
        Ok(None) => false,
        Ok(Some(ended)) => {
            for one in &ended {
                warn!(agent.log, "ended a session that the promotion waited for";
                    "event" => "agent.promote.unblock", "pid" => one.pid, "user" => &one.user,
                    "database" => &one.database, "application" => &one.application,
                    "state" => &one.state, "age_ms" => one.age_ms);
            }
            all.extend(ended);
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
pub(crate) fn report(agent: &Agent, ended: &[Terminated]) {
    let (dir, resource) = (Path::new(&agent.state_dir), &agent.parameters.resource);
    let kept = match ended {
        [] => agent_notes::forget(dir, resource, ENDED_SESSIONS),
        _ => agent_notes::keep(dir, resource, ENDED_SESSIONS, ended, agent.postmaster.user.gid),
    };
    if let Err(error) = kept {
        warn!(agent.log, "cannot save the ended sessions for the report of pgcm failover";
            "event" => "agent.promote.note", "error" => %error);
    }
}
