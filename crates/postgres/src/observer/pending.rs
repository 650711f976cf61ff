//! What a restart of the server would change, and when it last started and wrote a checkpoint.

use std::{fs, path::Path, time::Duration};

use pgcm_system::clock;
use serde::Deserialize;

use crate::observer::{
    Postgres, PostgresError,
    omissions::{file_errors, needs_restart},
};

/// Reading the files sets `pending_restart` in this session even without a reload, so they are read first.
///
/// The resource agent raises the limits of a standby to those of its primary, in a file of its own.
const PENDING: &str = concat!(
    "
    WITH files AS MATERIALIZED (SELECT lower(name) AS name, setting, seqno, sourcefile FROM pg_file_settings),
         own AS MATERIALIZED (SELECT * FROM pg_settings WHERE (SELECT count(*) FROM files) >= 0),
         given AS MATERIALIZED (
             SELECT name, setting, COALESCE((SELECT setting FROM files
                                              WHERE files.name = own.name AND sourcefile NOT LIKE '%/pgcm-minimums.conf'
                                              ORDER BY seqno DESC LIMIT 1), boot_val) AS wanted
               FROM own
              WHERE name IN ('max_connections', 'max_locks_per_transaction', 'max_prepared_transactions',
                             'max_wal_senders', 'max_worker_processes')
                AND (pending_restart OR sourcefile LIKE '%/pgcm-minimums.conf')),
         limits AS (SELECT name, CASE WHEN wanted ~ '^ *[0-9]+ *$' THEN wanted::numeric - setting::numeric END AS change
                      FROM given)
    SELECT ARRAY(SELECT name FROM own WHERE ", needs_restart!(), "
                  UNION SELECT name FROM limits WHERE change <> 0 ORDER BY name) AS settings,
           ARRAY(SELECT name FROM limits WHERE change < 0 ORDER BY name) AS lowered,
           ARRAY(SELECT name FROM limits WHERE change > 0 ORDER BY name) AS raised,
           (extract(epoch FROM pg_postmaster_start_time()) * 1000)::bigint AS started_unix_ms, ",
    file_errors!(),
    " AS errors"
);

const STARTED: &str =
    "SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000)::bigint AS started";

/// How the configuration files differ from what the server runs with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Pending {
    /// When the server started, by its own clock.
    pub started_unix_ms: u64,
    /// The settings that a restart would change.
    pub settings: Vec<String>,
    /// Those of them of which a standby needs as much as its primary, and that become less.
    pub lowered: Vec<String>,
    /// The same that become more.
    pub raised: Vec<String>,
    /// Why the server would not start again.
    pub errors: Vec<String>,
}

impl Postgres {
    pub async fn pending(&self) -> Result<Pending, PostgresError> {
        self.one("say what a restart would change", PENDING).await
    }

    /// The same as in [`Pending`], but cheap.
    pub async fn started_unix_ms(&self) -> Result<u64, PostgresError> {
        self.one("say when it started", STARTED).await
    }

    /// The same, but the crash of a backend is a start too. The postmaster survives that.
    pub async fn last_start_unix_ms(&self) -> Result<u64, PostgresError> {
        const LAST_START: &str = "
            SELECT (extract(epoch FROM COALESCE(max(backend_start), pg_postmaster_start_time())) * 1000)::bigint
              FROM pg_stat_activity WHERE backend_type = 'checkpointer'";
        self.one("say when it started", LAST_START).await
    }

    /// How long ago the last checkpoint of this primary ended. `None` if the server is on another machine.
    pub async fn since_checkpoint(&self) -> Option<Duration> {
        let age = |data: &Path| {
            let written = fs::metadata(data.join("global/pg_control")).ok()?.modified().ok()?;
            clock::age_of(written)
        };
        self.with_data(age).await
    }
}
