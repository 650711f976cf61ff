//! A start that returned before the server accepts connections, and a promotion that returned before it accepts writes.
//!
//! The recovery from a crash, and `pg_rewind`, can take longer than Pacemaker lets `start` run. If they were
//! ended with the action, the next start would begin again at the same position. So `start` returns 0 while they
//! continue, and forbids the promotion of this node. A file shows what the start still waits for. The monitors
//! continue the start, and `stop` removes the file.
//!
//! A standby may have received much more WAL than it can replay in the time of `promote`. That continues in the same way.

use std::time::Duration;

use pgcm_postgres::lsn::Lsn;
use pgcm_system::{named_enum, proc};
use slog::info;

use crate::{
    cib::{attributes::AttributeError, claim::Score},
    code::OcfCode,
    context::Agent,
    failure::Failure,
    state_file::StateFile,
};

/// A promotion hangs if the server has replayed nothing and used no processor for this long. A single record can take even
/// longer, for example one that copies a large database.
const HANGS: Duration = Duration::from_secs(600);

named_enum! {
    /// What an unfinished start or promotion waits for.
    ///
    /// The name is the node's status meanwhile. No [`Status`](crate::cib::claim::Status) has this text, so no node counts
    /// this one as running. During a promotion the status does not change.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum Unfinished {
        /// The archiver of a primary that was demoted, and the promotion of its successor. The server accepts no connections.
        Archive = "HS:archiving",
        /// `pg_rewind`. The server does not run yet.
        Rewind = "HS:rewinding",
        /// The server. It replays WAL until its data is consistent.
        Recovery = "HS:recovering",
        /// The server. It replays the WAL that it had received before its promotion.
        Promotion = "promoting",
    }
}

/// Writes down that the start waits for `what`.
pub(crate) fn remember(agent: &Agent, what: Unfinished) -> Result<(), Failure> {
    file(agent).write(&head(agent, what)).map_err(|error| {
        let reason = format!("cannot write {}: {error}", file(agent).0.display());
        Failure::generic(reason)
    })
}

/// The start has ended, or the server must stop.
pub(crate) fn forget(agent: &Agent) {
    if read(agent).is_some() {
        file(agent).remove();
        put_off_file(agent).remove();
    }
}

/// Whether the start still has to continue. The user of Postgres can see that too.
pub(crate) fn is_wanted(agent: &Agent) -> bool {
    !matches!(file(agent).0.try_exists(), Ok(false))
}

/// What the start or the promotion waits for. `None` if nothing is unfinished.
pub(crate) fn read(agent: &Agent) -> Option<Unfinished> {
    let text = file(agent).read()?;
    text.lines().next().and_then(Unfinished::named)
}

/// Its age is the time since the start began to wait, or since the promotion last made progress.
pub(crate) fn file(agent: &Agent) -> StateFile {
    agent.state_file("starting")
}

/// Its age is the time since which each monitor has failed to start the server.
pub(crate) fn put_off_file(agent: &Agent) -> StateFile {
    agent.state_file("put-off")
}

/// The first two lines of the file: what the start waits for, and the postmaster that runs now.
fn head(agent: &Agent, what: Unfinished) -> String {
    format!("{}\n{}\n", what.name(), agent.postmaster.process().1.unwrap_or(0))
}

/// Whether the server that runs now is the one that Pacemaker promoted. If an operator has restarted it, for example in
/// maintenance mode, it is a standby again, and another node may be the primary.
pub(crate) fn still_promotes(agent: &Agent) -> bool {
    let text = file(agent).read().unwrap_or_default();
    text.starts_with(&head(agent, Unfinished::Promotion))
}

/// Ends a start that still waits for `what`: shows that, and that this node may not be promoted.
///
/// Returns when the CIB shows it. Otherwise Pacemaker might promote this node, would wait in vain, and would then
/// stop it.
pub(crate) async fn leave(
    agent: &Agent,
    address: &str,
    what: Unfinished,
) -> Result<OcfCode, Failure> {
    remember(agent, what)?;
    let names = agent.names();
    let (score, status, address) = tokio::join!(
        agent.attributes.set_score(&agent.node, Score::NEVER),
        agent.attributes.set(&agent.node, &names.status, what.name()),
        agent.attributes.set(&agent.node, &names.address, address),
    );
    agent.tolerate("status", status);
    agent.tolerate("address", address);
    let shown = async {
        score?;
        let own = [agent.node.clone()];
        agent.attributes.confirm_unpromotable(&own, agent.share(3, Duration::from_secs(5))).await
    };
    agent.tolerate("promotion score", shown.await as Result<(), AttributeError>);
    info!(agent.log, "this node is not ready yet, and continues in the background";
        "event" => "agent.start.unfinished", "status" => what.name(),
        "log" => %agent.postmaster.logfile.display());
    Ok(OcfCode::Success)
}

/// The monitor's code while the work continues.
pub(crate) fn code(agent: &Agent) -> OcfCode {
    if still_promotes(agent) { OcfCode::RunningPromoted } else { OcfCode::Success }
}

/// Ends a `promote` whose server still replays WAL. If it failed instead, Pacemaker would restart the server, which would
/// begin again at its last restartpoint.
pub(crate) fn leave_promotion(agent: &Agent) -> Result<OcfCode, Failure> {
    remember(agent, Unfinished::Promotion)?;
    info!(agent.log, "the server still replays WAL, and its promotion continues in the background";
        "event" => "agent.promote.unfinished");
    Ok(OcfCode::Success)
}

/// Forgets an unfinished promotion. Returns whether there was one: then the server accepts writes later, unless it is
/// restarted.
pub(crate) fn cancel_promotion(agent: &Agent) -> bool {
    let promotes = read(agent) == Some(Unfinished::Promotion);
    if promotes {
        forget(agent);
    }
    promotes
}

/// Fails if the server has neither replayed anything nor used a processor for a long time.
pub(crate) fn expect_progress(agent: &Agent, replayed: Lsn) -> Result<(), Failure> {
    let worked = agent.postmaster.startup().map_or(0, proc::cpu_seconds);
    let seen = format!("{}{replayed} {worked}", head(agent, Unfinished::Promotion));
    if file(agent).is_unchanged(&seen) && file(agent).age().is_some_and(|age| age > HANGS) {
        let reason = format!(
            "the promotion hangs: Postgres has replayed nothing after {replayed} for {HANGS:?}"
        );
        return Err(Failure::generic(reason));
    }
    Ok(())
}
