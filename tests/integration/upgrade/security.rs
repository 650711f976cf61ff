//! Each test tries to gain a superuser's rights or password through an upgrade. Its comment is the promise.

use std::{fs, os::unix::fs::PermissionsExt, thread};

use pgcm_postgres::upgrade::{link, sequences::Sequences};
use pgcm_system::user::Identity;
use pgcm_testing::{Says, blocking, hang_limit};

use super::{
    server::{Server, bindir, versions},
    world::World,
};

const TRUST: [&str; 2] = ["--override", "upgrade-functions"];

/// The role `app` makes a function that logs as whom it runs.
const TRAP: &str = "
    SET ROLE app;
    CREATE FUNCTION trap(int) RETURNS int IMMUTABLE LANGUAGE plpgsql SET search_path = public
        AS 'BEGIN RAISE WARNING ''sprung as %'', current_user; RETURN $1; END';";

fn assert_not_sprung(server: &Server) {
    let log = fs::read_to_string(server.dir.path().join("log")).unwrap();
    let sprung =
        log.lines().filter(|it| it.contains("WARNING:  sprung as") && !it.ends_with(" app"));
    assert_eq!(Vec::from_iter(sprung), [""; 0]);
}

/// Only the user `postgres` can log in to the servers that `prepare` starts.
#[tokio::test(flavor = "multi_thread")]
async fn no_other_local_user_reaches_the_copy() {
    let world = World::old().await;
    // This stand-in keeps the converted copy running, and tells where its socket is.
    let programs = world.programs_without("vacuumdb");
    let (told, tried) = (world.old.dir.path().join("told"), world.old.dir.path().join("tried"));
    let script = format!(
        "#!/bin/sh\nwhile [ \"$1\" != -h ]; do shift; done\necho \"$2\" > {told:?}.new; mv {told:?}.new {told:?}\n\
         for _ in $(seq 600); do [ -e {tried:?} ] || sleep 0.1; done\n"
    );
    fs::write(programs.join("vacuumdb"), script).unwrap();
    fs::set_permissions(programs.join("vacuumdb"), fs::Permissions::from_mode(0o755)).unwrap();
    let runtime = tokio::runtime::Handle::current();
    let logins = thread::spawn(move || {
        let sockets = blocking::eventually("the copy runs", || fs::read_to_string(&told));
        let psql = bindir(versions().1).join("psql").display().to_string();
        let args = ["-X", "-h", sockets.trim(), "-U", "postgres", "-c", "SELECT"];
        let log_in =
            |user| runtime.block_on(Identity::of(user).unwrap().run(&psql, &args, hang_limit()));
        let succeeded = ["postgres", "nobody"].map(|user| log_in(user).unwrap().success());
        fs::write(tried, "").unwrap();
        succeeded
    });
    world.done(&["prepare", "--new-bindir", programs.to_str().unwrap()]).await;
    assert_eq!(logins.join().unwrap(), [true, false]);
}

/// The password of `pgcm_upgrade` is in no log, and in no view that a monitoring role can read.
#[tokio::test(flavor = "multi_thread")]
async fn monitoring_cannot_read_the_password() {
    let mut world = World::old().await;
    let settings = "shared_preload_libraries = pg_stat_statements\nlog_statement = all\nlog_transaction_sample_rate = 1\n";
    world.old.configure("postgresql.auto.conf", settings);
    world.old.stop();
    world.old.start().await;
    world.old.sql("app", "CREATE EXTENSION pg_stat_statements; GRANT pg_monitor TO app").await;
    world.are_agents_ready().await;
    world.prepare().await;
    // The session of a command ends too soon to look at it.
    let session = world.old.session("app").await;
    link::subscribe(&session, "password=secret", "").await.unwrap();
    let seen = "SET ROLE app; SELECT string_agg(query, '; ')
                  FROM (SELECT query FROM pg_stat_statements UNION ALL SELECT query FROM pg_stat_activity) AS texts";
    for server in [&world.old, world.new()] {
        let seen = server.sql("app", seen).await;
        assert!(seen.contains("marker") && !seen.contains("secret"), "{seen}");
        assert!(!fs::read_to_string(server.dir.path().join("log")).unwrap().contains("secret"));
    }
}

