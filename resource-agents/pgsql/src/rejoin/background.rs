//! Runs `pg_rewind` in a process of its own, because it can take longer than an action may.
//!
//! Pacemaker kills the process group of an action that takes too long, and plans nothing new while an action
//! runs. So this process has a session of its own, and `start` does not wait for its end.
//!
//! - It runs as the user of Postgres from its first instruction.
//! - It and everything that it starts hold a lock next to the data directory, so there is only one.
//! - It ends when `stop` has removed the file that shows an unfinished start, or when nothing moves any more.

use std::time::Duration;

use nix::sys::signal::Signal;
use pgcm_system::{descendants, error::chain, poll};
use slog::{Logger, error, info, warn};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep},
};

use crate::{
    cib::Address,
    code::OcfCode,
    context::Agent,
    failure::{Failure, OldData},
    parameters::{Environment, Parameters},
    postgres::{
        rewind::{Mark, ON_DISK},
        rewind_files::RewindFileError,
    },
    rejoin::{
        judge::needs,
        rewind::{self, Need},
    },
    repair,
    server::unfinished::{self, Unfinished},
};

/// The agent's action that Pacemaker never calls.
pub(crate) const ACTION: &str = "rewind";

/// How long an action waits for the process. Most rewinds are shorter.
const PATIENCE: Duration = Duration::from_secs(15);

/// No rewind takes longer.
const LONGEST: Duration = Duration::from_secs(7 * 24 * 3600);

/// A rewind in which no process has run for this long hangs, for example because the primary is frozen.
const HANGS: Duration = Duration::from_secs(600);

/// How often to look whether the process still has to continue.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often to look whether the process has ended, if that is expected soon.
const SOON: Duration = Duration::from_millis(20);

/// Starts the process. Returns when it holds the lock.
pub(super) async fn begin(agent: &Agent, primary: Option<Address<'_>>) -> Result<(), Failure> {
    let files = agent.rewind_files();
    files.prepare(&agent.postmaster.user)?;
    unfinished::remember(agent, Unfinished::Rewind)?;
    let own = std::env::current_exe()
        .map_err(|error| Failure::generic(format!("cannot find this program: {error}")))?;
    let script = r#"exec 9>> "$2" && flock --nonblock 9 || exit 1
        export OCF_RESKEY_CRM_meta_on_node="$4"
        exec setsid --fork "$0" "$1" "$5" "$6" "$7" < /dev/null >> "$3" 2>&1"#;
    let (own, lock) = (own.display().to_string(), files.lock().display().to_string());
    let output = agent.postmaster.logfile.display().to_string();
    let Address { node, ip, port } = primary.unwrap_or_default();
    let port = port.map(|port| port.to_string()).unwrap_or_default();
    let args = ["-c", script, &own, ACTION, &lock, &output, &agent.node, ip, node, &port];
    let limit = agent.left() / 4;
    let started = agent.postmaster.user.run("sh", &args, limit).await;
    let started = started.map_err(|error| Failure::caused_by(&error))?;
    if !started.success() {
        let reason =
            format!("cannot run {own} as {}: {}", agent.postmaster.user.name, started.last_words());
        return Err(Failure::generic(reason));
    }
    info!(agent.log, "started pg_rewind in the background"; "event" => "agent.rewind.begin",
        "output" => output);
    Ok(())
}

/// Waits for the process. Returns false if it still runs when this action should return.
pub(super) async fn ends(agent: &Agent) -> bool {
    poll::until(agent.share(2, PATIENCE), SOON, || !agent.rewind_files().in_use()).await
}

/// Returns the failure of a process that has ended, if it failed.
pub(super) fn report_failure(agent: &Agent) -> Result<(), Failure> {
    let failed = agent.rewind_files().take_failure()?;
    match failed {
        // What failed before the last stop is tried again.
        Some(reason) if unfinished::is_wanted(agent) => {
            Err(Failure::generic(reason).needs_copy(OldData::MayBeDeleted))
        }
        _ => Ok(()),
    }
}

/// Whether a process that has ended did everything. Then it has removed its lock.
pub(super) fn has_succeeded(agent: &Agent) -> bool {
    !agent.rewind_files().lock().exists()
}

/// The failure of a process that has ended without a word.
pub(super) fn vanished(agent: &Agent) -> Failure {
    let log = &agent.postmaster.logfile;
    let reason = format!("the process for pg_rewind ended without a result, see {}", log.display());
    let commands = vec![repair::look_command(agent, log), repair::cleanup_command(agent)];
    Failure::generic(reason).with(commands)
}

