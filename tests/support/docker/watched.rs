//! A planned failover whose log is read while it runs, so that something can be done at an exact moment.

use std::{
    io::{BufRead, BufReader, Read},
    process::{Child, Command, Stdio},
};

use pgcm_testing::hang_limit;

use super::{
    cluster::{Cluster, RECOVERY},
    state::patient_checks,
};

/// Runs a failover on app01 that logs every step as JSON.
const FAIL_OVER: &str = "{ cat /etc/pgsql-cluster-manager/config.toml
        printf '[log]\\nlevel = \"debug\"\\nformat = \"json\"\\n'; } > /tmp/watched.toml
    exec timeout LIMIT pgcm --config-file /tmp/watched.toml failover CHECKS --target TARGET 2>&1";

pub(crate) struct WatchedFailover {
    child: Child,
    log: String,
}

impl WatchedFailover {
    /// Moves the primary to `target`. Returns within a few milliseconds after the last client was resumed.
    ///
    /// # Panics
    /// If the failover ends before that.
    #[expect(clippy::disallowed_methods, reason = "the tests drive Docker as a person would")]
    pub(crate) async fn resumed(cluster: &Cluster, target: &str) -> Self {
        let limit = (RECOVERY * hang_limit()).as_secs().to_string();
        let script = FAIL_OVER
            .replace("TARGET", target)
            .replace("LIMIT", &limit)
            .replace("CHECKS", &patient_checks());
        let mut docker = Command::new("docker");
        docker.args(["exec", &cluster.container("app01"), "bash", "-c", &script]);
        let watch = move || {
            let mut child = docker.stdout(Stdio::piped()).spawn().unwrap();
            let mut output = BufReader::new(child.stdout.take().unwrap());
            let mut log = String::new();
            while !log.contains("\"step\":\"unmigrate\",\"event\":\"failover.step.begin\"") {
                assert!(output.read_line(&mut log).unwrap() > 0, "it ended too early:\n{log}");
            }
            child.stdout = Some(output.into_inner());
            Self { child, log }
        };
        tokio::task::spawn_blocking(watch).await.unwrap()
    }

    /// Waits for the end, and returns everything that it printed.
    pub(crate) async fn ends(mut self) -> String {
        let wait = move || {
            let mut rest = Vec::new();
            self.child.stdout.take().unwrap().read_to_end(&mut rest).unwrap();
            self.child.wait().unwrap();
            self.log + &String::from_utf8_lossy(&rest)
        };
        tokio::task::spawn_blocking(wait).await.unwrap()
    }
}
