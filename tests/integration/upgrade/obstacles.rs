//! What `check` and `switch` refuse, and what the guard refuses.

use std::fs;

use pgcm_testing::{Says, eventually};

use super::world::{FOLLOWING, World};

const OBSTACLES: &str = "
    CREATE TABLE keyless (n int); CREATE TABLE deferred (n int PRIMARY KEY DEFERRABLE);
    CREATE TABLE whole (j json); ALTER TABLE whole REPLICA IDENTITY FULL;
    CREATE TABLE derived (n int, m int GENERATED ALWAYS AS (n + 1) STORED); ALTER TABLE derived REPLICA IDENTITY FULL;
    CREATE UNLOGGED TABLE scratch (); CREATE MATERIALIZED VIEW summary AS SELECT 1; SELECT lo_create(0);
    CREATE TABLE outbox (id int PRIMARY KEY, tx xid8, old bigint DEFAULT txid_current(), what regproc);
    CREATE TRIGGER echo BEFORE UPDATE ON outbox FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
    ALTER TABLE outbox ENABLE ALWAYS TRIGGER echo;
    CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END';
    CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION audit(); ALTER EVENT TRIGGER audit ENABLE ALWAYS;
    CREATE EXTENSION hstore; UPDATE pg_extension SET extname = 'pg_partman' WHERE extname = 'hstore';
    CREATE SUBSCRIPTION elsewhere CONNECTION '' PUBLICATION p WITH (connect = false)";

