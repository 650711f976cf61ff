//! Replication that cannot go on, or must not.

use pgcm::model::upgrade::Side;
use pgcm_testing::{Says, equal, eventually};

use super::world::World;

const TABLES: &str = "
    CREATE TABLE batch (id int PRIMARY KEY); INSERT INTO batch VALUES (1);
    CREATE TABLE line (id int PRIMARY KEY, batch int REFERENCES batch) PARTITION BY RANGE (id);
    CREATE TABLE line_rest PARTITION OF line DEFAULT;
    CREATE TABLE log (n int, twice int GENERATED ALWAYS AS (2 * n) STORED, id serial PRIMARY KEY)";

impl World {
    async fn status_says(&self, words: &str) {
        eventually(words, async || self.upgrade(&["status"]).await.1.contains(words)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_the_table_and_the_error_and_repair_loses_no_row_of_busy_clients() {
    let mut world = World::old().await;
    world.old.sql("app", TABLES).await;
    world.prepare().await;
    assert!(world.done(&["repair"]).await.says("no table was copied"));
    world.new().sql("app", "INSERT INTO ledger SELECT generate_series(5, 50)").await;
    let load = world.load().await;
    let stuck = "stuck in database app at the table public.ledger: ";
    world.status_says(stuck).await;
    world.supervise(1).metric_is("pgcm_upgrade_stuck", |it| it == 1.0).await;
    for _ in 0..10 {
        let said = world.upgrade(&["status"]).await.1;
        assert!(
            said.says(stuck) && said.says("pgcm upgrade repair") && !said.contains("Key (id)"),
            "{said}"
        );
    }
    assert!(world.pgcm.run(&["status"]).1.says(stuck));
    assert!(world.refused(&["prepare"]).await.says("[upgrade-replication]"));
    // This one waits behind the first.
    world
        .old
        .sql(
            "app",
            "TRUNCATE batch, line; INSERT INTO batch VALUES (2); INSERT INTO line VALUES (1, 2)",
        )
        .await;
    let said = world.done(&["repair"]).await;
    assert!(
        said.says("public.ledger in app") && said.says("public.batch in app (1 rows)"),
        "{said}"
    );
    world.supervise(1).metric_is("pgcm_upgrade_stuck", |it| it == 0.0).await;

    world.old.sql("app", "INSERT INTO log VALUES (1)").await;
    let named = [
        "repair",
        "--database",
        "app",
        "--table",
        "ledger",
        "--table",
        "public.line",
        "--table",
        "log",
    ];
    assert!(world.done(&named).await.says("public.line_rest in app (1 rows)"));
    assert!(
        world
            .refused(&["repair", "--database", "app", "--table", "gone"])
            .await
            .says("no replicated table gone")
    );
    assert!(world.refused(&["switch"]).await.says("[upgrade-verified]"));
    world.done(&["verify"]).await;
    world.done(&["switch"]).await;
    load.goes_on(1).await;
    let written = load.stop().await;
    assert_eq!(written.errors, [""; 0]);
    world.new().has_all(&written).await;
}

/// As in Patroni's strict mode: first the standby is lost, and then any standby will do.
#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_confirms_no_commit_in_place_of_a_standby() {
    let mut world = World::old().await;
    world.prepare().await;
    world.old.alter_system("synchronous_standby_names", "lost").await;
    world.status_says("replication is suspended").await;
    let enabled = "SELECT count(*) FROM pg_subscription WHERE subenabled";
    eventually("the other cluster stays away", async || {
        equal(world.new().sql("app", enabled).await, "0")
    })
    .await;
    world.old.alter_system("synchronous_standby_names", "*").await;
    let client = world.old.connect("app", "app").await.unwrap();
    let commit =
        tokio::spawn(
            async move { client.batch_execute("INSERT INTO ledger DEFAULT VALUES").await },
        );
    // Each report is a round in which the supervises could have let it in.
    for _ in 0..2 {
        let at = async || {
            world.etcd.client().upgrade().await.unwrap().report(Side::New).unwrap().measured.at
        };
        let before = at().await;
        eventually("the next report", async || at().await != before).await;
    }
    assert!(!commit.is_finished());
    world.old.alter_system("synchronous_standby_names", "").await;
    commit.await.unwrap().unwrap();
    let rows = async || equal(world.new().sql("app", "SELECT count(*) FROM ledger").await, "1");
    eventually("replication goes on", rows).await;
}
