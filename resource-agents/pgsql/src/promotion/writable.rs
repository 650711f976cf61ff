//! Waits until a server that was asked to leave recovery accepts writes, and removes what delays that.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::{
    condition::Condition, context::Agent, failure::Failure, postgres::local::Local,
    promotion::blockers::Blockers,
};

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
    blockers: &mut Blockers,
) -> Result<bool, Failure> {
    match timeout(limit, until_writable(agent, local, blockers)).await {
        Ok(writable) => writable.map(|()| true),
        Err(_) => Ok(false),
    }
}

/// Waits until the server accepts writes. Ends what delays that.
async fn until_writable(
    agent: &Agent,
    local: &Local,
    blockers: &mut Blockers,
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
            let waited = blockers.end(agent, local).await;
            obstacles_due = Instant::now() + if waited { MORE_OBSTACLES } else { OBSTACLES };
        }
        sleep(POLL).await;
    }
}