#[tokio::test(flavor = "multi_thread")]
async fn check_names_every_obstacle_at_once_also_without_the_role_and_changes_nothing() {
    let world = World::old().await;
    world.old.sql("app", OBSTACLES).await;
    world.old.sql("app", "SELECT pg_create_logical_replication_slot('debezium', 'pgoutput')").await;
    world.old.sql("postgres", "ALTER SYSTEM SET max_slot_wal_keep_size = -1").await;
    world.old.sql("postgres", "SELECT pg_reload_conf()").await;
    let superuser = crate::support::postgres::connect(world.pgbouncer.port, "app").await.unwrap();
    superuser.simple_query("BEGIN").await.unwrap();
    let names = [
        ("identity", "public.keyless, public.deferred"),
        ("identity", "public.whole.j"),
        ("identity", "public.derived.m"),
        ("unlogged", "public.scratch"),
        ("views", "public.summary"),
        ("unsupported", "and there are: 1"),
        ("unsupported", "public.outbox.what"),
        ("unsupported", "debezium"),
        ("unsupported", "elsewhere"),
        ("xids", "public.outbox.tx"),
        ("xids", "public.outbox.old"),
        ("triggers", "echo on public.outbox"),
        ("jobs", "pg_partman"),
        ("machine", "extensions here: pg_partman"),
        ("settings", "could fill the disk"),
        ("superusers", "postgres in app"),
    ];
    let has_all = |said: &str| {
        assert_eq!(said.contains("event trigger audit"), world.old.version < 17, "{said}");
        for (check, words) in names {
            let is_it = |line: &str| {
                line.starts_with("refused")
                    && line.contains(words)
                    && line.contains(&format!("[upgrade-{check}]"))
            };
            assert!(said.lines().any(is_it), "{words}: {said}");
        }
    };
    has_all(&world.refused(&["prepare"]).await);
    let said = world.refused(&["check", "--override", "upgrade-views"]).await;
    assert!(
        said.lines().any(|it| it.starts_with("OVERRIDDEN") && it.contains("summary")),
        "{said}"
    );
    assert_eq!(world.upgrade(&["check", "--override", "upgrade-identity"]).await.0, 2);
    fs::remove_file(world.pgcm.path("password")).unwrap();
    let said = world.refused(&["check"]).await;
    has_all(&said);
    assert!(said.says("[upgrade-login]"));
    assert!(world.upgrade(&["status"]).await.1.says("no upgrade has begun"));
    assert_eq!(
        world.old.sql("app", "SELECT array_agg(evtname) FROM pg_event_trigger").await,
        "{audit}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn switch_refuses_while_clients_could_not_work_with_the_other_cluster() {
    let mut world = World::old().await;
    world.prepare().await;
    let load = world.load().await;
    world.done(&["verify"]).await;
    let refuses = async |words: &str| {
        let said = async || {
            Some(world.upgrade(&["switch", "--dry-run"]).await)
                .filter(|it| it.0 == 4 && it.1.contains(words))
        };
        eventually(words, said).await;
    };
    let passes = async || {
        eventually("the checks pass", async || world.upgrade(&["switch", "--dry-run"]).await.0 == 0)
            .await
    };

    for (object, change, undo) in [
        ("role", "ALTER ROLE app PASSWORD 'changed'", "ALTER ROLE app PASSWORD NULL"),
        ("role", "ALTER ROLE app CREATEROLE", "ALTER ROLE app NOCREATEROLE"),
        (
            "database",
            "REVOKE TEMP ON DATABASE app FROM PUBLIC",
            "GRANT TEMP ON DATABASE app TO PUBLIC",
        ),
    ] {
        world.old.sql("postgres", change).await;
        refuses(&format!("{object} app [upgrade-schema]")).await;
        world.old.sql("postgres", undo).await;
    }

    let port = world.old.wire.port;
    world.write_template(&FOLLOWING.replace("{{ port }}", &port.to_string()));
    refuses("[ports]").await;
    world.write_template(&format!("pinned = host=127.0.0.1 port={port} dbname=app\n{FOLLOWING}"));
    refuses("[upgrade-pools]").await;
    world.write_template(FOLLOWING);

    let rules = world.new().data.join("pg_hba.conf");
    let before = fs::read(&rules).unwrap();
    world.new().configure("pg_hba.conf", "host all app samehost reject\n");
    world.new().sql("postgres", "SELECT pg_reload_conf()").await;
    refuses("[pgbouncer-login]").await;
    fs::write(rules, before).unwrap();
    world.new().sql("postgres", "SELECT pg_reload_conf()").await;

    let direct = super::world::connect(world.old.wire.port, "app").await.unwrap();
    refuses("[direct-sessions]").await;
    direct
        .simple_query("BEGIN; INSERT INTO ledger DEFAULT VALUES; PREPARE TRANSACTION 'late'")
        .await
        .unwrap();
    drop(direct);
    passes().await;
    let (status, said) = world.upgrade(&["switch", "--attempts", "20"]).await;
    assert!(status == 6 && said.says("the prepared transaction late"), "{said}");
    world.old.sql("app", "COMMIT PREPARED 'late'").await;
    world.done(&["switch"]).await;
    load.goes_on(1).await;
    let written = load.stop().await;
    assert_eq!(written.errors, [""; 0]);
    world.new().has_all(&written).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn check_warns_of_an_archive_and_of_functions_that_may_need_a_search_path() {
    let world = World::old().await;
    let functions = [
        ("checks", true),
        ("indexes", true),
        ("generates", true),
        ("defaults", false),
        ("pinned", false),
    ];
    for (name, _) in functions {
        let create = format!(
            "CREATE FUNCTION {name}(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1'"
        );
        world.old.sql("app", &create).await;
    }
    let uses = "ALTER FUNCTION pinned SET search_path = public;
        CREATE TABLE t (n int PRIMARY KEY DEFAULT defaults(1) CHECK (checks(n) = pinned(n)),
                        m int GENERATED ALWAYS AS (generates(n)) STORED);
        CREATE INDEX ON t (indexes(n))";
    world.old.sql("app", uses).await;
    let said = world.done(&["check"]).await;
    for (name, is_named) in functions {
        assert_eq!(said.contains(&format!("public.{name}(integer)")), is_named, "{name}: {said}");
    }
    assert!(!said.contains("restore_command"), "{said}");
    world.old.sql("postgres", "ALTER SYSTEM SET restore_command = 'cp /archive/%f %p'").await;
    world.old.sql("postgres", "SELECT pg_reload_conf()").await;
    let warns =
        async || world.done(&["check"]).await.contains("restore_command [upgrade-settings]");
    eventually("the archive is named", warns).await;
}
