//! Unlogged tables, which are empty after every failover.

use super::*;

#[tokio::test]
async fn unlogged_tables_are_named_before_a_failover_empties_them() {
    let server = start_postgres().await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    sql.batch_execute("CREATE DATABASE shop").await.expect("made");
    let shop = connect(server.port, "shop").await.expect("connected");
    for table in ["TABLE item AS SELECT 1 AS n", "UNLOGGED TABLE seen (n int)"] {
        shop.batch_execute(&format!("CREATE {table}")).await.expect(table);
    }
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    let found = checks.findings(&terms("pg02")).await;
    assert!(!has(&found, "unlogged-tables"), "nothing is lost: {found:?}");
    shop.batch_execute("INSERT INTO seen VALUES (1)").await.expect("inserted");
    finds(&checks, "unlogged-tables", Warn, "empties unlogged tables: shop.public.seen;").await;
    let more = "CREATE UNLOGGED SEQUENCE number; CREATE UNLOGGED TABLE own (id serial)";
    shop.batch_execute(more).await.expect("made");
    finds(&checks, "unlogged-tables", Warn, ": shop.public.number (a sequence), shop.public.seen;")
        .await;
}

#[tokio::test]
async fn a_database_that_cannot_be_asked_has_not_passed() {
    let server = start_postgres().await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    sql.batch_execute("CREATE DATABASE shop").await.expect("made");
    // As after an interrupted DROP DATABASE.
    sql.batch_execute("UPDATE pg_database SET datconnlimit = -2 WHERE datname = 'shop'")
        .await
        .expect("set");
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    finds(&checks, "unchecked", Warn, "unlogged tables in 1 of the databases on pg01").await;
}

#[tokio::test]
async fn a_slow_database_gets_as_much_time_as_the_operator_allows_for_queries() {
    let server = start_postgres_with(directory(), &["post_auth_delay=2"]).await;
    let options = PostgresOptions { query_timeout: Duration::from_secs(120), ..server.options() };
    assert_eq!(Postgres::new(options).unlogged_tables().await.expect("an answer").unasked, 0);
}

#[tokio::test]
async fn one_session_answers_for_all_databases_that_are_alike_and_a_new_or_changed_one_is_asked() {
    let server = start_postgres().await;
    let sql = connect(server.port, "postgres").await.expect("connected");
    let create = async |name: &str, content: &str| {
        sql.batch_execute(&format!("CREATE DATABASE {name} STRATEGY file_copy")).await.expect(name);
        connect(server.port, name).await.expect(name).batch_execute(content).await.expect(name);
    };
    for number in 0..50 {
        sql.batch_execute(&format!("CREATE DATABASE tenant{number} STRATEGY file_copy"))
            .await
            .expect("made");
    }
    // As on a file system of its own, where Postgres may not enter `lost+found`.
    let space = crate::support::process::directory();
    std::fs::write(space.path().join("stray"), "").expect("written");
    let tablespace = format!("CREATE TABLESPACE apart LOCATION '{}'", space.path().display());
    sql.batch_execute(&tablespace).await.expect("made");
    create("zebra", "CREATE UNLOGGED TABLE seen (n int)").await;
    // Its transactions would keep a look from counting.
    for statement in ["ALTER SYSTEM SET autovacuum = off", "SELECT pg_reload_conf()"] {
        sql.batch_execute(statement).await.expect(statement);
    }
    let asked = Postgres::new(server.options());
    asked.learn_due_catalogs().await.expect("learnt");
    let slow = connect(server.port, "tenant48").await.expect("connected");
    slow.batch_execute("BEGIN; CREATE UNLOGGED TABLE slow AS SELECT 1").await.expect("made");
    // This look finds the file, but not yet its table.
    asked.learn_due_catalogs().await.expect("learnt");
    slow.batch_execute("COMMIT").await.expect("committed");
    let zebra = connect(server.port, "zebra").await.expect("connected");
    zebra.batch_execute("INSERT INTO seen VALUES (1)").await.expect("inserted");
    let changed = connect(server.port, "tenant49").await.expect("connected");
    changed
        .batch_execute("CREATE UNLOGGED TABLE late TABLESPACE apart AS SELECT 1")
        .await
        .expect("made");
    create("zoo", "CREATE UNLOGGED TABLE seen AS SELECT 1").await;
    // A temporary table and the cache that a start removes are files too, but change nothing.
    let busy = connect(server.port, "tenant1").await.expect("connected");
    for statement in ["CREATE TEMPORARY TABLE passing AS SELECT 1", "VACUUM pg_class"] {
        busy.batch_execute(statement).await.expect(statement);
    }
    // Any session there would fail, and count as a database that has not passed.
    let closed = "UPDATE pg_database SET datconnlimit = -2 WHERE datname ~ '^(tenant|zebra)' AND datname !~ '4[89]'";
    sql.batch_execute(closed).await.expect("set");

    let survey = asked.for_checks().unlogged_tables().await.expect("an answer");
    assert_eq!(
        survey.found,
        ["tenant48.public.slow", "tenant49.public.late", "zebra.public.seen", "zoo.public.seen"]
    );
    assert_eq!(survey.unasked, 0);
    assert_eq!(asked.missing_files().await.expect("an answer").unasked, 0);
    let files = asked.installed_files().await.expect("an answer");
    assert!(
        ["plpgsql 1.0", "plpgsql.so"].iter().all(|it| files.contains(&(*it).to_owned())),
        "{files:?}"
    );
    assert_eq!(asked.collations().await.expect("an answer").unasked, 0);
    let unlearnt = Postgres::new(server.options()).unlogged_tables().await.expect("an answer");
    assert_eq!(unlearnt.unasked, 49);
}
