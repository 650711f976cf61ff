//! The libraries that sort text.

use super::*;

#[tokio::test]
async fn the_libraries_that_sort_text_are_named_with_their_versions() {
    let server = start_postgres().await;
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    assert_eq!(
        checks.inventory(&terms("pg02")).await.collations,
        [""; 0],
        "the locale C never changes"
    );
    let sql = connect(server.port, "postgres").await.expect("connected");
    let icu = "CREATE DATABASE shop TEMPLATE template0 ENCODING 'UTF8' LOCALE_PROVIDER icu ICU_LOCALE 'en'";
    sql.batch_execute(icu).await.expect("made");
    let named = checks.inventory(&terms("pg02")).await.collations;
    assert!(matches!(&named[..], [one] if one.starts_with("ICU 1")), "{named:?}");
    let builtin = "CREATE DATABASE own TEMPLATE template0 ENCODING 'UTF8' LOCALE_PROVIDER builtin BUILTIN_LOCALE 'C'";
    sql.batch_execute(builtin).await.expect("made");
    for change in [
        "pg_collation SET collcollate = 'en_US.utf8' WHERE collname = 'POSIX'",
        "pg_database SET datcollate = 'en_US.UTF-8' WHERE datname = 'own'",
    ] {
        sql.batch_execute(&format!("UPDATE {change}")).await.expect("changed");
    }
    assert_eq!(checks.inventory(&terms("pg02")).await.collations, named, "Postgres sorts there");
    // The test machines have no locale of glibc whose order can change, so only the catalog names one.
    for change in [
        "pg_collation SET collcollate = 'en_US.utf8' WHERE collname = 'POSIX'",
        "pg_database SET datcollate = 'en_US.UTF-8' WHERE datname = 'template1'",
    ] {
        sql.batch_execute(&format!("UPDATE {change}")).await.expect("changed");
    }
    let named = checks.inventory(&terms("pg02")).await.collations;
    assert!(matches!(&named[..], [_, one] if one.starts_with("libc 2.")), "{named:?}");
}

#[tokio::test]
async fn the_library_that_sorts_an_index_is_named_although_the_database_has_the_locale_c() {
    let server = start_postgres().await;
    let checks = checks("pg01", &server, scene(HEALTHY, &[]));
    let sql = connect(server.port, "postgres").await.expect("connected");
    let create = "CREATE DATABASE shop TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C'";
    sql.batch_execute(create).await.expect("made");
    let shop = connect(server.port, "shop").await.expect("connected");
    let table = "CREATE TABLE customer (name text COLLATE \"de-x-icu\")";
    shop.batch_execute(table).await.expect("made");
    assert_eq!(
        checks.inventory(&terms("pg02")).await.collations,
        [""; 0],
        "a column without an index cannot be corrupt"
    );
    shop.batch_execute("CREATE INDEX ON customer (name)").await.expect("made");
    let named = checks.inventory(&terms("pg02")).await.collations;
    assert!(matches!(&named[..], [one] if one.starts_with("ICU 1")), "{named:?}");
}
