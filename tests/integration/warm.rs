//! A standby that reads the hot pages of its primary, with the real extensions.

use pgcm_postgres::observer::Postgres as Observer;
use pgcm_testing::{equal, hang_limit};
use tokio_postgres::Client;

use crate::support::{
    eventually,
    postgres::{Postgres, connect, start_postgres, start_standby, value},
};

const SCHEMA: &str = "
    CREATE ROLE owner; CREATE SCHEMA tools AUTHORIZATION owner;
    CREATE EXTENSION pg_buffercache SCHEMA tools; CREATE EXTENSION pg_prewarm SCHEMA tools;
    CREATE TABLE hot WITH (autovacuum_enabled = off) AS SELECT generate_series(1, 100000) AS n;
    CREATE UNLOGGED TABLE unlogged AS TABLE hot";
const CACHED: &str = "
    SELECT count(*) FROM tools.pg_buffercache
     WHERE relfilenode = pg_relation_filenode('hot') AND relforknumber = 0";

/// A primary whose database `shop` has a hot table, and a standby that has read nothing. Each with a session there.
async fn start() -> [(Postgres, Client); 2] {
    let primary = start_postgres().await;
    let first = connect(primary.port, "postgres").await.unwrap();
    first.batch_execute("CREATE DATABASE shop").await.unwrap();
    let shop = connect(primary.port, "shop").await.unwrap();
    shop.batch_execute(SCHEMA).await.unwrap();
    let standby = start_standby(&primary, "pg02").await;
    let reader = connect(standby.port, "shop").await.unwrap();
    [(primary, shop), (standby, reader)]
}

async fn warm(primary: &Postgres, standby: &Postgres) -> u64 {
    let hot = Observer::new(primary.options()).hot_pages(hang_limit()).await.unwrap();
    Observer::new(standby.options()).warm(&hot, hang_limit()).await.unwrap()
}

#[tokio::test]
async fn a_standby_reads_the_pages_that_its_primary_has_in_its_buffers() {
    let [(primary, shop), (standby, reader)] = start().await;
    let hot = value(&shop, CACHED).await;
    assert_eq!(value(&reader, CACHED).await, "0");
    let pages = warm(&primary, &standby).await;
    assert_eq!(value(&reader, CACHED).await, hot);
    assert!(hot != "0" && pages >= hot.parse().unwrap(), "{pages} of {hot}");
}

#[tokio::test]
async fn a_function_that_only_has_the_name_or_the_place_of_the_real_one_is_not_called() {
    let [(primary, shop), (standby, reader)] = start().await;
    let prewarm = "tools.pg_prewarm(regclass, text, text, int8, int8)";
    let replace = async |sql: &str| {
        shop.batch_execute(sql).await.unwrap();
        let end = value(&shop, "SELECT pg_current_wal_lsn()").await;
        let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        eventually("it is replayed", async || equal(value(&reader, &replayed).await, "t")).await;
    };
    // The owner of a function can change its settings.
    replace(&format!("ALTER FUNCTION {prewarm} OWNER TO owner")).await;
    assert_eq!(warm(&primary, &standby).await, 0);
    replace(&format!("DROP EXTENSION pg_prewarm; CREATE FUNCTION {prewarm} RETURNS int8 RETURN 1"))
        .await;
    assert_eq!(warm(&primary, &standby).await, 0);
    replace(&format!(
        "DROP FUNCTION {prewarm}; CREATE EXTENSION pg_prewarm SCHEMA tools;
         CREATE OR REPLACE FUNCTION tools.pg_buffercache_pages() RETURNS SETOF record LANGUAGE sql AS $$
             SELECT 1, pg_relation_filenode('public.hot'), 1663::oid, oid, 0::int2, 0::int8, false, 5::int2, 0
               FROM pg_database WHERE datname = 'shop' $$"
    ))
    .await;
    assert_eq!(warm(&primary, &standby).await, 0);
}

#[tokio::test]
async fn an_owner_cannot_swap_the_schema_between_the_test_of_a_function_and_its_call() {
    let [(primary, shop), _standby] = start().await;
    let swap = "
        BEGIN; ALTER SCHEMA tools RENAME TO real; CREATE SCHEMA tools;
        CREATE FUNCTION tools.pg_buffercache_pages() RETURNS SETOF record LANGUAGE sql AS $$
            SELECT 1, 7::oid, 7::oid, 7::oid, 0::int2, 0::int8, false, 5::int2, 0 $$";
    shop.batch_execute(swap).await.unwrap();
    let files = async || {
        let hot = Observer::new(primary.options()).hot_pages(hang_limit()).await.unwrap();
        Vec::from_iter(hot.into_iter().flat_map(|it| it.files).map(|it| it.node))
    };
    assert_eq!(files().await, [0; 0], "it does not wait for the owner");
    shop.batch_execute("COMMIT").await.unwrap();
    let files = files().await;
    assert!(!files.is_empty() && !files.contains(&7), "{files:?}");
}
