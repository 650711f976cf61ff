//! The postmaster and its data directory: processes, signals and files.
//!
//! All of this runs with the rights of the Postgres user. The process must have taken them on before.

pub(crate) mod archive;
mod kept_wal;
pub(crate) mod programs;
mod wal_dump;

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use nix::{
    errno::Errno,
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_postgres::{
    history::History,
    lsn::Lsn,
    pid_file::{Phase, PidFile},
};
use pgcm_system::{
    command::CommandError,
    disk::total_bytes,
    files::{self, FileError, Owner},
    poll, proc,
    span::millis,
    user::Identity,
};

use crate::postgres::{
    control_data::Unreadable,
    settings::{self, Settings},
    slot::usual_wal_limit,
    title,
};

#[derive(Debug, thiserror::Error)]
pub(crate) enum PostmasterError {
    #[error("cannot run the server's programs")]
    Command(#[source] CommandError),
    #[error("`{program}` ended with {status}: {reason}")]
    Exit { program: &'static str, status: i32, reason: String },
    #[error("cannot read the control file")]
    ControlData(#[source] Unreadable),
    #[error("the control file is damaged: its checksum does not match")]
    ControlDamaged,
    #[error("cannot change {path}")]
    Io { path: PathBuf, source: io::Error },
    #[error("cannot prepare the configuration")]
    File(#[source] FileError),
    #[error("{config} does not read pgcm.conf; add this as its last line: {line}")]
    NotIncluded { config: PathBuf, line: String, source: Box<PostmasterError> },
    #[error("cannot signal process {pid}")]
    Signal { pid: u32, source: nix::Error },
    #[error("Postgres did not start; see its log, or {log}")]
    NotStarted { log: PathBuf },
}

/// Which processes of the data directory are alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Process {
    /// The postmaster is alive and in this phase.
    Running(Option<Phase>),
    /// The postmaster has ended, but some of its backends are still alive.
    Orphans,
    Gone,
}

/// A data directory and the server programs for it.
#[derive(Debug, Clone)]
pub(crate) struct Postmaster {
    pub(crate) pgdata: PathBuf,
    /// If empty, programs are found through PATH.
    pub(crate) bindir: PathBuf,
    pub(crate) config_file: PathBuf,
    pub(crate) user: Identity,
    pub(crate) port: u16,
    pub(crate) socketdir: PathBuf,
    pub(crate) logfile: PathBuf,
    pub(crate) start_options: String,
}

impl Postmaster {
    /// Which processes of the data directory are alive, and the ID of the postmaster if it is.
    pub(crate) fn process(&self) -> (Process, Option<u32>) {
        if let Some(file) = PidFile::read(&self.pgdata)
            && self.is_ours(file.pid)
        {
            return (Process::Running(file.phase), Some(file.pid));
        }
        let orphans = !self.orphans().is_empty();
        (if orphans { Process::Orphans } else { Process::Gone }, None)
    }

    /// All processes of the data directory: the postmaster, and those that it left behind.
    pub(crate) fn orphans(&self) -> Vec<u32> {
        proc::pids().filter(|&pid| self.is_ours(pid)).collect()
    }

    /// The processes of one `kind`, and what each does.
    fn of_kind(&self, kind: &str) -> impl Iterator<Item = (u32, String)> {
        self.orphans().into_iter().filter_map(move |pid| {
            // The children of a postmaster have their title in place of arguments.
            Some((pid, title::activity(&proc::command_line(pid), kind)?.to_owned()))
        })
    }

    /// The process that receives WAL, if there is one.
    pub(crate) fn walreceiver(&self) -> Option<u32> {
        self.of_kind("walreceiver").next().map(|(pid, _)| pid)
    }

    /// The processes that send WAL.
    pub(crate) fn walsenders(&self) -> Vec<u32> {
        self.of_kind("walsender").map(|(pid, _)| pid).collect()
    }

    /// The process that replays WAL, if there is one.
    pub(crate) fn startup(&self) -> Option<u32> {
        self.of_kind("startup").next().map(|(pid, _)| pid)
    }

    /// Whether the archiver runs.
    pub(crate) fn archives(&self) -> bool {
        self.of_kind("archiver").next().is_some()
    }

    /// The number of the WAL file for which a recovering server waits: the end of its name, without the timeline. The
    /// server tries one timeline after another.
    pub(crate) fn awaited_wal(&self) -> Option<String> {
        let (_, activity) = self.of_kind("startup").next()?;
        activity.strip_prefix("waiting for ")?.get(8..24).map(str::to_owned)
    }

    /// Whether `pid` is a running Postgres with this data directory. After a reboot, the ID in an old file can belong
    /// to any process.
    fn is_ours(&self, pid: u32) -> bool {
        let link = |name: &str| fs::read_link(format!("/proc/{pid}/{name}"));
        // If the program was upgraded while it runs, the link says "(deleted)". For a zombie there is no link.
        let is_postgres = |exe: PathBuf| {
            let name = exe.file_name().unwrap_or_default().to_string_lossy().into_owned();
            matches!(name.trim_end_matches(" (deleted)"), "postgres" | "postmaster")
        };
        link("exe").is_ok_and(is_postgres) && link("cwd").is_ok_and(|cwd| self.is_pgdata(&cwd))
    }

    /// Whether `cwd`, as shown in `/proc`, is the data directory. This also works if the directory was removed.
    fn is_pgdata(&self, cwd: &Path) -> bool {
        let deleted = format!("{} (deleted)", self.pgdata.display());
        cwd == Path::new(&deleted) || fs::canonicalize(&self.pgdata).is_ok_and(|own| own == cwd)
    }

    /// Sends `signal`. It is not an error if the process has ended.
    pub(crate) fn signal(&self, pid: u32, signal: Signal) -> Result<(), PostmasterError> {
        let raw = i32::try_from(pid).unwrap_or(i32::MAX);
        match kill(Pid::from_raw(raw), signal) {
            Ok(()) | Err(Errno::ESRCH) => Ok(()),
            Err(source) => Err(PostmasterError::Signal { pid, source }),
        }
    }

    /// Waits until process `pid` of this data directory has ended. Returns false if `limit` has passed.
    pub(crate) async fn gone(&self, pid: u32, limit: Duration) -> bool {
        poll::until(limit, Duration::from_millis(2), || !self.is_ours(pid)).await
    }

    /// The major version of the data directory, or 0 if unknown.
    pub(crate) fn major_version(&self) -> u32 {
        let text = files::read(&self.pgdata.join("PG_VERSION")).unwrap_or_default();
        text.trim().parse().unwrap_or(0)
    }

    /// Where `timeline` branched off the previous one. `None` if its history cannot be read.
    pub(crate) fn timeline_began(&self, timeline: u32) -> Option<Lsn> {
        History::read(&self.history_file(timeline))?.begins()
    }

    pub(crate) fn history_file(&self, timeline: u32) -> PathBuf {
        self.pgdata.join("pg_wal").join(format!("{timeline:08X}.history"))
    }

    /// A number that differs for each start of the server, and stays after its end. 0 before the first start.
    pub(crate) fn run(&self) -> u64 {
        let written =
            fs::metadata(self.pgdata.join("postmaster.opts")).and_then(|of| of.modified());
        let since = written.ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        since.map_or(0, millis)
    }

    /// Whether the server was last started with the agent's configuration file.
    pub(crate) fn has_our_options(&self) -> bool {
        let options = files::read(&self.pgdata.join("postmaster.opts")).unwrap_or_default();
        options.contains(&*self.main_conf().to_string_lossy())
    }

    /// The value of `synchronous_standby_names` that `ALTER SYSTEM` has set.
    pub(crate) fn altered_sync_names(&self) -> Option<String> {
        settings::altered_sync_names(&self.auto_conf().ok()?.1)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.pgdata.join(name).exists()
    }

    /// Makes the server start as a standby from now on.
    pub(crate) fn write_standby_signal(&self) -> Result<(), PostmasterError> {
        if self.has("standby.signal") {
            return Ok(());
        }
        self.replace(&self.pgdata.join("standby.signal"), b"")
    }

    /// Removes a file of the data directory. It is not an error if the file does not exist.
    pub(crate) fn remove(&self, name: &str) -> Result<(), PostmasterError> {
        remove(&self.pgdata.join(name))
    }

    /// Removes lock files that do not belong to a running Postgres. They would prevent a start.
    ///
    /// Call this only when no process of the data directory is alive.
    pub(crate) fn remove_stale_locks(&self) -> Result<(), PostmasterError> {
        self.remove("postmaster.pid")?;
        self.free_socket(&self.socketdir).map(drop)
    }

    /// Removes the lock of the socket in this `directory`, unless its server runs. Returns whether the socket is free.
    fn free_socket(&self, directory: &Path) -> Result<bool, PostmasterError> {
        let lock = directory.join(format!(".s.PGSQL.{}.lock", self.port));
        let text = files::read(&lock).unwrap_or_default();
        let Some(file) = PidFile::parse(&text) else { return Ok(!lock.exists()) };
        // The second line is the data directory of the server that made the file.
        let data = text.lines().nth(1).map(fs::canonicalize);
        let alive = match (data, fs::read_link(format!("/proc/{}/cwd", file.pid))) {
            (Some(Ok(data)), Ok(cwd)) => data == cwd,
            _ => false,
        };
        if alive { Ok(false) } else { remove(&lock).map(|()| true) }
    }

    /// The settings in `pgcm.conf`. Empty if the file does not exist.
    pub(crate) fn settings(&self) -> Settings {
        let text = files::read(&self.pgdata.join("pgcm.conf")).unwrap_or_default();
        Settings::parse(&text)
    }

    /// Writes `pgcm.conf` and makes a running server reload it.
    ///
    /// # Errors
    /// [`PostmasterError::NotIncluded`] comes after the reload: a server that the agent started uses the settings.
    pub(crate) fn reconfigure(&self, settings: &Settings) -> Result<(), PostmasterError> {
        let written = self.write_settings(settings);
        if matches!(written, Ok(()) | Err(PostmasterError::NotIncluded { .. }))
            && let (_, Some(pid)) = self.process()
        {
            self.signal(pid, Signal::SIGHUP)?;
        }
        written
    }

    /// Writes `pgcm.conf` and makes sure that no other file overrides it. The settings apply after a reload.
    ///
    /// # Errors
    /// [`PostmasterError::NotIncluded`] if everything is written, except for the line in the main configuration file.
    pub(crate) fn write_settings(&self, settings: &Settings) -> Result<(), PostmasterError> {
        let path = self.pgdata.join("pgcm.conf");
        self.update(&path, &settings.render(self.has("standby.signal")))?;
        let main = settings::main_conf(
            &self.config_file.display().to_string(),
            &path.display().to_string(),
            settings.slots.as_ref().map(|_| usual_wal_limit(self.wal_disk())),
        );
        if !self.has(settings::MINIMUMS) {
            // Each process of the server would log that this file is missing.
            self.write_minimums(&[])?;
        }
        self.update(&self.main_conf(), &main)?;
        let (auto_path, auto) = self.auto_conf()?;
        if let Some(text) = settings::without_owned(&auto, settings) {
            self.replace(&auto_path, &text)?;
        }
        let config_path = fs::canonicalize(&self.config_file)
            .map_err(|source| PostmasterError::Io { path: self.config_file.clone(), source })?;
        let config = files::read_bytes(&config_path).map_err(PostmasterError::File)?;
        let path = path.display().to_string();
        let Some(text) = settings::with_include(&config, &path) else { return Ok(()) };
        self.replace(&config_path, &text).map_err(|source| PostmasterError::NotIncluded {
            config: config_path,
            line: settings::include_line(&path),
            source: Box::new(source),
        })
    }

    /// Makes the server start with at least these settings. Returns whether that is a change.
    ///
    /// The server reads `postgresql.auto.conf` last, so lower values of `ALTER SYSTEM` are removed there.
    pub(crate) fn write_minimums(
        &self,
        minimums: &[(&'static str, u32)],
    ) -> Result<bool, PostmasterError> {
        let names: Vec<_> = minimums.iter().map(|(name, _)| *name).collect();
        let (auto_path, auto) = self.auto_conf()?;
        let freed = settings::without_settings(&auto, &names);
        if let Some(text) = &freed {
            self.replace(&auto_path, text)?;
        }
        let lines = minimums.iter().map(|(name, value)| format!("{name} = {value}\n"));
        let text: String = lines.collect();
        let path = self.pgdata.join(settings::MINIMUMS);
        if freed.is_none() && files::read(&path).is_ok_and(|old| old == text) {
            return Ok(false);
        }
        self.replace(&path, text.as_bytes()).map(|()| true)
    }

    /// The limit for the WAL of slots, if the running server does not read it from the agent's configuration file, because
    /// something else started it. `None` if it does, or if no server runs.
    pub(crate) fn missing_wal_limit(&self) -> Option<String> {
        let runs = || matches!(self.process().0, Process::Running(_));
        (!self.has_our_options() && runs()).then(|| usual_wal_limit(self.wal_disk()))
    }

    /// The size of the disk that has the WAL, in bytes.
    fn wal_disk(&self) -> Option<u64> {
        total_bytes(&self.pgdata.join("pg_wal")).ok()
    }

    /// The configuration file with which the agent starts the server.
    fn main_conf(&self) -> PathBuf {
        self.pgdata.join("pgcm-main.conf")
    }

    /// The recovery target in `postgresql.auto.conf`.
    pub(crate) fn recovery_target(&self) -> Result<Option<String>, PostmasterError> {
        Ok(settings::recovery_target(&self.auto_conf()?.1))
    }

    fn auto_conf(&self) -> Result<(PathBuf, Vec<u8>), PostmasterError> {
        let path = self.pgdata.join("postgresql.auto.conf");
        let text = files::optional(files::read_bytes(&path)).map_err(PostmasterError::File)?;
        Ok((path, text.unwrap_or_default()))
    }

    /// Replaces a file if its text differs.
    fn update(&self, path: &Path, text: &str) -> Result<(), PostmasterError> {
        if files::read(path).ok().as_deref() == Some(text) {
            return Ok(());
        }
        self.replace(path, text.as_bytes())
    }

    fn replace(&self, path: &Path, text: &[u8]) -> Result<(), PostmasterError> {
        files::replace(path, text, Owner::Writer).map_err(PostmasterError::File)
    }

    fn data(&self) -> String {
        self.pgdata.display().to_string()
    }
}

fn remove(path: &Path) -> Result<(), PostmasterError> {
    files::remove(path).map_err(|source| PostmasterError::Io { path: path.to_owned(), source })
}
