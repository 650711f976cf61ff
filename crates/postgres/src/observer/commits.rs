//! What a commit on this primary waits for.

use std::{collections::HashSet, time::Duration};

use pgcm_system::poll::Poller;
use serde::Deserialize;
use tokio::time::sleep;
use tokio_postgres::types::Type;

use crate::observer::{Postgres, PostgresError};

const LOOK_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub struct Commits {
    /// How many standbys must confirm each commit.
    pub needed: i64,
    /// How many do.
    pub synchronous: i64,
    /// How many standbys stream, synchronous or not.
    pub streaming: i64,
    /// How many sessions have waited for a standby for two seconds or longer, as far as their last statement shows.
    pub stalled: i64,
}

impl Commits {
    /// Whether a commit ends now.
    pub fn complete(&self) -> bool {
        self.synchronous >= self.needed
    }

    /// Whether a commit ends now, and is on another machine then.
    pub fn are_copied(&self) -> bool {
        self.needed > 0 && self.complete()
    }
}

/// `synchronous_standby_names` is a list of names, or `[ANY|FIRST] NUMBER (NAMES)`.
///
/// Postgres reads `wait_event` later than `state` and `query_start`. A session that was idle for long may commit meanwhile.
const COMMITS: &str = r"
    SELECT CASE WHEN pg_is_in_recovery() OR names = '' THEN 0
                ELSE COALESCE(substring(lower(names) FROM '^\s*(?:any|first)?\s*(\d+)\s*\(')::bigint, 1) END AS needed,
           (SELECT count(*) FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')
               AND state = 'streaming') AS synchronous,
           (SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming') AS streaming,
           (SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND state NOT LIKE 'idle%'
               AND clock_timestamp() - query_start > '2 s') AS stalled
      FROM current_setting('synchronous_standby_names') AS names";

impl Postgres {
    /// The names of the physical standbys that confirm, within `patience`, all WAL that this primary has flushed now.
    /// Unlike their state, this leaves out those that have just been cut off.
    pub async fn confirming_standbys(
        &self,
        patience: Duration,
    ) -> Result<Vec<String>, PostgresError> {
        const FLUSHED: &str = "SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint AS position";
        const CONFIRMING: &str = "
            SELECT r.application_name FROM pg_stat_replication r JOIN pg_stat_activity USING (pid)
             WHERE datid IS NULL AND r.state = 'streaming' AND flush_lsn - '0/0' >= $1::bigint";
        let flushed: i64 = self.one("say what it has flushed", FLUSHED).await?;
        sleep(patience).await;
        self.all("say what its standbys have flushed", CONFIRMING, &[(&flushed, Type::INT8)]).await
    }

    /// Whether a commit that waits for a standby now still waits after `patience`. Postgres does not show since when it
    /// waits: its statement may be much older, and a procedure can commit many times.
    pub async fn has_stalled_commit(&self, patience: Duration) -> Result<bool, PostgresError> {
        // `COMMIT PREPARED` has no `backend_xid`.
        const WAITING: &str = "
            SELECT concat_ws(' ', pid, query_start, backend_xid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        let look = async || {
            self.all::<String>("say which commits wait", WAITING, &[]).await.map(HashSet::from_iter)
        };
        let mut waiting: HashSet<String> = look().await?;
        let poller = Poller::new(patience, LOOK_INTERVAL);
        while !waiting.is_empty() && poller.again().await {
            waiting = &waiting & &look().await?;
        }
        Ok(!waiting.is_empty())
    }

    /// The `synchronous_standby_names` that the server has read in `postgresql.conf` itself, not in a file that this
    /// includes. Empty if it has read none there. `None` if `ALTER SYSTEM` or the command line hides it.
    pub async fn standby_names_in_main_file(&self) -> Result<Option<String>, PostgresError> {
        const NAMES: &str = "
            SELECT CASE WHEN sourcefile = (SELECT setting FROM pg_settings WHERE name = 'config_file') THEN setting
                        WHEN source = 'default' OR sourcefile NOT LIKE '%/postgresql.auto.conf' THEN '' END AS names
              FROM pg_settings WHERE name = 'synchronous_standby_names'";
        self.one("say which standbys its file names", NAMES).await
    }

    pub async fn commits(&self) -> Result<Commits, PostgresError> {
        self.one("say what commits wait for", COMMITS).await
    }
}
