//! Disks, and whatever else runs out.

use super::*;

#[tokio::test]
async fn a_file_system_that_is_nearly_full_refuses_on_the_primary_and_where_it_moves_to() {
    // 256 MB in the container that tests run in, and a cluster needs some of that.
    let server = start_postgres_with(directory_in(Path::new("/dev/shm")), &[]).await;
    let words = "MB are free at /dev/shm/";
    // The terms name pg02.
    for node in ["pg01", "pg02"] {
        let checks = checks(node, &server, scene(HEALTHY, &[]));
        finds(&checks, "disk-space", Refuse, words).await;
    }
    let elsewhere = checks("pg03", &server, scene(HEALTHY, &[]));
    finds(&elsewhere, "disk-space", Warn, words).await;
}

#[tokio::test]
async fn a_full_disk_below_a_tablespace_is_found_too() {
    // As small as above, and without the rest of the cluster.
    let small = directory_in(Path::new("/dev/shm"));
    let server = start_postgres().await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    let place = small.path().display();
    let create = format!("CREATE TABLESPACE small LOCATION '{place}'");
    sql.batch_execute(&create).await.expect("made");
    let fill = "CREATE TABLE t TABLESPACE small AS SELECT generate_series(1, 100000) AS n";
    sql.batch_execute(fill).await.expect("made");
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    finds(&checks, "disk-space", Warn, &format!("MB are free at {place} on pg01")).await;
}

#[tokio::test]
async fn what_runs_out_soon_is_no_longer_healthy() {
    let settings = ["max_connections=10", "superuser_reserved_connections=3"];
    let server = start_postgres_with(directory(), &settings).await;
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    let verdict = async || component(&checks, "resources").await.expect("named");
    assert_eq!(verdict().await.verdict, Verdict::Healthy);
    let mut clients = Vec::new();
    for _ in 0..6 {
        clients.push(connect(server.port, "postgres").await.expect("connected"));
    }
    let found = verdict().await;
    assert_eq!(found.verdict, Verdict::Degraded, "{found:?}");
    assert!(found.message.says("of 7 connections are in use on pg01"), "{found:?}");
    finds(&checks, "resources", Warn, "raise max_connections").await;
}
