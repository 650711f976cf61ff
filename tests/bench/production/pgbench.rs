//! A pgbench on app01 that works beside the measured clients.

use std::time::Duration;

use tokio::time::sleep;

use crate::docker::cluster::Cluster;

/// Long enough for its pages to be in the buffers of the primary.
const WARM_UP: Duration = Duration::from_secs(10);
const URL: &str = "postgresql://app:app@127.0.0.1:6432/app";

pub(super) struct Pgbench<'a> {
    cluster: &'a Cluster,
    /// Empty if it does not run.
    options: String,
}

/// What pgbench saw.
#[derive(Default)]
pub(super) struct Seen {
    /// When each transaction ended, in milliseconds since 1970.
    pub(super) commits: Vec<f64>,
    pub(super) errors: Vec<String>,
    pub(super) lost: usize,
}

impl<'a> Pgbench<'a> {
    /// Starts pgbench with these `options`, if there are any.
    pub(super) async fn start(cluster: &'a Cluster, options: &str) -> Self {
        if !options.is_empty() {
            let script = format!(
                "rm -rf /root/bench; mkdir /root/bench; cd /root/bench; psql -Xqc 'TRUNCATE pgbench_history' {URL}
                 ($(ls -v /usr/lib/postgresql/*/bin/pgbench | tail -n 1) --no-vacuum --time 600 --log {options} {URL} &
                  echo $! > pid; wait $!; echo $? > status) > out 2>&1 &"
            );
            cluster.shell("app01", &script).await;
            sleep(WARM_UP).await;
        }
        Self { cluster, options: options.to_owned() }
    }

    /// Whether it runs its own transaction, which adds a row to `pgbench_history`.
    fn writes(&self) -> bool {
        !self.options.contains("--file")
    }

    /// How many pages `node` reads into its buffers in the ten seconds after its promotion, if pgbench only reads.
    pub(super) async fn misses_after_promotion(&self, node: &str) -> Option<f64> {
        // Backends report their counts within a second.
        let script = "psql -XAtq app <<'SQL'
            DO $$ BEGIN WHILE pg_is_in_recovery() LOOP PERFORM pg_sleep(0.02); END LOOP; END $$;
            SELECT blks_read AS before FROM pg_stat_database WHERE datname = 'app' \\gset
            SELECT FROM pg_sleep(10.5) \\gset
            SELECT blks_read - :before FROM pg_stat_database WHERE datname = 'app';\nSQL";
        if self.writes() {
            return None;
        }
        let command = ["runuser", "-u", "postgres", "--", "bash", "-c", script];
        Some(self.cluster.exec(node, &command).await.done().trim().parse().unwrap())
    }

    pub(super) async fn stop(self) -> Seen {
        if self.options.is_empty() {
            return Seen::default();
        }
        let shell = async |script: &str| {
            self.cluster.shell("app01", &format!("cd /root/bench; {script}")).await
        };
        // After SIGALRM pgbench takes its time for over.
        let log = shell(
            "kill -ALRM $(cat pid); until [ -e status ]; do sleep 0.1; done; cat pgbench_log.*",
        );
        let ended = |line: &str| {
            let field = |index| line.split(' ').nth(index).unwrap().parse::<f64>().unwrap();
            field(4) * 1_000.0 + field(5) / 1_000.0
        };
        let commits = Vec::from_iter(log.await.lines().map(ended));
        let errors = shell("[ $(cat status) = 0 ] || grep -i error out").await;
        let stored =
            shell(&format!("psql -XAtc 'SELECT count(*) FROM pgbench_history' {URL}")).await;
        let written = if self.writes() { commits.len() } else { 0 };
        let lost = written.saturating_sub(stored.trim().parse().unwrap());
        Seen { commits, errors: errors.lines().map(str::to_owned).collect(), lost }
    }
}
