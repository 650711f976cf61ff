//! Makes replication synchronous for one planned failover, in a cluster without `synchronous_mode`.
//!
//! Patroni promotes a member that was named without a comparison of WAL, and no hook can stop it. With that mode it promotes
//! only a member that has every commit.
//!
//! The mode replaces a `synchronous_standby_names` of the operator. Then it is strict, so that commits go on waiting for a
//! standby, also on the new primary.

use std::time::Duration;

use pgcm_system::clock;
use slog::info;
use tokio::time::sleep;

use crate::manager::{
    ManagerError, TaskContext,
    patroni::{
        PatroniManager,
        answers::{Cluster, Dynamic},
        api::{BRIEF, PatroniError},
        members::leaders,
        mode_change::{is_overdue, replaces_own_names, restored, switched_on, why_overdue},
        redundancy::INTERVAL,
        undo::is_needed,
        values::is_true,
    },
};

/// A commit that waits for this long ends the mode. A large one may wait a moment for a healthy standby.
const STALL: Duration = Duration::from_secs(2);
/// A standby that answers confirms what the primary has flushed within this time.
const CONFIRMATION: Duration = Duration::from_millis(300);
/// The operator's own `synchronous_standby_names` may keep commits waiting for good.
const WAKES: usize = 8;

/// The mode would let commits wait for fewer standbys than the operator's own setting does.
#[derive(Debug, thiserror::Error)]
#[error(
    "synchronous_standby_names makes commits wait for {wanted} standbys, but Patroni could make only {count} synchronous \
     during the move; wait until more members stream and have caught up"
)]
struct TooFewStandbys {
    wanted: usize,
    count: usize,
}

impl PatroniManager {
    /// Switches the mode on for `count` standbys of `cluster`. Call it on the primary.
    pub(super) async fn switch_mode_on(
        &self,
        cluster: &Cluster,
        count: usize,
        until: &str,
    ) -> Result<(), ManagerError> {
        // The mode of the last move may be going off just now.
        let _settled = self.mode_settles.lock().await;
        let _mode = self.mode.lock().await;
        let now = self.api.dynamic().await?;
        let own = match now.before_mode {
            Some(_) => now.wanted_standbys(),
            None => self.own_standbys(&now).await?,
        };
        // The operator's names can include servers that Patroni never makes synchronous, such as Barman.
        let capable = cluster
            .members
            .iter()
            .filter(|it| it.name != self.node && now.may_choose(it, cluster.leader()));
        let wanted = own.min(capable.count().max(1));
        if count < wanted {
            return Err(TooFewStandbys { wanted, count }.into());
        }
        Ok(self.api.configure(&switched_on(&now, count, wanted, until)).await?)
    }

    /// For how many standbys commits wait while the mode is off.
    async fn own_standbys(&self, now: &Dynamic) -> Result<usize, ManagerError> {
        if !is_true(now.own_names()) && self.postgres.commits().await?.needed > 0 {
            // They are in this member's own file, or Patroni has not removed those of its mode yet.
            self.api.wake().await?;
            self.until_applied(false).await;
        }
        Ok(usize::try_from(self.postgres.commits().await?.needed).unwrap_or(0))
    }

    /// Switches the mode off again if it is no longer needed, and that is safe.
    pub(super) async fn restore_mode(
        &self,
        is_primary: bool,
        context: &TaskContext,
    ) -> Result<(), PatroniError> {
        // The poll has just read this.
        let now = self.dynamic.lock().clone();
        let Some(before) = &now.before_mode else { return Ok(()) };
        let has_ended = !is_needed(&context.store, &before.until).await;
        let reason = if has_ended {
            if replaces_own_names(&now) && self.is_a_member_starting(&before.until).await? {
                return Ok(());
            }
            // Without a leader, the mode could keep every member from being promoted.
            let is_ours = is_primary
                || clock::is_over(Some(&before.until))
                || leaders(&self.api.cluster().await?).is_empty();
            is_ours.then_some("the failover has ended")
        } else if is_primary && self.postgres.has_stalled_commit(STALL).await.unwrap_or(false) {
            Some("commits wait for a standby that does not answer")
        } else {
            None
        };
        let Some(reason) = reason else { return Ok(()) };
        if replaces_own_names(&now)
            && self.would_release_commits(now.wanted_standbys(), is_primary).await?
        {
            return Ok(());
        }
        let settling = self.mode_settles.lock().await;
        let mode = self.mode.lock().await;
        let latest = self.api.dynamic().await?;
        // Another failover may have switched the mode on since.
        let is_due = self.open_request().is_none() && latest.before_mode == now.before_mode;
        if let Some(change) = restored(&latest).filter(|_| is_due) {
            self.api.configure(&change).await?;
            *self.stalled_mode.lock() = (!has_ended).then(|| before.until.clone());
            drop(mode);
            info!(context.log, "synchronous_mode is off again";
                "event" => "patroni.mode.restore", "reason" => reason);
            // The next failover counts the operator's names, so it must wait until Patroni has written them.
            let has_names = before.own_standbys.is_some();
            let _settling = has_names.then_some(settling);
            self.until_applied(has_names).await;
        }
        Ok(())
    }

