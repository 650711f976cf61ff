//! Replaces files that have an owner, a mode or commands of their own.
//!
//! Each has its own task, so that PgBouncer, which does not read these files, never waits for a command.

use std::{
    convert::Infallible,
    fs::{self, Permissions},
    future::pending,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_system::{
    command::{Call, CommandError, run_group},
    error::chain,
    files::{self, FileError, Owner, Prepared},
    span::millis,
    user::{Identity, IdentityError},
};
use slog::{Logger, debug, info, warn};
use tokio::{
    sync::watch,
    task::{JoinSet, block_in_place},
    time::sleep,
};

use crate::agent::proxy::edits;

/// The wait after the first failure to install a file. It doubles each time.
const RETRY: Duration = Duration::from_secs(1);
/// The longest wait after a failure to install a file.
const LONGEST_RETRY: Duration = Duration::from_secs(60);
/// How often an installed file is compared with its wanted text, because somebody may change it.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Among the arguments of a test, this is replaced by the path of the new file.
const NEW_FILE: &str = "{}";
/// How many characters of a command's output are logged.
const LOGGED: usize = 2_000;

/// The owner, mode and commands of a rendered file that PgBouncer does not read.
#[derive(Debug, Clone)]
pub struct Handling {
    /// User that gets the file. `None`: the owner stays the same.
    pub owner: Option<String>,
    /// Permission bits of the file. `None`: they stay the same.
    pub mode: Option<u32>,
    /// Program and arguments that test the new file before it replaces the old one. Empty: there is no test.
    pub test: Vec<String>,
    /// Program and arguments to run after the file has changed. Empty: there is nothing to run.
    pub run_after: Vec<String>,
    /// Maximum time for each of the commands `test` and `run_after`.
    pub limit: Duration,
}

impl Handling {
    /// Who is to own the file.
    ///
    /// # Errors
    /// If there is no such user.
    pub fn owner(&self) -> Result<Owner, IdentityError> {
        let Some(name) = &self.owner else { return Ok(Owner::Kept) };
        let Identity { uid, gid, .. } = Identity::of(name)?;
        Ok(Owner::User { uid, gid })
    }
}

/// Why a rendered file was not installed, or why the command after its change failed.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("cannot give {target} the owner that `proxy.templates` names")]
    Owner { target: PathBuf, source: IdentityError },
    #[error(transparent)]
    File(#[from] FileError),
    #[error("the new {target} did not pass its test, so the old one stays")]
    Test { target: PathBuf, source: Failure },
    #[error("{target} has changed, but the command to run after that fails")]
    After { target: PathBuf, source: Failure },
}

/// Why the operator's `test-command` or `run-after` failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    Command(CommandError),
    // The output may quote the file, and so a password. Errors are sent to other machines.
    #[error("`{program}` ended with status {status}; the log of `pgcm proxy` has its output")]
    Status { program: String, status: i32 },
}

/// The result of the last attempt to install a rendered file.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// Why the last attempt failed, if it did.
    pub trouble: Option<String>,
    /// Failed attempts since the start.
    pub failures: u64,
}

/// The render loop's handle on the task that installs one file with its own owner, mode or commands.
pub struct Installation {
    text: watch::Sender<Option<String>>,
    is_current: watch::Sender<bool>,
    outcome: watch::Receiver<Outcome>,
}

impl Installation {
    /// Spawns a task in `tasks` that keeps the wanted text in `target`, with `handling`'s owner, mode and commands.
    pub fn start(
        target: &Path,
        handling: Handling,
        tasks: &mut JoinSet<Infallible>,
        log: &Logger,
    ) -> Self {
        let ((text, wanted), (report, outcome)) =
            (watch::channel(None), watch::channel(Outcome::default()));
        let is_current = watch::Sender::new(true);
        let installer = Installer {
            target: target.to_owned(),
            mark: files::beside(target, ".pgcm-run-after"),
            handling,
            wanted,
            is_current: is_current.subscribe(),
            written: None,
            report,
            log: log.clone(),
        };
        tasks.spawn(installer.run());
        Self { text, is_current, outcome }
    }

    /// Asks the task to give the file this `text` from now on. `None`: the task leaves the file alone.
    pub fn want(&self, text: Option<String>) {
        self.text.send_if_modified(|wanted| {
            let is_new = *wanted != text;
            *wanted = text;
            is_new
        });
    }

    /// Whether etcd names a primary now. If not, the text may name a dead one. It is then written once at most, so that
    /// an operator can correct the file.
    pub fn set_current(&self, is_current: bool) {
        self.is_current.send_replace(is_current);
    }

    /// The result of the last attempt to install the file.
    pub fn outcome(&self) -> Outcome {
        self.outcome.borrow().clone()
    }
}

