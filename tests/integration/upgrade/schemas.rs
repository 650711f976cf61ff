//! A schema and a configuration with the habits of real applications go through, and their owner writes no SQL.

use std::fs;

use pgcm_testing::{Says, equal, eventually};
use tokio_postgres::Client;

use super::{
    server::Server,
    world::{World, connect},
};
use crate::support::postgres::{self, value};

const SCHEMA: &str = r#"
    SET ROLE app;
    CREATE TABLE member (person int NOT NULL, team int NOT NULL, nick text UNIQUE, UNIQUE (person, team) INCLUDE (nick));
    CREATE TABLE tag (name text UNIQUE); CREATE TABLE muted (id int PRIMARY KEY); ALTER TABLE muted REPLICA IDENTITY NOTHING;
    INSERT INTO member VALUES (1, 1); INSERT INTO tag VALUES (NULL);
    CREATE TABLE "system_user" ("json" serial PRIMARY KEY, document json); CREATE SEQUENCE "json_table";
    CREATE VIEW columns AS SELECT table_name FROM information_schema.columns;
    CREATE FUNCTION teams() RETURNS int8 LANGUAGE sql AS 'SELECT sum(team) FROM public.member';
    CREATE MATERIALIZED VIEW inner_sum AS SELECT teams(); CREATE VIEW between_sums AS TABLE inner_sum;
    CREATE MATERIALIZED VIEW outer_sum AS TABLE between_sums; CREATE MATERIALIZED VIEW unused AS SELECT 1 / 0 WITH NO DATA;
    CREATE UNLOGGED TABLE cache (key int); INSERT INTO cache VALUES (1);
    CREATE TABLE journal (id int PRIMARY KEY); INSERT INTO journal VALUES (1); REVOKE UPDATE, DELETE ON journal FROM app"#;

const IDENTITIES: &str = "SELECT string_agg(relreplident::text, '' ORDER BY relname) FROM pg_class
                           WHERE relname IN ('late', 'member', 'muted', 'tag')";

async fn writes(job: &Client) -> bool {
    job.batch_execute("DELETE FROM tag WHERE false").await.is_ok()
}

/// Runs the first `prepare` while a migration is open, which commits when pgcm waits for it.
async fn prepare_during_a_migration(world: &World) -> String {
    let migration = world.old.connect("app", "app").await.unwrap();
    migration
        .batch_execute("BEGIN; CREATE TABLE late (n int); INSERT INTO late VALUES (1)")
        .await
        .unwrap();
    let watcher = world.old.connect("postgres", "postgres").await.unwrap();
    let commits = tokio::spawn(async move {
        let waits = "SELECT count(*) FROM pg_stat_activity WHERE query ~ '^SELECT coalesce.*pg_snapshot_xip'";
        eventually("pgcm waits", async || equal(value(&watcher, waits).await, "1")).await;
        migration.batch_execute("COMMIT").await.unwrap();
    });
    let said = world.done(&["prepare", "--override", "upgrade-unlogged"]).await;
    commits.await.unwrap();
    said
}

#[tokio::test(flavor = "multi_thread")]
async fn keyless_tables_views_and_transaction_ids_go_there_and_back() {
    let mut world = World::old().await;
    world.old.sql("app", SCHEMA).await;
    let said = prepare_during_a_migration(&world).await;
    assert!(
        said.says(
            "public.member (USING INDEX public.member_person_team_nick_key), public.tag (FULL)"
        ),
        "{said}"
    );
    world.start_new().await;
    world.done(&["prepare"]).await;
    assert_eq!(world.new().sql("app", IDENTITIES).await, "fiif");
    world.old.sql("app", "DELETE FROM journal").await;

    for (round, flags) in [&["switch"][..], &["switch", "--back"]].into_iter().enumerate() {
        let (source, target) = world.sides(round == 1);
        let app = connect(world.pgbouncer.port, "app").await.unwrap();
        let changes = "UPDATE member SET team = team + 1; UPDATE tag SET name = concat(name, 'x'); UPDATE late SET n = n + 1";
        app.batch_execute(changes).await.unwrap();
        world.done(&["verify"]).await;
        app.batch_execute(
            "DO 'BEGIN FOR i IN 1..40000 LOOP PERFORM txid_current(); ROLLBACK; END LOOP; END'",
        )
        .await
        .unwrap();
        let before = value(&app, "SELECT txid_current()").await;
        let early = postgres::connect(target.wire.port, "app").await.unwrap();
        world.done(flags).await;
        assert_eq!(value(&app, &format!("SELECT txid_current() > {before}")).await, "t");
        assert_eq!(value(&app, "TABLE outer_sum").await, (round + 2).to_string());
        assert_eq!(value(&app, "SELECT count(*) FROM cache").await, "0");
        app.batch_execute("ALTER TABLE member ADD COLUMN IF NOT EXISTS team int").await.unwrap();
        let job = async |server: &Server| postgres::connect(server.wire.port, "app").await.unwrap();
        assert!(!writes(&job(source).await).await && writes(&job(target).await).await);
        assert!(early.simple_query("SELECT").await.is_err(), "it would stay read-only");
        // Patroni asks for that before it rewinds a node.
        let tools = postgres::connect(source.wire.port, "postgres").await.unwrap();
        assert_eq!(value(&tools, "SHOW transaction_read_only").await, "off");
    }

    // The lock of a reader only delays the undo of its own table.
    let reader = world.old.connect("app", "app").await.unwrap();
    reader.batch_execute("BEGIN; TABLE tag").await.unwrap();
    let watcher = world.old.connect("postgres", "app").await.unwrap();
    let ends = tokio::spawn(async move {
        eventually("the others are undone", async || {
            equal(value(&watcher, IDENTITIES).await, "ddnf")
        })
        .await;
        drop(reader);
    });
    world.done(&["abort", "--yes"]).await;
    ends.await.unwrap();
    world.is_clean().await;
    for server in [&world.old, world.new()] {
        assert_eq!(server.sql("app", IDENTITIES).await, "ddnd");
    }
}

