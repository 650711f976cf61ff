//! With the shipped settings of PgBouncer, a transfer may stand still on a day without a failure.

use std::{io::Cursor, pin::pin, time::Duration};

use futures_util::{SinkExt, TryStreamExt};
use tokio::time::sleep;

use crate::support::{
    free_port,
    pgbouncer::start_pgbouncer,
    postgres::{connect, start_postgres},
};

/// Longer than the keepalive probes of the template take.
const STALL: Duration = Duration::from_secs(8);
/// Of 1 kB each. They fit into no buffer on the way.
const ROWS: u64 = 60_000;

#[tokio::test(flavor = "multi_thread")]
async fn an_export_whose_reader_pauses_and_an_import_that_waits_for_a_lock_end_well() {
    let shipped = include_str!("../../config/pgbouncer.ini.template").lines();
    let settings = Vec::from_iter(shipped.filter(|line| line.starts_with("tcp_"))).join("\n");
    let postgres = start_postgres().await;
    let pgbouncer = start_pgbouncer(free_port(), postgres.port, &settings).await;
    let blocker = connect(postgres.port, "postgres").await.unwrap();
    blocker
        .batch_execute("CREATE UNLOGGED TABLE imported (id int PRIMARY KEY, filler text)")
        .await
        .unwrap();
    blocker.batch_execute("BEGIN; INSERT INTO imported VALUES (0)").await.unwrap();
    let export = async {
        let client = connect(pgbouncer.port, "app").await.unwrap();
        let copy =
            format!("COPY (SELECT repeat('x', 1000) FROM generate_series(1, {ROWS})) TO STDOUT");
        client.batch_execute("BEGIN").await?;
        let rows = client.copy_out(&copy).await?;
        sleep(STALL).await;
        rows.try_fold(0, async |count, _| Ok(count + 1)).await
    };
    let import = async {
        let client = connect(pgbouncer.port, "app").await.unwrap();
        client.batch_execute("BEGIN").await?;
        let mut rows = pin!(client.copy_in("COPY imported FROM STDIN").await?);
        for id in 0..ROWS {
            rows.feed(Cursor::new(format!("{id}\t{}\n", "x".repeat(1000)))).await?;
        }
        rows.finish().await
    };
    let unblock = async {
        sleep(STALL).await;
        blocker.batch_execute("ROLLBACK").await.unwrap();
    };
    let (exported, imported, ()) = tokio::join!(export, import, unblock);
    assert_eq!(
        [exported, imported].map(|it| it.map_err(|error| format!("{error:?}"))),
        [Ok(ROWS), Ok(ROWS)]
    );
}
