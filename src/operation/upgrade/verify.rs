//! `pgcm upgrade verify`: holds clients for a snapshot of both clusters, and compares all rows while clients work.

use std::{sync::OnceLock, time::Duration};

use futures_util::future::try_join_all;
use pgcm_postgres::upgrade::rows;
use pgcm_system::clock;
use tokio::sync::Mutex;

use crate::{
    checks::upgrade::listed,
    model::{
        Operation,
        upgrade::{Upgrade, Verified},
    },
    operation::{
        driver::{
            self, Table,
            pipeline::{Step, StepError, StepErrorKind, earlier},
            run::Run,
            steps,
        },
        upgrade::{
            Estimate, UpgradeResult, Upgrader,
            switch::{self, Checked, Pair},
        },
    },
};

/// Time limit for comparing one table.
const TABLE: Duration = Duration::from_secs(24 * 3600);

/// Runs `pgcm upgrade verify`. If rows differ while somebody writes past PgBouncer, that proves nothing: it retries.
pub async fn run(upgrader: &Upgrader) -> UpgradeResult {
    let (report, verify) = driver::run(upgrader, || Verify::new(upgrader)).await;
    let hint = "`pgcm upgrade switch` accepts this until either cluster has a failover";
    upgrader.reported(report, (verify.result.into_inner().unwrap_or_default(), hint))
}

/// One attempt to compare both clusters, and what its steps have yielded so far.
pub struct Verify<'u> {
    upgrader: &'u Upgrader,
    /// Both clusters, and sessions on them. Set by the step `checks`.
    checked: OnceLock<Mutex<Checked>>,
    /// Whether only pgcm wrote while the snapshots were taken. Set by `snapshot`.
    was_still: OnceLock<bool>,
    /// The message that says how many rows and tables were compared. Set only if they were the same.
    result: OnceLock<String>,
}

impl<'u> Verify<'u> {
    pub fn new(upgrader: &'u Upgrader) -> Self {
        let (checked, was_still, result) = Default::default();
        Self { upgrader, checked, was_still, result }
    }

    /// Begins a transaction in each database of both clusters, so that all see the same commits.
    async fn snapshot(&self) -> Result<(), StepError> {
        let checked = earlier(&self.checked)?.lock().await;
        let before = rows::next_transaction(&checked.servers.source).await?;
        checked.drain().await?;
        let sessions = checked.databases.iter().flat_map(|it| [&it.source, &it.target]);
        try_join_all(Vec::from_iter(sessions.map(rows::freeze))).await?;
        let after = rows::next_transaction(&checked.servers.source).await?;
        // Each marker takes one ID.
        let expected = before.map(|it| it + checked.databases.len() as u64);
        self.was_still.get_or_init(|| expected.is_some() && expected == after);
        Ok(())
    }
}

#[tonic::async_trait]
impl Table for Verify<'_> {
    fn operation(&self) -> Operation {
        Operation::UPGRADE_VERIFY
    }

    fn steps<'a>(&'a self, run: &'a Run) -> Vec<Step<'a>> {
        let catch_up =
            async { self.upgrader.catch_up(&*earlier(&self.checked)?.lock().await).await };
        vec![
            steps::lock(run, self),
            switch::checks(run, self),
            switch::prepare(run, catch_up),
            steps::pause(run, self),
            Step::new("snapshot", self.upgrader.held_limit(), self.snapshot())
                .on_timeout(StepErrorKind::Busy),
            steps::resume(run),
        ]
    }

    async fn check(&self, run: &Run) -> Result<(), StepError> {
        let checked = self.upgrader.check_both(run, None).await?;
        self.checked.get_or_init(|| Mutex::new(checked));
        run.passed()
    }

    /// Releases the lock, and compares all rows. That can take hours.
    async fn afterwards(&self, run: &Run) -> Result<(), StepError> {
        // Otherwise it expires.
        run.release_lock().await;
        let mut checked = earlier(&self.checked)?.lock().await;
        let compare = self.upgrader.compare_rows(&mut checked, *earlier(&self.was_still)?);
        let result = self.upgrader.until_signal(Box::pin(compare)).await?;
        self.result.get_or_init(|| result);
        Ok(())
    }
}

impl Upgrader {
    /// Notes that these `tables` have different rows, and returns why the comparison ends.
    async fn differ(
        &self,
        upgrade: &Upgrade,
        tables: &[String],
        was_still: bool,
    ) -> Result<StepError, StepError> {
        let words =
            format!("the active and the passive cluster have different rows: {}", listed(tables));
        if !was_still {
            self.update(upgrade, |it| it.verified = None).await?;
            let doubt = "but a session that bypasses PgBouncer wrote at that moment, so this proves nothing";
            return Ok(StepError::new(StepErrorKind::Busy, format!("{words}; {doubt}")));
        }
        self.update(upgrade, |it| it.broken = it.broken.take().or_else(|| Some(words.clone())))
            .await?;
        Ok(self.refuse(words, "the upgrade is broken now; run: pgcm upgrade status"))
    }

    /// Compares all rows, and returns a summary. `was_still`: only pgcm wrote while the snapshots were taken.
    async fn compare_rows(
        &self,
        checked: &mut Checked,
        was_still: bool,
    ) -> Result<String, StepError> {
        let tables =
            try_join_all(checked.databases.iter().map(|it| rows::tables(&it.source))).await?;
        let all_bytes = tables.iter().flatten().map(|it| it.size_bytes).sum();
        let (mut estimate, mut done_bytes, mut count) = (Estimate::new(), 0, 0);
        let (mut different, mut replaced) = (Vec::new(), Vec::new());
        let pairs = std::mem::take(&mut checked.databases).into_iter();
        for ((Pair { mut source, mut target }, tables), database) in
            pairs.zip(&tables).zip(checked.upgrade.names())
        {
            tokio::try_join!(rows::begin(&mut source, TABLE), rows::begin(&mut target, TABLE))?;
            for table in tables {
                let (ours, theirs) =
                    tokio::try_join!(rows::digest(&source, table), rows::digest(&target, table))?;
                if (ours.rows, ours.sum) != (theirs.rows, theirs.sum) {
                    let list = if ours.is_replaced || theirs.is_replaced {
                        &mut replaced
                    } else {
                        &mut different
                    };
                    list.push(format!(
                        "{} in {database} ({} and {} rows)",
                        table.name, ours.rows, theirs.rows
                    ));
                }
                (done_bytes, count) = (done_bytes + table.size_bytes, count + ours.rows);
                if estimate.is_due() {
                    (self.tell)(&format!("compared {}", estimate.words(done_bytes, all_bytes)));
                }
            }
        }
        let again = |words: String| Err(StepError::new(StepErrorKind::Busy, words));
        if !different.is_empty() {
            return Err(self.differ(&checked.upgrade, &different, was_still).await?);
        }
        if !replaced.is_empty() {
            return again(format!(
                "these tables were truncated or rewritten during the comparison: {}",
                listed(&replaced)
            ));
        }
        let verified = Verified {
            at: clock::now_rfc3339(),
            timelines: checked.timelines(),
            schema: checked.schema.clone(),
        };
        self.update(&checked.upgrade, |it| it.verified = Some(verified.clone())).await?;
        Ok(format!(
            "both clusters have the same {count} rows in {} tables",
            tables.iter().flatten().count()
        ))
    }
}