    /// Whether the Postgres of a member starts, as that of the old primary does after a move. If the mode went off now, its
    /// Patroni would not write the operator's names, and [`standby_names`](super::standby_names) would have to reload it.
    ///
    /// A server that is about to start, or whose Patroni is silent, counts only `until` then. Without a leader, none counts.
    async fn is_a_member_starting(&self, until: &str) -> Result<bool, PatroniError> {
        let cluster = self.api.cluster().await?;
        for member in cluster.members.iter().filter(|_| !leaders(&cluster).is_empty()) {
            // The store learns of a new state only in the member's next cycle. But a member whose Postgres starts may
            // answer late.
            let own = self.api.other(&member.api_url, BRIEF).await;
            match own.as_ref().map_or(&member.state, |it| &it.state).as_str() {
                "starting" if own.is_ok() => return Ok(true),
                "starting" | "stopping" | "stopped" | "restarting"
                    if !clock::is_over(Some(until)) =>
                {
                    return Ok(true);
                }
                _ => {}
            }
        }
        Ok(false)
    }

    /// Whether switching the mode off now could acknowledge waiting commits that have fewer than the `wanted` copies. Patroni
    /// empties `synchronous_standby_names` before it writes the operator's value, and that ends the wait of every commit.
    async fn would_release_commits(
        &self,
        wanted: usize,
        is_primary: bool,
    ) -> Result<bool, PatroniError> {
        let cluster = self.api.cluster().await?;
        if !is_primary {
            return Ok(cluster.leader().is_some() && !self.has_copy(&cluster).await?);
        }
        let seen = tokio::try_join!(
            self.postgres.commits(),
            self.postgres.confirming_standbys(CONFIRMATION)
        );
        let Ok((commits, confirming)) = seen else { return Ok(true) };
        let copies = cluster.members.iter().filter(|it| confirming.contains(&it.name)).count();
        // If Patroni asks for fewer copies than the operator does, the mode must go off all the more.
        Ok(copies < wanted.min(usize::try_from(commits.needed).unwrap_or(0)))
    }

    /// Whether a synchronous member confirms the commits of the leader. Its role does not say whether it is connected.
    async fn has_copy(&self, cluster: &Cluster) -> Result<bool, PatroniError> {
        let standbys = Vec::from_iter(cluster.members.iter().filter(|it| it.is_synchronous()));
        let Some(leader) = standbys.first().and(cluster.leader()) else { return Ok(false) };
        let own = self.api.other(&leader.api_url, BRIEF).await?;
        Ok(standbys.iter().any(|it| own.is_confirmed_by(&it.name)))
    }

    /// Why the mode is on for longer than the move was to take, if that is known.
    pub(super) async fn why_mode_stays(&self, cluster: &Cluster, now: &Dynamic) -> Option<String> {
        if !is_overdue(now) {
            return None;
        }
        why_overdue(cluster, self.has_copy(cluster).await.unwrap_or(true))
    }

    /// Wakes Patroni until it has switched its mode off. It may look before it has heard of the change, and then not again
    /// for `loop_wait`. If the operator `has_names`, Postgres cannot show when that is done: the setting is empty for a
    /// moment on the way.
    async fn until_applied(&self, has_names: bool) {
        for _ in 0..WAKES {
            sleep(INTERVAL).await;
            let is_done =
                !has_names && !self.postgres.commits().await.is_ok_and(|it| it.needed > 0);
            if is_done || self.api.wake().await.is_err() {
                return;
            }
        }
    }
}
