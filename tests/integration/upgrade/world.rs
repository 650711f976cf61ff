//! Two clusters of one node each on one machine, with etcd, their supervises, and a PgBouncer with its proxy.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::PathBuf,
    time::Duration,
};

use pgcm::{
    config::load::Inputs,
    model::AGENTS,
    model::upgrade::Side,
    operation::{
        options::OperationOptions,
        upgrade::{Upgrader, login::Login},
    },
    wiring,
};
use pgcm_testing::equal;
use tokio::task::block_in_place;
use tokio_postgres::Client;

use super::server::{Server, bindir, versions};
use crate::support::switch::{Load, conninfo};
use crate::support::{
    daemon::{Daemon, tools},
    etcd::{EtcdServer, client, start_etcd},
    eventually,
    failover::context,
    free_port,
    pgbouncer::{Pgbouncer, settings},
    pgcm::Pgcm,
    postgres::value,
    process::directory,
    wire::Wire,
};

pub(super) const DATABASES: [&str; 2] = ["app", "it's \"odd\""];

/// The usual line of PgBouncer's template.
pub(super) const FOLLOWING: &str = "* = host={{ host }} port={{ port }}";

const SETTINGS: &str = "wal_level = logical\nmax_slot_wal_keep_size = 1GB\nfsync = off\nshared_buffers = 16MB\n\
                        wal_retrieve_retry_interval = 100ms\nmax_prepared_transactions = 2\nwal_sender_timeout = 5s\n\
                        wal_receiver_timeout = 5s\nwal_receiver_status_interval = 1s\nvacuum_defer_cleanup_age = 0\n";
/// The matrix of faults waits for these limits.
const LIMITS: &str = "[failover]\npause-timeout = \"2s\"\npause-expiry = \"10s\"\nlock-lease = \"5s\"\n\
                      resume-timeout = \"5s\"\nhealth-check-timeout = \"20s\"\n[etcd]\ncall-timeout = \"5s\"\n";

/// The index of the proxy among the agents. The supervises of the old and the new cluster come first.
pub(super) const PROXY: usize = 2;

pub(super) struct World {
    pub agents: [Option<Daemon>; 3],
    pub pgbouncer: Pgbouncer,
    pub old: Server,
    pub new: Option<Server>,
    /// To etcd: from each agent, and then from the command.
    pub wires: Vec<Wire>,
    pub etcd: EtcdServer,
    pub pgcm: Pgcm,
    /// Whether `check` and `prepare` try `pg_upgrade` on the schema, which takes as long as the real conversion here.
    pub rehearses: bool,
    events: String,
    tools: tempfile::TempDir,
    /// The new data directory is in it.
    pub dir: tempfile::TempDir,
}

async fn start_old() -> Server {
    let mut old = Server::new(versions().0, None).await;
    old.initdb();
    // Postgres 16 has removed the last one.
    old.configure(
        "postgresql.auto.conf",
        if old.version < 16 { SETTINGS } else { SETTINGS.split("vacuum_").next().unwrap() },
    );
    old.configure(
        "pg_hba.conf",
        "host all pgcm_upgrade samehost md5\nhost replication pgcm_upgrade samehost md5\n",
    );
    old.start().await;
    old.sql("postgres", "CREATE ROLE pgcm_upgrade SUPERUSER LOGIN PASSWORD 'it''s \\ secret'; CREATE ROLE app LOGIN").await;
    for database in DATABASES {
        old.sql(
            "postgres",
            &format!("CREATE DATABASE \"{}\" OWNER app", database.replace('"', "\"\"")),
        )
        .await;
        old.sql(database, "SET ROLE app; CREATE TABLE ledger (id bigserial PRIMARY KEY)").await;
    }
    old
}

impl World {
    pub(super) async fn load(&self) -> Load {
        Load::through(&at(self.pgbouncer.port), &DATABASES).await
    }