/// pgcm's own statements call no function of an application, also not in a domain or an index.
#[tokio::test(flavor = "multi_thread")]
async fn check_and_verify_run_no_function_of_an_application() {
    let mut world = World::old().await;
    let objects = "
        CREATE DOMAIN checked AS int CHECK (trap(VALUE) > 0); CREATE DOMAIN present AS int NOT NULL;
        CREATE TABLE whole (a checked, b present); ALTER TABLE whole REPLICA IDENTITY FULL;
        CREATE TABLE indexed (id int PRIMARY KEY); INSERT INTO indexed VALUES (1); CREATE INDEX ON indexed ((id + trap(1)))";
    world.old.sql("app", &format!("{TRAP}{objects}")).await;
    world.done(&[&["prepare"][..], &TRUST].concat()).await;
    world.start_new().await;
    world.done(&["prepare"]).await;
    world.done(&["verify"]).await;
    // The operator has accepted the functions once.
    world.done(&["switch"]).await;
    [&world.old, world.new()].into_iter().for_each(assert_not_sprung);
}

/// Nor does a view run that the owner of a sequence has put in its place.
#[tokio::test(flavor = "multi_thread")]
async fn the_copy_of_sequences_runs_no_function_of_an_application() {
    let world = World::old().await;
    world.old.sql("app", &format!("{TRAP} CREATE SEQUENCE uncalled")).await;
    // One server stands for both clusters.
    let sql = world.old.session("app").await;
    link::guard(&sql).await.unwrap();
    let (mut read, mut unread) =
        (Sequences::of(&sql, &sql).await.unwrap(), Sequences::of(&sql, &sql).await.unwrap());
    read.catch_up(&sql, &sql).await.unwrap();
    let replace = "SET ROLE app; SET pgcm.allow_ddl = on; ALTER SEQUENCE uncalled RENAME TO other;
                   CREATE VIEW uncalled AS SELECT trap(1)::int8 AS last_value, false AS is_called";
    world.old.sql("app", replace).await;
    read.catch_up(&sql, &sql).await.unwrap();
    let refused = unread.catch_up(&sql, &sql).await;
    assert_not_sprung(&world.old);
    assert!(refused.is_err());
}

/// Replication runs the functions of ordinary roles as a superuser only if the operator has accepted that.
#[tokio::test(flavor = "multi_thread")]
async fn functions_that_replication_would_run_as_a_superuser_are_refused() {
    let world = World::old().await;
    let harmless = "
        CREATE TABLE bound (id serial PRIMARY KEY CHECK (abs(id) > 0), u uuid DEFAULT gen_random_uuid());
        ALTER TABLE bound ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";
    world.old.sql("app", &format!("{TRAP}{harmless}")).await;
    world.done(&["check"]).await;
    for (columns, more, function) in [
        ("CHECK (trap(id) > 0)", "", "public.trap"),
        ("CHECK (query_to_xml('SELECT', true, true, '') IS NOT NULL)", "", "query_to_xml"),
        (", twice int GENERATED ALWAYS AS (trap(id)) STORED", "", "public.trap"),
        (", n int DEFAULT trap(1)", "ALTER FUNCTION trap SECURITY DEFINER", "public.trap"),
        ("", "CREATE INDEX ON t (id) WHERE trap(id) > 0", "public.trap"),
        (
            "",
            "CREATE DOMAIN d AS int CHECK (trap(VALUE) > 0); ALTER TABLE t ADD m d",
            "public.trap",
        ),
    ] {
        world
            .old
            .sql(
                "app",
                &format!("SET ROLE app; CREATE TABLE t (id int PRIMARY KEY {columns}); {more}"),
            )
            .await;
        let said = world.refused(&["check"]).await;
        assert!(
            said.lines().any(|it| it.contains(function) && it.says("[upgrade-functions]")),
            "{said}"
        );
        world.done(&[&["check", "--override", "upgrade-generated"][..], &TRUST].concat()).await;
        world.old.sql("app", "DROP TABLE t; DROP DOMAIN IF EXISTS d").await;
    }
}

/// pgcm neither uses nor drops an object of an ordinary role that has the name of one of the upgrade.
#[tokio::test(flavor = "multi_thread")]
async fn objects_that_only_have_the_name_of_the_upgrade_are_refused_and_stay() {
    let world = World::old().await;
    let impostors = "SET ROLE app; CREATE SCHEMA pgcm_upgrade; CREATE PUBLICATION pgcm_upgrade;
                     CREATE TABLE pgcm_upgrade.marker (id int PRIMARY KEY, token text)";
    world.old.sql("app", impostors).await;
    let said = world.refused(&["prepare"]).await;
    assert!(
        said.says("the schema pgcm_upgrade, the publication pgcm_upgrade [upgrade-schema]"),
        "{said}"
    );
    // They can also appear after the checks.
    let session = world.old.session("app").await;
    assert!(link::guard(&session).await.is_err() && link::publish(&session).await.is_err());
    link::remove(&session).await.unwrap();
    let left =
        "SELECT concat_ws(' ', to_regclass('pgcm_upgrade.marker'), pubname) FROM pg_publication";
    assert_eq!(world.old.sql("app", left).await, "pgcm_upgrade.marker pgcm_upgrade");
}
