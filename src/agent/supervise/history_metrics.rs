//! What monitoring sees of past changes of the primary. Every supervise shows the same.

use std::{sync::Arc, time::Duration};

use prometheus::{Gauge, GaugeVec};
use tokio::time::sleep;

use crate::{
    metrics::{Metrics, seconds},
    model::{Change, HISTORY, RUNNING, Stage, change::Kind},
    store::{Entry, Store},
};

/// How often the history is checked for changes. Monitoring asks about as often.
const INTERVAL: Duration = Duration::from_secs(10);
/// How many of the newest history entries are read when the history has changed.
const RECENT: u32 = 100;
/// The outcomes of planned failovers that have begun. `running` stays if the process died.
const OUTCOMES: [&str; 6] = ["done", "put_back", "needs_hands", "refused", "unanswered", RUNNING];

/// The metrics about past changes of the primary.
pub(crate) struct HistoryMetrics {
    unplanned: Gauge,
    failovers: GaugeVec,
    steps: GaugeVec,
}

impl HistoryMetrics {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let new = Self {
            unplanned: metrics.seconds(
                "pgcm_primary_last_unplanned_change_timestamp_seconds",
                "When the primary last changed without a planned failover; 0 if it did not.",
            ),
            failovers: metrics.gauges(
                "pgcm_failover_last_timestamp_seconds",
                "When the last planned failover with this outcome began; 0 if there was none.",
                "outcome",
            ),
            steps: metrics.gauges(
                "pgcm_failover_step_duration_seconds",
                "Duration of each step of the last planned failover that has ended.",
                "step",
            ),
        };
        // Every label has a value from the start.
        new.show(&[]);
        new
    }

    /// Reads the history again and again. If etcd does not answer, the last values stay.
    pub(crate) async fn run(self, store: Arc<Store>) {
        let mut shown = None;
        loop {
            // A failover can end after a newer entry was written.
            let found = store.recent().revisions(HISTORY).await.ok();
            if found.is_some()
                && found != shown
                && let Ok(entries) = store.recent().get_last(HISTORY, RECENT).await
            {
                self.show(&entries);
                shown = found;
            }
            sleep(INTERVAL).await;
        }
    }

    /// Sets the metrics from these `entries` of the history, which are sorted newest first.
    fn show(&self, entries: &[Entry]) {
        let past: Vec<Past> = entries.iter().filter_map(Past::read).collect();
        self.unplanned.set(began(&past, |change| change.kind == Kind::Unplanned));
        for outcome in OUTCOMES {
            let last =
                began(&past, |change| change.kind == Kind::Planned && change.outcome == outcome);
            self.failovers.with_label_values(&[outcome]).set(last);
        }
        // An entry has no steps until its failover has ended.
        let planned = past.iter().filter(|past| past.change.kind == Kind::Planned);
        let ended = planned.map(|past| &past.change.steps).find(|steps| !steps.is_empty());
        for name in Stage::ALL.map(Stage::name) {
            let step = ended.and_then(|steps| steps.iter().find(|step| step.step == name));
            let duration = Duration::from_millis(step.map_or(0, |step| step.duration_ms));
            self.steps.with_label_values(&[name]).set(duration.as_secs_f64());
        }
    }
}

/// An entry of the history, with the time from its key.
struct Past {
    began_unix_ms: u64,
    change: Change,
}

impl Past {
    fn read(entry: &Entry) -> Option<Self> {
        let began_unix_ms = entry.key.strip_prefix(HISTORY)?.parse().ok()?;
        Some(Self { began_unix_ms, change: serde_json::from_str(&entry.value).ok()? })
    }
}

/// When the newest change that `is_it` accepts began, in seconds since 1970; 0 if there is none.
fn began(past: &[Past], is_it: impl Fn(&Change) -> bool) -> f64 {
    let newest = past.iter().find(|past| is_it(&past.change));
    seconds(newest.map_or(0, |past| past.began_unix_ms))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::model::change::key;

    fn entry(unix_s: u64, kind: &str, outcome: &str, steps: Value) -> Entry {
        let value = json!({
            "kind": kind, "outcome": outcome, "steps": steps, "old_primary": null, "new_primary": null,
        });
        Entry {
            key: key(unix_s * 1000),
            value: value.to_string(),
            create_revision: 1.into(),
            mod_revision: 1.into(),
            lease: None,
        }
    }

    #[test]
    fn monitoring_sees_the_last_change_of_each_kind_and_the_steps_of_the_last_failover() {
        let metrics = Metrics::default();
        let history = HistoryMetrics::new(&metrics);
        let pause = json!([{ "step": "pause", "state": "done", "duration_ms": 250 }]);
        history.show(&[
            entry(500, "planned", "running", json!([])),
            entry(400, "unplanned", "promoted", json!([])),
            entry(300, "planned", "done", pause),
            entry(200, "planned", "done", json!([])),
            entry(100, "unplanned", "promoted", json!([])),
        ]);
        let text = metrics.text();
        for line in [
            "\npgcm_primary_last_unplanned_change_timestamp_seconds 400\n",
            "\npgcm_failover_last_timestamp_seconds{outcome=\"done\"} 300\n",
            "\npgcm_failover_last_timestamp_seconds{outcome=\"running\"} 500\n",
            "\npgcm_failover_last_timestamp_seconds{outcome=\"put_back\"} 0\n",
            "\npgcm_failover_step_duration_seconds{step=\"pause\"} 0.25\n",
            "\npgcm_failover_step_duration_seconds{step=\"migrate\"} 0\n",
        ] {
            assert!(text.contains(line), "{line} is not in:\n{text}");
        }
    }
}
