//! Clients of `app_ro`, which only read.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use pgcm_testing::{equal, eventually, goal, ledger};
use tokio::{sync::watch, task::JoinHandle};
use tokio_postgres::SimpleQueryMessage;

use crate::{
    CLIENTS,
    docker::{
        cluster::{Cluster, others},
        load::{Load, connect_to_database},
    },
    obstacles::{returns, sql},
};

/// The default of `postgres.max-reader-lag`.
const MAX_LAG: Duration = Duration::from_secs(10);
const POOLER: u16 = 6432;

/// Takes a moment, so that the readers need several connections, and PgBouncer uses all standbys.
const READ: &str = "SELECT number, host(inet_server_addr()), pg_sleep(0.05) FROM beat";

const REPLAY: &str = "runuser -u postgres -- psql -Xc 'select pg_wal_replay_resume()'";

/// What the readers saw.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    /// When the table `beat` got its number 1, 2 and so on.
    commits: Vec<Instant>,
    reads: usize,
    pub(crate) errors: Vec<String>,
    pub(crate) longest_wait: Duration,
    /// The greatest age of a commit that was missing in an answer.
    longest_lag: Duration,
    /// The addresses of the servers that have answered since this was emptied.
    servers: BTreeSet<String>,
}

pub(crate) struct Readers {
    seen: Arc<Mutex<Seen>>,
    stop: watch::Sender<bool>,
    clients: Vec<JoinHandle<()>>,
}

impl Readers {
    /// Starts clients that read as fast as they can, and one that commits a new number ten times a second.
    pub(crate) async fn start(cluster: &Cluster) -> Self {
        let address = cluster.address("app01").await;
        eventually("there is a pool for readers", || {
            connect_to_database(&address, POOLER, "app_ro")
        })
        .await;
        let (seen, (stop, stopped)) = (Arc::<Mutex<Seen>>::default(), watch::channel(false));
        let mut clients = vec![tokio::spawn(beat(address.clone(), seen.clone(), stopped.clone()))];
        for _ in 0..CLIENTS {
            clients.push(tokio::spawn(read(address.clone(), seen.clone(), stopped.clone())));
        }
        Self { seen, stop, clients }
    }

    /// Waits until these machines serve the readers, and no others.
    pub(crate) async fn use_only(&self, cluster: &Cluster, machines: &[&str]) {
        let mut expected = BTreeSet::new();
        for machine in machines {
            expected.insert(cluster.address(machine).await);
        }
        eventually(&format!("only {machines:?} serve readers, at {expected:?}"), || async {
            self.seen.lock().unwrap().servers.clear();
            tokio::time::sleep(Duration::from_secs(1)).await;
            equal(self.seen.lock().unwrap().servers.clone(), expected.clone())
        })
        .await;
    }

    pub(crate) async fn stop(self) -> Seen {
        self.stop.send(true).unwrap();
        for client in self.clients {
            client.await.unwrap();
        }
        std::mem::take(&mut *self.seen.lock().unwrap())
    }
}

async fn beat(address: String, seen: Arc<Mutex<Seen>>, stopped: watch::Receiver<bool>) {
    let client = connect_to_database(&address, POOLER, "app").await.unwrap();
    while !*stopped.borrow() {
        let number = seen.lock().unwrap().commits.len() + 1;
        let committed = client.simple_query(&format!("UPDATE beat SET number = {number}")).await;
        match committed {
            Ok(_) => seen.lock().unwrap().commits.push(Instant::now()),
            Err(error) => seen.lock().unwrap().errors.push(format!("beat: {error:?}")),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn read(address: String, seen: Arc<Mutex<Seen>>, stopped: watch::Receiver<bool>) {
    let client = connect_to_database(&address, POOLER, "app_ro").await.unwrap();
    while !*stopped.borrow() {
        let begun = Instant::now();
        let answer = client.simple_query(READ).await;
        let waited = begun.elapsed();
        {
            let mut seen = seen.lock().unwrap();
            seen.longest_wait = seen.longest_wait.max(waited);
            match answer {
                Ok(rows) => seen.note(begun, &rows),
                Err(error) => seen.errors.push(format!("read: {error:?}")),
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

impl Seen {
    fn note(&mut self, begun: Instant, rows: &[SimpleQueryMessage]) {
        let row = ledger::rows(rows).next().unwrap();
        let (number, server) = (row.get(0).unwrap(), row.get(1).unwrap());
        // The first commit after the one that was read.
        if let Some(missed) = self.commits.get(number.parse::<usize>().unwrap()) {
            let lag = begun.saturating_duration_since(*missed);
            self.longest_lag = self.longest_lag.max(lag);
        }
        self.servers.insert(server.to_owned());
        self.reads += 1;
    }
}

/// Creates the table, and waits until all nodes have it. The plain cluster also gets the pool for readers, because the
/// manual has only `app`.
pub(crate) async fn prepare(cluster: &Cluster, primary: &str) {
    let shipped = include_str!("../../config/pgbouncer.ini.template");
    let pool = shipped.lines().find(|line| line.starts_with("app_ro")).unwrap();
    let template = "/etc/pgbouncer/pgbouncer.ini.template";
    let define = format!("grep -q ^app_ro {template} || sed -i \"/^app = /a {pool}\" {template}");
    cluster.shell("app01", &define).await;
    let app = connect_to_database(&cluster.address("app01").await, POOLER, "app").await.unwrap();
    let table = "DROP TABLE IF EXISTS beat; CREATE TABLE beat AS SELECT 0 AS number";
    app.simple_query(table).await.unwrap();
    let written = sql(cluster, primary, "select pg_current_wal_lsn()").await;
    let has_it = format!("select pg_last_wal_replay_lsn() >= '{written}'");
    for standby in others(primary) {
        returns(cluster, standby, &has_it, "t").await;
    }
}

#[tokio::test]
async fn readers_get_no_old_data_and_wait_like_writers_when_the_primary_moves() {
    let cluster = Cluster::whole().await;
    let old = cluster.primary().await;
    prepare(&cluster, old).await;
    let load = Load::start(&cluster, CLIENTS).await;
    let readers = Readers::start(&cluster).await;
    readers.use_only(&cluster, &others(old)).await;

    let target = cluster.next_primary().await;
    let late = others(old).into_iter().find(|node| *node != target).unwrap();
    let stuck = cluster.afterwards(late, REPLAY);
    sql(&cluster, late, "select pg_wal_replay_pause()").await;
    readers.use_only(&cluster, &[&target]).await;
    drop(stuck);
    readers.use_only(&cluster, &others(old)).await;

    cluster.fails_over(&[]).await;
    readers.use_only(&cluster, &others(cluster.primary().await)).await;
    let (written, read) = (load.stop().await, readers.stop().await);
    println!(
        "writers: {written}; readers: {} reads, {} errors, longest wait {:?}, data up to {:?} old",
        read.reads,
        read.errors.len(),
        read.longest_wait,
        read.longest_lag
    );
    assert_ne!(cluster.primary().await, old);
    assert!(written.errors.is_empty(), "{:?}", written.errors);
    assert!(read.errors.is_empty(), "{:?}", read.errors);
    goal("age of the data that readers get while a standby is stuck", read.longest_lag, MAX_LAG);
    assert_eq!(written.lost(&cluster).await, 0, "{written}");
    cluster.becomes_whole().await;
}
