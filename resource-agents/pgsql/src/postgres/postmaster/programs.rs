//! Runs the server's own programs as the Postgres user: to start the server, and to read or repair its data while it
//! is stopped.

use std::{fs::DirBuilder, io::ErrorKind, os::unix::fs::DirBuilderExt, path::Path, time::Duration};

use pgcm_postgres::installation::STATISTICS_IN_MEMORY;
use pgcm_system::{command::Output, proc, shell};
use tokio::time::Instant;

use crate::postgres::{
    control_data::ControlData,
    postmaster::{Postmaster, PostmasterError, Process, remove},
    rewind_files::RewindFiles,
    settings::literal,
};

/// Lets a server keep all WAL. Without it, the checkpoint at the end of a crash recovery or of a shutdown removes the WAL
/// that `pg_rewind` reads afterwards.
pub(crate) const KEEP_WAL: &str = "wal_keep_size=1TB";

/// How long the postmaster may take to appear after a start, unless the started process still runs.
const SHOWS_UP: Duration = Duration::from_secs(5);

/// Since this version, `pg_rewind` can read a configuration file outside the data directory.
const REWIND_TAKES_CONFIG: u32 = 15;

impl Postmaster {
    /// Reads the control file.
    pub(crate) async fn control_data(
        &self,
        limit: Duration,
    ) -> Result<ControlData, PostmasterError> {
        let output = self.tool("pg_controldata", &["-D", &self.data()], limit).await?;
        // This is only a warning: the program still prints what it read and exits with 0.
        let damaged = |text: &str| text.contains("CRC checksum does not match");
        if damaged(&output.stderr) || damaged(&output.stdout) {
            return Err(PostmasterError::ControlDamaged);
        }
        ControlData::parse(&output.stdout).map_err(PostmasterError::ControlData)
    }

