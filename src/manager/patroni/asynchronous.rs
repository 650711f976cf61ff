//! Makes replication synchronous for one planned failover, in a cluster without `synchronous_mode`.
//!
//! Patroni promotes a member that was named without a comparison of WAL, and no hook can stop it. With that mode it promotes
//! only a member that has every commit.
//!
//! The mode replaces a `synchronous_standby_names` of the operator. Then it is strict, so that commits go on waiting for a
//! standby, also on the new primary.

use std::{num::NonZeroUsize, sync::Arc, time::Duration};

use pgcm_system::{clock, error::chain};
use serde_json::{Value, json};
use slog::{info, warn};
use tokio::time::sleep;

use crate::{
    manager::{
        ManagerError, Surroundings,
        patroni::{
            PatroniManager,
            answers::{BeforeMode, Cluster, Dynamic},
            api::{BRIEF, PatroniError},
            members::leaders,
            node_count::is_needed,
            redundancy::INTERVAL,
            values::{is_on, is_true},
        },
    },
    model::format::marked,
};

/// The key in Patroni's configuration under which [`BeforeMode`] is kept.
const KEY: &str = "pgcm-mode";
/// A long statement that just commits also seems stalled, but not for this long.
const SECOND_LOOK: Duration = Duration::from_millis(300);
/// The operator's own `synchronous_standby_names` may keep commits waiting for good.
const WAKES: usize = 8;

/// What `pgcm status` says if [`is_overdue`].
pub(super) const OVERDUE: &str = "synchronous_mode is still on and strict after a planned failover, because no standby confirms \
    commits; bring a standby back, or let commits end without one: patronictl edit-config --set synchronous_mode=false";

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

/// The change of the configuration `now` that switches the mode on, for `count` standbys. Commits have waited for
/// `own_standbys` without the mode.
fn switched_on(now: &Dynamic, count: usize, own_standbys: usize, until: &str) -> Value {
    let first = now.before_mode.clone().unwrap_or_else(|| BeforeMode {
        synchronous_mode: now.synchronous_mode.clone(),
        synchronous_mode_strict: now.synchronous_mode_strict.clone(),
        synchronous_node_count: now.synchronous_node_count.clone(),
        own_standbys: NonZeroUsize::new(own_standbys),
        own_names: now.own_names().clone(),
        until: String::new(),
    });
    let before = BeforeMode { until: until.to_owned(), ..first };
    // The operator's strict mode has had no effect so far, and would block the first commits of an asynchronous cluster.
    json!({
        "synchronous_mode": true,
        "synchronous_mode_strict": before.own_standbys.is_some(),
        "synchronous_node_count": count,
        KEY: marked(&before),
    })
}

/// The change that undoes it, if there is something to undo. If the operator has chosen another mode since, that stays.
pub(super) fn restored(now: &Dynamic) -> Option<Value> {
    let before = now.before_mode.as_ref()?;
    let mut change = json!({
        "synchronous_mode_strict": before.synchronous_mode_strict,
        "synchronous_node_count": before.synchronous_node_count,
        KEY: null,
    });
    if is_on(&now.synchronous_mode) {
        change["synchronous_mode"] = before.synchronous_mode.clone();
    }
    Some(change)
}

/// Whether the mode still stands in for the operator's own `synchronous_standby_names`, which are as they were.
fn replaces_own_names(now: &Dynamic) -> bool {
    let is_unchanged =
        |before: &BeforeMode| before.own_standbys.is_some() && before.own_names == *now.own_names();
    now.is_synchronous() && now.before_mode.as_ref().is_some_and(is_unchanged)
}

/// Whether it does so for longer than the move was to take, and no member is synchronous.
pub(super) fn is_overdue(cluster: &Cluster, now: &Dynamic) -> bool {
    !cluster.members.iter().any(|it| it.is_synchronous())
        && replaces_own_names(now)
        && now.before_mode.as_ref().is_some_and(|it| clock::is_over(Some(&it.until)))
}

