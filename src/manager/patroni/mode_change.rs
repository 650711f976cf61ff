//! The changes of Patroni's configuration that switch `synchronous_mode` on for one move, and off again. No IO.

use std::num::NonZeroUsize;

use pgcm_system::clock;
use serde_json::{Value, json};

use crate::{
    manager::patroni::{
        answers::{BeforeMode, Cluster, Dynamic},
        values::is_on,
    },
    model::format::marked,
};

/// The key in Patroni's configuration under which [`BeforeMode`] is kept.
const KEY: &str = "pgcm-mode";

/// The change of the configuration `now` that switches the mode on, for `count` standbys. Commits have waited for
/// `own_standbys` without the mode.
pub(super) fn switched_on(now: &Dynamic, count: usize, own_standbys: usize, until: &str) -> Value {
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
pub(super) fn replaces_own_names(now: &Dynamic) -> bool {
    let is_unchanged =
        |before: &BeforeMode| before.own_standbys.is_some() && before.own_names == *now.own_names();
    now.is_synchronous() && now.before_mode.as_ref().is_some_and(is_unchanged)
}

/// Whether it does so for longer than the move was to take.
pub(super) fn is_overdue(now: &Dynamic) -> bool {
    replaces_own_names(now)
        && now.before_mode.as_ref().is_some_and(|it| clock::is_over(Some(&it.until)))
}

/// The reason for that, if it is known. Each commit `has_copy` if a synchronous member confirms it.
pub(super) fn why_overdue(cluster: &Cluster, has_copy: bool) -> Option<String> {
    let why = if has_copy {
        format!(
            "Postgres on {} is still starting, and would miss the return of your synchronous_standby_names; wait for it, \
             or stop Patroni there",
            cluster.members.iter().find(|it| it.state == "starting")?.name
        )
    } else {
        "no standby confirms commits; bring a standby back, or let commits end without one: patronictl edit-config \
         --set synchronous_mode=false"
            .to_owned()
    };
    Some(format!("synchronous_mode is still on and strict after a planned failover, because {why}"))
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
        assert!(is_overdue(&read(&config)));
        assert!(why_overdue(&Cluster::default(), false).is_some());
        for (state, has_reason) in [("starting", true), ("streaming", false), ("running", false)] {
            let members = json!([{"name": "pg01", "role": "replica", "state": state}]);
            let cluster = serde_json::from_value(json!({"members": members})).expect("an answer");
            assert_eq!(why_overdue(&cluster, true).is_some(), has_reason, "{state}");
        }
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
