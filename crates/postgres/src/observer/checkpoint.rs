//! What a shutdown would have to write, and the checkpoint that writes it earlier.

use std::time::{Duration, Instant};

use serde::Deserialize;
use tokio::time::{sleep, timeout};

use crate::observer::{Postgres, PostgresError, refused, row};

/// A shutdown also writes unlogged tables. From Postgres 19 on, a checkpoint can do that earlier.
const CHECKPOINT: &str = "
    SELECT CASE WHEN current_setting('server_version_num')::int >= 190000 THEN 'CHECKPOINT (FLUSH_UNLOGGED)'
                ELSE 'CHECKPOINT' END AS name";

/// This uses no transaction ID itself.
const WRITES: &str = "
    SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint AS wal_bytes,
           txid_snapshot_xmax(txid_current_snapshot()) AS transactions,
           (extract(epoch FROM clock_timestamp()) * 1000)::bigint AS unix_ms,
           pg_size_bytes(current_setting('shared_buffers')) AS buffer_bytes,
           (SELECT count(*) FROM pg_database) AS databases";

/// A rate is measured for at least this long.
const SAMPLE: Duration = Duration::from_millis(100);
const PAGE_BYTES: i64 = 8192;

/// How much a primary has written until one moment, and its size.
#[derive(Debug, Clone, Copy, Deserialize)]
pub struct Writes {
    wal_bytes: i64,
    transactions: i64,
    unix_ms: i64,
    /// `shared_buffers`.
    pub buffer_bytes: i64,
    pub databases: i64,
}

impl Postgres {
    /// Runs CHECKPOINT, so that a shutdown or promotion soon afterwards is short. Returns how long it took.
    ///
    /// # Errors
    /// [`PostgresError::TimedOut`] if it takes longer than `limit`. Postgres then continues the checkpoint.
    pub async fn checkpoint(&self, limit: Duration) -> Result<Duration, PostgresError> {
        const WHAT: &str = "finish a CHECKPOINT";
        let begun = Instant::now();
        let work = async {
            let client = self.connect(limit).await?;
            let sql = client.query_typed(CHECKPOINT, &[]).await.map_err(|s| refused(WHAT, s))?;
            let sql = row::names(WHAT, &sql)?.concat();
            client.batch_execute(&sql).await.map_err(|source| refused(WHAT, source))
        };
        match timeout(limit, work).await {
            Ok(done) => done.map(|()| begun.elapsed()),
            Err(_) => Err(PostgresError::TimedOut { what: WHAT, limit }),
        }
    }

    /// How much this primary has written so far.
    pub async fn writes(&self) -> Result<Writes, PostgresError> {
        self.one("say how much it has written", WRITES).await
    }

    /// About how many bytes of buffers would become dirty each second after a checkpoint, by the writes since `before`.
    ///
    /// The first change of a page after a checkpoint puts the page into the WAL. Later ones do not, so each transaction
    /// counts as a page at least.
    pub async fn dirty_rate(&self, before: &Writes) -> Result<u64, PostgresError> {
        sleep(SAMPLE).await;
        let now = self.writes().await?;
        let bytes = (now.wal_bytes - before.wal_bytes)
            .max((now.transactions - before.transactions) * PAGE_BYTES);
        Ok((bytes * 1_000 / (now.unix_ms - before.unix_ms).max(1)).try_into().unwrap_or(0))
    }
}
