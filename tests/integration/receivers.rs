//! Receivers of WAL that are not nodes of the cluster do not delay the shutdown of the primary.

use crate::support;

use std::sync::Arc;

use pgcm::agent::mover::Mover;
use pgcm_postgres::observer::Postgres;
use pgcm_system::log::discard;
use pgcm_testing::{equal, hang_limit};
use support::{
    etcd::no_etcd,
    eventually,
    postgres::{connect, reconfigure, start_client, start_postgres_with, start_standby, value},
    process::directory,
    stage::{healthy_primary, manager},
};

#[tokio::test]
async fn a_move_disconnects_a_change_feed_and_an_archive_but_no_standby() {
    let primary = start_postgres_with(directory(), &["wal_level=logical"]).await;
    let _standby = start_standby(&primary, "pg02").await;
    let sql = connect(primary.port, "postgres").await.expect("connected");
    let slot = "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')";
    sql.batch_execute(slot).await.expect("made");
    reconfigure(&sql, &["synchronous_standby_names = pg02"]).await;
    let dir = directory();
    let into = dir.path().to_str().expect("UTF-8");
    let start = |program: &str, own: &[&str]| {
        start_client(program, primary.port, own, &dir.path().join(format!("{program}.log")))
    };
    let feed = ["-d", "postgres", "-S", "feed", "--start", "-f", "-", "-F", "60", "-s", "60", "-n"];
    let first = (start("pg_recvlogical", &feed), start("pg_receivewal", &["-D", into, "-n"]));
    let streaming = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
    eventually("all stream", async || equal(value(&sql, streaming).await, "3".to_owned())).await;
    let standby = "SELECT pid FROM pg_stat_replication WHERE sync_state = 'sync'";
    let before = value(&sql, standby).await;

    let scene = healthy_primary();
    let postgres = Arc::new(Postgres::new(primary.options()));
    let mover = Mover::new(
        "pg01".to_owned(),
        manager("pg01", scene.clone()),
        postgres,
        no_etcd(),
        discard(),
    );
    let watch = async {
        eventually("the move is requested", async || scene.calls("--modify") == 1).await;
        let mut ended: Vec<_> =
            mover.take_ended_receivers().into_iter().map(|it| it.application).collect();
        ended.sort();
        assert_eq!(ended, ["pg_receivewal", "pg_recvlogical"]);
        first.0.ends();
        let again = start("pg_recvlogical", &feed);
        tokio::task::spawn_blocking(move || again.ends()).await.expect("it is disconnected again");
    };
    tokio::select! {
        moved = mover.migrate("a1", None, hang_limit(), hang_limit()) => panic!("{moved:?}"),
        () = watch => {}
    }
    assert_eq!(value(&sql, standby).await, before);
}
