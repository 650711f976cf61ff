//! Recovers a restored backup outside of its cluster manager, while no client can connect.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_system::{
    command::{CommandError, Output},
    files::{self, FileError, Owner},
    poll::Poller,
    shell,
    user::{APART, Identity},
};

use crate::{
    archive_switch::switched,
    conf::TARGETS,
    control_file::ControlFile,
    installation::{STATISTICS_IN_MEMORY, major_version},
    pid_file::{Phase, PidFile, is_server},
    server_log,
};

/// In the data directory. It stays only after a failure.
const LOG: &str = "pgcm-restore.log";
/// The settings of the resource agent, in the data directory.
const OF_AGENT: &str = "pgcm.conf";
const SIGNAL: &str = "recovery.signal";
/// The content of a [`SIGNAL`] that the operator has not asked for. Postgres ignores it.
const WITHOUT_ARCHIVE: &str = "pgcm restore: only the WAL in this directory\n";
/// The newest timeline comes from a store that all machines can write.
const MOST_TIMELINES: u32 = 10_000;
const PROGRAM_LIMIT: Duration = Duration::from_secs(60);
const STOP_LIMIT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What keeps clients and subscriptions away, lets the recovery end by itself, and makes its log readable.
const OPTIONS: [&str; 13] = [
    "listen_addresses=",
    "unix_socket_directories=.",
    "ssl=off",
    "hot_standby=off",
    "max_logical_replication_workers=0",
    "recovery_target_action=promote",
    "logging_collector=off",
    "log_destination=stderr",
    "log_line_prefix=",
    "log_min_messages=warning",
    "log_error_verbosity=default",
    "log_checkpoints=off",
    "lc_messages=C",
];

#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("cannot remove {}", path.display())]
    Remove { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error("{program} failed: {reason}")]
    Program { program: &'static str, reason: String },
    #[error(
        "the configuration has a recovery target ({target}), but Postgres would ignore it, because {} is missing; create that file", signal.display()
    )]
    IgnoredTarget { target: String, signal: PathBuf },
    #[error("{} asks for the WAL archive, but there is no restore_command; write one into postgresql.auto.conf, or remove that file", .0.display())]
    NoArchive(PathBuf),
    #[error(
        "the recovery has failed: {0}. Correct the cause and run this command again; for an earlier recovery target, first restore the backup again"
    )]
    Failed(String),
    #[error(
        "the recovery has not ended after {0:?}. It continues; run this command again to wait for it"
    )]
    Late(Duration),
}

/// Where a recovery will end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// As the setting that says so.
    At(String),
    End,
    /// Only the recovery will show it.
    Unknown,
}

/// The Postgres of one node. Call its methods with the rights of its `user`.
#[derive(Debug, Clone)]
pub struct Server {
    pub user: Identity,
    /// The whole environment of Postgres, and so of `restore_command`.
    pub variables: Vec<(String, String)>,
    pub data: PathBuf,
    pub config_file: PathBuf,
    /// Empty if the programs are in PATH.
    pub bindir: PathBuf,
    /// Further options of `postgres`, as text for the shell.
    pub options: String,
}

impl Server {
    /// `None` if the data directory has no cluster.
    pub fn version(&self) -> Option<u32> {
        major_version(&files::read(&self.data.join("PG_VERSION")).ok()?)
    }

    pub fn runs(&self) -> bool {
        PidFile::read(&self.data).is_some_and(|it| is_server(it.pid))
    }

    /// Whether it runs because of [`Self::recover`].
    pub fn is_recovering(&self) -> bool {
        let sockets = PidFile::listens(&self.data).and_then(|(_, directory)| directory);
        self.runs() && sockets.as_deref() == Some(&self.data)
    }

    /// Where [`Self::recover`] would end. Changes nothing.
    pub async fn target(&self) -> Target {
        let is_asked = files::read(&self.data.join(SIGNAL)).is_ok_and(|it| it != WITHOUT_ARCHIVE);
        // That file can hide a target until the recovery empties it.
        let is_hidden = files::read(&self.data.join(OF_AGENT)).is_ok_and(|it| !it.is_empty());
        match self.configured_target().await {
            Ok(Some(target)) if is_asked => Target::At(target),
            Ok(None) if !is_hidden => Target::End,
            _ => Target::Unknown,
        }
    }