/// The task that keeps one rendered file up to date, with its owner, mode and commands.
struct Installer {
    target: PathBuf,
    /// This file exists until the command after a change has succeeded. So the command also runs if pgcm is restarted.
    mark: PathBuf,
    handling: Handling,
    wanted: watch::Receiver<Option<String>>,
    is_current: watch::Receiver<bool>,
    /// What this task wrote last, or found to be there. It may be unable to read the file of another user.
    written: Option<String>,
    report: watch::Sender<Outcome>,
    log: Logger,
}

impl Installer {
    /// Installs each text that is wanted, compares the file from time to time, and tries again after a failure.
    async fn run(mut self) -> Infallible {
        let mut retry = RETRY;
        loop {
            let text = self.wanted.borrow_and_update().clone();
            let mut newer = self.wanted.clone();
            let installed = match text {
                // A command that hangs must not delay the file for a newer primary. If the file for the older primary
                // is not in place yet, it is never installed.
                Some(text) => tokio::select! {
                    biased;
                    Ok(()) = newer.changed() => {
                        retry = RETRY;
                        continue;
                    }
                    installed = self.install(text) => installed,
                },
                None => Ok(()),
            };
            self.note(&installed, retry);
            let wait = if installed.is_ok() { POLL_INTERVAL } else { retry };
            retry = if installed.is_ok() { RETRY } else { (2 * retry).min(LONGEST_RETRY) };
            tokio::select! {
                changed = self.wanted.changed() => {
                    if changed.is_err() {
                        // The render loop has ended, and ends this task too.
                        pending::<()>().await;
                    }
                    retry = RETRY;
                }
                () = sleep(wait) => {}
            }
        }
    }

    /// Logs and publishes the result of an attempt. After a failure the next one follows in `retry`.
    fn note(&self, installed: &Result<(), InstallError>, retry: Duration) {
        let Err(error) = installed else {
            if self.report.send_if_modified(|outcome| outcome.trouble.take().is_some()) {
                info!(self.log, "the file follows the primary again"; "event" => "proxy.install.mend",
                    "file" => %self.target.display());
            }
            return;
        };
        warn!(self.log, "a file does not follow the primary, trying again"; "event" => "proxy.install.fail",
            "error" => %chain(error), "retry_ms" => millis(retry));
        self.report.send_modify(|outcome| {
            outcome.trouble = Some(chain(error).to_string());
            outcome.failures += 1;
        });
    }

    /// Makes `text` the content of the file, and runs what must run after a change.
    async fn install(&mut self, text: String) -> Result<(), InstallError> {
        let updated = self.update(text).await;
        // Even if this failed, an earlier change may still need its command.
        updated.and(self.run_after().await)
    }

    /// Writes, tests and installs the new file, unless the old one is right.
    async fn update(&mut self, text: String) -> Result<(), InstallError> {
        if !*self.is_current.borrow() && self.written.as_ref() == Some(&text) {
            return Ok(());
        }
        if let Some(new) = block_in_place(|| self.prepare(&text))? {
            self.test(new.new_path()).await?;
            block_in_place(|| self.replace(new))?;
            info!(self.log, "replaced a file for the primary"; "event" => "proxy.install.end",
                "file" => %self.target.display());
        }
        self.written = Some(text);
        Ok(())
    }

    /// Runs the operator's `run-after` command, unless it has succeeded since the file last changed.
    async fn run_after(&self) -> Result<(), InstallError> {
        if self.handling.run_after.is_empty() || !block_in_place(|| self.mark.exists()) {
            return Ok(());
        }
        let ran = self.call(&self.handling.run_after).await;
        ran.map_err(|source| InstallError::After { target: self.target.clone(), source })?;
        let removed = block_in_place(|| files::remove(&self.mark));
        removed.map_err(|source| FileError::Write { path: self.mark.clone(), source })?;
        Ok(())
    }

    /// Writes the new file next to the old one. Returns `None` if the old one is right.
    fn prepare(&self, text: &str) -> Result<Option<Prepared>, InstallError> {
        let owner = self.handling.owner();
        let owner =
            owner.map_err(|source| InstallError::Owner { target: self.target.clone(), source })?;
        let old = fs::metadata(&self.target).ok();
        let is_right = old.as_ref().is_some_and(|old| {
            let is_owner = match owner {
                Owner::User { uid, gid } => (old.uid(), old.gid()) == (uid, gid),
                _ => true,
            };
            is_owner && self.handling.mode.is_none_or(|mode| old.mode() & 0o777 == mode)
        });
        if is_right && self.has(text) {
            return Ok(None);
        }
        let mode = self.handling.mode.map(Permissions::from_mode);
        let mode = mode.or(old.map(|old| old.permissions()));
        Ok(Some(files::prepare(&self.target, text, owner, mode)?))
    }

