//! Applications that run next to a failover: the programs of `tests/applications`, and batch jobs.

use std::{collections::HashSet, time::Duration};

use pgcm_testing::{equal, eventually};
use tokio::task::JoinHandle;
use tokio_postgres::Client;

use crate::docker::{
    cluster::{Cluster, docker},
    load::connect_to_database,
};

async fn connect(cluster: &Cluster, database: &str) -> Client {
    connect_to_database(&cluster.address("app01").await, 6432, database).await.unwrap()
}

/// A program in a container of its own, until this is dropped.
pub(crate) struct Program {
    container: String,
}

impl Program {
    pub(super) async fn start(cluster: &Cluster, command: &str, mode: &str) -> Self {
        let create = "CREATE TABLE IF NOT EXISTS applied (id text PRIMARY KEY)";
        connect(cluster, "app").await.simple_query(create).await.unwrap();
        Self::launch(cluster, command, mode).await
    }

    /// Starts a program that has its table already, and waits for its first commits.
    pub(crate) async fn launch(cluster: &Cluster, command: &str, mode: &str) -> Self {
        let program = Self { container: cluster.container(mode) };
        docker(&["rm", "--force", &program.container]);
        let files =
            format!("--volume={}/tests/applications:/applications:ro", env!("CARGO_MANIFEST_DIR"));
        let network = format!("--network=container:{}", cluster.container("app01"));
        let mut args = vec![
            "run",
            "--detach",
            "--name",
            &program.container,
            &files,
            &network,
            "pgcm-applications",
        ];
        args.extend(command.split(' ').chain(["127.0.0.1", mode]));
        docker(&args).done();
        program.commits().await;
        program
    }

    /// Waits for new commits.
    pub(crate) async fn commits(&self) {
        let before = self.said("ok ").len();
        let commits = async || match self.said("ok ").len() >= before + 10 {
            true => Ok(()),
            false => Err((
                self.said("error ").into_iter().next(),
                docker(&["logs", "--tail", "20", &self.container]).text(),
            )),
        };
        eventually(&format!("{} commits", self.container), commits).await;
    }

    pub(crate) fn said(&self, prefix: &str) -> Vec<String> {
        let all = docker(&["logs", &self.container]).done();
        all.lines().filter_map(|line| line.strip_prefix(prefix)).map(str::to_owned).collect()
    }

    /// Checks that it got no error, and that each row of which it was told arrives.
    pub(super) async fn finish(self, cluster: &Cluster) {
        self.commits().await;
        assert_eq!(self.said("error "), [""; 0], "{}", self.container);
        let (told, client) = (self.said("ok "), connect(cluster, "app").await);
        let missing = async || {
            let rows = client.query_typed("SELECT id FROM applied", &[]).await.unwrap();
            let stored: HashSet<&str> = rows.iter().map(|row| row.get(0)).collect();
            equal(told.iter().filter(|id| !stored.contains(id.as_str())).count(), 0)
        };
        eventually("no row is missing", missing).await;
        println!("{}: {} rows", self.container, told.len());
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        docker(&["rm", "--force", &self.container]);
    }
}

/// A client that runs transactions of one length back to back, until this is dropped or it gets an error.
pub(super) struct Job(JoinHandle<tokio_postgres::Error>);

impl Job {
    /// The `first` transaction may have another length.
    pub(super) async fn start(
        cluster: &Cluster,
        database: &str,
        first: Duration,
        length: Duration,
    ) -> Self {
        let client = connect(cluster, database).await;
        Self(tokio::spawn(async move {
            let mut next = first;
            loop {
                let work = format!("SELECT txid_current(), pg_sleep({})", next.as_secs_f64());
                for statement in ["BEGIN", &work, "COMMIT"] {
                    if let Err(error) = client.simple_query(statement).await {
                        return error;
                    }
                }
                next = length;
            }
        }))
    }

    pub(super) async fn finish(mut self) {
        assert!(!self.0.is_finished(), "{:?}", (&mut self.0).await);
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.0.abort();
    }
}
