//! A server whose connections for replication are all in use.

use super::*;

/// EnterpriseDB/repmgr#371 and #494: after the switchover, the old primary could not follow the new one.
#[tokio::test]
async fn a_target_to_which_no_standby_can_connect_refuses() {
    let server = start_postgres_with(directory(), &["max_wal_senders=1"]).await;
    let on_target = checks("pg02", &server, scene(HEALTHY, &[]));
    let elsewhere = checks("pg03", &server, scene(HEALTHY, &[]));
    finds_no(&on_target, "resources").await;

    let dir = directory();
    let _receiver = start_receivewal(server.port, dir.path());
    let words = "all 1 connections for replication are in use on pg0";
    finds(&on_target, "resources", Refuse, words).await;
    finds(&elsewhere, "resources", Warn, words).await;
}