    /// The setting that names a recovery target, with its value.
    async fn configured_target(&self) -> Result<Option<String>, RecoveryError> {
        for name in TARGETS {
            let value = self.setting(name).await?;
            if !value.is_empty() {
                return Ok(Some(format!("{name} = {value}")));
            }
        }
        Ok(None)
    }

    /// Stops it if it runs.
    pub async fn stop(&self) -> Result<(), RecoveryError> {
        if !self.runs() {
            return Ok(());
        }
        let limit = STOP_LIMIT.as_secs().to_string();
        let ended = self.pg_ctl(&["stop", "-m", "fast", "-t", &limit], STOP_LIMIT).await?;
        succeeded("pg_ctl stop", ended).map(drop)
    }

    /// Replays the WAL, ends the recovery on a new timeline, and stops. `show` gets each line of the log.
    ///
    /// `newest` is the last timeline that the cluster has had. If this call is given up, the server continues. The next call waits for it.
    pub async fn recover(
        &self,
        newest: u32,
        limit: Duration,
        mut show: impl FnMut(&str),
    ) -> Result<(), RecoveryError> {
        let log = self.data.join(LOG);
        if !self.is_recovering() {
            self.remove_leftovers()?;
            let options = self.choose_wal(newest).await?;
            remove(&log)?;
            self.launch(options, &log).await?;
        }
        let mut lines = Lines { file: BufReader::new(files::open(&log)?), begun: Vec::new() };
        let poller = Poller::new(limit, POLL_INTERVAL);
        loop {
            let (runs, phase) = (self.runs(), PidFile::read(&self.data).and_then(|it| it.phase));
            lines.show_new(&mut show);
            if !runs {
                let text = server_log::since(&log, 0).unwrap_or_default();
                let last = || text.lines().last().unwrap_or("Postgres has ended").to_owned();
                let reason = server_log::last_error_in(text.lines()).unwrap_or_else(last);
                self.remove_own_files()?;
                return Err(RecoveryError::Failed(reason));
            }
            // Without `hot_standby`, it accepts connections only after the recovery.
            if phase == Some(Phase::Ready) {
                break;
            }
            if !poller.again().await {
                return Err(RecoveryError::Late(limit));
            }
        }
        self.stop().await?;
        self.remove_own_files()?;
        if self.setting("archive_command").await? == "false" {
            show("pgcm: archive_command is `false`, as Barman leaves it; set your own again");
        }
        remove(&log)
    }

    /// Removes what [`Self::choose_wal`] has made up.
    fn remove_own_files(&self) -> Result<(), RecoveryError> {
        let signal = self.data.join(SIGNAL);
        if files::read(&signal).is_ok_and(|it| it == WITHOUT_ARCHIVE) {
            remove(&signal)?;
        }
        let all = fs::read_dir(self.data.join("pg_wal")).into_iter().flatten().flatten();
        let histories = all.filter(|it| it.file_name().to_string_lossy().ends_with(".history"));
        let mut empty = histories.filter(|it| it.metadata().is_ok_and(|it| it.len() == 0));
        empty.try_for_each(|it| remove(&it.path()))
    }

    /// The resource agent's settings in a backup would hide the archive, and clear a recovery target.
    fn remove_leftovers(&self) -> Result<(), RecoveryError> {
        let [agents, altered] = [OF_AGENT, "postgresql.auto.conf"].map(|it| self.data.join(it));
        if agents.exists() {
            // The operator's file may insist on it.
            files::replace(&agents, "", Owner::Writer)?;
        }
        let text = files::optional(files::read_bytes(&altered))?.unwrap_or_default();
        if let Some(text) = switched(&text, true) {
            files::replace(&altered, text, Owner::Writer)?;
        }
        Ok(())
    }

    /// Makes the next start an archive recovery, because only that begins a new timeline. On the old one, the former
    /// standbys could stream into WAL that differs from theirs. Returns the settings that the start needs.
    ///
    /// As in Postgres, the archive is read only if a signal file asks for that.
    async fn choose_wal(&self, newest: u32) -> Result<Vec<String>, RecoveryError> {
        self.remove_own_files()?;
        let [signal, standby] = [SIGNAL, "standby.signal"].map(|it| self.data.join(it));
        let is_backup = self.data.join("backup_label").exists();
        let has_archive = !self.setting("restore_command").await?.is_empty();
        if signal.exists() && !has_archive {
            return Err(RecoveryError::NoArchive(signal));
        }
        // A server that its manager has stopped can have `standby.signal` too.
        let reads_archive = signal.exists() || (has_archive && is_backup && standby.exists());
        let options = if reads_archive {
            Vec::new()
        } else {
            self.without_archive(is_backup, newest).await?
        };
        files::replace(&signal, if reads_archive { "" } else { WITHOUT_ARCHIVE }, Owner::Writer)?;
        remove(&standby)?;
        Ok(options)
    }

