//! A supervise's publisher on a stage: real etcd, replayed output of crm_mon, given facts of Postgres.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use pgcm::{
    agent::{
        gate::SharedGate,
        supervise::publish::{Latest, Outcome, Promotion, PublishOptions, Publisher},
    },
    manager::{ClusterManager, Promotions, pacemaker::PacemakerManager},
    model::cluster::{CLUSTER, ClusterView, MASTER},
    store::Store,
};
use pgcm_postgres::{
    facts::LocalFacts,
    lsn::Lsn,
    observer::{LocalPostgres, PostgresError, Receivers},
    standby::Standby,
};
use pgcm_system::{
    command::{Call, CommandError, Output, Run},
    log::{Format, logger},
};
use pgcm_testing::{ends, equal, hang_limit};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    etcd::{EtcdServer, put, start_etcd},
    eventually,
};

pub const POLL: Duration = Duration::from_millis(100);

pub const HEALTHY: &str = include_str!("../data/crm_mon/healthy/pgsql-trixie.xml");

/// What the tools of Pacemaker and Postgres say in a test.
pub struct World {
    /// crm_mon's status and output.
    pub crm_mon: (i32, String),
    pub constraints: Vec<String>,
    pub facts: LocalFacts,
    /// How often Postgres was asked for them.
    pub asked: u32,
    /// How long a change of the CIB is under way before it counts.
    pub modify_takes: Duration,
    /// The arguments of every call of a tool.
    pub calls: Vec<Vec<String>>,
}

#[derive(Clone)]
pub struct Scene(pub Arc<Mutex<World>>);

impl Scene {
    pub fn set(&self, change: impl FnOnce(&mut World)) {
        change(&mut self.0.lock().unwrap());
    }

    pub fn calls(&self, verb: &str) -> usize {
        let world = self.0.lock().unwrap();
        world.calls.iter().filter(|args| args.iter().any(|arg| arg == verb)).count()
    }
}

impl Run for Scene {
    async fn run(&self, call: Call) -> Result<Output, CommandError> {
        self.set(|world| world.calls.push(call.args.clone()));
        if call.program == "cibadmin" && call.args[0] == "--modify" {
            let takes = self.0.lock().unwrap().modify_takes;
            tokio::time::sleep(takes).await;
        }
        let mut world = self.0.lock().unwrap();
        let (status, stdout) = match call.program.as_str() {
            // As the real one, it leaves out failed actions if it is asked for a few sections.
            "crm_mon" if call.args.iter().any(|arg| arg == "--exclude=all") => {
                (world.crm_mon.0, world.crm_mon.1.replace("failures>", "excluded>"))
            }
            "crm_mon" => world.crm_mon.clone(),
            "cibadmin" => cibadmin(&mut world, &call.args),
            "crmadmin" => (0, "S_IDLE\n".to_owned()),
            other => panic!("nobody expected {other}"),
        };
        Ok(Output { status, stdout, stderr: String::new() })
    }
}

fn cibadmin(world: &mut World, args: &[String]) -> (i32, String) {
    match args[0].as_str() {
        "--query" if args.get(1).is_none_or(|arg| arg == "--scope") => {
            (0, format!("<constraints>{}</constraints>", world.constraints.concat()))
        }
        "--query" if world.constraints.is_empty() => (105, String::new()),
        "--query" => (0, world.constraints.concat()),
        "--modify" => {
            world.constraints = vec![args.last().unwrap().clone()];
            (0, String::new())
        }
        _ => {
            world.constraints.clear();
            (0, String::new())
        }
    }
}

impl LocalPostgres for Scene {
    async fn end_receivers(&self, _: &[String], _: Lsn) -> Result<Receivers, PostgresError> {
        Ok(Receivers::default())
    }

    async fn facts(&self) -> Result<LocalFacts, PostgresError> {
        let mut world = self.0.lock().unwrap();
        world.asked += 1;
        Ok(world.facts.clone())
    }
}

pub struct Stage {
    pub scene: Scene,
    pub manager: Arc<dyn ClusterManager>,
    pub server: EtcdServer,
    pub etcd: Arc<Store>,
    pub latest: watch::Receiver<Arc<Latest>>,
    pub promotion: Promotion,
    pub gate: SharedGate,
    pub socket: std::path::PathBuf,
    /// The address of this machine.
    pub address: watch::Sender<IpAddr>,
    /// The file with the warnings of supervise.
    pub warnings: std::path::PathBuf,
    _dir: tempfile::TempDir,
    _switch: tokio_util::sync::DropGuard,
}

