//! Asks the candidates whether they have everything up to where this primary stopped.

use std::time::Duration;

use pgcm_postgres::{lsn::Position, remote::Remote};
use pgcm_system::error::chain;
use slog::{Logger, info, warn};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    cib::Node, context::Agent, postgres::control_data::ControlData,
    promotion::eligibility::holds_shutdown,
};

/// The minimum time for one request to a candidate, even when little time is left.
const MIN_LIMIT: Duration = Duration::from_millis(500);

/// How much longer the other candidates may take once one of them has the shutdown checkpoint.
const LATECOMERS: Duration = Duration::from_millis(200);

/// The position where this primary stopped, and how long candidates have to reach it.
#[derive(Clone, Copy)]
pub(super) struct End {
    pub(super) stopped: Position,
    pub(super) until: Instant,
}

impl End {
    pub(super) fn of(agent: &Agent, control: &ControlData) -> Self {
        let stopped = Position { timeline: control.checkpoint_timeline, lsn: control.checkpoint };
        Self { stopped, until: Instant::now() + agent.share(3, Duration::from_secs(5)) }
    }
}

/// The candidates that were asked whether they have the shutdown checkpoint.
pub(super) struct Asked {
    open: JoinSet<Result<bool, String>>,
    pub(super) count: usize,
    /// How many have it.
    pub(super) hold: usize,
    /// Why one of them did not answer.
    pub(super) error: Option<String>,
}

impl Asked {
    /// Waits for the answers, only once. `until`: when the time of the candidates is over.
    ///
    /// Clients are waiting. Once one candidate has the checkpoint, the others get only [`LATECOMERS`]: a primary sends it
    /// to all connected standbys before it stops, so the others were not connected.
    pub(super) async fn collect(&mut self, until: Instant) {
        let mut until = until + MIN_LIMIT;
        while let Ok(Some(answer)) = timeout_at(until, self.open.join_next()).await {
            match answer {
                Ok(Ok(true)) => {
                    self.hold += 1;
                    until = until.min(Instant::now() + LATECOMERS);
                }
                Ok(Err(error)) => self.error = Some(error),
                _ => {}
            }
        }
        self.open.shutdown().await;
    }
}

/// Connects to the candidates while the primary is still shutting down, and asks each of them once `end` is
/// known.
///
/// Returns `None` if there are no candidates, or if the address of one is unknown.
pub(super) fn ask(
    agent: &Agent,
    candidates: &[&Node],
    end: watch::Receiver<Option<End>>,
) -> Option<Asked> {
    let limit = agent.share(3, Duration::from_secs(5));
    let mut open = JoinSet::new();
    for candidate in candidates {
        let Some(address) = candidate.address(agent.names()) else {
            warn!(agent.log, "the CIB has no address for a standby, so it cannot be asked";
                "event" => "agent.demote.unasked", "standby" => &candidate.name);
            return None;
        };
        let remote = agent.remote(address, limit);
        open.spawn(holds(remote, end.clone(), agent.log.clone()));
    }
    let count = open.len();
    (count > 0).then_some(Asked { open, count, hold: 0, error: None })
}

/// Asks a candidate until it has received the shutdown checkpoint or its time is over. Returns whether it has.
///
/// # Errors
/// The last error, if it does not answer.
async fn holds(
    mut remote: Remote,
    mut end: watch::Receiver<Option<End>>,
    log: Logger,
) -> Result<bool, String> {
    let mut known = end.clone();
    let go = async {
        let end = known.wait_for(Option::is_some).await.ok().and_then(|end| *end);
        let left = end.map(|end| end.until.saturating_duration_since(Instant::now()));
        // Only half of the time, so that a new connection is possible if this one has died.
        left.unwrap_or_default() / 2
    };
    let mut answer = remote.identify_when(go).await;
    // If the connection failed, the position may not be known yet.
    let Some(End { stopped, until }) =
        end.wait_for(Option::is_some).await.ok().and_then(|end| *end)
    else {
        return Ok(false);
    };
    loop {
        let address = &remote.address;
        match &answer {
            Ok((_, received)) if holds_shutdown(*received, stopped) => {
                info!(log, "the standby holds the shutdown checkpoint";
                    "event" => "agent.demote.proven", "address" => address,
                    "stopped" => %stopped, "received" => %received);
                return Ok(true);
            }
            _ if Instant::now() >= until => {
                let answer = answer.map_err(|error| chain(&error).to_string());
                let said = match &answer {
                    Ok((_, received)) => format!("received {received}"),
                    Err(error) => error.clone(),
                };
                warn!(log, "the standby does not hold the shutdown checkpoint";
                    "event" => "agent.demote.unproven", "address" => address,
                    "stopped" => %stopped, "standby" => said);
                return answer.map(|_| false);
            }
            _ => sleep(Duration::from_millis(10)).await,
        }
        remote.limit = until.saturating_duration_since(Instant::now()).max(MIN_LIMIT);
        answer = remote.identify().await;
    }
}