    async fn without_archive(
        &self,
        is_backup: bool,
        newest: u32,
    ) -> Result<Vec<String>, RecoveryError> {
        // Other data may have a target from an earlier recovery.
        if is_backup && let Some(target) = self.configured_target().await? {
            return Err(RecoveryError::IgnoredTarget { target, signal: self.data.join(SIGNAL) });
        }
        // Postgres takes the first timeline without a history file. With one that the cluster has had, it would overwrite
        // files in the archive.
        let own = ControlFile::read(&self.data).map_or(1, |it| it.checkpoint_timeline);
        for timeline in own + 1..=newest.min(own + MOST_TIMELINES) {
            let history = self.data.join(format!("pg_wal/{timeline:08X}.history"));
            if !history.exists() {
                files::replace(&history, "", Owner::Writer)?;
            }
        }
        let fixed =
            ["restore_command=false", "recovery_target_timeline=current"].map(str::to_owned);
        Ok(TARGETS.map(|name| format!("{name}=")).into_iter().chain(fixed).collect())
    }

    async fn launch(&self, mut settings: Vec<String>, log: &Path) -> Result<(), RecoveryError> {
        settings.extend(OPTIONS.map(str::to_owned));
        if self.version().is_some_and(|it| it < STATISTICS_IN_MEMORY) {
            settings.push("stats_temp_directory=pg_stat_tmp".to_owned());
        }
        let settings = Vec::from_iter(settings.iter().flat_map(|it| ["-c", it]));
        let options = format!("{} {}", self.usual_options(), shell::line(&settings));
        let args = ["start", "-t", "5", "-l", &log.to_string_lossy(), "-o", &options];
        let ended = self.pg_ctl(&args, PROGRAM_LIMIT).await?;
        // It also fails while the server is still starting. If the server has ended, its log says why.
        if log.exists() { Ok(()) } else { succeeded("pg_ctl start", ended).map(drop) }
    }

    /// The value that the setting `name` would have if the server started now.
    async fn setting(&self, name: &str) -> Result<String, RecoveryError> {
        let ended =
            self.run("postgres", &["-C", name], &self.usual_options(), PROGRAM_LIMIT).await?;
        Ok(succeeded("postgres", ended)?.stdout.trim().to_owned())
    }

    fn usual_options(&self) -> String {
        let file = format!("config_file={}", self.config_file.display());
        format!("{} {}", shell::line(&["-c", &file]), self.options)
    }

    async fn pg_ctl(&self, args: &[&str], limit: Duration) -> Result<Output, CommandError> {
        self.run("pg_ctl", args, "", limit + PROGRAM_LIMIT).await
    }

    /// Runs a `program` of Postgres for this data directory. `more` is text for the shell.
    async fn run(
        &self,
        program: &str,
        args: &[&str],
        more: &str,
        limit: Duration,
    ) -> Result<Output, CommandError> {
        let (program, data) = (self.bindir.join(program), self.data.to_string_lossy());
        let line =
            shell::line(&[&["exec", &program.to_string_lossy()], args, &["-D", &data]].concat());
        // As arguments, the variables would be visible to all users.
        let script = format!("{}{line} {more}\n", shell::exports(&self.variables));
        self.user.run_fed(APART[0], &APART[1..], async { (script, limit) }).await
    }
}

fn succeeded(program: &'static str, ended: Output) -> Result<Output, RecoveryError> {
    ended.or_error(|_, reason| RecoveryError::Program { program, reason })
}

fn remove(path: &Path) -> Result<(), RecoveryError> {
    files::remove(path).map_err(|source| RecoveryError::Remove { path: path.to_owned(), source })
}

/// A log that is being written.
struct Lines {
    file: BufReader<File>,
    /// The last line, while it is incomplete.
    begun: Vec<u8>,
}

impl Lines {
    fn show_new(&mut self, show: &mut impl FnMut(&str)) {
        while self.file.read_until(b'\n', &mut self.begun).is_ok() && self.begun.ends_with(b"\n") {
            show(String::from_utf8_lossy(&self.begun).trim_end());
            self.begun.clear();
        }
    }
}