    /// Clients can use the old cluster.
    pub(super) async fn old() -> Self {
        let (etcd, old) = (start_etcd().await, start_old().await);
        let mut wires = Vec::new();
        for _ in 0..4 {
            wires.push(Wire::to(&etcd.url()).await);
        }
        let pgcm = Pgcm::new(&etcd);
        pgcm.set(LIMITS);
        pgcm.set(&format!(
            "[failover]\nexpected-agents = []\ndrain-budget = \"2s\"\n[etcd]\nendpoints = [\"{}\"]\n[postgres]\nsocket-dir = {:?}\nport = {}",
            wires[3].url(),
            old.dir.path(),
            old.wire.port
        ));
        fs::write(pgcm.path("password"), "it's \\ secret\n").unwrap();
        fs::set_permissions(pgcm.path("password"), fs::Permissions::from_mode(0o600)).unwrap();
        let mut pgbouncer = Pgbouncer::new(free_port(), "[databases]\n", "");
        fs::write(
            pgbouncer.dir().join("users"),
            "\"postgres\" \"\"\n\"pgbouncer\" \"\"\n\"app\" \"\"\n",
        )
        .unwrap();
        pgbouncer.start().await;
        let agents = [None, None, None];
        let mut world = Self {
            agents,
            pgbouncer,
            old,
            new: None,
            wires,
            etcd,
            pgcm,
            rehearses: false,
            events: String::new(),
            tools: tools(),
            dir: directory(),
        };
        world.write_template(FOLLOWING);
        world.start_agent(0).await;
        world.start_agent(PROXY).await;
        world.are_agents_ready().await;
        world
    }

    pub(super) fn write_template(&self, databases: &str) {
        let own = settings(self.pgbouncer.dir(), self.pgbouncer.port, "server_connect_timeout = 2");
        let text = format!("[databases]\n{databases}\n{own}");
        fs::write(self.pgbouncer.dir().join("template"), text).unwrap();
    }

    pub(super) async fn start_agent(&mut self, index: usize) {
        let etcd = format!(
            "endpoints = [\"{}\"]\n[api]\nregistration-ttl = \"10s\"\n",
            self.wires[index].url()
        );
        let (kind, own) = match [Some(&self.old), self.new.as_ref(), None][index] {
            Some(server) => {
                let (dir, port) = (server.dir.path(), server.wire.port);
                (
                    "supervise",
                    format!(
                        "[pacemaker]\npoll-interval = \"300ms\"\n[postgres]\nsocket-dir = {dir:?}\nport = {port}\nquery-timeout = \"5s\"\n{}",
                        self.events
                    ),
                )
            }
            None => {
                let (source, target) =
                    (self.pgbouncer.dir().join("template"), &self.pgbouncer.file);
                let socket = self.pgbouncer.socket();
                (
                    "proxy",
                    format!(
                        "[pgbouncer]\nadmin-sockets = [{socket:?}]\n[[proxy.templates]]\nsource = {source:?}\ntarget = {target:?}"
                    ),
                )
            }
        };
        let daemon =
            Daemon::start(kind, &self.etcd, &format!("{LIMITS}{etcd}{own}"), self.tools.path());
        daemon.can_be_asked().await;
        self.agents[index] = Some(daemon);
    }

    /// Waits until all that run are registered as they run now, and PgBouncer follows.
    pub(super) async fn are_agents_ready(&self) {
        let etcd = self.etcd.client();
        for agent in self.agents.iter().flatten() {
            let is_registered = async || {
                let all = etcd.get_prefix("/").await.ok()?.entries;
                all.iter()
                    .find(|it| {
                        it.key.contains("/agents/")
                            && it.value.contains(&format!(":{}\"", agent.api))
                    })
                    .map(drop)
            };
            eventually("the agent is registered", is_registered).await;
        }
        self.agents[PROXY].as_ref().unwrap().answers("/health", 200, "").await;
    }

    /// The new cluster follows, but is not verified.
    pub(super) async fn prepare(&mut self) {
        self.done(&["prepare"]).await;
        self.start_new().await;
        self.done(&["prepare"]).await;
    }

    pub(super) async fn start_new(&mut self) {
        let mut new = Server::new(versions().1, Some(self.dir.path().join("new"))).await;
        new.start().await;
        self.new = Some(new);
        self.start_agent(1).await;
    }

