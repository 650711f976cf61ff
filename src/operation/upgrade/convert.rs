//! Makes the data directory of the new cluster: a base backup that `pg_upgrade` converts. So all types keep their OIDs,
//! which drivers remember.
//!
//! The slots are older than the backup. So replication can begin exactly where the recovery of the backup has ended.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_postgres::{
    lsn::Lsn,
    upgrade::{NAME, Sql, fence, link, literal, schema, slots},
};
use pgcm_system::{
    error::chain,
    files::{self, Owner},
    user::Identity,
};
use tokio::time::sleep;

use crate::{
    model::{
        Check, ClusterView,
        upgrade::{Cluster, Upgrade},
    },
    operation::{
        driver::pipeline::StepError,
        upgrade::{Estimate, Upgrader, login::COMMAND, machine::Machine, settings},
    },
};

/// Time limit for each program that the conversion runs. The operator watches it, and can stop it.
const LIMIT: Duration = Duration::from_secs(7 * 24 * 3600);
/// The options of a temporary server: it runs no jobs, and only this user reaches it.
const TEMPORARY: &str = "-c listen_addresses= -c max_worker_processes=0 -c ssl=off -c logging_collector=off \
                         -c huge_pages=off -c shared_buffers=128MB -c pgcm.allow_ddl=on -c port=5432 \
                         -c unix_socket_permissions=0700";
/// What recovery and `pg_upgrade` need of the old settings.
const NEEDED: [&str; 5] = [
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "shared_preload_libraries",
    "wal_level",
];

/// The work on this machine that turns a base backup into the new cluster.
pub(super) struct Conversion<'a> {
    upgrader: &'a Upgrader,
    machine: &'a Machine,
    upgrade: &'a Upgrade,
    view: &'a ClusterView,
    /// A session on the old primary.
    source: &'a Sql,
    user: Identity,
    /// The role that `initdb` has made.
    superuser: String,
    settings: BTreeMap<String, String>,
    /// Private directory for the temporary server's socket. Its path must be short; whoever connects is a superuser.
    sockets: tempfile::TempDir,
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// Names the `path` in the error of a change to it.
fn at<T>(path: &Path, result: std::io::Result<T>) -> Result<T, StepError> {
    result.map_err(|error| StepError::failed(format!("cannot change {}: {error}", path.display())))
}

fn write(path: &Path, content: &str) -> Result<(), StepError> {
    files::replace(path, content, Owner::Writer).map_err(StepError::failed_with)
}

fn remove(directory: &Path) -> Result<(), StepError> {
    if directory.exists() { at(directory, fs::remove_dir_all(directory)) } else { Ok(()) }
}

impl<'a> Conversion<'a> {
    /// Reads the old settings to begin a conversion. From now on this process has only the rights of `user`.
    pub(super) async fn new(
        upgrader: &'a Upgrader,
        (machine, user): (&'a Machine, Identity),
        (upgrade, view): (&'a Upgrade, &'a ClusterView),
        source: &'a Sql,
    ) -> Result<Self, StepError> {
        let name = &user.name;
        user.take_on().map_err(|error| {
            StepError::failed(format!("run this as root or as {name}: {error}"))
        })?;
        // A cluster manager may give some on the command line.
        let set = "SELECT lower(name), setting FROM (
                       SELECT name, setting, seqno FROM pg_file_settings WHERE applied
                       UNION ALL SELECT name, reset_val, NULL FROM pg_settings WHERE source = 'command line') s ORDER BY seqno";
        Ok(Self {
            settings: settings::carried(source.rows(set).await?, (source.version, machine.version)),
            superuser: source.value("SELECT rolname FROM pg_authid WHERE oid = 10").await?,
            sockets: at(&std::env::temp_dir(), files::private_dir())?,
            upgrader,
            machine,
            upgrade,
            view,
            source,
            user,
        })
    }

    /// A file in the work directory.
    fn path(&self, name: &str) -> PathBuf {
        self.machine.work().join(name)
    }

    /// The WAL position at which the base backup of an earlier run ends, if that can still be converted.
    pub(super) fn earlier_copy(&self) -> Option<Lsn> {
        let noted = files::read(&self.path("start")).ok()?;
        // `pg_upgrade` renames this file before it links the others.
        let is_whole = self.path("old/global/pg_control").exists();
        noted.strip_prefix(&self.upgrade.started_at).filter(|_| is_whole)?.trim().parse().ok()
    }

