//! Makes the old primary a publisher: the guard against DDL, replica identities, publications and slots.

use std::time::Duration;

use pgcm_postgres::upgrade::{Sql, definitions, identity, link, slots, transactions};
use pgcm_system::poll::Poller;

use crate::{
    checks::upgrade::listed,
    model::{ClusterView, upgrade::Upgrade},
    operation::{
        driver::pipeline::StepError,
        upgrade::{Estimate, Upgrader, check::SurveySource},
    },
};

/// Time limit for each wait for the transactions of clients.
pub(super) const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(3600);
/// Between two tries to lock a table. Its clients work undisturbed for most of the time.
pub(super) const LOCK_INTERVAL: Duration = Duration::from_millis(500);

impl Upgrader {
    /// Refuses DDL from now on, and keeps all later changes for the new cluster. `source` is a session on the primary of `view`.
    pub(super) async fn publish(
        &self,
        upgrade: &Upgrade,
        view: &ClusterView,
        source: &Sql,
    ) -> Result<(), StepError> {
        (self.tell)(
            "from now on DDL is refused, until `pgcm upgrade finish` or `pgcm upgrade abort`",
        );
        for database in upgrade.names() {
            link::guard(&self.on_primary(view, database).await?).await?;
        }
        link::set_up_role(source).await?;
        // An open transaction may be a migration, which has added a table since the checks.
        self.await_writers(source).await?;
        let primary = SurveySource::Node(self.login.primary(view));
        let surveyed = self.survey(&primary, source, &[], upgrade.has_safeguards).await?;
        let is_new = |it: &_| self.findings.lock().iter().all(|known| known.finding.message != *it);
        self.add(Vec::from_iter(surveyed.findings.into_iter().filter(|it| is_new(&it.message))));
        self.passed().map_err(|_| StepError::failed("the schema has changed since the checks"))?;
        (self.tell)("creating slots, which waits for open transactions");
        for (database, slot) in upgrade.slots() {
            let mut sql = self.on_primary(view, database).await?;
            if upgrade.has_safeguards {
                self.set_identities(&sql).await?;
                definitions::record(&sql).await?;
            }
            link::publish(&sql).await?;
            sql.allow(TRANSACTION_TIMEOUT).await?;
            slots::create(&sql, &slot, upgrade.has_safeguards).await?;
        }
        Ok(())
    }

    /// Waits until the transactions that have written so far have ended, and says which are still open.
    async fn await_writers(&self, source: &Sql) -> Result<(), StepError> {
        let (mark, mut estimate) = (transactions::mark(source).await?, Estimate::new());
        let poller = Poller::new(TRANSACTION_TIMEOUT, Duration::from_millis(100));
        loop {
            let open = transactions::open_before(source, mark).await?;
            if open.is_empty() {
                return Ok(());
            }
            if estimate.is_due() {
                (self.tell)(&format!(
                    "waiting for the end of these transactions: {}",
                    listed(&open)
                ));
            }
            if !poller.again().await {
                return Err(StepError::failed(format!(
                    "these transactions do not end: {}",
                    listed(&open)
                )));
            }
        }
    }

    /// Gives a replica identity to each table in the database of `sql` that has none.
    async fn set_identities(&self, sql: &Sql) -> Result<(), StepError> {
        let (poller, mut estimate) =
            (Poller::new(TRANSACTION_TIMEOUT, LOCK_INTERVAL), Estimate::new());
        for change in identity::needed(sql).await? {
            while !change.try_make(sql).await? {
                if estimate.is_due() {
                    (self.tell)(&format!(
                        "waiting for a moment at which no transaction uses {}",
                        change.table
                    ));
                }
                if !poller.again().await {
                    return Err(sql.locked(&change.table).into());
                }
            }
        }
        Ok(())
    }
}