/// Gives the old cluster settings and rules in places that a copy can miss.
async fn configure(old: &Server) {
    fs::write(old.data.join("admins"), b"# G\xfcnter's\npgcm_upgrade\n").unwrap();
    old.configure("pg_hba.conf", "host all @admins samehost md5\n");
    fs::remove_file(old.data.join("pg_ident.conf")).unwrap();
    old.configure(
        "postgresql.conf",
        "default_transaction_isolation = 'read committed'\napp.region = north\n",
    );
    old.alter_system("default_transaction_isolation", "repeatable read").await;
    let slow = "
        CREATE FUNCTION slow(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.3); RETURN $1; END';
        CREATE TABLE big AS SELECT 1 AS id; CREATE INDEX ON big (slow(id));
        CREATE TABLE item (id int PRIMARY KEY, tax int DEFAULT 19, hidden bool); CREATE VIEW shown AS SELECT id FROM item;
        CREATE POLICY visible ON item USING (true);
        ALTER ROLE ALL SET search_path = public, \"a b\"; ALTER ROLE postgres IN DATABASE app SET statement_timeout = '200ms'";
    old.sql("app", slow).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_setting_and_definition_reaches_the_copy_or_prevents_the_switch() {
    let mut world = World::old().await;
    configure(&world.old).await;
    assert!(!world.done(&["prepare"]).await.contains("no statistics"));
    // As Patroni writes its own value.
    let file = world.dir.path().join("new/postgresql.conf");
    fs::write(
        &file,
        fs::read_to_string(&file).unwrap() + "default_transaction_isolation = 'read committed'\n",
    )
    .unwrap();
    world.start_new().await;
    world.done(&["prepare"]).await;
    let (old, new) = world.sides(false);
    let settings = "SELECT concat_ws('|', current_setting('default_transaction_isolation'), current_setting('app.region'), current_setting('search_path'))";
    assert_eq!(new.sql("postgres", settings).await, "repeatable read|north|public, \"a b\"");
    world.done(&["verify"]).await;
    assert!(!world.done(&["switch", "--dry-run"]).await.contains("[upgrade-configuration]"));

    old.alter_system("work_mem", "9MB").await;
    new.alter_system("default_transaction_isolation", "").await;
    let fixes = "SET pgcm.allow_ddl = on; SET statement_timeout = 0; CREATE OR REPLACE VIEW shown AS SELECT id FROM item WHERE NOT hidden;
                 ALTER TABLE item ALTER tax SET DEFAULT 21; ALTER POLICY visible ON item USING (NOT hidden)";
    old.sql("app", fixes).await;
    let said = world.refused(&["switch"]).await;
    for words in [
        "work_mem is `9216`, and would be `4096`",
        "default_transaction_isolation is `repeatable read`, and would be `read committed`",
        "differ in database app: policy visible on public.item, table public.item, the query of public.shown [",
    ] {
        assert!(
            said.lines().any(|it| it.starts_with("refused") && it.contains(words)),
            "{words}: {said}"
        );
    }
    new.sql("app", fixes).await;
    let (_, said) = world.upgrade(&["switch", "--dry-run"]).await;
    // Postgres 16 prints the columns of a view without their table.
    let is_printed_alike = (old.version < 16) == (new.version < 16);
    assert_eq!(said.contains("public.shown [upgrade-definitions]"), !is_printed_alike, "{said}");
    assert!(!said.contains("[upgrade-schema]"), "{said}");

    world
        .old
        .configure("postgresql.auto.conf", "archive_mode = on\narchive_command = 'test -e %p'\n");
    world.old.stop();
    world.old.start().await;
    let accepted =
        ["switch", "--override", "upgrade-definitions", "--override", "upgrade-configuration"];
    let refuses = async || {
        let (status, said) = world.upgrade(&[&accepted[..], &["--dry-run"]].concat()).await;
        let refusals = Vec::from_iter(said.lines().filter(|it| it.starts_with("refused")));
        status == 4 && refusals.len() == 1 && refusals[0].contains("[upgrade-archive]")
    };
    eventually("only the archive prevents the switch", refuses).await;
}