    /// Runs a program of Postgres in the work directory, where `pg_upgrade` leaves its findings.
    async fn run(&self, program: PathBuf, args: &[&str]) -> Result<(), StepError> {
        let (work, program) = (text(&self.machine.work()), text(&program));
        let mut user = self.user.clone();
        user.variables.push((
            "PGPASSWORD".into(),
            self.upgrader.login.password.as_deref().unwrap_or_default().into(),
        ));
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
            false => {
                Err(StepError::failed(format!("{program} failed: {last} (the logs are in {work})")))
            }
        }
    }

    /// The programs of the `old` or the `new` Postgres.
    fn bindir(&self, which: &str) -> &Path {
        if which == "old" { &self.machine.old_bindir } else { &self.machine.new_bindir }
    }

    /// Starts a temporary server on the `old` or the `new` data directory.
    async fn start(&self, which: &str) -> Result<(), StepError> {
        let sockets = self.sockets.path().display();
        write(&self.sockets.path().join("hba"), "local all all trust\n")?;
        let options =
            format!("{TEMPORARY} -c unix_socket_directories={sockets} -c hba_file={sockets}/hba");
        let (log, seconds) = (format!("{which}.log"), LIMIT.as_secs().to_string());
        self.run(
            self.bindir(which).join("pg_ctl"),
            &["start", "-D", which, "-l", &log, "-t", &seconds, "-o", &options],
        )
        .await
    }

    /// Stops the temporary server on the `old` or the `new` data directory.
    async fn stop(&self, which: &str) -> Result<(), StepError> {
        self.run(
            self.bindir(which).join("pg_ctl"),
            &["stop", "-D", which, "-m", "fast", "-t", "3600"],
        )
        .await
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
    async fn open(&self, database: &str) -> Result<Sql, StepError> {
        let socket = self.sockets.path().join(".s.PGSQL.5432");
        Ok(self.upgrader.login.local(&socket, &self.superuser, database).await?)
    }

    /// The lines of `postgresql.conf` that recovery and `pg_upgrade` need.
    fn needed_settings(&self) -> String {
        NEEDED
            .iter()
            .filter_map(|name| Some(settings::line(name, self.settings.get(*name)?)))
            .collect()
    }

    /// Copies the old primary, and returns the position after the last record that the copy has.
    pub(super) async fn copy(&self) -> Result<Lsn, StepError> {
        let work = self.machine.work();
        remove(&work)?;
        at(
            &work,
            fs::create_dir_all(&work)
                .and_then(|()| fs::set_permissions(&work, Permissions::from_mode(0o700))),
        )?;
        let primary = self.upgrader.login.primary(self.view);
        (self.upgrader.tell)(&format!("copying {} to {}", primary.name, work.display()));
        let from = format!(
            "host={} port={} user={NAME} connect_timeout=10",
            primary.at.ip(),
            primary.at.port()
        );
        let args = ["-D", "old", "-d", &from, "-w", "-X", "stream", "-c", "fast", "--no-manifest"];
        tokio::select! {
            copied = self.run(self.machine.old_bindir.join("pg_basebackup"), &args) => copied?,
            never = self.watch_copy() => match never {},
        }
        write(&self.path("old/postgresql.conf"), &self.needed_settings())?;
        write(&self.path("old/postgresql.auto.conf"), "")?;
        write(&self.path("old/pg_hba.conf"), "local all all trust\n")?;
        (self.upgrader.tell)("recovering the copy");
        self.start("old").await?;
        let server = self.open(&self.upgrader.login.local.database).await?;
        let end: Lsn = server.value("SELECT pg_last_wal_replay_lsn()").await?;
        // Replication brings those that commit later.
        for [name, database] in server.rows("SELECT gid, database FROM pg_prepared_xacts").await? {
            self.open(&database)
                .await?
                .run(&format!("ROLLBACK PREPARED {}", literal(&name)))
                .await?;
        }
        self.stop("old").await?;
        write(&self.path("start"), &format!("{} {end}\n", self.upgrade.started_at))?;
        Ok(end)
    }

    /// Reports the base backup's progress, and advances the slots: the backup has all that is written while it copies.
    async fn watch_copy(&self) -> Infallible {
        let progress = format!(
            "SELECT backup_streamed, backup_total, pg_current_wal_flush_lsn() FROM pg_stat_progress_basebackup
               JOIN pg_stat_activity USING (pid) WHERE usename = '{NAME}' AND phase = 'streaming database files'"
        );
        let (login, estimate) = (&self.upgrader.login, Estimate::new());
        let mut earlier = None;
        loop {
            sleep(Estimate::INTERVAL).await;
            let Ok([done, all, position]) = self.source.row(&progress).await else { continue };
            let [done, all] = [done, all].map(|it| it.parse().unwrap_or(0));
            (self.upgrader.tell)(&format!("copied {}", estimate.words(done, all)));
            // This one was read before the backup was seen at work just now.
            let Some(position) = std::mem::replace(&mut earlier, position.parse().ok()) else {
                continue;
            };
            for database in self.upgrade.names() {
                if let Ok(sql) = login.open(&login.primary(self.view), database, COMMAND).await {
                    let _ = slots::advance(&sql, Some(position)).await;
                }
            }
        }
    }

    /// Runs `pg_upgrade` on the copy. Leaves it stopped and closed to clients, with subscriptions that are not enabled.
    pub(super) async fn convert(&self) -> Result<Cluster, StepError> {
        let Machine { old_bindir, new_bindir, version, .. } = self.machine;
        (self.upgrader.tell)(&format!("converting it to Postgres {version}"));
        remove(&self.path("new"))?;
        let like_old = self.initdb_options().await?;
        let args = [
            &["-D", "new", "-U", &self.superuser, "-A", "trust"][..],
            &Vec::from_iter(like_old.iter().map(String::as_str)),
        ];
        self.run(new_bindir.join("initdb"), &args.concat()).await?;
        write(&self.path("new/postgresql.auto.conf"), &self.needed_settings())?;
        self.drop_unknown_options().await?;
        let (old, sockets) = (text(old_bindir), text(self.sockets.path()));
        let jobs = std::thread::available_parallelism().map_or(1, |it| it.get().min(8)).to_string();
        let places = [
            "-b", &old, "-d", "old", "-D", "new", "-s", &sockets, "-o", TEMPORARY, "-O", TEMPORARY,
        ];
        let args = [
            &["--link", "-U", &self.superuser, "-j", &jobs, "-p", "5432", "-P", "5432"][..],
            &places,
        ]
        .concat();
        self.run(new_bindir.join("pg_upgrade"), &args).await?;
        self.configure().await?;

        self.start("new").await?;
        let server = self.open(&self.upgrader.login.local.database).await?;
        fence::close(&server, &self.upgrade.names()).await?;
        // `pg_upgrade` would forget the tables and the position of an earlier subscription.
        for (database, slot) in self.upgrade.slots() {
            let conninfo = self.upgrader.login.conninfo(self.view, database);
            link::subscribe(&self.open(database).await?, &conninfo, &slot).await?;
        }
        self.analyze(&jobs).await?;
        let system_identifier = server.system_identifier().await?;
        self.stop("new").await?;
        Ok(Cluster { version: *version, system_identifier })
    }

    /// Drops column options that the new version lacks, or `pg_upgrade` would fail. A minor release can add one that
    /// the new version learns only with its own next release. A version that knows an option has it in its own views.
    async fn drop_unknown_options(&self) -> Result<(), StepError> {
        self.start("new").await?;
        let known = schema::own_options(&self.open("template1").await?).await?;
        self.stop("new").await?;
        self.start("old").await?;
        let mut dropped = BTreeSet::new();
        for (database, _) in
            self.open(&self.upgrader.login.local.database).await?.databases().await?
        {
            let mut sql = self.open(&database).await?;
            sql.allow(LIMIT).await?;
            for name in
                schema::own_options(&sql).await?.into_iter().filter(|it| !known.contains(it))
            {
                schema::drop_option(&sql, &name).await?;
                dropped.insert(name);
            }
        }
        let version = self.machine.version;
        self.upgrader.add(dropped.iter().map(|name| {
            let words =
                format!("the installed Postgres {version} does not know the column option {name}, which the old one has set by itself; the copy does without it");
            Check::UpgradeMachine.warn(words, "you can go on, and no data has changed; the option comes with a fix, so install the next minor release when it appears")
        }));
        self.stop("old").await
    }

    /// Collects the planner's statistics in the new cluster.
    async fn analyze(&self, jobs: &str) -> Result<(), StepError> {
        (self.upgrader.tell)("collecting statistics");
        let sockets = text(self.sockets.path());
        let mut args = vec!["--all", "--analyze-only", "-j", jobs];
        args.extend(["-h", &sockets, "-p", "5432", "-U", &self.superuser]);
        args.extend((self.machine.version >= 18).then_some("--missing-stats-only"));
        self.run(self.machine.new_bindir.join("vacuumdb"), &args).await?;
        // Neither that program nor autovacuum looks at partitioned tables.
        let left_out =
            "SELECT oid::regclass FROM pg_class c WHERE relkind = 'p' AND NOT relispartition
                           AND NOT EXISTS (SELECT FROM pg_statistic WHERE starelid = c.oid)";
        for database in self.upgrade.names() {
            let mut sql = self.open(database).await?;
            sql.allow(LIMIT).await?;
            for table in sql.column(left_out).await? {
                // A partition may be on a foreign server that is away.
                if let Err(error) = sql.run(&format!("ANALYZE {table}")).await {
                    let words = format!("{table} has no statistics: {}", chain(&error));
                    let remedy = "run ANALYZE for it on the new cluster";
                    self.upgrader.add([Check::UpgradeSettings.warn(words, remedy)]);
                }
            }
        }
        Ok(())
    }

    /// The options that give the new cluster the encoding, locale, checksums and WAL segments of the old one.
    async fn initdb_options(&self) -> Result<Vec<String>, StepError> {
        let options = format!(
            "SELECT one FROM pg_database d, to_jsonb(d) AS j, unnest(ARRAY[
                 '--encoding=' || pg_encoding_to_char(encoding), '--lc-collate=' || datcollate, '--lc-ctype=' || datctype,
                 '--wal-segsize=' || pg_size_bytes(current_setting('wal_segment_size')) / 1048576,
                 CASE WHEN current_setting('data_checksums') = 'on' THEN '--data-checksums'
                      WHEN {} >= 18 THEN '--no-data-checksums' END,
                 CASE j ->> 'datlocprovider' WHEN 'i' THEN '--locale-provider=icu' END,
                 CASE j ->> 'datlocprovider' WHEN 'i' THEN '--icu-locale=' || coalesce(j ->> 'datlocale', j ->> 'daticulocale') END
             ]) AS one WHERE datname = 'template0' AND one IS NOT NULL",
            self.machine.version
        );
        Ok(self.source.column(&options).await?)
    }

    /// Gives the new cluster the settings and the rules for logins of the old one, all in its data directory.
    async fn configure(&self) -> Result<(), StepError> {
        write(&self.path("new/postgresql.auto.conf"), "")?;
        let mut lines = format!(
            "# The settings of Postgres {}, as `pgcm upgrade` found them.\n",
            self.upgrade.old.version
        );
        for (name, value) in &self.settings {
            let is_known = ["-D", "new", "-C", "port", "-c", &format!("{name}={value}")];
            if self.run(self.machine.new_bindir.join("postgres"), &is_known).await.is_err() {
                let words = format!(
                    "Postgres {} does not accept the old value of {name}, which is left out",
                    self.machine.version
                );
                self.upgrader.add([Check::UpgradeSettings.warn(words, "see its release notes")]);
                continue;
            }
            lines += &settings::line(name, value);
        }
        write(&self.path("new/postgresql.conf"), &lines)?;
        self.upgrader.add(settings::bound_to_one_machine(&self.settings));
        for (file, setting) in [("pg_hba.conf", "hba_file"), ("pg_ident.conf", "ident_file")] {
            let read =
                format!("SELECT pg_read_file(current_setting('{setting}'), 0, 100000000, true)");
            write(&self.path("new").join(file), &self.source.value::<String>(&read).await?)?;
        }
        let certificates =
            "SELECT setting FROM pg_settings WHERE name ~ '^ssl_.*_file$' AND setting ~ '^[^/]+$'";
        for file in self.source.column(certificates).await? {
            // Most of them do not exist.
            let _ = fs::copy(self.path("old").join(&file), self.path("new").join(&file));
        }
        Ok(())
    }

    /// Moves the converted cluster to its data directory, and runs `record`. Moves it back if that fails.
    pub(super) async fn install<T>(
        &self,
        record: impl Future<Output = Result<T, StepError>>,
    ) -> Result<T, StepError> {
        let (new, data) = (self.path("new"), &self.machine.data);
        at(data, fs::rename(&new, data))?;
        match record.await {
            Ok(recorded) => remove(&self.machine.work()).map(|()| recorded),
            Err(error) => at(data, fs::rename(data, &new)).and(Err(error)),
        }
    }
}
