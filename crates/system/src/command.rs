//! Starts processes. No other file may do this. Every call has a time limit.

use std::{collections::HashSet, future::Future, process::Stdio, time::Duration};

use nix::{
    sys::signal::{Signal, kill, killpg},
    unistd::Pid,
};
use tokio::io::AsyncWriteExt;

use crate::{descendants, root::as_root};

/// The variable with the socket at which a service reports to systemd. Its children must not.
pub const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

/// How often we check whether all processes have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One process that runs to its end. It runs in the root directory, because every user can enter that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    pub program: String,
    pub args: Vec<String>,
    /// Added to the environment.
    pub variables: Vec<(String, String)>,
    /// The process is killed if it is still running after this time.
    pub limit: Duration,
}

impl Call {
    /// A call of `program` with `args`, killed after `limit`.
    pub fn new(program: &str, args: &[&str], limit: Duration) -> Self {
        Self {
            program: program.to_owned(),
            args: args.iter().map(|&arg| arg.to_owned()).collect(),
            variables: Vec::new(),
            limit,
        }
    }
}

/// The result of a process that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    /// The exit status, or 128 + the signal that ended the process.
    pub status: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Output {
    pub fn success(&self) -> bool {
        self.status == 0
    }

    /// The last line that the process printed on stderr, or else on stdout.
    pub fn last_words(&self) -> &str {
        let mut texts = [&self.stderr, &self.stdout].into_iter();
        texts.find_map(|text| text.trim().lines().last()).unwrap_or_default()
    }

    /// This output if the process succeeded. Otherwise the `error` for its status and its last words.
    pub fn or_error<E>(self, error: impl FnOnce(i32, String) -> E) -> Result<Self, E> {
        if self.success() { Ok(self) } else { Err(error(self.status, self.last_words().into())) }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("`{program}` is not installed, or not in PATH")]
    Missing { program: String },
    #[error("cannot start `{program}`")]
    Start { program: String, source: std::io::Error },
    #[error("`{program}` cannot be run as {user}: {reason}")]
    NotRun { program: String, user: String, reason: String },
    #[error("`{program}` did not end within {limit:?} and was killed")]
    TimedOut { program: String, limit: Duration },
    #[error("lost `{program}` while it ran")]
    Lost { program: String, source: std::io::Error },
}

/// Runs processes. Tests replace this trait to replay recorded output.
pub trait Run: Send + Sync {
    /// Runs `call` to its end.
    ///
    /// A status other than 0 is not an error here. The caller decides what it means.
    ///
    /// # Errors
    /// [`CommandError`] if the process cannot be started or runs longer than its limit.
    fn run(&self, call: Call) -> impl Future<Output = Result<Output, CommandError>> + Send;

    /// Starts `call` at once, and writes `input` to its standard input when `input` is ready. The caller then does
    /// not wait for the process to start.
    ///
    /// `input` also returns the time limit. The limit counts from that moment and replaces the limit of `call`. An
    /// implementation that only replays output ignores the text.
    ///
    /// # Errors
    /// As [`Self::run`].
    fn run_fed(
        &self,
        call: Call,
        input: impl Future<Output = (String, Duration)> + Send,
    ) -> impl Future<Output = Result<Output, CommandError>> + Send {
        async move {
            let (_, limit) = input.await;
            self.run(Call { limit, ..call }).await
        }
    }
}

/// Runs real processes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Processes;

impl Run for Processes {
    async fn run(&self, call: Call) -> Result<Output, CommandError> {
        let child = start(&call, Stdio::null(), false)?;
        end(child, "", call.program, call.limit).await
    }

    async fn run_fed(
        &self,
        call: Call,
        input: impl Future<Output = (String, Duration)> + Send,
    ) -> Result<Output, CommandError> {
        let child = start(&call, Stdio::piped(), false)?;
        let (input, limit) = input.await;
        end(child, &input, call.program, limit).await
    }
}

