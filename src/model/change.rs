//! Past changes of the primary, stored under `/history/`.

use std::time::Duration;

use pgcm_postgres::{facts::LocalFacts, terminated::Terminated};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::model::{
    Attempt, ClusterView, Format, Observation, Primary, Since, prediction::Prediction,
    rewind::Rewind,
};

/// Prefix of the keys, below the namespace.
pub const HISTORY: &str = "/history/";
/// Older entries are deleted.
pub const KEPT: usize = 100;
/// Outcome of a planned failover that has not reported its end.
pub const RUNNING: &str = "running";

/// The key of an entry written at `unix_ms`. It has a fixed width, so that keys sort by time.
pub fn key(unix_ms: u64) -> String {
    format!("{HISTORY}{unix_ms:015}")
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Made by `pgcm failover`, whatever its outcome.
    Planned,
    /// Not requested through pgcm.
    #[default]
    Unplanned,
    /// Made by `pgcm upgrade switch`, whatever its outcome.
    Upgrade,
    /// No change of the primary: an operation has only held clients, whatever its outcome.
    Pause,
    /// No change of the primary: a node has dropped WAL that the primary does not have.
    Rewind,
    /// A kind that only a newer pgcm knows.
    #[serde(other)]
    Other,
}

impl Kind {
    /// What sentences call an operation of this kind. `None` if pgcm has not caused it.
    pub fn title(self) -> Option<&'static str> {
        match self {
            Self::Planned => Some("planned failover"),
            Self::Upgrade => Some("switch of the upgrade"),
            Self::Pause => Some("pause of all clients"),
            Self::Unplanned | Self::Rewind | Self::Other => None,
        }
    }
}

impl Since for Kind {
    fn since(&self) -> Format {
        match self {
            Self::Planned | Self::Unplanned => Format::ONE,
            Self::Upgrade => Format::THREE,
            Self::Pause | Self::Rewind => Format::FOUR,
            Self::Other => Format::UNKNOWN,
        }
    }
}

/// One entry. A planned failover writes more fields than are read here.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub kind: Kind,
    /// The name of its [`Operation`](crate::model::Operation). Absent before format 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at: Option<String>,
    /// Absent while a planned failover runs. It stays absent if its process died.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<String>,
    /// As in the report of a failover. `running` until that report is written. `promoted` if unplanned.
    pub outcome: String,
    /// Name of the planned attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt: Option<String>,
    /// Who ran it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// The current step of a planned failover, until it has reported its end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<String>,
    pub old_primary: Option<Primary>,
    pub new_primary: Option<Primary>,
    /// Upgrade only: the major version of Postgres that clients had.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_version: Option<u32>,
    /// Upgrade only: the one that they were to get.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to_version: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clients_held_ms: Option<u64>,
    /// The longest wait of a client, with the login of its pool to the new primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients_waited_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prediction: Option<Prediction>,
    /// Unplanned only: from the last time that the old primary was seen in place until the new one was
    /// published. Absent if the supervise on the new primary had not seen the old one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub without_primary_ms: Option<u64>,
    /// Unplanned only: when the old primary last wrote its view, by its own clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_confirmed_at: Option<String>,
    /// Planned only: when the new primary was published, if the failover had stopped waiting for it by then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_at: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<PastStep>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopped: Option<PastStop>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<PastFinding>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub terminated: Vec<Terminated>,
    /// Rewind only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewind: Option<Rewind>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastStep {
    pub step: String,
    /// `done`, `stopped`, `not_begun`.
    pub state: String,
    pub duration_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastStop {
    pub step: String,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastFinding {
    pub by: String,
    pub check: String,
    #[serde(default)]
    pub message: String,
    #[serde(default)]
    pub overridden: bool,
}

/// Returns the unplanned change that is made by publishing `ours` over `stored`, if there is one: the
/// primary is another one, and no failover that holds the lock explains it. Such a failover writes its own entry.
/// Times are left empty.
pub fn unplanned(
    stored: Option<&ClusterView>,
    ours: &ClusterView,
    lock: Option<&Attempt>,
) -> Option<Change> {
    let stored = stored?;
    let is_new =
        ours.primary.timeline > stored.primary.timeline || ours.primary.name != stored.primary.name;
    if !is_new || lock.is_some_and(Attempt::moves_the_primary) {
        return None;
    }
    Some(Change {
        kind: Kind::Unplanned,
        outcome: "promoted".to_owned(),
        old_primary: Some(stored.primary.clone()),
        new_primary: Some(ours.primary.clone()),
        last_confirmed_at: Some(stored.observed_at.clone()).filter(|at| !at.is_empty()),
        ..Change::default()
    })
}

/// Whether the published primary is still correct, as far as `node` can see: the cluster manager runs the primary
/// there, and that node is online and not lost. If it is this node, its Postgres must also accept writes.
pub fn is_as_published(
    seen: &Observation,
    node: &str,
    local: Option<&LocalFacts>,
    published: &Primary,
) -> bool {
    let writable = |facts: &LocalFacts| facts.writable && facts.timeline == published.timeline;
    let elsewhere = published.name != node;
    seen.is_well(&published.name)
        && seen.is_primary(&published.name)
        && (elsewhere || local.is_some_and(writable))
}

/// How long completed planned failovers took.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Expected {
    /// The number of failovers that were used.
    pub failovers: usize,
    pub clients_held: Spread,
    pub steps: Vec<ExpectedStep>,
}

