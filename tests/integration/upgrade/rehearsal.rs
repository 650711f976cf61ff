//! What only a trial of the conversion shows.

use std::{fs, os::unix::fs::PermissionsExt};

use pgcm_testing::{Says, equal, eventually};

use super::world::World;

#[tokio::test(flavor = "multi_thread")]
async fn a_view_that_the_new_version_cannot_create_is_refused_before_anything_has_changed() {
    let mut world = World::old().await;
    world.rehearses = true;
    // Postgres 14 has removed the first, 17 the second, and 18 the third.
    let source = match world.old.version {
        ..14 => "numeric_fac(1)",
        14..17 => "checkpoints_timed FROM pg_stat_bgwriter",
        17 => "wal_write FROM pg_stat_wal",
        version => panic!("name something here that a version after {version} has removed"),
    };
    world.old.sql("app", &format!("CREATE VIEW counts AS SELECT {source}")).await;
    // As a command that was killed leaves it.
    fs::create_dir(world.dir.path().join(".pgcm-rehearsal-0")).unwrap();
    let said = world.refused(&["prepare"]).await;
    assert!(
        said.says("VIEW \"public.counts\" in database \"app\"") && said.says("[upgrade-rehearsal]"),
        "{said}"
    );
    assert!(world.upgrade(&["status"]).await.1.says("no upgrade has begun"));
    world.is_clean().await;

    world.old.sql("app", "DROP VIEW counts; CREATE EXTENSION hstore VERSION '1.4'; CREATE TABLE tagged (tags hstore)").await;
    let allow =
        |mode| fs::set_permissions(world.dir.path(), fs::Permissions::from_mode(mode)).unwrap();
    allow(0o500);
    assert!(world.refused(&["check"]).await.says("may not create anything in"));
    allow(0o700);
    assert!(!world.done(&["prepare"]).await.contains("not checked"));
    let left = fs::read_dir(world.dir.path()).unwrap().map(|it| it.unwrap().file_name());
    assert_eq!(Vec::from_iter(left), ["new"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn check_reads_no_more_in_one_database_when_there_are_more_of_them() {
    let world = World::old().await;
    let scans = async || {
        let others =
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pgcm upgrade'";
        eventually("its sessions have reported", async || {
            equal(world.old.sql("postgres", others).await, "0")
        })
        .await;
        let read =
            "SELECT seq_scan + idx_scan FROM pg_stat_sys_tables WHERE relname = 'pg_collation'";
        world.old.sql("template1", read).await.parse::<u64>().unwrap()
    };
    let cost = async || {
        let before = scans().await;
        // It lacks workers for so many, but has looked at all of them by then.
        world.upgrade(&["check"]).await;
        scans().await - before
    };
    let few = cost().await;
    for number in 0..8 {
        world.old.sql("postgres", &format!("CREATE DATABASE more_{number}")).await;
    }
    assert!((1..few + 8).contains(&cost().await));
}
