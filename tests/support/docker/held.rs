//! A planned failover that stands still where a step begins, so that something can be done to the cluster in the middle
//! of it.

use pgcm_testing::eventually_within;
use serde_json::Value;

use super::{
    cluster::{Cluster, RECOVERY},
    state::patient_checks,
};

/// Begins a failover on app01 and lets it stand still where `STEP` begins.
const BEGIN: &str = "cd /tmp && rm -f interrupted.*
    { cat /etc/pgsql-cluster-manager/config.toml; printf '[log]\\nlevel = \"debug\"\\nformat = \"json\"\\n'; } \
        > interrupted.toml
    setsid bash -c 'pgcm --config-file /tmp/interrupted.toml failover CHECKS --output json --pause-expiry EXPIRY \
        > interrupted.out 2> interrupted.log & echo $! > interrupted.pid; wait $!; \
        echo $? > interrupted.status' < /dev/null > /dev/null 2>&1 &
    until grep -q '\"step\":\"STEP\",\"event\":\"failover.step.begin\"' interrupted.log 2> /dev/null; do
        [ ! -e interrupted.status ] || exit 9
    done
    kill -STOP $(cat interrupted.pid)";
/// Says how it has ended, if it has.
const END: &str = "cd /tmp && [ -s interrupted.status ] && cat interrupted.status interrupted.out";

pub(crate) struct HeldFailover<'a> {
    cluster: &'a Cluster,
}

impl<'a> HeldFailover<'a> {
    /// Begins a failover whose pause expires after `expiry`, and holds it where `step` begins.
    ///
    /// # Errors
    /// It ended before that: its exit code, and what it printed.
    pub(crate) async fn at(
        cluster: &'a Cluster,
        step: &str,
        expiry: &str,
    ) -> Result<Self, (i32, String)> {
        let begin = BEGIN
            .replace("STEP", step)
            .replace("EXPIRY", expiry)
            .replace("CHECKS", &patient_checks());
        let begun = cluster.try_shell("app01", &begin).await;
        let failover = Self { cluster };
        if begun.status == 0 { Ok(failover) } else { Err(failover.ends().await) }
    }

    /// Sends it a signal, if it is still there: `CONT` lets it go on.
    pub(crate) async fn signal(&self, signal: &str) {
        let kill = format!("kill -{signal} $(cat /tmp/interrupted.pid) 2> /dev/null || true");
        self.cluster.shell("app01", &kill).await;
    }

    /// Waits for its end: its exit code, and what it printed.
    pub(crate) async fn ends(&self) -> (i32, String) {
        let said = eventually_within(RECOVERY, "the failover ends", || async {
            let said = self.cluster.try_shell("app01", END).await;
            if said.status == 0 { Ok(said.stdout) } else { Err(self.step().await) }
        });
        let said = said.await;
        let (status, printed) = said.split_once('\n').unwrap();
        (status.parse().unwrap(), printed.to_owned())
    }

    /// The last step that it has begun. It may have passed a short step before it stood still.
    pub(crate) async fn step(&self) -> String {
        let log = self.cluster.exec("app01", &["cat", "/tmp/interrupted.log"]).await.done();
        let mut lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let begun = lines.rfind(|line| line["event"] == "failover.step.begin").unwrap();
        begun["step"].as_str().unwrap().to_owned()
    }
}