    /// Whether the file has this `text`.
    fn has(&self, text: &str) -> bool {
        match files::read(&self.target) {
            Ok(found) => found == text,
            Err(error) => !error.is_missing() && self.written.as_deref() == Some(text),
        }
    }

    /// Runs the operator's test command on the `new` file.
    async fn test(&self, new: &Path) -> Result<(), InstallError> {
        let place = |word: &String| match word.as_str() {
            NEW_FILE => new.display().to_string(),
            _ => word.clone(),
        };
        let command: Vec<String> = self.handling.test.iter().map(place).collect();
        let tested = self.call(&command).await;
        tested.map_err(|source| InstallError::Test { target: self.target.clone(), source })
    }

    /// Puts the `new` file in place. First saves an edit of the old one, and notes that `run-after` is due.
    fn replace(&self, new: Prepared) -> Result<(), FileError> {
        let found = files::read_bytes(&self.target).ok();
        if let Some(edit) = found.filter(|it| edits::is_edit(it, self.written.as_deref())) {
            edits::report(&self.target, &edit, &self.log);
        }
        if !self.handling.run_after.is_empty() {
            files::replace(&self.mark, "", Owner::Writer)?;
        }
        new.replace()
    }

    /// Runs `command`, if it is not empty, and logs what it printed if it fails.
    async fn call(&self, command: &[String]) -> Result<(), Failure> {
        let Some((program, args)) = command.split_first() else { return Ok(()) };
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let call = Call::new(program, &args, self.handling.limit);
        let output = run_group(call, "").await.map_err(Failure::Command)?;
        if output.success() {
            return Ok(());
        }
        info!(self.log, "a command for a file has failed; its output is in the log with log.level = \"debug\"";
            "event" => "proxy.command.fail", "command" => command.join(" "), "status" => output.status);
        let printed = output.stderr.chars().chain(output.stdout.chars());
        debug!(self.log, "what the command printed"; "event" => "proxy.command.output",
            "output" => printed.take(LOGGED).collect::<String>());
        Err(Failure::Status { program: program.clone(), status: output.status })
    }
}

#[cfg(test)]
mod tests {
    use pgcm_system::log::discard;
    use pgcm_testing::{Says, eventually};

    use super::*;

    #[test]
    fn a_file_with_the_right_text_still_gets_its_owner_and_mode() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let target = dir.path().join("pgpass");
        fs::write(&target, "text").expect("written");
        fs::set_permissions(&target, Permissions::from_mode(0o644)).expect("chmod");
        let mut installer = Installer {
            mark: files::beside(&target, ".mark"),
            target,
            handling: Handling {
                owner: Some(Identity::current().expect("a user").name),
                mode: Some(0o600),
                test: Vec::new(),
                run_after: Vec::new(),
                limit: RETRY,
            },
            wanted: watch::channel(None).1,
            is_current: watch::channel(true).1,
            written: None,
            report: watch::Sender::default(),
            log: discard(),
        };
        let new = installer.prepare("text").expect("writable").expect("the mode is wrong");
        installer.replace(new).expect("replaced");
        let mode = fs::metadata(&installer.target).expect("there").mode() & 0o777;
        assert_eq!(mode, 0o600);
        assert!(installer.prepare("text").expect("readable").is_none());
        installer.handling.owner = Some("no-such-user".to_owned());
        let error = installer.prepare("text").expect_err("nobody can get it");
        assert!(chain(&error).to_string().says("no user called no-such-user"), "{error}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_file_that_is_outdated_before_its_test_has_ended_is_not_used() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (target, used) = (dir.path().join("hosts"), dir.path().join("used"));
        let script = |text: &str| ["sh", "-c", text, NEW_FILE].map(str::to_owned).to_vec();
        let handling = Handling {
            owner: None,
            mode: None,
            // The newer file ends this.
            test: script("grep -q new $0 || sleep 600"),
            run_after: script(&format!("cat {} >> {}", target.display(), used.display())),
            limit: Duration::from_secs(600),
        };
        let mut tasks = JoinSet::new();
        let installation = Installation::start(&target, handling, &mut tasks, &discard());
        installation.want(Some("old".to_owned()));
        eventually("the old text is tested", async || files::beside(&target, ".pgcm-new").exists())
            .await;
        installation.want(Some("new".to_owned()));
        let found = || fs::read_to_string(&used).unwrap_or_default();
        eventually("a text is used", async || !found().is_empty()).await;
        assert_eq!(found(), "new");
    }
}