/// Runs `call` with `input` in a process group of its own, for commands that start other processes.
///
/// At the end of the limit, or if this future is dropped, the whole group is killed. Processes in the background continue
/// after the command itself, unless they keep its output open.
///
/// # Errors
/// As [`Run::run`].
pub async fn run_group(call: Call, input: &str) -> Result<Output, CommandError> {
    let stdin = if input.is_empty() { Stdio::null() } else { Stdio::piped() };
    let child = start(&call, stdin, true)?;
    let leader = child.id().and_then(|id| i32::try_from(id).ok());
    let mut group = Group(leader.map(Pid::from_raw));
    let ended = end(child, input, call.program, call.limit).await;
    if !matches!(ended, Err(CommandError::TimedOut { .. })) {
        group.0 = None;
    }
    ended
}

/// A process group that is killed when this value is dropped.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // This fails only if all its processes have ended already.
            let _ = killpg(leader, Signal::SIGKILL);
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "the one place that starts processes")]
fn start(
    call: &Call,
    stdin: Stdio,
    own_group: bool,
) -> Result<tokio::process::Child, CommandError> {
    let mut command = tokio::process::Command::new(&call.program);
    if own_group {
        command.process_group(0);
    }
    command
        .args(&call.args)
        .env_remove(NOTIFY_SOCKET)
        .envs(call.variables.iter().map(|(name, value)| (name, value)))
        .current_dir("/")
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    // Pacemaker's tools, and a change to another user, need root's rights. We use them if this process has them.
    as_root(|| command.spawn())
        .and_then(|started| started)
        .map_err(|source| not_started(&call.program, source))
}

async fn end(
    mut child: tokio::process::Child,
    input: &str,
    program: String,
    limit: Duration,
) -> Result<Output, CommandError> {
    let stdin = child.stdin.take();
    let feed = async {
        if let Some(mut stdin) = stdin {
            // A process that does not read its input reports the reason when it ends.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
    };
    // Both at once: the input can be larger than the buffer of a pipe.
    let ended = async { tokio::join!(feed, child.wait_with_output()).1 };
    match tokio::time::timeout(limit, ended).await {
        Err(_) => Err(CommandError::TimedOut { program, limit }),
        Ok(Err(source)) => Err(CommandError::Lost { program, source }),
        Ok(Ok(output)) => Ok(Output {
            status: status_code(output.status),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }),
    }
}

/// A process that uses this process's standard input and output. It has no time limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Foreground {
    pub program: String,
    pub args: Vec<String>,
    /// Added to the environment.
    pub variables: Vec<(String, String)>,
    /// Whether the process leads its own process group. Signals to our group then do not reach it. Do not set this on
    /// a terminal: the process could not read from it.
    pub own_group: bool,
}

/// A [`Foreground`] process that was started. Dropping it kills it.
#[derive(Debug)]
pub struct Attached {
    child: tokio::process::Child,
    pid: Pid,
    program: String,
    /// Processes that already ran when this one was started.
    bystanders: HashSet<Pid>,
}

impl Attached {
    /// # Errors
    /// [`CommandError::Missing`], [`CommandError::Start`].
    #[expect(clippy::disallowed_methods, reason = "the one place that starts processes")]
    pub fn start(call: Foreground) -> Result<Self, CommandError> {
        let Foreground { program, args, variables, own_group } = call;
        let mut command = tokio::process::Command::new(&program);
        command.args(&args).env_remove(NOTIFY_SOCKET).envs(variables).kill_on_drop(true);
        if own_group {
            command.process_group(0);
        }
        let bystanders = descendants::all();
        let child = command.spawn().map_err(|source| not_started(&program, source))?;
        let pid =
            Pid::from_raw(child.id().and_then(|id| i32::try_from(id).ok()).unwrap_or(i32::MAX));
        Ok(Self { child, pid, program, bystanders })
    }

    /// Waits for the end of the process. Returns its status, or 128 + the signal that ended it. The caller sets the
    /// time limit, and may drop this future and call again.
    ///
    /// # Errors
    /// [`CommandError::Lost`].
    pub async fn wait(&mut self) -> Result<i32, CommandError> {
        let status = self.child.wait().await;
        status
            .map(status_code)
            .map_err(|source| CommandError::Lost { program: self.program.clone(), source })
    }

