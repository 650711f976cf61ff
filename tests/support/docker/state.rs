//! Asks the cluster for its state, and waits for another one.

use std::time::{Duration, Instant};

use pgcm_testing::{equal, eventually, eventually_within, hang_limit};
use serde_json::Value;

use super::{
    cluster::{Cluster, MACHINES, NODES, RECOVERY, has_consul, has_patroni},
    pods::{self, has_pods},
};

/// The exit code of a failover that a check has refused.
pub(crate) const REFUSED: i32 = 4;
/// Finds Pacemaker's controller. The kernel keeps fifteen characters of pacemaker-controld.
const CONTROLLER: [&str; 3] = ["pgrep", "-x", "pacemaker-contr"];

impl Cluster {
    /// The value of `/postgres/master`, read on a node whose etcd answers.
    pub(crate) async fn published_primary(&self) -> String {
        eventually("etcd tells who is the primary", || async {
            let mut answers = Vec::new();
            for node in NODES {
                let command = match has_consul() || has_pods() {
                    true => ["pgcm", "store", "get", "/master"],
                    false => ["etcdctl", "get", "--print-value-only", "/postgres/master"],
                };
                let answer = self.exec(node, &command).await;
                if answer.status == 0 && !answer.stdout.trim().is_empty() {
                    return Ok(answer.stdout.trim().to_owned());
                }
                answers.push(answer);
            }
            Err(answers)
        })
        .await
    }