impl Expected {
    /// The median duration of `step`.
    pub fn median(&self, step: &str) -> Option<Duration> {
        let found = self.steps.iter().find(|expected| expected.step == step)?;
        Some(Duration::from_millis(found.spread.median_ms))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ExpectedStep {
    pub step: String,
    #[serde(flatten)]
    pub spread: Spread,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Spread {
    pub median_ms: u64,
    pub worst_ms: u64,
}

impl Spread {
    fn of(mut values: Vec<u64>) -> Option<Self> {
        values.sort_unstable();
        let median_ms = *values.get(values.len().checked_sub(1)? / 2)?;
        Some(Self { median_ms, worst_ms: *values.last()? })
    }
}

/// Returns the expected durations of the next planned failover, from the last ten completed ones in `entries`
/// (newest first). `None` if there are none.
pub fn expected(entries: &[Entry]) -> Option<Expected> {
    let done =
        |entry: &&Entry| entry.change.kind == Kind::Planned && entry.change.outcome == "done";
    let done: Vec<&Change> = entries.iter().filter(done).take(10).map(|e| &e.change).collect();
    let names = &done.first()?.steps;
    let of_step = |name: &str| {
        let steps = done.iter().flat_map(|change| &change.steps);
        Spread::of(steps.filter(|step| step.step == name).map(|step| step.duration_ms).collect())
    };
    let steps = names.iter().filter_map(|PastStep { step, .. }| {
        Some(ExpectedStep { step: step.clone(), spread: of_step(step)? })
    });
    Some(Expected {
        failovers: done.len(),
        clients_held: Spread::of(done.iter().filter_map(|c| c.clients_held_ms).collect())?,
        steps: steps.collect(),
    })
}

/// The entry under one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub key: String,
    pub change: Change,
}

/// Replaces a message of an earlier version that quotes statements.
const NOT_SHOWN: &str =
    "transactions were open (an earlier version quoted their statements, which is not shown)";

/// Removes SQL statements from an entry of an earlier version, because they may contain secrets.
pub fn without_statements(entry: &mut Value) {
    for one in items(entry, "terminated").filter_map(Value::as_object_mut) {
        one.remove("query");
    }
    for found in items(entry, "findings").filter(|found| found["check"] == "open-transactions") {
        // Each session was described in parentheses, followed by its statement.
        if found["message"].as_str().is_some_and(|message| message.contains("s): ")) {
            found["message"] = NOT_SHOWN.into();
        }
    }
}

fn items<'a>(entry: &'a mut Value, key: &str) -> impl Iterator<Item = &'a mut Value> {
    entry.get_mut(key).and_then(Value::as_array_mut).into_iter().flatten()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{
        agent::proxy::desired::tests::view,
        cli::text::{history::page, page::Terminal},
    };