    /// Waits until the process and everything it started have ended, except daemons. Returns the status of the
    /// process.
    ///
    /// # Errors
    /// [`CommandError::Lost`].
    pub async fn wait_for_all(&mut self) -> Result<i32, CommandError> {
        let status = self.wait().await?;
        while !descendants::running(self.pid, &self.bystanders).is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(status)
    }

    /// Sends `signal` to the process and to everything it started, except daemons. Call this only when our own
    /// process is about to end.
    pub fn signal(&self, signal: Signal) {
        descendants::adopt_orphans();
        let others = descendants::running(self.pid, &self.bystanders);
        let own = self.child.id().map(|_| self.pid);
        for pid in own.into_iter().chain(others.into_iter().filter(|pid| *pid != self.pid)) {
            // This fails only if the process has ended already.
            let _ = kill(pid, signal);
        }
    }
}

fn not_started(program: &str, source: std::io::Error) -> CommandError {
    let program = program.to_owned();
    match source.kind() {
        std::io::ErrorKind::NotFound => CommandError::Missing { program },
        _ => CommandError::Start { program, source },
    }
}

fn status_code(status: std::process::ExitStatus) -> i32 {
    use std::os::unix::process::ExitStatusExt;
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use pgcm_testing::{ends, eventually, hang_limit};

    use super::*;

    #[tokio::test]
    async fn a_process_is_there_before_its_input_and_bounded_from_then_on() {
        let dir = tempfile::tempdir().expect("a directory");
        let mark = dir.path().join("begun");
        let input = async {
            eventually("it begins before it is fed", || async { mark.exists() }).await;
            ("one\n".to_owned(), hang_limit())
        };
        let script = format!("touch {}; cat", mark.display());
        let call = Call::new("sh", &["-c", &script], Duration::ZERO);
        let output = Processes.run_fed(call, input).await.expect("it ends");
        assert_eq!((output.status, output.stdout.as_str()), (0, "one\n"));

        let long = "a line\n".repeat(100_000);
        let input = async { (long.clone(), hang_limit()) };
        let call = Call::new("cat", &[], Duration::ZERO);
        assert_eq!(Processes.run_fed(call, input).await.expect("it ends").stdout, long);

        let input = async { (long.clone(), Duration::from_millis(50)) };
        let call = Call::new("sleep", &["infinity"], 10 * hang_limit());
        let error = ends("the call", Processes.run_fed(call, input)).await.expect_err("no end");
        assert!(matches!(error, CommandError::TimedOut { .. }), "{error}");
    }

    #[tokio::test]
    async fn a_process_that_outlives_its_limit_is_killed() {
        let call = Call::new("sleep", &["infinity"], Duration::from_millis(50));
        let error = ends("the call", Processes.run(call)).await.expect_err("no end");
        assert!(matches!(error, CommandError::TimedOut { .. }), "{error}");
    }

    #[tokio::test]
    async fn what_a_command_started_is_killed_with_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let told = dir.path().join("pid");
        let script = format!("sleep infinity & echo $! > {}; wait", told.display());
        // On a busy machine the limit can end before the shell has started anything.
        let pid: u32 = eventually("the command has started a process", || async {
            let call = Call::new("sh", &["-c", &script], Duration::from_millis(200));
            let error = run_group(call, "").await.expect_err("it never ends");
            assert!(matches!(error, CommandError::TimedOut { .. }), "{error}");
            std::fs::read_to_string(&told).ok()?.trim().parse().ok()
        })
        .await;
        // A process that has ended has no program, even before its parent has asked for its status.
        let has_ended = || async { std::fs::read_link(format!("/proc/{pid}/exe")).is_err() };
        eventually("that process ends", has_ended).await;
    }

    #[tokio::test]
    async fn a_missing_program_is_named() {
        let call = Call::new("no-such-program", &[], hang_limit());
        let error = Processes.run(call).await.expect_err("it does not exist");
        assert_eq!(error.to_string(), "`no-such-program` is not installed, or not in PATH");
    }

    #[tokio::test]
    async fn status_and_last_words_are_kept() {
        let call = Call::new("sh", &["-c", "echo one; echo two >&2; exit 3"], hang_limit());
        let output = Processes.run(call).await.expect("sh runs");
        assert_eq!((output.status, output.last_words()), (3, "two"));
    }
}