/// Restores the mode when it is no longer needed. Ends at the stop.
pub(super) async fn run(manager: Arc<PatroniManager>, mut around: Surroundings) {
    while let Some(timeline) = around.next_poll().await {
        if let Err(error) = manager.restore_mode(timeline.is_some(), &around).await {
            warn!(around.log, "cannot make replication asynchronous again, trying again";
                "event" => "patroni.mode.fail", "error" => %chain(&error));
        }
    }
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
        let _mode = self.mode.lock().await;
        let now = self.api.dynamic().await?;
        let own = match now.before_mode {
            Some(_) => now.wanted_standbys(),
            None => self.own_standbys(&now).await?,
        };
        // The operator's names can include servers that Patroni never makes synchronous, such as Barman.
        let capable =
            cluster.members.iter().filter(|it| it.name != self.node && it.tags.allow_synchronous());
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

    async fn restore_mode(
        &self,
        is_primary: bool,
        around: &Surroundings,
    ) -> Result<(), PatroniError> {
        // The poll has just read this.
        let now = self.dynamic.lock().clone();
        let Some(before) = &now.before_mode else { return Ok(()) };
        let reason = if !is_needed(&around.etcd, &before.until).await {
            if replaces_own_names(&now) && self.is_a_member_starting(&before.until).await? {
                return Ok(());
            }
            // Without a leader, the mode could keep every member from being promoted.
            let is_ours = is_primary
                || clock::is_over(Some(&before.until))
                || leaders(&self.api.cluster().await?).is_empty();
            is_ours.then_some("the failover has ended")
        } else if is_primary && self.has_stalled_commits().await {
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
        let mode = self.mode.lock().await;
        let latest = self.api.dynamic().await?;
        // Another failover may have switched the mode on since.
        let is_due = self.open_request().is_none() && latest.before_mode == now.before_mode;
        if let Some(change) = restored(&latest).filter(|_| is_due) {
            self.api.configure(&change).await?;
            info!(around.log, "replication is asynchronous again";
                "event" => "patroni.mode.restore", "reason" => reason);
            // The next failover counts the operator's names, so it must wait until Patroni has written them.
            let has_names = before.own_standbys.is_some();
            let _mode = has_names.then_some(mode);
            self.until_applied(has_names).await;
        }
        Ok(())
    }

    /// Whether the Postgres of a member starts, as that of the old primary does after a move. If the mode went off now, its
    /// Patroni would never write the operator's names, also not at a later promotion.
    ///
    /// A server that is about to start counts only `until` then. Without a leader, none counts.
    async fn is_a_member_starting(&self, until: &str) -> Result<bool, PatroniError> {
        let cluster = self.api.cluster().await?;
        for member in cluster.members.iter().filter(|_| !leaders(&cluster).is_empty()) {
            // The store learns of a new state only in the member's next cycle.
            match self.api.other(&member.api_url, BRIEF).await.unwrap_or_default().state.as_str() {
                "starting" => return Ok(true),
                "stopping" | "stopped" | "restarting" if !clock::is_over(Some(until)) => {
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
            return Ok(!leaders(&cluster).is_empty()
                && !cluster.members.iter().any(|it| it.is_synchronous()));
        }
        let seen = tokio::try_join!(
            self.postgres.commits(),
            self.postgres.confirming_standbys(SECOND_LOOK)
        );
        let Ok((commits, confirming)) = seen else { return Ok(true) };
        let copies = cluster.members.iter().filter(|it| confirming.contains(&it.name)).count();
        // If Patroni asks for fewer copies than the operator does, the mode must go off all the more.
        Ok(copies < wanted.min(usize::try_from(commits.needed).unwrap_or(0)))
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

    async fn has_stalled_commits(&self) -> bool {
        let look = async || self.postgres.commits().await.is_ok_and(|it| it.stalled > 0);
        look().await && {
            sleep(SECOND_LOOK).await;
            look().await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies a change as Patroni does: null removes a key.
    fn patch(config: &mut Value, change: &Value) {
        for (key, value) in change.as_object().expect("an object") {
            config[key] = value.clone();
        }
        config.as_object_mut().expect("an object").retain(|_, value| !value.is_null());
    }

    fn read(config: &Value) -> Dynamic {
        serde_json::from_value(config.clone()).expect("a configuration")
    }

    #[test]
    fn the_configuration_is_as_before_also_after_a_second_attempt() {
        for first in [
            json!({"ttl": 30}),
            json!({"synchronous_mode": "off", "synchronous_mode_strict": true, "synchronous_node_count": 3}),
        ] {
            let mut config = first.clone();
            assert_eq!(restored(&read(&config)), None);
            for count in [2, 1] {
                let change = switched_on(&read(&config), count, 0, "2030-01-01T00:00:00Z");
                patch(&mut config, &change);
                assert!(read(&config).is_synchronous() && !read(&config).is_strict());
            }
            let change = restored(&read(&config)).expect("a change");
            patch(&mut config, &change);
            assert_eq!(config, first);
        }
    }

    #[test]
    fn commits_that_waited_for_standbys_go_on_waiting_also_in_a_second_attempt() {
        let first =
            json!({"postgresql": {"parameters": {"synchronous_standby_names": "ANY 2 (*)"}}});
        let mut config = first.clone();
        for own_standbys in [2, 0] {
            let change = switched_on(&read(&config), 3, own_standbys, "");
            patch(&mut config, &change);
            assert!(read(&config).is_strict());
            assert_eq!(read(&config).wanted_standbys(), 2);
        }
        let change = restored(&read(&config)).expect("a change");
        patch(&mut config, &change);
        assert_eq!(config, first);
    }

    #[test]
    fn an_operator_who_removes_the_names_or_the_mode_ends_the_wait() {
        let mut config =
            json!({"postgresql": {"parameters": {"synchronous_standby_names": "pg02"}}});
        let change = switched_on(&read(&config), 1, 1, "2001-01-01T00:00:00Z");
        patch(&mut config, &change);
        assert!(is_overdue(&Cluster::default(), &read(&config)));
        for edit in [json!({"postgresql": null}), json!({"synchronous_mode": false})] {
            let mut edited = config.clone();
            patch(&mut edited, &edit);
            assert!(!replaces_own_names(&read(&edited)), "{edit}");
        }
    }

    #[test]
    fn a_mode_that_the_operator_chose_meanwhile_stays() {
        let mut config = json!({});
        patch(&mut config, &switched_on(&Dynamic::default(), 2, 0, ""));
        config["synchronous_mode"] = json!("quorum");
        let change = restored(&read(&config)).expect("a change");
        patch(&mut config, &change);
        assert_eq!(config, json!({"synchronous_mode": "quorum"}));
    }
}
