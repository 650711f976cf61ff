//! Compares and checks the data of all nodes.

use std::time::Duration;

use pgcm_testing::hang_limit;

use super::{
    cluster::{Cluster, NODES, others},
    state::retry,
};

/// Sets `psql` to one that asks the node's own Postgres as superuser.
const PSQL: &str = "set -e
    psql() { runuser -u postgres -- psql -XAtq -v ON_ERROR_STOP=1 -d app -c \"$1\"; }
";
/// Prints each table with its number of rows and the sum of their hashes, once LSN has been replayed.
const FINGERPRINT: &str = "
    for _ in $(seq 100); do
        [ \"$(psql \"select not pg_is_in_recovery() or pg_last_wal_replay_lsn() >= 'LSN'\")\" = f ] || break
        sleep 0.1
    done
    tables=\"select format('%I', relname) from pg_class where relkind = 'r' and relnamespace = 'public'::regnamespace\"
    for table in $(psql \"$tables order by relname\"); do
        psql \"select '$table', count(*), sum(hashtextextended(t::text, 0)) from $table t\"
    done";

impl Cluster {
    /// The timeline on which the Postgres of `node` writes.
    ///
    /// # Errors
    /// If it is not a primary, or does not answer.
    pub(crate) async fn timeline(&self, node: &str) -> Result<u32, String> {
        let script = format!("{PSQL} psql 'select left(pg_walfile_name(pg_current_wal_lsn()), 8)'");
        let said = self.try_shell(node, &script).await;
        u32::from_str_radix(said.stdout.trim(), 16).map_err(|_| said.text())
    }

    /// How the tables of a standby differ from those of its primary; nobody may write meanwhile. This waits for a
    /// standby that is still on its way.
    pub(crate) async fn differs(&self) -> Option<String> {
        retry(hang_limit(), Duration::from_millis(250), || self.compare_tables()).await.err()
    }

    async fn compare_tables(&self) -> Result<(), String> {
        let status = self.status_if_any().await?;
        let Some(primary) = status["cluster"]["primary"]["name"].as_str() else {
            return Err(format!("who is the primary? {status}"));
        };
        let position = format!("{PSQL} psql 'select pg_current_wal_insert_lsn()'");
        let position = self.try_shell(primary, &position).await.result()?;
        let script = format!("{PSQL}{}", FINGERPRINT.replace("LSN", position.trim()));
        let of_primary = self.try_shell(primary, &script).await;
        if of_primary.status != 0 || !of_primary.stdout.contains('|') {
            return Err(format!("{primary} shows no tables: {of_primary}"));
        }
        for node in others(primary) {
            let here = self.try_shell(node, &script).await;
            if here.status != 0 || here.stdout != of_primary.stdout {
                let (has, wants) = (here.text(), &of_primary.stdout);
                return Err(format!("{node} has\n{has}but its primary {primary}\n{wants}"));
            }
        }
        Ok(())
    }

    /// Looks through every table and index on each node, as `pg_amcheck` does.
    ///
    /// # Errors
    /// What it found.
    pub(crate) async fn has_sound_data(&self) -> Result<(), String> {
        let primary = self.primary().await;
        self.shell(primary, &format!("{PSQL} psql 'create extension if not exists amcheck'")).await;
        if let Some(difference) = self.differs().await {
            return Err(difference);
        }
        let check = "runuser -u postgres -- \
            $(ls -v /usr/lib/postgresql/*/bin/pg_amcheck | tail -n 1) --heapallindexed -d app";
        for node in NODES {
            let checked = self.try_shell(node, check).await;
            if checked.status != 0 || !checked.text().trim().is_empty() {
                return Err(format!("pg_amcheck on {node}: {checked}"));
            }
        }
        Ok(())
    }
}
