//! Shortens a promotion that the cluster manager makes while clients wait.

use std::{
    convert::Infallible,
    time::{Duration, Instant},
};

use tokio::time::sleep;
use tokio_postgres::types::Type;

use crate::observer::Postgres;

/// Ends the wait before the next attempt to receive WAL, if recovery is in it. The settings are reloaded for this.
///
/// If a request to leave recovery comes while the server starts a walreceiver, it first waits for
/// `wal_retrieve_retry_interval`, which is 5 s by default (seen with 17.12).
pub const WAKE_RECOVERY: &str = "
    SELECT pg_reload_conf() FROM pg_stat_activity
     WHERE backend_type = 'startup' AND wait_event = 'RecoveryRetrieveRetryInterval'";

/// A condition for [`WAKE_RECOVERY`]: the files still have each setting that the server has read from them. Patroni empties
/// `postgresql.conf` before it writes it, and a reload in that moment would switch off TLS, among others. The files are read
/// only while recovery sleeps. A file may have `ssl_groups` under its name from before Postgres 18.
pub(super) const NO_SETTING_IS_GONE: &str = "
    CASE WHEN wait_event = 'RecoveryRetrieveRetryInterval' THEN NOT EXISTS (
        SELECT lower(name) FROM pg_settings WHERE source = 'configuration file' AND context <> 'postmaster'
           AND name <> 'ssl_groups'
        EXCEPT SELECT lower(name) FROM pg_file_settings) END";

/// Seconds from a reload to the wake, at first and at most. A wake is a reload too, and can make the promotion sleep again.
const WAKE_AFTER: [f64; 2] = [0.05, 0.8];
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Each error costs a connection, and lines in the log of Postgres.
const AFTER_ERROR: Duration = Duration::from_secs(1);

impl Postgres {
    /// Keeps two connections open for `duration`, and lets both load what the questions after a promotion need. A new
    /// connection would take tens of milliseconds while clients wait.
    pub async fn expect_promotion(&self, duration: Duration) {
        self.pool.keep_spare(Instant::now() + duration);
        // After an error, a later query opens its own connection.
        let _ = tokio::join!(self.commits(), self.commits());
    }

    /// [Wakes recovery](WAKE_RECOVERY) each time that it sleeps after a reload that comes from now on. The caller sets the
    /// time limit.
    ///
    /// A reload starts a walreceiver, so a promotion just after one often sleeps. Without such a reload this does nothing,
    /// because its own would apply settings that nobody has asked for yet.
    pub async fn keep_recovery_awake(&self) -> Infallible {
        let begun = Instant::now();
        let sql = format!(
            "{WAKE_RECOVERY} AND {NO_SETTING_IS_GONE} AND extract(epoch FROM now() - pg_conf_load_time()) BETWEEN $1 AND $2"
        );
        let [mut least, slowest] = WAKE_AFTER;
        loop {
            sleep(POLL_INTERVAL).await;
            let most = begun.elapsed().as_secs_f64();
            let ages = [(&least as _, Type::FLOAT8), (&most as _, Type::FLOAT8)];
            match self.query("wake its recovery", &sql, &ages).await {
                Ok(woken) if woken.is_empty() => {}
                Ok(_) => least = slowest.min(2.0 * least),
                Err(_) => sleep(AFTER_ERROR).await,
            }
        }
    }
}