    pub(crate) fn at(timeline: u32) -> ClusterView {
        let mut view = view("10.0.0.1");
        view.primary.timeline = timeline;
        view
    }

    fn attempt(purpose: &str, step: &str) -> Attempt {
        Attempt {
            id: "a".to_owned(),
            holder: "pg09".to_owned(),
            purpose: purpose.to_owned(),
            started_at: String::new(),
            step: step.to_owned(),
            pause_deadline_unix_ms: 0,
        }
    }

    #[test]
    fn a_newer_timeline_is_a_change_unless_a_failover_moves_the_primary() {
        let (old, new) = (at(7), at(8));
        let change = unplanned(Some(&old), &new, None).expect("a change");
        assert_eq!(change.old_primary, Some(old.primary.clone()));
        assert_eq!(change.last_confirmed_at.as_deref(), Some("2026-01-01T00:00:00Z"));
        for (purpose, step, written) in [
            ("failover", "migrate", false),
            ("failover", "verify", false),
            // The primary failed before the move was requested.
            ("failover", "pause", true),
            ("with-lock: sleep 9", "running", true),
        ] {
            let lock = attempt(purpose, step);
            let found = unplanned(Some(&old), &new, Some(&lock));
            assert_eq!(found.is_some(), written, "{purpose} at {step}");
        }
        assert_eq!(unplanned(Some(&new), &new, None), None, "nothing changed");
        assert_eq!(unplanned(None, &new, None), None, "what was before is not known");
    }

    #[test]
    fn what_to_expect_comes_from_failovers_that_were_done() {
        let past = |outcome: &str, held, migrate| {
            let mut change = unplanned(Some(&at(7)), &at(8), None).expect("a change");
            change.kind = Kind::Planned;
            change.outcome = outcome.to_owned();
            change.clients_held_ms = Some(held);
            change.steps = vec![PastStep {
                step: "migrate".to_owned(),
                state: "done".to_owned(),
                duration_ms: migrate,
            }];
            Entry { key: key(1), change }
        };
        assert_eq!(expected(&[past("put_back", 9_999, 9_999)]), None);
        let entries = [
            ("done", 500, 300),
            ("put_back", 9_999, 9_999),
            ("done", 400, 250),
            ("done", 900, 700),
        ]
        .map(|(outcome, held, migrate)| past(outcome, held, migrate));
        let spread = |median_ms, worst_ms| Spread { median_ms, worst_ms };
        let step = ExpectedStep { step: "migrate".to_owned(), spread: spread(300, 700) };
        let wanted = Expected { failovers: 3, clients_held: spread(500, 900), steps: vec![step] };
        assert_eq!(expected(&entries), Some(wanted));
    }

    #[test]
    fn statements_in_entries_of_earlier_versions_are_readable_and_not_shown() {
        let ended = serde_json::json!({
            "pid": 7, "user": "app", "database": "app", "application": "shop", "state": "active",
            "age_ms": 90, "query": "ALTER ROLE app PASSWORD 's3cret'",
        });
        let open = "the pause fails if these do not end within 5s: PID 7 (app on app, \"shop\", active for 0.1s)";
        let found = |message: String| serde_json::json!({ "by": "pg01/supervise", "check": "open-transactions", "message": message });
        let (old, new) =
            (format!("{open}: ALTER ROLE app PASSWORD 's3cret'; end them"), format!("{open}; see"));
        let mut entry = serde_json::json!({
            "kind": "planned", "outcome": "done", "old_primary": null, "new_primary": null,
            "terminated": [ended], "findings": [found(old), found(new.clone())],
        });
        let change: Change = serde_json::from_value(entry.clone()).expect("readable");
        assert!(!page(&[Entry { key: key(1), change }], Terminal::PIPE).text.contains("s3cret"));
        without_statements(&mut entry);
        assert!(!entry.to_string().contains("s3cret"), "{entry}");
        assert_eq!(
            (&entry["terminated"][0]["pid"], &entry["findings"][1]["message"]),
            (&7.into(), &new.into())
        );
    }
}