/// Pacemaker on `node`, whose tools say what `scene` has.
pub fn manager(node: &str, scene: Scene) -> Arc<dyn ClusterManager> {
    let limit = hang_limit();
    Arc::new(PacemakerManager::new(node.to_owned(), scene, "Postgresql".to_owned(), limit))
}

/// pg01 is promoted, healthy, and on timeline 3; its supervise runs.
pub async fn stage() -> Stage {
    let server = start_etcd().await;
    stage_with(server, POLL).await
}

/// The same, once the primary is published.
pub async fn published_stage() -> Stage {
    let stage = stage().await;
    stage.published().await;
    stage
}

/// What the tools say on pg01 in a [`stage`].
pub fn healthy_primary() -> Scene {
    Scene(Arc::new(Mutex::new(World {
        crm_mon: (0, HEALTHY.to_owned()),
        constraints: Vec::new(),
        asked: 0,
        modify_takes: Duration::ZERO,
        calls: Vec::new(),
        facts: LocalFacts {
            in_recovery: false,
            writable: true,
            timeline: 3,
            written: Lsn(0),
            system_identifier: "7".to_owned(),
            streams: false,
            started_at: None,
            standbys: vec![standby("pg02", "sync"), standby("pg03", "potential")],
        },
    })))
}

pub async fn stage_with(server: EtcdServer, poll_interval: Duration) -> Stage {
    let scene = healthy_primary();
    let etcd = server.client();
    let manager = manager("pg01", scene.clone());
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("supervise.sock");
    let (address, seen_address) = watch::channel(IpAddr::from([172, 17, 0, 4]));
    let options = PublishOptions {
        web_port: None,
        node: "pg01".to_owned(),
        address: seen_address,
        poll_interval,
        max_reader_lag: Duration::from_millis(500),
        promotions: Promotions::Announced(socket.clone()),
    };
    let (gate, warnings) = (SharedGate::default(), dir.path().join("warnings"));
    let (publisher, latest) = Publisher::new(
        options,
        Arc::clone(&manager),
        Arc::new(scene.clone()),
        Arc::clone(&etcd),
        gate.clone(),
        logger(std::fs::File::create(&warnings).unwrap(), Format::Json, slog::Level::Warning),
    );
    let (stop, promotion) = (CancellationToken::new(), publisher.promotion());
    let switch = stop.clone().drop_guard();
    tokio::spawn(publisher.run(stop));
    Stage {
        scene,
        manager,
        server,
        etcd,
        latest,
        promotion,
        gate,
        socket,
        address,
        warnings,
        _dir: dir,
        _switch: switch,
    }
}

pub fn standby(name: &str, sync_state: &str) -> Standby {
    Standby {
        name: name.to_owned(),
        address: None,
        state: "streaming".to_owned(),
        sync_state: sync_state.to_owned(),
        replay_lag_bytes: 0,
    }
}

impl Stage {
    pub async fn value(&self, key: &str) -> Option<String> {
        self.etcd.get(key).await.unwrap().map(|entry| entry.value)
    }

    pub async fn put(&self, key: &str, value: &str) {
        put(&self.etcd, key, value).await;
    }

    pub async fn view(&self) -> ClusterView {
        serde_json::from_str(&self.value(CLUSTER).await.expect("published")).expect("a view")
    }

    pub async fn published(&self) {
        let right = || async { equal(self.value(MASTER).await.unwrap_or_default(), "172.17.0.4") };
        eventually("the primary is published", right).await;
    }

    /// Waits for a look that began after this call and ended as `wanted` says.
    pub async fn outcome(&mut self, what: &str, wanted: impl Fn(&Outcome) -> bool) {
        for _ in 0..2 {
            ends("a look", self.latest.changed()).await.expect("the publisher runs");
        }
        let found = self.latest.wait_for(|latest| wanted(&latest.outcome));
        if tokio::time::timeout(hang_limit(), found).await.is_err() {
            panic!("waited in vain for: {what}\nlast seen: {:?}", self.latest.borrow().outcome);
        }
    }
}
