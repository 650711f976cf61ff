//! The shutdown with a time limit that `stop` and `demote` share.

use std::time::Duration;

use nix::sys::signal::Signal;
use pgcm_postgres::silent_clients;
use pgcm_system::error::chain;
use slog::{info, warn};

use crate::{context::Agent, failure::Failure, postgres::control_data::ControlData};

/// How long a walreceiver may take to end before it counts as stuck.
const RECEIVER_ENDS: Duration = Duration::from_secs(3);

/// How long a walsender may take to end before it gets another signal.
const WALSENDER_ENDS: Duration = Duration::from_millis(20);

/// How long reading the control file may take. Only an overloaded machine needs more than a moment.
const CONTROL_FILE: Duration = Duration::from_secs(20);

/// How many signals a walsender gets at most.
const SIGNALS: u32 = 10;

/// Ends the postmaster `pid` and all its processes.
///
/// Begins with a fast shutdown. After `patience` follows an immediate shutdown, and then SIGKILL. None of
/// them loses a commit, because the WAL alone decides what is committed.
///
/// A standby's walreceiver does not react to a shutdown while it waits for the primary to reach a position.
/// Until it ends, the server does not begin the restartpoint, and only that makes a fast shutdown worth
/// waiting for. So this does not wait for such a walreceiver.
///
/// # Errors
/// If processes survive even SIGKILL for the rest of the budget.
pub(crate) async fn end(agent: &Agent, pid: u32, patience: Duration) -> Result<(), Failure> {
    let _kept = agent.postmaster.keep_wal().inspect_err(|error| {
        warn!(agent.log, "the shutdown may remove WAL that pg_rewind needs";
            "event" => "agent.shutdown.unkept", "error" => %chain(error));
    });
    agent.postmaster.signal(pid, Signal::SIGINT)?;
    let first = patience.min(RECEIVER_ENDS);
    if await_end(agent, pid, first).await {
        return end_orphans(agent).await;
    }
    let receiver = agent.postmaster.walreceiver();
    if receiver.is_none() && await_end(agent, pid, patience - first).await {
        return end_orphans(agent).await;
    }
    warn!(agent.log, "the fast shutdown takes too long, starting an immediate one";
        "event" => "agent.shutdown.escalate", "patience_ms" => patience.as_millis(),
        "walreceiver" => receiver);
    agent.postmaster.signal(pid, Signal::SIGQUIT)?;
    if !await_end(agent, pid, agent.left() / 2).await {
        agent.postmaster.signal(pid, Signal::SIGKILL)?;
        agent.postmaster.gone(pid, agent.left() / 2).await;
    }
    end_orphans(agent).await
}

/// Waits until the postmaster `pid` has shut down, and disconnects the clients that keep it from that. Returns false if
/// `limit` has passed. The agent has seen that the program of `pid` is Postgres itself, and no emulator.
async fn await_end(agent: &Agent, pid: u32, limit: Duration) -> bool {
    let report = |silent: u32| {
        info!(agent.log, "the shutdown does not wait for a client that has connected and not sent its login";
            "event" => "agent.shutdown.disconnect", "pid" => silent);
    };
    silent_clients::disconnect_during(pid, agent.postmaster.gone(pid, limit), report).await
}

/// Ends those of `walsenders` that still run, because a shutdown waits for their receivers. Returns which ones.
///
/// The first signal makes a walsender tell its receiver why it ends. If the connection is full, it waits for that until the
/// next signal.
pub(crate) async fn end_walsenders(agent: &Agent, walsenders: &[u32]) -> Vec<u32> {
    let running = || {
        let mut running = agent.postmaster.walsenders();
        running.retain(|pid| walsenders.contains(pid));
        running
    };
    let ended = running();
    let mut left = ended.clone();
    for _ in 0..SIGNALS {
        for &pid in &left {
            if let Err(error) = agent.postmaster.signal(pid, Signal::SIGTERM) {
                warn!(agent.log, "cannot end a walsender"; "event" => "agent.shutdown.leave_fail",
                    "error" => %chain(&error));
            }
        }
        for &pid in &left {
            agent.postmaster.gone(pid, WALSENDER_ENDS).await;
        }
        left = running();
        if left.is_empty() {
            break;
        }
    }
    ended
}

/// Ends backends whose postmaster is gone. They hold the shared memory, and could still commit.
pub(crate) async fn end_orphans(agent: &Agent) -> Result<(), Failure> {
    for signal in [Signal::SIGQUIT, Signal::SIGKILL] {
        let orphans = agent.postmaster.orphans();
        for &pid in &orphans {
            agent.postmaster.signal(pid, signal)?;
        }
        for &pid in &orphans {
            agent.postmaster.gone(pid, agent.left() / 2).await;
        }
    }
    match agent.postmaster.orphans().as_slice() {
        [] => Ok(()),
        [pid, ..] => Err(Failure::generic(format!(
            "process {pid} of the data directory does not end, even after SIGKILL"
        ))),
    }
}

/// Reads the control file of a primary that stops, or has stopped.
pub(crate) async fn control_data(agent: &Agent) -> Result<ControlData, Failure> {
    Ok(agent.postmaster.control_data(agent.share(4, CONTROL_FILE)).await?)
}
