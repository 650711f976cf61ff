//! Shortens a promotion that the cluster manager makes while clients wait.

use std::time::{Duration, Instant};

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

/// For each time that recovery is woken, the least seconds since the last reload. Each can itself meet the promotion.
const WAKES_AFTER: [f64; 5] = [0.05, 0.1, 0.2, 0.4, 0.8];
const POLL_INTERVAL: Duration = Duration::from_millis(25);

impl Postgres {
    /// Keeps two connections open for `duration`, and lets both load what the questions after a promotion need. A new
    /// connection would take tens of milliseconds while clients wait.
    pub async fn expect_promotion(&self, duration: Duration) {
        self.pool.keep_spare(Instant::now() + duration);
        // After an error, a later query opens its own connection.
        let _ = tokio::join!(self.commits(), self.commits());
    }

    /// [Wakes recovery](WAKE_RECOVERY) a few times, if it sleeps after a reload that comes from now on. The caller sets the
    /// time limit.
    ///
    /// A reload starts a walreceiver, so a promotion just after one often sleeps. Without such a reload this does nothing,
    /// because its own would apply settings that nobody has asked for yet.
    pub async fn keep_recovery_awake(&self) {
        let begun = Instant::now();
        let sql = format!(
            "{WAKE_RECOVERY} AND extract(epoch FROM now() - pg_conf_load_time()) BETWEEN $1 AND $2"
        );
        for least in WAKES_AFTER {
            loop {
                sleep(POLL_INTERVAL).await;
                let most = begun.elapsed().as_secs_f64();
                let ages = [(&least as _, Type::FLOAT8), (&most as _, Type::FLOAT8)];
                if self.query("wake its recovery", &sql, &ages).await.is_ok_and(|it| !it.is_empty())
                {
                    break;
                }
            }
        }
    }
}