/// Ends the process, so that nothing changes the data directory any more.
///
/// An interrupted `pg_rewind` can be repeated, unless there was no space for a copy of its WAL. Then it gets
/// as much time as there is.
///
/// # Errors
/// If `pg_rewind` still runs after SIGKILL.
pub(crate) async fn end(agent: &Agent) -> Result<(), Failure> {
    let files = agent.rewind_files();
    let must_finish = !files.can_repeat() && !matches!(files.mark(), Ok(None));
    poll::until(agent.left() / 2, POLL_INTERVAL, || !must_finish || !files.in_use()).await;
    unfinished::forget(agent);
    poll::until(agent.share(4, PATIENCE), SOON, || !files.in_use()).await;
    if !files.in_use() {
        // What failed before a stop is tried again.
        if let Err(error) = files.take_failure() {
            warn!(agent.log, "cannot remove the note of a failed pg_rewind";
                "event" => "agent.rewind.note", "error" => %chain(&error));
        }
        return Ok(());
    }
    // If only the sync to disk still runs, nothing changes any more.
    let Some((program, pid)) = agent.postmaster.running_backup() else { return Ok(()) };
    agent.postmaster.signal(pid, Signal::SIGKILL)?;
    // A process that syncs to disk ends when that is done. If this fails, the node is fenced.
    let is_gone = || agent.postmaster.running_backup().is_none_or(|(_, running)| running != pid);
    if poll::until(agent.left() * 9 / 10, POLL_INTERVAL, is_gone).await {
        return Ok(());
    }
    Err(Failure::generic(format!("{program} (process {pid}) does not end, even after SIGKILL")))
}

/// The action of the process itself: does what the data directory needs.
pub(crate) async fn run(env: &Environment, log: &Logger) -> OcfCode {
    let mut args = std::env::args().skip(2);
    let (ip, node) = (args.next().unwrap_or_default(), args.next().unwrap_or_default());
    let port = args.next().and_then(|port| port.parse().ok());
    let primary =
        Some(Address { node: &node, ip: &ip, port }).filter(|address| !address.ip.is_empty());
    let deadline = Instant::now() + LONGEST;
    let agent = match Parameters::from_environment(env) {
        Ok(parameters) => Agent::new(env, parameters, deadline, log).await,
        Err(error) => Err(Failure::new(OcfCode::Configured, error.to_string())),
    };
    let agent = match agent {
        Ok(agent) => agent,
        Err(failure) => {
            error!(log, "cannot run pg_rewind"; "event" => "agent.rewind.fail",
                "reason" => failure.reason);
            return failure.code;
        }
    };
    // When the machine is shut down, every process gets this signal, and has time to write to disk.
    let _ignored = signal(SignalKind::terminate());
    let done = tokio::select! {
        done = work(&agent, primary) => done,
        why = must_end(&agent) => Err(Failure::generic(why)),
    };
    let Err(failure) = done else {
        info!(log, "this node can follow the primary"; "event" => "agent.rewind.end");
        return OcfCode::Success;
    };
    error!(log, "pg_rewind did not finish"; "event" => "agent.rewind.fail",
        "reason" => &failure.reason);
    // A stop is no failure that the next start must report.
    let has_failed = unfinished::is_wanted(&agent);
    let settled = settle(&agent).await;
    let noted = if has_failed { agent.rewind_files().fail(&failure.reason) } else { Ok(()) };
    for error in [settled, noted].into_iter().filter_map(Result::err) {
        warn!(log, "cannot save the state of pg_rewind"; "event" => "agent.rewind.state",
            "error" => %chain(&error));
    }
    failure.code
}

async fn work(agent: &Agent, primary: Option<Address<'_>>) -> Result<(), Failure> {
    let (need, control) = needs(agent, primary).await?;
    let address = primary.unwrap_or_default();
    match need {
        Need::Nothing => {}
        Need::Finish => agent.postmaster.sync_all(agent.left()).await?,
        Need::Repeat => rewind::repeat(agent, address).await?,
        Need::Rewind(source) => rewind::run(agent, &control, &source, address).await?,
    }
    let files = agent.rewind_files();
    files.put_own_back()?;
    Ok(files.clear()?)
}

/// Returns why the process must end, once it must.
async fn must_end(agent: &Agent) -> String {
    let (mut activity, mut since) = (0, Instant::now());
    loop {
        for _ in 0..50 {
            if !unfinished::is_wanted(agent) {
                return "Pacemaker stopped the resource".to_owned();
            }
            sleep(POLL_INTERVAL).await;
        }
        let now = descendants::activity();
        if now == 0 || now != activity {
            (activity, since) = (now, Instant::now());
        } else if since.elapsed() >= HANGS {
            return format!("it did nothing for {HANGS:?}");
        }
    }
}

/// Undoes the preparations of a `pg_rewind` that did not begin.
///
/// If it was interrupted, writes everything to disk that it has changed. Then it can be repeated even if the machine is
/// restarted first.
async fn settle(agent: &Agent) -> Result<(), RewindFileError> {
    let files = agent.rewind_files();
    let Some(mark) = files.mark()? else { return files.put_own_back() };
    match agent.postmaster.sync_all(HANGS).await {
        Ok(()) => files.write(&Mark { boot: ON_DISK.to_owned(), ..mark }),
        Err(error) => {
            warn!(agent.log, "cannot write everything to disk"; "event" => "agent.rewind.sync",
                "error" => %chain(&error));
            Ok(())
        }
    }
}
