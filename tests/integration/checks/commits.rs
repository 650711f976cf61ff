//! What watching costs a primary, and whether its commits can end.

use pgcm_postgres::observer::LocalPostgres;

use super::*;
use crate::support::postgres::value;

#[tokio::test]
async fn watching_a_primary_uses_no_transaction_id() {
    let server = start_postgres_with(directory(), &["autovacuum=off"]).await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    let next = async || value(&sql, "SELECT pg_snapshot_xmax(pg_current_snapshot())").await;
    let before = next().await;
    assert!(Postgres::new(server.options()).facts().await.expect("an answer").writable);
    let (checks, terms) = (checks("pg01", &server, scene(HEALTHY, &[])), terms("pg02"));
    tokio::join!(checks.health(), checks.findings(&terms), checks.inventory(&terms));
    assert_eq!(next().await, before);
}

#[tokio::test]
async fn a_primary_whose_commits_wait_for_a_missing_standby_is_not_healthy() {
    let primary = start_postgres().await;
    let _standby = start_standby(&primary, "pg02").await;
    let sql = connect(primary.port, "postgres").await.expect("connected");
    let checks = checks("pg01", &primary, scene(HEALTHY, &[]));
    let becomes = async |names: &str, verdict: Verdict| {
        reconfigure(&sql, &[&format!("synchronous_standby_names = '{names}'")]).await;
        eventually(names, async || {
            let found = component(&checks, "postgres").await.expect("a component");
            if found.verdict == verdict { Ok(()) } else { Err(found) }
        })
        .await;
    };
    becomes("pg03", Verdict::Degraded).await;
    becomes("pg02", Verdict::Healthy).await;
    becomes("FIRST 2 (pg02, pg03)", Verdict::Degraded).await;
    let client = connect(primary.port, "postgres").await.expect("connected");
    let commit = tokio::spawn(async move { client.batch_execute("CREATE TABLE t ()").await });
    becomes("2(pg02, pg03)", Verdict::Failed).await;
    assert!(!commit.is_finished());
    becomes("ANY 1 (pg02, pg03)", Verdict::Healthy).await;
    commit.await.expect("no panic").expect("committed");
}
