//! Waits until a server that was asked to leave recovery accepts writes, and ends the sessions that it waits for.

use std::time::Duration;

use pgcm_pacemaker::agent_notes::{self, ENDED_SESSIONS};
use pgcm_postgres::terminated::Terminated;
use pgcm_system::error::chain;
use slog::{debug, warn};
use tokio::time::{Instant, sleep, timeout};

use crate::{condition::Condition, context::Agent, failure::Failure, postgres::local::Local};

/// How often to ask whether the server has left recovery. Clients are waiting.
const POLL: Duration = Duration::from_millis(3);
/// How often to look for processes that delay the promotion.
const OBSTACLES: Duration = Duration::from_millis(50);
/// The same while one was there a moment ago.
const MORE_OBSTACLES: Duration = Duration::from_millis(10);

/// Waits at most `limit` until the server accepts writes. Returns whether it does.
pub(crate) async fn accepts_writes(
    agent: &Agent,
    local: &Local,
    limit: Duration,
    ended: &mut Vec<Terminated>,
) -> Result<bool, Failure> {
    match timeout(limit, until_writable(agent, local, ended)).await {
        Ok(writable) => writable.map(|()| true),
        Err(_) => Ok(false),
    }
}

/// Waits until the server accepts writes. Ends what delays that, and adds the ended sessions to `ended`.
async fn until_writable(
    agent: &Agent,
    local: &Local,
    ended: &mut Vec<Terminated>,
) -> Result<(), Failure> {
    let mut obstacles_due = Instant::now();
    loop {
        match local.in_recovery().await {
            Ok(false) => return Ok(()),
            Ok(true) => {}
            // The server may be published already, with clients connected. It must not be demoted because it
            // is too busy to answer.
            Err(error) => match agent.condition_from_files().await.0 {
                Condition::Primary => return Ok(()),
                Condition::Standby => {}
                _ => return Err(error.into()),
            },
        }
        if Instant::now() >= obstacles_due {
            // An error does no harm: this runs again soon, and until then the server waits a little longer.
            let _ = local.end_slot_sync().await;
            let _ = local.wake_recovery().await;
            let waited = unblock(agent, local, ended).await;
            obstacles_due = Instant::now() + if waited { MORE_OBSTACLES } else { OBSTACLES };
        }
        sleep(POLL).await;
    }
}

/// Ends the sessions that the replay of WAL waits for now, logs whose they were, and adds them to `all`. Returns whether
/// the replay waited: it may wait again soon.
pub(crate) async fn unblock(agent: &Agent, local: &Local, all: &mut Vec<Terminated>) -> bool {
    match local.session.unblock_replay(&agent.postmaster.user, Duration::ZERO).await {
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
pub(crate) fn report_ended(agent: &Agent, ended: &[Terminated]) {
    let (dir, resource) = (&agent.state_dir, &agent.parameters.resource);
    let kept = match ended {
        [] => agent_notes::forget(dir, resource, ENDED_SESSIONS),
        _ => agent_notes::keep(dir, resource, ENDED_SESSIONS, ended, agent.postmaster.user.gid),
    };
    if let Err(error) = kept {
        warn!(agent.log, "cannot save the ended sessions for the report of pgcm failover";
            "event" => "agent.promote.note", "error" => %error);
    }
}
