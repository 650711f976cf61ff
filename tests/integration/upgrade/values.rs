//! Values arrive unchanged, whatever output formats the applications have chosen.

use pgcm_testing::{equal, eventually};
use tokio_postgres::NoTls;

use super::world::World;
use crate::support::postgres::value;

const FORMATS: &str = "
    ALTER DATABASE app SET extra_float_digits = 0; ALTER DATABASE app SET DateStyle = 'SQL, DMY';
    ALTER DATABASE app SET TimeZone = 'Asia/Kolkata'; ALTER DATABASE app SET IntervalStyle = sql_standard;
    CREATE TABLE exact (id int PRIMARY KEY, r real, at timestamptz, span interval)";
const VALUES: &str =
    "1234567::real, '2030-01-02 12:00+00'::timestamptz, '-1 days -2 hours'::interval";

/// Only a subscriber before Postgres 15 depends on the options of its subscription. So this also logs in with them.
#[tokio::test(flavor = "multi_thread")]
async fn floats_dates_and_intervals_come_back_to_the_old_cluster_unchanged() {
    let mut world = World::old().await;
    world.old.sql("app", FORMATS).await;
    world.prepare().await;
    world.done(&["verify"]).await;
    world.done(&["switch"]).await;
    world.new().sql("app", &format!("INSERT INTO exact VALUES (1, {VALUES})")).await;
    let same = format!("SELECT (r, at, span) = ({VALUES}) FROM exact");
    eventually("the row arrives", async || equal(world.old.sql("app", &same).await.len(), 1)).await;
    assert_eq!(world.old.sql("app", &same).await, "t");

    let conninfo = "SELECT subconninfo FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE datname = 'app'";
    let conninfo = world.old.sql("app", conninfo).await;
    let (publisher, connection) = tokio_postgres::connect(&conninfo, NoTls).await.unwrap();
    tokio::spawn(connection);
    let sent = value(&publisher, "SELECT concat_ws('|', r, at, span) FROM exact").await;
    assert_eq!(sent, "1.234567e+06|2030-01-02 17:30:00+05:30|-1 days -02:00:00");
}

#[tokio::test(flavor = "multi_thread")]
async fn text_that_is_not_utf_8_is_compared() {
    let mut world = World::old().await;
    world.old.sql("postgres", "CREATE DATABASE legacy ENCODING SQL_ASCII TEMPLATE template0").await;
    world
        .old
        .sql(
            "legacy",
            r"CREATE TABLE words (word text PRIMARY KEY); INSERT INTO words VALUES (E'f\xfcr')",
        )
        .await;
    world.prepare().await;
    world.done(&["verify"]).await;
    world.new().sql("legacy", r"UPDATE words SET word = E'f\xf6r'").await;
    assert!(world.refused(&["verify"]).await.contains("public.words in legacy"));
}