    /// Starts the server and returns as soon as the postmaster is running.
    ///
    /// # Errors
    /// [`PostmasterError::NotStarted`] if no postmaster appears, or if it ends at once.
    pub(crate) async fn start(&self, limit: Duration) -> Result<(), PostmasterError> {
        // The titles show the agent what the processes do.
        let options = format!(
            "-p {} -k {} -c config_file='{}' -c update_process_title=on {}",
            self.port,
            shell::line(&[&self.socket_directories(limit / 4).await]),
            self.main_conf().display(),
            self.start_options
        );
        // This does the same as pg_ctl, but skips its `postgres -V`, because clients are waiting for a primary that
        // restarts as a standby. We check for missing programs first: the shell would write that error to the log.
        let script = format!(
            r#"for program in setsid "$0"; do
                 command -v "$program" > /dev/null || {{ echo "$program is missing" >&2; exit 127; }}
               done
               umask 077; export PGDATA="$1"
               exec setsid --fork sh -c 'echo $$; exec "$@" >&2' sh "$0" -D "$1" {options} < /dev/null 2>> "$2""#
        );
        let (postgres, log) = (self.program("postgres"), self.logfile.display().to_string());
        let args = ["-c", &script, &postgres, &self.data(), &log];
        let launched = Self::succeeded("sh", self.run_as_user("sh", &args, limit).await?)?;
        // On a slow machine it needs long to write its lock file. Only its ID is certain until then, because the kernel
        // shows no arguments while a process changes its program.
        let pid: Option<u32> = launched.stdout.lines().last().and_then(|it| it.parse().ok());
        let begun = Instant::now();
        while !matches!(self.process().0, Process::Running(_)) {
            let waited = begun.elapsed();
            if waited >= limit || waited >= SHOWS_UP && !pid.is_some_and(proc::runs) {
                let log = self.logfile.clone();
                return Err(PostmasterError::NotStarted { log });
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Ok(())
    }

    /// The directories of the operator's `unix_socket_directories` that can be used, and that of the agent.
    async fn socket_directories(&self, limit: Duration) -> String {
        const NAME: &str = "unix_socket_directories";
        let own = self.socketdir.display().to_string();
        // If the configuration is wrong, the start says why.
        let set = self.setting(NAME, limit).await.unwrap_or_default();
        let all = set.split(',').map(|it| it.trim().trim_matches('"')).filter(|it| !it.is_empty());
        let (ours, others): (Vec<&str>, Vec<&str>) =
            all.partition(|it| Path::new(it) == self.socketdir);
        if ours.is_empty() && !others.is_empty() {
            // Another cluster may have its socket in the default directory.
            let args = ["-D", "/", "-C", NAME, "-c", "config_file=/dev/null"];
            if self.tool("postgres", &args, limit).await.is_ok_and(|it| it.stdout.trim() == set) {
                return own;
            }
        }
        let mut usable = vec![format!("\"{own}\"")];
        for other in &others {
            let args = ["-d", other, "-a", "-w", other];
            let test = self.run_as_user("test", &args, limit);
            if other.starts_with('@')
                || (test.await.is_ok_and(|it| it.success())
                    && self.free_socket(Path::new(other)).unwrap_or(false))
            {
                usable.push(format!("\"{other}\""));
            }
        }
        match usable.len() {
            // With another text, Postgres would ask for a restart after each reload.
            count if !ours.is_empty() && count > others.len() => set,
            1 => own,
            _ => usable.join(","),
        }
    }

    /// Lets the server recover from a crash and stop. It accepts no connections, and keeps all WAL.
    pub(crate) async fn recover_alone(&self, limit: Duration) -> Result<(), PostmasterError> {
        self.remove("standby.signal")?;
        let config = format!("config_file={}", self.config_file.display());
        let data = self.data();
        let args = ["--single", "-F", "-D", &data, "-c", &config, "-c", KEEP_WAL, "template1"];
        self.tool("postgres", &args, limit).await.map(|_| ())
    }

    /// Syncs the whole data directory to disk.
    pub(crate) async fn sync_all(&self, limit: Duration) -> Result<(), PostmasterError> {
        self.tool("initdb", &["--sync-only", "-D", &self.data()], limit).await.map(|_| ())
    }

    /// Rewinds this stopped data directory to the point where it left the history of the server at `source`. With
    /// `--dry-run` among the `options` it changes nothing, but may get missing WAL from the archive.
    pub(crate) async fn pg_rewind(
        &self,
        options: &[&str],
        source: &str,
        limit: Duration,
    ) -> Result<Output, PostmasterError> {
        let (server, data) = (format!("{source} dbname=postgres"), self.data());
        let mut args = options.to_vec();
        args.extend(["--no-ensure-shutdown", "-D", &data, "--source-server", &server]);
        let archive = RewindFiles::beside(&self.pgdata).archive_conf();
        let config = archive.display().to_string();
        if archive.exists() {
            // An interrupted run may have copied the primary's line that switches the archive off.
            self.ask_archive(true)?;
            args.extend(["--restore-target-wal", "--config-file", &config]);
        }
        self.tool("pg_rewind", &args, limit).await
    }

    /// Lets `pg_rewind` get WAL that this node has removed from the archive, if there is a `restore_command`. Call this
    /// while the node's configuration is still in its place.
    pub(crate) async fn offer_archive(&self, limit: Duration) -> Result<(), PostmasterError> {
        if self.major_version() < REWIND_TAKES_CONFIG {
            return Ok(());
        }
        self.ask_archive(true)?;
        let command = self.setting("restore_command", limit).await?;
        let path = RewindFiles::beside(&self.pgdata).archive_conf();
        if command.is_empty() {
            return remove(&path);
        }
        self.update(&path, &format!("restore_command = {}\n", literal(&command)))
    }

    /// The value that `setting` would have if the server started now.
    ///
    /// # Errors
    /// [`PostmasterError::Exit`] with the server's message if its configuration cannot be read.
    pub(crate) async fn setting(
        &self,
        setting: &str,
        limit: Duration,
    ) -> Result<String, PostmasterError> {
        // The options are shell text, as in `start`.
        let script = format!(r#"exec "$0" "$@" {}"#, self.start_options);
        let config = format!("config_file={}", self.config_file.display());
        let (postgres, data) = (self.program("postgres"), self.data());
        let args = ["-c", &script, &postgres, "-D", &data, "-C", setting, "-c", &config];
        let output = self.run_as_user("sh", &args, limit).await?;
        Ok(Self::succeeded("postgres", output)?.stdout.trim().to_owned())
    }

    /// Creates the directory for statistics if it is missing. Older servers do not start without it.
    ///
    /// In Debian's configuration it is in `/run`, which is empty after a reboot.
    pub(crate) async fn make_statistics_directory(
        &self,
        limit: Duration,
    ) -> Result<(), PostmasterError> {
        if self.major_version() >= STATISTICS_IN_MEMORY {
            return Ok(());
        }
        // A relative path begins in the data directory.
        let path = self.pgdata.join(self.setting("stats_temp_directory", limit).await?);
        match DirBuilder::new().mode(0o700).create(&path) {
            Err(source) if source.kind() != ErrorKind::AlreadyExists => {
                Err(PostmasterError::Io { path, source })
            }
            _ => Ok(()),
        }
    }

    /// Runs a server program as the Postgres user. A status other than 0 is an error.
    pub(crate) async fn tool(
        &self,
        program: &'static str,
        args: &[&str],
        limit: Duration,
    ) -> Result<Output, PostmasterError> {
        Self::succeeded(program, self.run_as_user(&self.program(program), args, limit).await?)
    }

    fn succeeded(program: &'static str, output: Output) -> Result<Output, PostmasterError> {
        output.or_error(|status, reason| PostmasterError::Exit { program, status, reason })
    }

    /// Whether the Postgres user has all of these `rights` on `path`, also through its groups. The rights are option
    /// letters of test(1). We run a separate process with a time limit, because a directory service may be slow to
    /// return the groups.
    pub(crate) async fn user_may(
        &self,
        rights: &[&str],
        path: &Path,
        limit: Duration,
    ) -> Result<bool, PostmasterError> {
        let path = path.display().to_string();
        for right in rights {
            if self.run_as_user("test", &[right, &path], limit).await?.status != 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) async fn run_as_user(
        &self,
        program: &str,
        args: &[&str],
        limit: Duration,
    ) -> Result<Output, PostmasterError> {
        self.user.run(program, args, limit).await.map_err(PostmasterError::Command)
    }

    /// The full path of a server program.
    pub(crate) fn program(&self, name: &str) -> String {
        self.bindir.join(name).display().to_string()
    }
}
