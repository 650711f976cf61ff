//! A directory in which the programs of both versions work, with the temporary servers `old` and `new`.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_postgres::{session, upgrade::Sql};
use pgcm_system::{
    files::{self, Owner},
    user::Identity,
};

use crate::operation::{
    driver::pipeline::StepError,
    upgrade::{Upgrader, login::Login, machine::Machine},
};

/// Time limit for each program and statement. The operator watches it, and can stop it.
pub(super) const LIMIT: Duration = Duration::from_secs(7 * 24 * 3600);
/// The options of a temporary server: it runs no jobs, and only this user reaches it.
pub(super) const TEMPORARY: &str = "-c listen_addresses= -c max_worker_processes=0 -c ssl=off -c logging_collector=off \
                         -c huge_pages=off -c shared_buffers=128MB -c pgcm.allow_ddl=on -c port=5432 \
                         -c unix_socket_permissions=0700";

/// The work directory, and what is needed to run programs and servers in it.
pub(super) struct Scratch<'a> {
    login: &'a Login,
    machine: &'a Machine,
    pub work: PathBuf,
    user: Identity,
    old_version: u32,
    /// The role that `initdb` has made.
    pub superuser: String,
    /// Private directory for the temporary server's socket. Its path must be short; whoever connects is a superuser.
    sockets: tempfile::TempDir,
}

pub(super) fn text(path: &Path) -> String {
    path.display().to_string()
}

/// Names the `path` in the error of a change to it.
pub(super) fn at<T>(path: &Path, result: std::io::Result<T>) -> Result<T, StepError> {
    result.map_err(|error| StepError::failed(format!("cannot change {}: {error}", path.display())))
}

pub(super) fn write(path: &Path, content: &str) -> Result<(), StepError> {
    files::replace(path, content, Owner::Writer).map_err(StepError::failed_with)
}

pub(super) fn remove(directory: &Path) -> Result<(), StepError> {
    if directory.exists() { at(directory, fs::remove_dir_all(directory)) } else { Ok(()) }
}

impl<'a> Scratch<'a> {
    /// Creates nothing in `work` yet. `source` is a session on the old cluster. From now on this process has only the
    /// rights of the user of Postgres.
    pub(super) async fn new(
        login: &'a Login,
        machine: &'a Machine,
        work: PathBuf,
        source: &Sql,
    ) -> Result<Self, StepError> {
        let user = Upgrader::become_postgres()?;
        Ok(Self {
            superuser: source.value("SELECT rolname FROM pg_authid WHERE oid = 10").await?,
            sockets: at(&std::env::temp_dir(), files::private_dir())?,
            old_version: source.version,
            login,
            machine,
            work,
            user,
        })
    }

    /// Makes the work directory anew, and empty.
    pub(super) fn clear(&self) -> Result<(), StepError> {
        remove(&self.work)?;
        let private = |()| fs::set_permissions(&self.work, Permissions::from_mode(0o700));
        at(&self.work, fs::create_dir_all(&self.work).and_then(private))
    }

    /// A file in the work directory.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.work.join(name)
    }

    /// The directory with the socket of the temporary server.
    pub(super) fn sockets(&self) -> String {
        text(self.sockets.path())
    }

    /// Runs a program of the `old` or the `new` Postgres in the work directory, where `pg_upgrade` leaves its findings. No
    /// setting of a role or a database applies to its sessions, such as a time limit.
    pub(super) async fn run(
        &self,
        which: &str,
        name: &str,
        args: &[&str],
    ) -> Result<(), StepError> {
        let (work, program) = (text(&self.work), text(&self.bindir(which).join(name)));
        let meets_old = which == "old" || name == "pg_upgrade";
        let version = if meets_old { self.old_version } else { self.machine.version };
        let mut user = self.user.clone();
        user.variables.extend([
            ("PGPASSWORD".into(), self.login.password.as_deref().unwrap_or_default().into()),
            ("PGOPTIONS".into(), session::all_options(version, LIMIT)),
        ]);
        let ended = user
            .run("env", &[&["-C", &work, &program], args].concat(), LIMIT)
            .await
            .map_err(StepError::failed_with)?;
        let said =
            ended.stdout.lines().chain(ended.stderr.lines()).filter(|it| !it.trim().is_empty());
        let said = Vec::from_iter(said);
        let last = said[said.len().saturating_sub(10)..].join(" ");
        match ended.success() {
            true => Ok(()),
            false => Err(StepError::failed(format!("{program} failed: {last}"))),
        }
    }

    /// The programs of the `old` or the `new` Postgres.
    fn bindir(&self, which: &str) -> &Path {
        if which == "old" { &self.machine.old_bindir } else { &self.machine.new_bindir }
    }

    /// Starts a temporary server on the `old` or the `new` data directory.
    pub(super) async fn start(&self, which: &str) -> Result<(), StepError> {
        self.start_with(which, "", "").await
    }

    /// The same with `more` options of `postgres`, and with `rules` of `pg_hba.conf` that it must be able to load. If the
    /// server does not start, the error says why.
    pub(super) async fn start_with(
        &self,
        which: &str,
        more: &str,
        rules: &str,
    ) -> Result<(), StepError> {
        let sockets = self.sockets.path().display();
        write(&self.sockets.path().join("hba"), &format!("local all all trust\n{rules}"))?;
        let options = format!(
            "{more} {TEMPORARY} -c unix_socket_directories={sockets} -c hba_file={sockets}/hba"
        );
        let (log, seconds) = (format!("{which}.log"), LIMIT.as_secs().to_string());
        let args = ["start", "-D", which, "-l", &log, "-t", &seconds, "-o", &options];
        self.run(which, "pg_ctl", &args).await.map_err(|error| {
            let log = files::read_commented(&self.path(&log)).unwrap_or_default();
            // The cause of a wrong rule comes before the error, and its context has the line.
            let lines = Vec::from_iter(log.lines().filter_map(|it| Some(it.split_once(":  ")?.1)));
            let cause =
                log.contains("FATAL:  ").then(|| lines[lines.len().saturating_sub(4)..].join("; "));
            cause.map_or(error, |it| {
                StepError::failed(format!("the {which} Postgres does not start: {it}"))
            })
        })
    }

    /// Stops the temporary server on the `old` or the `new` data directory.
    pub(super) async fn stop(&self, which: &str) -> Result<(), StepError> {
        self.run(which, "pg_ctl", &["stop", "-D", which, "-m", "fast", "-t", "3600"]).await
    }

    /// Stops the servers that this or an earlier run has left.
    pub(super) async fn stop_all(&self) {
        for which in ["old", "new"] {
            if self.path(which).join("postmaster.pid").exists() {
                let _ = self.stop(which).await;
            }
        }
    }

    /// A superuser's session in a `database` of the temporary server.
    pub(super) async fn open(&self, database: &str) -> Result<Sql, StepError> {
        let socket = self.sockets.path().join(".s.PGSQL.5432");
        Ok(self.login.local(&socket, &self.superuser, database).await?)
    }
}
