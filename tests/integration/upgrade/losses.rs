//! The ways in which logical replication loses rows without an error.

use pgcm_testing::{Says, equal, eventually};

use super::{server::Server, world::World};

const COUNT: &str = "SELECT count(*) FROM ledger";
const HUNDRED: &str =
    "INSERT INTO ledger SELECT nextval('ledger_id_seq') FROM generate_series(1, 100)";

async fn has_rows(server: &Server, count: &str) {
    eventually("the rows arrive", async || equal(server.sql("app", COUNT).await, count)).await;
}

/// Nothing stops a row that arrives twice in a table without a key.
#[tokio::test(flavor = "multi_thread")]
async fn a_commit_during_the_copy_or_the_conversion_arrives_exactly_once() {
    let mut world = World::old().await;
    world.old.sql("app", "CREATE TABLE log (n int); ALTER TABLE log REPLICA IDENTITY FULL").await;
    let client = world.old.connect("postgres", "app").await.unwrap();
    let stop = tokio_util::sync::CancellationToken::new();
    let stopped = stop.clone();
    let writer = tokio::spawn(async move {
        while !stopped.is_cancelled() {
            client
                .simple_query("INSERT INTO log VALUES (1); SELECT pg_sleep(0.002)")
                .await
                .unwrap();
        }
    });
    world.prepare().await;
    stop.cancel();
    writer.await.unwrap();
    // This one is the last, so all others have arrived before it.
    world.old.sql("app", HUNDRED).await;
    has_rows(world.new(), "100").await;
    let count = "SELECT count(*) FROM log";
    assert_eq!(world.new().sql("app", count).await, world.old.sql("app", count).await);
    world.done(&["verify"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_of_the_target_voids_the_comparison_and_the_next_one_finds_the_loss() {
    let mut world = World::old().await;
    world.prepare().await;
    world.done(&["verify"]).await;
    let behind = world.new().copy();
    world.old.sql("app", HUNDRED).await;
    has_rows(world.new(), "100").await;
    let position = world.old.sql("app", "SELECT pg_current_wal_lsn()").await;
    let confirmed =
        format!("SELECT bool_and(confirmed_flush_lsn >= '{position}') FROM pg_replication_slots");
    eventually("the target confirms them", async || world.old.sql("app", &confirmed).await == "t")
        .await;
    world.new.as_mut().unwrap().fail_over_to(&behind).await;
    world.old.sql("app", HUNDRED).await;
    has_rows(world.new(), "100").await;

    let is_published = async || {
        world.etcd.client().upgrade().await.unwrap().passive.filter(|it| it.primary.timeline == 2)
    };
    eventually("the new timeline is published", is_published).await;
    assert!(world.refused(&["switch"]).await.says("[upgrade-verified]"));
    let is_found = async || {
        world.upgrade(&["verify"]).await.1.contains("public.ledger in app (200 and 100 rows)")
    };
    eventually("the loss is found", is_found).await;
    world.becomes("broken").await;
    assert!(world.refused(&["switch", "--override", "upgrade-verified"]).await.says("broken"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_a_failover_of_the_source_has_lost_is_never_made_again() {
    let mut world = World::old().await;
    world.prepare().await;
    world.done(&["verify"]).await;
    let standby = world.old.copy();
    world.old.fail_over_to(&standby).await;
    let load = world.load().await;
    world.becomes("broken").await;
    world.supervise(0).metric_is("pgcm_upgrade_broken", |it| it > 0.0).await;
    for command in [&["prepare"][..], &["verify"], &["switch", "--override", "upgrade-verified"]] {
        assert!(world.refused(command).await.says("has lost the slot"));
    }
    assert_eq!(world.old.sql("app", "SELECT count(*) FROM pg_replication_slots").await, "0");
    load.goes_on(1).await;
    world.done(&["abort", "--yes"]).await;
    world.is_clean().await;
    world.old.has_all(&load.stop().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_table_is_refused_and_prevents_the_switch_if_somebody_insists() {
    let mut world = World::old().await;
    world.old.sql("app", "SET ROLE app; CREATE MATERIALIZED VIEW one AS SELECT 1 AS n; CREATE UNIQUE INDEX ON one (n)").await;
    world.done(&["prepare", "--override", "upgrade-views"]).await;
    world.start_new().await;
    world.done(&["prepare"]).await;
    world.done(&["verify"]).await;
    let app = world.old.connect("app", "app").await.unwrap();
    for ddl in [
        "CREATE TABLE late (n int PRIMARY KEY)",
        "SELECT 1 INTO late",
        "ALTER TABLE ledger ADD note text",
        "CREATE INDEX CONCURRENTLY ON ledger (id)",
        "DROP TABLE ledger",
        "GRANT SELECT ON ledger TO PUBLIC",
        "CREATE SCHEMA more",
    ] {
        let error = app.simple_query(ddl).await.expect_err(ddl);
        assert!(
            error.as_db_error().unwrap().message().says("during a major upgrade"),
            "{ddl}: {error:?}"
        );
    }
    for allowed in [
        "CREATE TEMP TABLE mine (id serial PRIMARY KEY); CREATE INDEX ON mine (id); DROP TABLE mine",
        "CREATE TABLE IF NOT EXISTS ledger ()",
        "TRUNCATE ledger",
        "REFRESH MATERIALIZED VIEW CONCURRENTLY one",
        "REINDEX INDEX CONCURRENTLY ledger_pkey",
    ] {
        app.simple_query(allowed).await.expect(allowed);
    }
    drop(app);
    for server in [&world.old, world.new()] {
        server.sql("app", "SET pgcm.allow_ddl = on; CREATE TABLE late (n int PRIMARY KEY)").await;
    }
    let said = world.refused(&["switch", "--override", "upgrade-verified"]).await;
    assert!(said.says("are not replicated: public.late"), "{said}");
}

/// `PGCM_ROWS` sets how many rows there are.
#[tokio::test(flavor = "multi_thread")]
async fn verify_finds_one_changed_row_while_clients_write() {
    let rows = std::env::var("PGCM_ROWS").unwrap_or_else(|_| "100000".to_owned());
    let mut world = World::old().await;
    let fill = format!(
        "CREATE TABLE many AS SELECT n, n AS m FROM generate_series(1, {rows}) n; ALTER TABLE many REPLICA IDENTITY FULL"
    );
    world.old.sql("app", &fill).await;
    world.prepare().await;
    let load = world.load().await;
    world.done(&["verify"]).await;
    world.new().sql("app", "UPDATE many SET m = 0 WHERE n = 4711").await;
    let said = world.refused(&["verify", "--attempts", "20"]).await;
    assert!(said.says(&format!("rows: public.many in app ({rows} and {rows} rows) [")), "{said}");
    world.becomes("broken").await;
    assert_eq!(load.stop().await.errors, [""; 0]);
}
