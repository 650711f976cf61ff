//! The spare slot, from which a new primary makes the slots of the upgrade again.

use std::path::Path;

use pgcm_postgres::{
    lsn::Lsn,
    upgrade::{
        slots,
        spare::{self, Spare},
    },
};
use pgcm_testing::Says;

use super::{
    server::{Server, versions},
    world::{DATABASES, World},
};
use crate::support::{eventually, process::Process};

/// A primary with a slot in each of two databases, and its standby.
async fn pair() -> (Server, Server) {
    let mut primary = Server::new(versions().1, None).await;
    primary.initdb();
    primary.configure("postgresql.auto.conf", "wal_level = logical\nfsync = off\n");
    primary.start().await;
    for number in [1, 2] {
        let database = format!("app{number}");
        primary.sql("postgres", &format!("CREATE DATABASE {database}")).await;
        primary.sql(&database, "CREATE TABLE t (n int); CREATE PUBLICATION p FOR ALL TABLES").await;
        slots::create(&primary.session(&database).await, &format!("upgrade_pgcm_7_{number}"), true)
            .await
            .unwrap();
    }
    let mut standby = Server::new(versions().1, Some(primary.copy())).await;
    let follow = format!(
        "primary_conninfo = 'host={} port={}'\n",
        primary.dir.path().display(),
        primary.wire.port
    );
    standby.configure("postgresql.auto.conf", &follow);
    standby.start().await;
    (primary, standby)
}

async fn has_spare(server: &Server) -> bool {
    server
        .sql("postgres", "SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ 'spare$'")
        .await
        == "1"
}

/// Clients use the new cluster, whose primary has a spare slot.
async fn switched() -> World {
    let mut world = World::old().await;
    world.prepare().await;
    world.done(&["verify"]).await;
    world.done(&["switch"]).await;
    eventually("the primary has a spare slot", async || has_spare(world.new()).await).await;
    world
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_standby_has_each_commit_that_a_subscriber_may_lack() {
    let ((mut primary, standby), slot) = (pair().await, Spare::of("7_"));
    let (above, below) = (primary.session("postgres").await, standby.session("postgres").await);
    let help = async {
        loop {
            spare::help_standbys(&above).await.unwrap();
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        made = slot.keep_on_standby(&below, Lsn(0)) => made.unwrap(),
        () = help => {}
    }
    assert!(!slot.exists(&below).await.unwrap(), "it is ahead of the subscribers");

    primary.sql("app1", "INSERT INTO t VALUES (1)").await;
    let safe = primary.sql("app1", "SELECT pg_current_wal_flush_lsn()").await;
    primary.sql("app1", "INSERT INTO t VALUES (2), (3)").await;
    primary.sql("app2", "INSERT INTO t VALUES (4)").await;
    eventually("the standby has all", async || standby.sql("app2", "TABLE t").await == "4").await;
    slot.keep_on_standby(&below, safe.parse().unwrap()).await.unwrap();
    primary.stop();
    standby.sql("postgres", "SELECT pg_promote()").await;
    for (number, expected) in [(1, "3"), (2, "2")] {
        let (database, name) = (format!("app{number}"), format!("upgrade_pgcm_7_{number}"));
        standby.sql(&database, "INSERT INTO t VALUES (5)").await;
        slot.restore(&standby.session(&database).await, &name).await.unwrap();
        let inserts = format!(
            "SELECT count(*) FROM pg_logical_slot_get_binary_changes('{name}', NULL, NULL, 'proto_version', '1', 'publication_names', 'p')
              WHERE get_byte(data, 0) = ascii('I')"
        );
        assert_eq!(standby.sql(&database, &inserts).await, expected, "{database}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn supervise_replaces_lost_slots_and_no_row_is_missing_or_double() {
    let world = switched().await;
    let (load, sql) = (world.load().await, world.new().session("postgres").await);
    load.goes_on(5).await;
    // As a failover does. The subscriber may be quicker than the first statement.
    let lose = "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots WHERE slot_name ~ '_1$';
                SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name ~ '_1$'";
    eventually("a slot is lost", async || sql.run(lose).await).await;
    load.goes_on(5).await;
    let is_back = async || {
        slots::list(&sql).await.unwrap().iter().filter(|it| it.has_subscriber).count()
            == DATABASES.len()
    };
    eventually("all subscribers are back", is_back).await;
    world.done(&["verify"]).await;
    world.done(&["abort", "--yes"]).await;
    world.is_clean().await;
    world.old.has_all(&load.stop().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_that_loses_a_commit_of_the_subscriber_breaks_the_upgrade() {
    let mut world = switched().await;
    // A base backup leaves out all slots.
    let behind = world.new().copy();
    let slots = std::fs::read_dir(world.new().data.join("pg_replslot")).unwrap().flatten();
    for slot in slots.filter(|it| spare::is_usable(it.file_name().to_str().unwrap())) {
        let [from, to] =
            [slot.path(), behind.join("pg_replslot")].map(|it| it.display().to_string());
        Process::start(
            Path::new("/bin/cp"),
            &["-a", &from, &to],
            &world.dir.path().join("cp"),
            true,
        )
        .finish("cp");
    }
    world.new().sql("app", "INSERT INTO ledger DEFAULT VALUES").await;
    eventually("the subscriber has it", async || {
        world.old.sql("app", "SELECT count(*) FROM ledger").await == "1"
    })
    .await;
    // Without a report of the subscriber, nothing is decided before the restart.
    world.agents[0] = None;
    let new = world.new.as_mut().unwrap();
    new.fail_over_to(&behind).await;
    new.stop();
    new.start().await;
    eventually("status names the wait", async || {
        world.upgrade(&["status"]).await.1.says("replication waits for supervise")
    })
    .await;
    world.start_agent(0).await;
    world.becomes("broken").await;
    assert!(
        world
            .refused(&["switch", "--back"])
            .await
            .says("has lost commits which the other cluster has")
    );
    eventually("the spare slot is gone", async || !has_spare(world.new()).await).await;
}
