//! An upgrade that bc645161 has begun.

use pgcm::model::upgrade::{Cluster, Database, Upgrade};
use pgcm_testing::Says;

use super::world::{DATABASES, World};

/// It has neither a baseline nor a record of identities.
pub(super) const GUARD: &str = include_str!("../../compatibility/bc645161/upgrade-guard.sql");
const STORED: &str = include_str!("../../compatibility/bc645161/stored/etcd-upgrade-copying.json");

#[tokio::test(flavor = "multi_thread")]
async fn it_ends_by_the_rules_that_it_began_with() {
    let mut world = World::old().await;
    world
        .old
        .sql(
            "app",
            "CREATE TABLE doc (id int PRIMARY KEY, j json); CREATE VIEW docs AS SELECT id FROM doc",
        )
        .await;
    for database in DATABASES {
        world.old.sql(database, &format!("SET pgcm.allow_ddl = on; {GUARD}")).await;
    }
    let (etcd, sample) =
        (world.etcd.client(), serde_json::from_str::<serde_json::Value>(STORED).unwrap());
    let stored = etcd.upgrade().await.unwrap();
    let system_identifier = stored.active.as_ref().unwrap().system_identifier.clone();
    let begun = Upgrade {
        old: Cluster { version: world.old.version, system_identifier },
        databases: DATABASES
            .map(|name| Database { name: name.into(), connection_limit: -1 })
            .into(),
        start: None,
        ..serde_json::from_value(sample["/upgrade/state"].clone()).unwrap()
    };
    etcd.put_upgrade(&stored, &begun, true).await.unwrap();
    world.prepare().await;
    world.done(&["verify"]).await;
    let stored = etcd.upgrade().await.unwrap();
    let mut verified = stored.upgrade.clone().unwrap();
    verified.verified.as_mut().unwrap().schema = "0".repeat(64);
    etcd.put_upgrade(&stored, &verified, false).await.unwrap();
    world.old.alter_system("work_mem", "9MB").await;
    assert!(world.done(&["switch"]).await.says("work_mem is `9216`"));
    // An older supervise could not undo more than the limit of connections.
    let of_all = "SELECT count(*) FROM pg_db_role_setting WHERE setrole = 0";
    assert_eq!(world.old.sql("app", of_all).await, "0");
    world.done(&["finish", "--yes"]).await;
    world.is_clean().await;
}
