//! Planned failovers on clusters that resemble production. `docker/production` prepares each row, and runs these.
//!
//! Of what they print, that script shows the lines that begin with `> `.

mod pgbench;
mod profile;
mod table;

use std::{
    env,
    fs::{self, OpenOptions},
    io::Write,
    time::{Duration, Instant},
};

use pgcm_system::clock;
use pgcm_testing::commits::recovery_ms;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::sleep;

use crate::{
    docker::{cluster::Cluster, load::Load},
    measure::millis,
};

/// The clients work this long before the failover, and after it.
const AROUND: Duration = Duration::from_secs(2);

/// One failover, as its clients saw it and as pgcm has reported it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Run {
    /// `new`, or `old` for the version that it is compared with.
    build: String,
    longest_wait_ms: f64,
    /// From the beginning of that wait until the throughput was back at 90 %. `None` if it never was.
    recovery_ms: Option<f64>,
    errors: Vec<String>,
    lost: usize,
    reported_ms: Option<f64>,
    predicted_ms: Option<f64>,
    /// Pages that the new primary did not have in its buffers, in its first ten seconds.
    misses: Option<f64>,
    profile: profile::Profile,
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| panic!("{name} is not set; run docker/production"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a cluster; `docker/production` runs it"]
async fn one_failover() {
    let cluster = Cluster::whole().await;
    let (databases, pace) = (variable("DATABASES"), variable("PACE_MS").parse().unwrap());
    let databases = Vec::from_iter(databases.split_whitespace());
    let (clients, pace) = (variable("CLIENTS").parse().unwrap(), Duration::from_millis(pace));
    let load = Load::start_in(&cluster, &databases, clients, pace).await;
    let pgbench = pgbench::Pgbench::start(&cluster, &variable("PGBENCH")).await;
    load.every_client_commits().await;
    let plan = failover(&cluster, &["--dry-run"]).await.0;
    let (zero, zero_ms) = (Instant::now(), clock::unix_ms() as f64);
    sleep(AROUND).await;
    let target = plan["plan"]["to"].as_str().unwrap();
    let ((report, log), misses) =
        tokio::join!(failover(&cluster, &[]), pgbench.misses_after_promotion(target));
    sleep(AROUND).await;
    let (seen, beside) = tokio::join!(load.stop(), pgbench.stop());
    let after_zero = seen.commits().into_iter().filter_map(|at| at.checked_duration_since(zero));
    let mut commits = Vec::from_iter(after_zero.map(|it| zero_ms + millis(it)));
    commits.extend(beside.commits.iter().filter(|at| **at >= zero_ms));
    commits.sort_by(f64::total_cmp);
    let ended_ms = seen.longest_wait_ended_ms as f64;
    let profile = profile::Profile::of(&cluster, &report, &log, ended_ms).await;
    let run = Run {
        build: variable("BUILD"),
        longest_wait_ms: millis(seen.longest_wait),
        recovery_ms: recovery_ms(&commits, zero_ms..zero_ms + millis(AROUND), profile.began_ms),
        lost: seen.lost(&cluster).await + beside.lost,
        errors: [seen.errors, beside.errors].concat(),
        reported_ms: report["clients_waited_ms"].as_f64().or(report["clients_held_ms"].as_f64()),
        predicted_ms: plan["plan"]["prediction"]["wait_ms"].as_f64(),
        misses,
        profile,
    };
    println!("> {}: {run}", variable("ROW"));
    let file = OpenOptions::new().create(true).append(true).open(variable("RESULTS"));
    writeln!(file.unwrap(), "{}", serde_json::to_string(&run).unwrap()).unwrap();
}

/// The report of `pgcm failover` with these `options`, and all that it has printed.
async fn failover(cluster: &Cluster, options: &[&str]) -> (Value, String) {
    let command = [&["pgcm", "failover", "--output", "json"], options].concat();
    let ended = cluster.exec("app01", &command).await;
    let log = ended.text();
    (serde_json::from_str(&ended.done()).unwrap(), log)
}

#[test]
#[ignore = "needs results; `docker/production` runs it"]
fn all_rows_beside_their_goals() {
    let read = |row: &'static str| {
        let text = fs::read_to_string(format!("{}/{row}.json", variable("RESULTS"))).ok()?;
        let runs = text.lines().map(|line| serde_json::from_str::<Run>(line).unwrap());
        Some((row, Vec::from_iter(runs)))
    };
    let rows = Vec::from_iter(table::ROWS.into_iter().filter_map(read));
    table::lines(&rows).iter().for_each(|line| println!("> {line}"));
    let mut new = rows.iter().flat_map(|(_, runs)| runs).filter(|it| it.build == "new");
    assert!(new.all(|it| it.errors.is_empty() && it.lost == 0), "errors or lost commits");
}
