//! Makes replication synchronous for one planned failover, in a cluster without `synchronous_mode`.
//!
//! Patroni promotes a member that was named without a comparison of WAL, and no hook can stop it. With that mode it promotes
//! only a member that has every commit.

use std::{sync::Arc, time::Duration};

use pgcm_system::{clock, error::chain};
use serde_json::{Value, json};
use slog::{info, warn};
use tokio::time::sleep;

use crate::{
    manager::{
        Surroundings,
        patroni::{
            PatroniManager,
            answers::{BeforeMode, Dynamic},
            api::PatroniError,
            members::leaders,
            node_count::is_needed,
            redundancy::INTERVAL,
            values::is_on,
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

/// The change of the configuration `now` that switches the mode on, for `count` standbys.
pub(super) fn switched_on(now: &Dynamic, count: usize, until: &str) -> Value {
    let first = now.before_mode.clone().unwrap_or_else(|| BeforeMode {
        synchronous_mode: now.synchronous_mode.clone(),
        synchronous_mode_strict: now.synchronous_mode_strict.clone(),
        synchronous_node_count: now.synchronous_node_count.clone(),
        until: String::new(),
    });
    let before = BeforeMode { until: until.to_owned(), ..first };
    // A strict mode has had no effect so far, and would block the first commits of the new primary.
    json!({
        "synchronous_mode": true,
        "synchronous_mode_strict": false,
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
    async fn restore_mode(
        &self,
        is_primary: bool,
        around: &Surroundings,
    ) -> Result<(), PatroniError> {
        // The poll has just read this.
        let Some(before) = self.dynamic.lock().before_mode.clone() else { return Ok(()) };
        let reason = if !is_needed(&around.etcd, &before.until).await {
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
        let mode = self.mode.lock().await;
        let Some(reason) = reason.filter(|_| self.open_request().is_none()) else { return Ok(()) };
        if let Some(change) = restored(&self.api.dynamic().await?) {
            self.api.configure(&change).await?;
            info!(around.log, "replication is asynchronous again";
                "event" => "patroni.mode.restore", "reason" => reason);
            drop(mode);
            self.until_nobody_waits().await;
        }
        Ok(())
    }

    /// Patroni may look before it has heard of the change, and then not again for `loop_wait`.
    async fn until_nobody_waits(&self) {
        for _ in 0..WAKES {
            sleep(INTERVAL).await;
            if !self.postgres.commits().await.is_ok_and(|it| it.needed > 0)
                || self.api.wake().await.is_err()
            {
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
                let change = switched_on(&read(&config), count, "2030-01-01T00:00:00Z");
                patch(&mut config, &change);
                assert!(read(&config).is_synchronous() && !read(&config).is_strict());
            }
            let change = restored(&read(&config)).expect("a change");
            patch(&mut config, &change);
            assert_eq!(config, first);
        }
    }

    #[test]
    fn a_mode_that_the_operator_chose_meanwhile_stays() {
        let mut config = json!({});
        patch(&mut config, &switched_on(&Dynamic::default(), 2, ""));
        config["synchronous_mode"] = json!("quorum");
        let change = restored(&read(&config)).expect("a change");
        patch(&mut config, &change);
        assert_eq!(config, json!({"synchronous_mode": "quorum"}));
    }
}
