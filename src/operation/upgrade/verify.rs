//! `pgcm upgrade verify`: holds clients for a snapshot of both clusters, and compares all rows while clients work.

use std::time::Duration;

use futures_util::future::try_join_all;
use pgcm_postgres::upgrade::rows;
use pgcm_system::clock;

use crate::{
    checks::upgrade::listed,
    exit::Exit,
    model::{
        Check,
        upgrade::{Upgrade, Verified},
    },
    operation::{
        pipeline::{Step, StepError, StepErrorKind},
        upgrade::{
            Estimate, Outcome, Upgrader,
            switch::{CHECKED, Checked, LOCKED, PAUSED, PREPARED, Pair, RESUMED, Switch},
        },
    },
};

/// Limit for one table.
const TABLE: Duration = Duration::from_secs(24 * 3600);

const STEPS: &[Step<Switch>] = &[
    LOCKED,
    CHECKED,
    PREPARED,
    PAUSED,
    Step {
        name: "snapshot",
        act: |s| Some(Box::pin(snapshot(s, s.checked.get()?))),
        limit: |s| s.patience(),
        on_timeout: StepErrorKind::Busy,
        undo: None,
    },
    RESUMED,
];

/// If rows differ while somebody writes past PgBouncer, that proves nothing, and another attempt follows.
pub async fn run(mut upgrader: Upgrader) -> Outcome {
    let mut attempts = upgrader.options.attempts;
    loop {
        let switch = Switch::new(upgrader, None);
        let (mut outcome, mut is_busy) = switch.carry_out(STEPS).await;
        let (was_still, checked);
        Switch { upgrader, was_still, checked, .. } = switch;
        if let Some(checked) = checked.into_inner().filter(|_| outcome.exit == Exit::Done) {
            let was_still = was_still.into_inner() == Some(true);
            let compared =
                upgrader.until_signal(Box::pin(upgrader.compare_rows(checked, was_still))).await;
            is_busy = compared.as_ref().is_err_and(|it| it.kind == StepErrorKind::Busy);
            outcome = Outcome {
                clients_held_ms: outcome.clients_held_ms,
                steps: outcome.steps,
                ..upgrader.ended(compared)
            };
        }
        attempts = attempts.saturating_sub(1);
        if !is_busy || attempts == 0 || upgrader.stop.is_cancelled() {
            return outcome;
        }
        (upgrader.tell)(&format!("{}; trying again", outcome.message));
    }
}

async fn snapshot(switch: &Switch, checked: &Checked) -> Result<(), StepError> {
    let before = rows::next_transaction(&checked.servers.source).await?;
    checked.drain().await?;
    try_join_all(
        checked.databases.iter().flat_map(|it| [&it.source, &it.target]).map(rows::freeze),
    )
    .await?;
    let after = rows::next_transaction(&checked.servers.source).await?;
    // Each marker takes one ID.
    let expected = before.map(|it| it + checked.databases.len() as u64);
    switch.was_still.get_or_init(|| expected.is_some() && expected == after);
    Ok(())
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
        Ok(self.refusal(
            Check::UpgradeState
                .refuse(words, "the upgrade is broken now; run: pgcm upgrade status"),
        ))
    }

    /// `was_still`: no other transaction has written while the snapshots were taken.
    async fn compare_rows(
        &self,
        mut checked: Checked,
        was_still: bool,
    ) -> Result<Outcome, StepError> {
        let tables =
            try_join_all(checked.databases.iter().map(|it| rows::tables(&it.source))).await?;
        let all_bytes = tables.iter().flatten().map(|(_, size)| size).sum();
        let (mut estimate, mut done_bytes, mut count) = (Estimate::new(), 0, 0);
        let (mut different, mut replaced) = (Vec::new(), Vec::new());
        let pairs = std::mem::take(&mut checked.databases).into_iter();
        for ((Pair { mut source, mut target }, tables), database) in
            pairs.zip(&tables).zip(checked.upgrade.names())
        {
            tokio::try_join!(rows::begin(&mut source, TABLE), rows::begin(&mut target, TABLE))?;
            for (table, size) in tables {
                let (ours, theirs) =
                    tokio::try_join!(rows::digest(&source, table), rows::digest(&target, table))?;
                if (ours.rows, ours.sum) != (theirs.rows, theirs.sum) {
                    let list = if ours.is_replaced || theirs.is_replaced {
                        &mut replaced
                    } else {
                        &mut different
                    };
                    list.push(format!(
                        "{table} in {database} ({} and {} rows)",
                        ours.rows, theirs.rows
                    ));
                }
                (done_bytes, count) = (done_bytes + size, count + ours.rows);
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
        let words = format!(
            "both clusters have the same {count} rows in {} tables",
            tables.iter().flatten().count()
        );
        Ok(self.outcome(
            Exit::Done,
            words,
            "`pgcm upgrade switch` accepts this until either cluster has a failover",
        ))
    }
}
