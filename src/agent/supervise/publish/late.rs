//! A planned move that ends after its failover has stopped waiting for it, for example on a slow machine.

use std::time::Duration;

use pgcm_system::{clock, printable::from_json, span::millis};
use serde_json::{Value, json};

use crate::model::{Change, ClusterView, Stage, change::Kind};

/// How long after a failover a change of the primary can still count as the result of its request.
const WITHIN: Duration = Duration::from_secs(120);

/// If the newest `entry` of the history asked for the change from `stored` to `ours`, returns that entry with the new
/// primary. All its other fields stay, also unknown ones.
pub fn completed(entry: &str, stored: &ClusterView, ours: &ClusterView) -> Option<String> {
    let change: Change = from_json(entry).ok()?;
    let has_asked = change.step.as_deref() == Some(Stage::Migrate.name())
        || change.stopped.as_ref().is_some_and(|stop| stop.step == Stage::Migrate.name());
    let last_seen = clock::unix_ms_of(change.ended_at.as_ref().or(change.started_at.as_ref())?)?;
    let is_open = change.kind == Kind::Planned
        && has_asked
        && change.old_primary.as_ref() == Some(&stored.primary)
        && change.new_primary.is_none()
        && clock::unix_ms_of(&ours.observed_at)?.abs_diff(last_seen) < millis(WITHIN);
    let mut whole: Value = serde_json::from_str(entry).ok().filter(|_| is_open)?;
    whole["new_primary"] = json!(ours.primary);
    whole["moved_at"] = json!(ours.observed_at);
    Some(whole.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::change::tests::at;

    #[test]
    fn only_a_failover_that_asked_for_the_move_and_saw_no_primary_gets_the_new_one() {
        let (old, new) = (at(7), at(8));
        let entry = json!({
            "kind": "planned", "outcome": "needs_hands", "ended_at": "2025-12-31T23:59:30Z", "newer": 1,
            "old_primary": old.primary, "new_primary": null, "stopped": {"step": "migrate", "reason": "late"},
        });
        let found = completed(&entry.to_string(), &old, &new).expect("it was planned");
        let found: Value = serde_json::from_str(&found).expect("JSON");
        assert_eq!((&found["new_primary"], &found["newer"]), (&json!(new.primary), &json!(1)));
        for (key, value) in [
            ("new_primary", json!(old.primary)),
            ("old_primary", json!(at(6).primary)),
            ("stopped", json!({"step": "pause", "reason": "busy"})),
            ("ended_at", json!("2025-12-31T23:00:00Z")),
        ] {
            let mut other = entry.clone();
            other[key] = value;
            assert_eq!(completed(&other.to_string(), &old, &new), None, "{other}");
        }
    }
}