    #[expect(
        clippy::new_ret_no_self,
        clippy::wrong_self_convention,
        reason = "it is the new cluster"
    )]
    pub(super) fn new(&self) -> &Server {
        self.new.as_ref().unwrap()
    }

    /// The source and the target of a switch.
    pub(super) fn sides(&self, back: bool) -> (&Server, &Server) {
        if back { (self.new(), &self.old) } else { (&self.old, self.new()) }
    }

    pub(super) fn supervise(&self, index: usize) -> &Daemon {
        self.agents[index].as_ref().unwrap()
    }

    /// A directory with the programs of the new version, except `missing`.
    pub(super) fn programs_without(&self, missing: &str) -> PathBuf {
        let dir = self.dir.path().join("programs");
        fs::create_dir(&dir).unwrap();
        for program in fs::read_dir(bindir(versions().1))
            .unwrap()
            .flatten()
            .filter(|it| it.file_name() != missing)
        {
            symlink(program.path(), dir.join(program.file_name())).unwrap();
        }
        dir
    }

    /// What `pgcm upgrade` works with. It is not connected yet, so any runtime can use it.
    pub(super) fn upgrader(&self) -> Upgrader {
        let config = wiring::load(&Inputs::of_file(self.pgcm.path("config.toml"))).unwrap();
        let overrides = ["upgrade-standby", "direct-sessions"].map(str::to_owned).into();
        let options = OperationOptions {
            overrides,
            attempt_backoff: Duration::ZERO,
            ..OperationOptions::new(&config, "pg01")
        };
        let context = context(&client(&self.wires[3].url(), "/postgres"), options);
        Upgrader { context, login: Login::new(&config, &self.pgcm.path("password")), tell: |_| {} }
    }

    /// The cluster that clients use.
    pub(super) async fn active(&self) -> Side {
        self.etcd.client().upgrade().await.unwrap().upgrade.unwrap().active
    }

    /// Gives the supervises these sections `[[events]]`. Call it before the new cluster starts.
    pub(super) async fn set_events(&mut self, sections: String) {
        let (store, port) = (self.etcd.client(), format!(":{}\"", self.supervise(0).api));
        (self.events, self.agents[0]) = (sections, None);
        // The next supervise has another port, and would take this registration for that of another machine.
        let all = store.get_prefix(AGENTS).await.unwrap().entries;
        store.remove(&all.iter().find(|it| it.value.contains(&port)).unwrap().key).await.unwrap();
        self.start_agent(0).await;
        self.are_agents_ready().await;
    }

    /// Runs `pgcm upgrade`. Returns its status, and all that it printed. The clusters have no standbys.
    pub(super) async fn upgrade(&self, args: &[&str]) -> (i32, String) {
        let (password, data) = (self.pgcm.path("password"), self.dir.path().join("new"));
        let mut all = [
            &["upgrade"],
            args,
            &["--password-file", password.to_str().unwrap(), "--override", "upgrade-standby"],
        ]
        .concat();
        if ["check", "prepare"].contains(&args[0]) {
            all.extend(["--data", data.to_str().unwrap()]);
            all.extend(["--override", "upgrade-rehearsal"].iter().filter(|_| !self.rehearses));
        }
        let (status, stdout, stderr) = block_in_place(|| self.pgcm.run(&all));
        println!("pgcm upgrade {args:?}: {status}\n{stdout}");
        (status, stdout + &stderr)
    }

    pub(super) async fn done(&self, args: &[&str]) -> String {
        let attempts: &[&str] =
            if ["switch", "verify"].contains(&args[0]) { &["--attempts", "20"] } else { &[] };
        let (status, said) = self.upgrade(&[args, attempts].concat()).await;
        assert_eq!(status, 0, "{args:?}: {said}");
        said
    }

    pub(super) async fn refused(&self, args: &[&str]) -> String {
        let (status, said) = self.upgrade(args).await;
        assert_eq!(status, 4, "{args:?}: {said}");
        said
    }

    /// The major version that a client of PgBouncer gets.
    pub(super) async fn version_of_clients(&self) -> u32 {
        let client = connect(self.pgbouncer.port, "app").await.unwrap();
        value(&client, "SELECT current_setting('server_version_num')::int / 10000")
            .await
            .parse()
            .unwrap()
    }

    /// Asserts that neither cluster has anything of the upgrade.
    pub(super) async fn is_clean(&self) {
        let left = "SELECT concat((SELECT string_agg(slot_name, ' ') FROM pg_replication_slots),
            (SELECT string_agg(pubname, ' ') FROM pg_publication), (SELECT string_agg(subname, ' ') FROM pg_subscription),
            (SELECT string_agg(evtname, ' ') FROM pg_event_trigger), (SELECT string_agg(roname, ' ') FROM pg_replication_origin),
            to_regnamespace('pgcm_upgrade'))";
        for server in std::iter::once(&self.old).chain(&self.new) {
            for database in DATABASES {
                assert_eq!(server.sql(database, left).await, "", "Postgres {}", server.version);
            }
        }
    }

    /// Waits until `pgcm upgrade status` names this `state`.
    pub(super) async fn becomes(&self, state: &str) {
        let now = async || {
            let stored = self.etcd.client().upgrade().await.unwrap();
            equal(pgcm::report::upgrade::UpgradeStatus::of(&stored).unwrap().state, state)
        };
        eventually("the state of the upgrade", now).await;
    }
}

/// The options of a connection to this `port`.
pub(super) fn at(port: u16) -> String {
    format!("host=127.0.0.1 port={port}")
}

pub(super) async fn connect(port: u16, database: &str) -> Result<Client, tokio_postgres::Error> {
    pgcm_testing::ledger::connect(&conninfo(&at(port), database)).await
}