    /// The node that is published as the primary.
    pub(crate) async fn primary(&self) -> &'static str {
        self.node_at(&self.published_primary().await).await
    }

    pub(crate) async fn status(&self) -> Value {
        eventually("`pgcm status` answers", || self.status_if_any()).await
    }

    /// The last 100 entries of `pgcm history`.
    pub(crate) async fn history(&self) -> Vec<Value> {
        eventually_within(RECOVERY, "`pgcm history` answers", || async {
            let command = ["pgcm", "history", "--last", "100", "--output", "json"];
            let said = self.exec("app01", &command).await;
            serde_json::from_str(&said.stdout).map_err(|_| said)
        })
        .await
    }

    /// A standby that a planned failover can move the primary to. After a restart there is none for a moment.
    pub(crate) async fn next_primary(&self) -> String {
        eventually("a standby may take over", || async {
            let status = self.status().await;
            let standbys = standbys(&status);
            // With `rep_mode=quorum` and `rep_mode=async` either will do.
            let asynchronous =
                status["cluster"]["asynchronous"].as_array().cloned().unwrap_or_default();
            let may = |standby: &&Value| {
                ["sync", "quorum"].iter().any(|s| standby["sync_state"] == *s)
                    || asynchronous.contains(&standby["name"])
            };
            let found = standbys.iter().find(may).ok_or_else(|| status["cluster"].to_string());
            found.map(|found| found["name"].as_str().unwrap().to_owned())
        })
        .await
    }

    /// Waits until the primary and both standbys are there and every agent is healthy.
    pub(crate) async fn becomes_whole(&self) {
        recovers("the cluster is whole", || self.missing()).await;
    }

    /// Waits until another node than `old` is the primary.
    pub(crate) async fn has_other_primary_than(&self, old: &str) {
        let has_moved = async || {
            let status = self.status_if_any().await.unwrap_or_default();
            status["cluster"]["primary"]["name"].as_str().is_some_and(|name| name != old)
        };
        eventually_within(RECOVERY, "another node is the primary", has_moved).await;
    }

    /// The node whose controller decides.
    pub(crate) async fn dc(&self) -> &'static str {
        eventually("a node knows a DC", || async {
            for node in NODES {
                let said = self.exec(node, &["crmadmin", "--dc_lookup", "--quiet"]).await;
                if let Some(dc) = NODES.into_iter().find(|dc| said.stdout.contains(dc)) {
                    return Some(dc);
                }
            }
            None
        })
        .await
    }

    /// Ends Pacemaker's controller on a node, and gives its PID. Where that node is not the DC, it is fenced for it.
    pub(crate) async fn kill_controller(&self, node: &str) -> String {
        let pid = self.exec(node, &CONTROLLER).await.done();
        self.exec(node, &["kill", "-KILL", pid.trim()]).await.done();
        pid
    }

    /// Waits until another controller than the one with that PID runs on `node`, and knows a DC.
    pub(crate) async fn replaces_controller(&self, node: &str, killed: &str) {
        recovers("another controller knows a DC", || async {
            let pid = self.exec(node, &CONTROLLER).await.stdout;
            let dc = self.exec(node, &["crmadmin", "--dc_lookup", "--quiet"]).await;
            let is_new = !pid.is_empty() && pid != killed;
            let knows = NODES.iter().any(|node| dc.stdout.contains(node));
            (!is_new || !knows).then(|| format!("PID {pid}, killed was {killed}; {dc}"))
        })
        .await;
    }

    /// Waits until nothing stands in the way of a planned failover any more.
    pub(crate) async fn may_fail_over(&self) {
        recovers("no check refuses a failover", || async {
            let dry =
                self.exec("app01", &["pgcm", "failover", "--dry-run", &patient_checks()]).await;
            (dry.status != 0).then(|| dry.to_string())
        })
        .await;
    }

    /// Runs a planned failover on app01 with these `options`, and returns its report.
    ///
    /// The checks refuse if a busy machine answers late. Nothing is touched then, so this tries again.
    ///
    /// # Panics
    /// If the failover has begun and then failed.
    pub(crate) async fn fails_over(&self, options: &[&str]) -> Value {
        self.fails_over_from("app01", options).await
    }

    /// The same with the `pgcm` of `machine`.
    pub(crate) async fn fails_over_from(&self, machine: &str, options: &[&str]) -> Value {
        let wait_limit = patient_checks();
        let command = [&["pgcm", "failover", "--output", "json", &wait_limit], options].concat();
        let moved = eventually_within(RECOVERY, "no check refuses a failover", || async {
            let moved = self.exec(machine, &command).await;
            if moved.status != REFUSED {
                return Ok(moved);
            }
            let report: Value = serde_json::from_str(&moved.stdout).unwrap();
            println!("tries again: {}", report["stopped"]["reason"]);
            Err(report["findings"].to_string())
        });
        let moved = moved.await;
        let report: Value = serde_json::from_str(&moved.stdout).unwrap_or_default();
        // The report is long, and the summary of a failure shows only the first lines.
        assert_eq!(moved.status, 0, "{} {}\n{moved}", report["stopped"], report["leftovers"]);
        assert!(report.is_object(), "{moved}");
        report
    }

    /// What `pgcm status` says, or why it says nothing.
    pub(crate) async fn status_if_any(&self) -> Result<Value, String> {
        let said = self.exec("app01", &["pgcm", "status", "--output", "json"]).await.result()?;
        let said = pods::as_machines(said);
        serde_json::from_str(&said).map_err(|error| format!("{error}: {said}"))
    }

    /// What the cluster lacks to be whole.
    pub(crate) async fn missing(&self) -> Option<String> {
        let status = match self.status_if_any().await {
            Ok(status) => status,
            Err(why) => return Some(why),
        };
        let standbys = standbys(&status);
        let with = |wanted: &str| {
            let fits = |s: &&Value| s["sync_state"] == wanted && s["state"] == "streaming";
            standbys.iter().filter(fits).count()
        };
        let agents = status["agents"].as_array().map_or(0, Vec::len);
        let healthy = status["problems"].as_array().is_some_and(Vec::is_empty);
        let chosen = status["cluster"]["asynchronous"].as_array().map_or(0, Vec::len);
        let by_mode = (with("sync") == 1 && with("potential") == 1)
            || with("quorum") == 2
            || (with("async") == 2 && chosen == 2);
        let whole = by_mode
            && agents == NODES.len() + MACHINES.len()
            && healthy
            && status["failover"].is_null();
        (!whole).then(|| status.to_string())
    }

    /// Waits until the node at `address` streams from the primary.
    pub(crate) async fn streams_again(&self, address: &str) {
        recovers("the old primary streams", || async {
            let status = self.status().await;
            let back = |s: &Value| s["address"] == address && s["state"] == "streaming";
            (!standbys(&status).iter().any(back)).then(|| status.to_string())
        })
        .await;
    }

    pub(crate) async fn lock_is_free(&self) {
        recovers("the failover lock is free", || async {
            let status = self.status().await;
            (!status["failover"].is_null()).then(|| status["failover"].to_string())
        })
        .await;
    }

    pub(crate) async fn constraints_are_gone(&self) {
        recovers("no constraint is left", || async {
            let left = self.move_constraints().await;
            (left > 0).then(|| format!("{left} are left"))
        })
        .await;
    }

    /// Location constraints in the CIB that could pin the primary.
    pub(crate) async fn move_constraints(&self) -> usize {
        if has_patroni() {
            return 0;
        }
        let command = ["cibadmin", "--query", "--scope", "constraints"];
        let constraints = self.exec("pg01", &command).await.done();
        constraints.matches("id=\"pgcm-move").count() + constraints.matches("id=\"cli-").count()
    }

    /// Makes sure that every PgBouncer lets queries through.
    pub(crate) async fn nothing_paused(&self) {
        let query = "PGPASSWORD=app psql -h 127.0.0.1 -p 6432 -U app -Atc 'SELECT 1' app";
        for machine in MACHINES {
            // The query alone would wait for the expiry, and then succeed.
            assert!(!self.is_paused(machine).await, "{machine} is paused");
            assert_eq!(self.shell(machine, query).await.trim(), "1");
        }
    }

    /// Whether a PgBouncer process on `machine` is paused, or waits for transactions to end for that.
    pub(crate) async fn is_paused(&self, machine: &str) -> bool {
        self.paused_processes(machine).await > 0
    }

    /// How many PgBouncer processes on `machine` are paused. No release pauses the console's own database, and the
    /// words of the refusal tell the state.
    pub(crate) async fn paused_processes(&self, machine: &str) -> usize {
        let ask = "for socket in /run/*/.s.PGSQL.6432; do
            runuser -u postgres -- psql -h ${socket%/*} -p 6432 -U pgbouncer -c 'PAUSE pgbouncer' pgbouncer
        done";
        let said = self.try_shell(machine, ask).await.text();
        // PgBouncer 1.26 has the shorter words.
        let paused = said.replace("suspended/", "").matches("already paused").count();
        assert!(paused > 0 || said.contains("cannot pause admin"), "{machine}: {said}");
        paused
    }

    /// All keys with when they were written last, but for the view, which supervise writes again and again.
    pub(crate) async fn keys_but_the_view(&self) -> Vec<String> {
        let command = ["etcdctl", "get", "--prefix", "/postgres/", "--write-out=fields"];
        let fields = self.exec("pg01", &command).await.done();
        let wanted =
            |line: &&str| line.starts_with("\"Key\"") || line.starts_with("\"ModRevision\"");
        let lines: Vec<&str> = fields.lines().filter(wanted).collect();
        let keys = lines.chunks(2).map(|pair| pair.join(" "));
        keys.filter(|key| !key.contains("\"/postgres/cluster\"")).collect()
    }

    /// The log lines of pgcm's agents on `machine` with this `event`, from the time `since_ms` on.
    pub(crate) async fn logged(&self, machine: &str, event: &str, since_ms: u64) -> Vec<Value> {
        let since = format!("--since=@{}.{:03}", since_ms / 1000, since_ms % 1000);
        let read = ["journalctl", "-u", "pgcm-proxy", "-u", "pgcm-supervise", "-o", "cat", &since];
        let text = self.exec(machine, &read).await.done();
        let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        lines.filter(|line| line["event"] == event).collect()
    }

    /// Waits until [`Self::logged`] finds a line, and returns the first one.
    pub(crate) async fn first_logged(&self, machine: &str, event: &str, since_ms: u64) -> Value {
        let first = || async { self.logged(machine, event, since_ms).await.into_iter().next() };
        eventually(&format!("{machine} logs {event}"), first).await
    }

    /// Makes sure that pgcm has resumed the clients of every machine since `since_ms`, and that none has waited for
    /// the expiry.
    pub(crate) async fn resumed_without_expiry(&self, since_ms: u64) {
        for machine in MACHINES {
            self.first_logged(machine, "pause.end", since_ms).await;
            let expired = self.logged(machine, "pause.expire", since_ms).await;
            assert!(expired.is_empty(), "{machine}: {expired:?}");
        }
    }

    /// Waits until a failover has come to `step`.
    pub(crate) async fn fails_over_at(&self, step: &str) {
        eventually(&format!("a failover is at the step {step}"), || async {
            equal(self.status().await["failover"]["step"].clone(), step)
        })
        .await;
    }
}

/// The role of each node.
#[derive(Clone)]
pub(crate) struct Roles {
    pub(crate) primary: String,
    pub(crate) sync: String,
    pub(crate) other: String,
}

impl Roles {
    /// # Errors
    /// If `status` does not show a primary and two standbys.
    pub(crate) fn of(status: &Value) -> Result<Self, String> {
        let name = |value: &Value| value["name"].as_str().map(str::to_owned);
        let mut standbys = standbys(status);
        standbys.sort_by_key(|standby| standby["sync_state"] != "sync");
        let mut standbys = standbys.iter().filter_map(name);
        match (name(&status["cluster"]["primary"]), standbys.next(), standbys.next()) {
            (Some(primary), Some(sync), Some(other)) => Ok(Self { primary, sync, other }),
            _ => Err(format!("who is what? {status}")),
        }
    }
}

fn standbys(status: &Value) -> Vec<Value> {
    status["cluster"]["standbys"].as_array().cloned().unwrap_or_default()
}

/// The option that lets a failover wait for the checks of agents on a busy machine.
pub(crate) fn patient_checks() -> String {
    format!("--health-check-timeout={}s", hang_limit().as_secs() / 2)
}

/// Repeats `attempt` after each `pause`, until it succeeds or `limit` is over. Unlike [`eventually`], it returns the
/// last error.
pub(crate) async fn retry<T, E, F: Future<Output = Result<T, E>>>(
    limit: Duration,
    pause: Duration,
    attempt: impl Fn() -> F,
) -> Result<T, E> {
    let deadline = Instant::now() + limit;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(pause).await,
            result => return result,
        }
    }
}

/// Waits for the end of a recovery: until nothing is `missing`.
async fn recovers<F: Future<Output = Option<String>>>(what: &str, missing: impl Fn() -> F) {
    eventually_within(RECOVERY, what, || async { missing().await.map_or(Ok(()), Err) }).await;
}
