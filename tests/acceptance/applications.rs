//! Planned failovers without flags, next to the applications that people have. `make applications` runs them.

pub(crate) mod programs;

use std::time::Duration;

use pgcm_testing::{Says, eventually, goal};

use crate::{
    CLIENTS,
    applications::programs::{Job, Program},
    docker::{cluster::Cluster, load::Load, sessions::Transaction, state::patient_checks},
    median,
    pools::{Changed, console},
    rounds,
};

const SECOND: Duration = Duration::from_secs(1);
/// Each ordinary client commits this often.
const PACE: Duration = Duration::from_millis(10);

/// Moves the primary several times. Ordinary clients get no error. Prints a row of the benchmark.
async fn moves(cluster: &Cluster, beside: &str, flags: &[&str]) {
    let (mut waits, mut durations, mut tries) = (Vec::new(), Vec::new(), 0);
    for round in 1..=rounds() {
        cluster.becomes_whole().await;
        let load = Load::start_paced(cluster, CLIENTS, PACE).await;
        load.every_client_commits().await;
        let report = cluster.fails_over(flags).await;
        load.flows().await;
        let seen = load.stop().await;
        println!(
            "{beside}, round {round}: {seen}; tries {}, held {}; {}",
            report["tries_ms"], report["clients_held_ms"], report["steps"]
        );
        assert_eq!(seen.errors, [""; 0], "{report}");
        assert_eq!(seen.lost(cluster).await, 0, "{seen}");
        cluster.nothing_paused().await;
        waits.push(seen.longest_wait);
        durations.push(Duration::from_millis(report["duration_ms"].as_u64().unwrap()));
        tries += report["tries_ms"].as_array().map_or(0, Vec::len);
    }
    let worst = *waits.iter().max().unwrap();
    let [wait, took] = [waits, durations].map(|all| median(all).as_secs_f64());
    println!(
        "row: | {beside} | {wait:.2} s ({:.2}) | {took:.0} s | {tries} |",
        worst.as_secs_f64()
    );
    goal(&format!("longest wait in {} failovers next to {beside}", rounds()), worst, SECOND);
}

/// app01 with another database, which has these `options`.
async fn with_database(name: &str, options: &str) -> Changed {
    let changed = Changed::start().await;
    let add = format!(
        "sed -i '/^app = /{{p; s/^app/{name}/; s/$/ {options}/}}' /etc/pgbouncer/pgbouncer.ini.template"
    );
    changed.cluster.shell("app01", &format!("{add}; systemctl restart pgcm-proxy")).await;
    let is_known = async || {
        console(&changed.cluster, "/var/run/postgresql", "SHOW DATABASES").await.contains(name)
    };
    eventually("PgBouncer has the database", is_known).await;
    changed
}

async fn beside_programs(beside: &str, commands: &[(&str, &str)]) {
    let (cluster, mut programs) = (Cluster::whole().await, Vec::new());
    for (command, mode) in commands {
        programs.push(Program::start(&cluster, command, mode).await);
    }
    moves(&cluster, beside, &[]).await;
    for program in programs {
        program.finish(&cluster).await;
    }
}

async fn beside_a_job(seconds: u32) {
    let cluster = Cluster::whole().await;
    let job = Job::start(&cluster, "app", seconds * SECOND, seconds * SECOND).await;
    moves(&cluster, &format!("a job with {seconds} s transactions"), &[]).await;
    job.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make applications` runs it"]
async fn nothing_else() {
    beside_programs("nothing else", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make applications` runs it"]
async fn a_job_of_4_s_in_the_same_pool() {
    beside_a_job(4).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make applications` runs it"]
async fn a_job_of_10_s_in_the_same_pool() {
    beside_a_job(10).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make applications` runs it"]
async fn two_overlapping_jobs_in_their_own_database() {
    let changed = with_database("batch", "").await;
    let cluster = &changed.cluster;
    // Each failover makes them begin together, so their lengths differ.
    let [one, other] = [(15, 30), (30, 27)]
        .map(|(first, length)| Job::start(cluster, "batch", first * SECOND, length * SECOND));
    let (one, other) = tokio::join!(one, other);
    moves(cluster, "two overlapping jobs of 30 s, own database", &[]).await;
    tokio::join!(one.finish(), other.finish());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make applications` runs it"]
async fn django_that_reads_from_a_standby_in_a_transaction() {
    beside_programs("Django with `app_ro`", &[("python3 python_drivers.py", "django")]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make applications` runs it"]
async fn jdbc_with_a_nested_connection() {
    beside_programs("JDBC with a nested connection", &[("java Jdbc.java", "jdbc")]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make applications` runs it"]
async fn rails_with_more_threads_than_connections() {
    beside_programs("Rails, 8 threads on a pool of 5", &[("ruby rails.rb", "rails")]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make applications` runs it"]
async fn other_drivers() {
    let python = "python3 python_drivers.py";
    beside_programs(
        "psycopg, asyncpg and node-pg",
        &[(python, "psycopg"), (python, "asyncpg"), ("node node.js", "node")],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make applications` runs it"]
async fn a_job_queue_in_a_session_pool() {
    let changed = with_database("queue", "pool_mode=session").await;
    let queue = Program::start(&changed.cluster, "python3 job_queue.py", "queue").await;
    moves(&changed.cluster, "a job queue in a session pool", &["--disconnect-sessions", "queue"])
        .await;
    queue.finish(&changed.cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make applications` runs it"]
async fn a_session_that_stays_idle_in_a_transaction() {
    let cluster = Cluster::whole().await;
    cluster.may_fail_over().await;
    let load = Load::start_paced(&cluster, CLIENTS, PACE).await;
    load.every_client_commits().await;
    for _ in 0..rounds() {
        let idle = Transaction::open(&cluster).await;
        let command =
            ["pgcm", "failover", "--drain-budget=300ms", "--drain-timeout=3s", &patient_checks()];
        let ended = cluster.exec("app01", &command).await;
        assert!(
            [4, 6].contains(&ended.status) && ended.text().contains(&format!("PID {} ", idle.pid)),
            "{ended}"
        );
        assert!(ended.text().says("idle in transaction"), "{ended}");
        idle.commit().await;
    }
    let seen = load.stop().await;
    assert_eq!(seen.errors, [""; 0]);
    println!(
        "row: | idle in transaction, budget 0.3 s | ({:.2}) | gives up | |",
        seen.longest_wait.as_secs_f64()
    );
    goal(
        "longest wait with a budget of 300 ms, if no try succeeds",
        seen.longest_wait,
        Duration::from_millis(300),
    );
}
