//! Ends a pause whose move is over: its coordinator has died with its pod, or has gone on without this slow proxy.

use std::time::Duration;

use slog::warn;
use tokio::time::timeout;

use crate::{
    agent::{join::Joining, pause::book::Claim},
    model::{Change, ClusterView, Phase, RUNNING, change::Kind},
};

/// A pause is long after this part of `failover.pause-expiry`. Most end before, and cost the store nothing.
const LONG_PAUSE_DIVISOR: u32 = 5;
/// Interval between two reads of the failover lock in a long pause. All proxies do that at once.
const INTERVAL: Duration = Duration::from_secs(1);

impl Joining {
    /// Ends each long pause once its move is over. It never returns.
    pub async fn end_abandoned_pauses(self) {
        let mut status = self.pauser.status();
        loop {
            let attempt = status.borrow().attempt.clone();
            let mut wait = match attempt {
                Some(_) => self.pauser.ceiling() / LONG_PAUSE_DIVISOR,
                None => Duration::MAX,
            };
            while timeout(wait, status.wait_for(|it| it.attempt != attempt)).await.is_err() {
                wait = INTERVAL;
                let Some(claim) = self.pauser.claim() else { continue };
                if let Some(view) = self.result_of(&claim).await.filter(|_| self.is_held(&claim)) {
                    warn!(self.log, "the move is over, but its coordinator has not resumed these clients; resuming them";
                        "event" => "pause.abandoned", "attempt" => &claim.attempt);
                    let address = view.primary.address.to_string();
                    self.follow_and_resume(&claim, &view.system_identifier, Some(&address)).await;
                    // That fails once a newer failover has begun, which may never pause or resume this proxy.
                    if self.is_held(&claim) && self.result_of(&claim).await.is_some() {
                        self.pauser.cut_short(&claim);
                        wait = Duration::MAX;
                    }
                }
            }
        }
    }

    /// The cluster after the move of `claim`. `None` while clients must wait for this move, or for a later one.
    async fn result_of(&self, claim: &Claim) -> Option<ClusterView> {
        let view = async || self.store.view().await.ok().flatten();
        match self.look().await.ok()?.attempt {
            Some((_, holder)) if holder.phase() == Phase::Resuming => view().await,
            Some((other, holder)) if other == *claim || holder.holds_clients() => None,
            _ => {
                let change = self.history_of(claim).await?;
                view().await.filter(|view| is_over(&change, view))
            }
        }
    }
}

/// Whether the clients of a `change` that has lost the lock may continue. A new primary is not enough: it may still lack
/// its synchronous standby, and that of a major upgrade is published before it admits clients.
fn is_over(change: &Change, view: &ClusterView) -> bool {
    let has_moved =
        change.old_primary.as_ref().is_some_and(|old| old.timeline < view.primary.timeline);
    let is_safe = view.has_successor() || !view.asynchronous.is_empty();
    change.outcome != RUNNING || (change.kind == Kind::Planned && has_moved && is_safe)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Primary;

    #[test]
    fn without_a_report_clients_continue_only_at_a_new_primary_with_its_standby() {
        let primary =
            |timeline| Primary { name: String::new(), address: [10, 0, 0, 1].into(), timeline };
        for (kind, outcome, timeline, standbys, expected) in [
            (Kind::Planned, RUNNING, 3, 1, true),
            (Kind::Planned, RUNNING, 3, 0, false),
            (Kind::Planned, RUNNING, 2, 1, false),
            (Kind::Upgrade, RUNNING, 3, 1, false),
            (Kind::Planned, "put_back", 2, 0, true),
        ] {
            let change = Change {
                kind,
                outcome: outcome.into(),
                old_primary: Some(primary(2)),
                ..Change::default()
            };
            let mut view = ClusterView::new(primary(timeline), Vec::new());
            view.asynchronous = vec!["pg02".to_owned(); standbys];
            assert_eq!(is_over(&change, &view), expected, "{change:?} {view:?}");
        }
    }
}
