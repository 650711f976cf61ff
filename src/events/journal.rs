//! What is known about the cluster, and the events that are not delivered yet. No IO.

pub mod stored;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pgcm_system::{clock, span::millis};
use serde::{Deserialize, Serialize};

use crate::{
    config::EventCommand,
    events::problem::{Lasting, Problems, Topic, over, standby_lost},
    manager::Fencing,
    model::{
        Attempt, Change, Check, ClusterView, EventKind, Finding, HISTORY, JOURNAL, Primary,
        RUNNING, change::Kind, event::Event,
    },
    report::status::{
        Status,
        last_failover::{LastFailover, UNFINISHED},
    },
    store::{Revision, Snapshot, readers::Readers},
};

/// If commands fail for hours, the oldest events are dropped. Each change of the journal writes all of them to etcd.
const LONGEST: usize = 20;
/// Only this many problems of one kind wait, so that they do not push out other events. A playbook can make the
/// certificates of a hundred machines on the same day.
const ALIKE: usize = 5;
/// Nodes disagree a little about the time of the same fencing.
const SAME_FENCING_MS: u64 = 10_000;

/// The value of [`JOURNAL`]. Only the machine that delivers events writes it.
///
/// A difference between this and the cluster is an event. It is stored here until every section `[[events]]` that wants
/// it has delivered it, so another machine can continue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    /// What happened before this time is not reported.
    began_unix_ms: u64,
    last_id: u64,
    primary: Option<Primary>,
    /// That of the primary. After the switch of an upgrade it can be the only difference.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    system_identifier: String,
    /// The nodes that were seen with a Postgres, and are not reported as lost.
    #[serde(default)]
    nodes: BTreeSet<String>,
    /// etcd's revision when the newest known failover began.
    failover_revision: Revision,
    /// The same for the newest known rewind. 0 if there was none.
    #[serde(default, skip_serializing_if = "Revision::is_initial")]
    rewind_revision: Revision,
    /// Keys in the history of failovers that have begun, but not ended.
    running: BTreeSet<String>,
    /// When each node was fenced last, in milliseconds since 1970.
    fenced: BTreeMap<String, u64>,
    /// The problems that were reported and still exist.
    problems: BTreeSet<Topic>,
    /// Oldest first.
    pending: VecDeque<Pending>,
}

/// An event that some section still has to deliver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Pending {
    #[serde(flatten)]
    event: Event,
    /// The keys of the sections that have delivered it, or have given up.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    done: BTreeSet<String>,
}

impl Pending {
    fn is_for(&self, section: &EventCommand) -> bool {
        section.reports(self.event.event) && !self.done.contains(&section.key())
    }
}

/// What the cluster looks like now.
pub struct Seen<'a> {
    /// Contains the registrations, and the last entries of the history.
    pub snapshot: &'a Snapshot,
    pub status: &'a Status,
    pub fencings: &'a [Fencing],
    /// States that differ from [`Journal::problems`], and have lasted.
    pub changes: Vec<Lasting>,
}

/// An entry of the history.
struct Past<'a> {
    key: &'a str,
    begun_at: Revision,
    change: Change,
}

impl Journal {
    /// The journal of a cluster of which nothing was reported yet. `revision` is etcd's present one.
    pub fn new(revision: Revision, now_unix_ms: u64) -> Self {
        Self { began_unix_ms: now_unix_ms, failover_revision: revision, ..Self::default() }
    }

    pub fn problems(&self) -> &BTreeSet<Topic> {
        &self.problems
    }

    /// Whether `status` has a primary of which nothing was reported yet.
    pub fn is_new_primary(&self, status: &Status) -> bool {
        status.cluster.as_ref().is_some_and(|view| self.primary.as_ref() != Some(&view.primary))
    }

    /// The problems that `status` alone does not show, because it does not know what was before.
    ///
    /// Patroni forgets a member that is dead, and a failover that was killed may not be the last one any more.
    pub fn forgotten(&self, snapshot: &Snapshot, status: &Status) -> Problems {
        let mut found = Problems::new();
        if let Some(view) = &status.cluster {
            for node in self.nodes.difference(&nodes(view)).filter(|it| !view.offline.contains(it))
            {
                let lost = standby_lost(view, node, "it has left the cluster");
                found.insert((EventKind::StandbyLost, node.clone()), Some(lost));
            }
        }
        for one in planned(snapshot).into_iter().filter(|one| self.running.contains(one.key)) {
            let last = LastFailover::new(&one.change, status.failover.as_ref());
            let unfinished = (last.outcome == UNFINISHED).then(|| {
                let text = format!("a {} has not ended: {}", title(&one.change), last.text());
                Event::new(
                    EventKind::FailoverFailed,
                    &text,
                    [("outcome", UNFINISHED), operation(&one.change)],
                )
            });
            found.insert((EventKind::FailoverFailed, one.key.to_owned()), unfinished);
        }
        found
    }

    /// The event that `section` must deliver next.
    pub fn next_for(&self, section: &EventCommand) -> Option<&Event> {
        self.pending.iter().find(|one| one.is_for(section)).map(|one| &one.event)
    }

    /// How many events are not delivered.
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Remembers that the command of `section` for the event with this ID has ended. `sections` are all that exist.
    pub fn delivered(&mut self, id: u64, section: &EventCommand, sections: &[EventCommand]) {
        for one in self.pending.iter_mut().filter(|one| one.event.id == id) {
            one.done.insert(section.key());
        }
        self.forget_delivered(sections);
    }

    fn forget_delivered(&mut self, sections: &[EventCommand]) {
        self.pending.retain(|one| sections.iter().any(|section| one.is_for(section)));
    }

    /// Adds an event for everything that is new, if one of `sections` is for it. Returns how many old ones were dropped
    /// for that.
    ///
    /// A kind that a registered agent does not understand is left out. A problem of such a kind is reported if it
    /// still exists when that agent has been updated.
    pub fn note(
        &mut self,
        mut seen: Seen<'_>,
        sections: &[EventCommand],
        now_unix_ms: u64,
    ) -> usize {
        let readers = Readers::of(seen.snapshot);
        let is_understood = |kind: EventKind| readers.understand(&kind).is_ok();
        seen.changes.retain(|change| change.problem.is_none() || is_understood(change.topic.0));
        let past = planned(seen.snapshot);
        let mut events = self.begun(&past);
        events.extend(self.fenced(seen.fencings));
        events.extend(self.changed(seen.status, &past));
        events.extend(self.ended(&past));
        events.extend(self.rewound(seen.snapshot));
        events.extend(self.lasting(seen.changes, now_unix_ms));
        self.problems
            .retain(|(kind, key)| *kind != EventKind::FailoverFailed || self.running.contains(key));
        self.nodes.extend(seen.status.cluster.iter().flat_map(nodes));
        self.nodes.retain(|node| !self.problems.contains(&(EventKind::StandbyLost, node.clone())));
        for event in events.into_iter().filter(|event| is_understood(event.event)) {
            self.last_id = now_unix_ms.max(self.last_id + 1);
            let time = if event.time == 0 { now_unix_ms } else { event.time };
            let event = Event { id: self.last_id, time, ..event };
            self.pending.push_back(Pending { event, done: BTreeSet::new() });
        }
        self.forget_delivered(sections);
        let dropped = self.pending.len().saturating_sub(LONGEST);
        self.pending.drain(..dropped);
        dropped
    }

    fn begun(&mut self, past: &[Past<'_>]) -> Vec<Event> {
        let known = self.failover_revision;
        let mut events = Vec::new();
        for one in past.iter().filter(|one| one.begun_at > known) {
            self.failover_revision = one.begun_at;
            self.running.insert(one.key.to_owned());
            let (from, by) = (name(&one.change.old_primary), one.change.holder.as_deref());
            let by = by.unwrap_or("unknown");
            let text = format!("{by} began a {} from {from}", title(&one.change));
            let facts = [("old_primary", from), ("holder", by), operation(&one.change)];
            let event = Event::new(EventKind::FailoverBegan, &text, facts);
            events.push(Event { time: time(&one.change.started_at), ..event });
        }
        events
    }

    fn ended(&mut self, past: &[Past<'_>]) -> Vec<Event> {
        // The history forgets old entries.
        self.running.retain(|key| past.iter().any(|one| one.key == key));
        let ended = past.iter().filter(|one| one.change.outcome != RUNNING);
        ended.filter(|one| self.running.remove(one.key)).map(|one| end(&one.change)).collect()
    }

    /// Changes that follow each other within a second can be one event.
    fn changed(&mut self, status: &Status, past: &[Past<'_>]) -> Option<Event> {
        let view = status.cluster.as_ref()?;
        let new = &view.primary;
        let before = std::mem::replace(&mut self.system_identifier, view.system_identifier.clone());
        let is_other_cluster = !before.is_empty() && before != view.system_identifier;
        let old = self.primary.replace(new.clone())?;
        if (&old.name, old.timeline) == (&new.name, new.timeline) && !is_other_cluster {
            return None;
        }
        let moves = status.failover.as_ref().is_some_and(Attempt::moves_the_primary);
        let has_moved = |one: &Past<'_>| {
            one.change.kind != Kind::Pause && one.change.new_primary.as_ref() == Some(new)
        };
        let has_switched = is_other_cluster && status.upgrade.is_some();
        let is_planned = moves || has_switched || past.iter().any(has_moved);
        let text = match is_planned {
            true if has_switched => format!(
                "clients moved from {} to {} in the other cluster of the upgrade",
                old.name, new.name
            ),
            true => format!("the primary moved from {} to {}", old.name, new.name),
            false if old.name == new.name => format!("{} was promoted again", new.name),
            false => format!("{} replaced {} as the primary", new.name, old.name),
        };
        let address = new.address.to_string();
        let facts = [
            ("old_primary", &*old.name),
            ("new_primary", &*new.name),
            ("address", &*address),
            ("planned", if is_planned { "yes" } else { "no" }),
        ];
        let event = Event::new(EventKind::PrimaryChanged, &text, facts);
        Some(Event { time: clock::unix_ms_of(&view.observed_at).unwrap_or_default(), ..event })
    }

    fn fenced(&mut self, fencings: &[Fencing]) -> Vec<Event> {
        let mut events = Vec::new();
        for Fencing { node, ended_unix_ms } in fencings {
            let last = self.fenced.get(node).map(|last| last + SAME_FENCING_MS);
            if *ended_unix_ms > last.unwrap_or(self.began_unix_ms) {
                self.fenced.insert(node.clone(), *ended_unix_ms);
                let text = format!("{node} was fenced");
                let event = Event::new(EventKind::NodeFenced, &text, [("node", node)]);
                events.push(Event { time: *ended_unix_ms, ..event });
            }
        }
        events
    }

    fn rewound(&mut self, snapshot: &Snapshot) -> Vec<Event> {
        let known = self.rewind_revision;
        let mut events = Vec::new();
        for one in of_kind(snapshot, |kind| kind == Kind::Rewind)
            .into_iter()
            .filter(|one| one.begun_at > known)
        {
            self.rewind_revision = one.begun_at;
            let time = time(&one.change.started_at);
            let Some(rewind) = one.change.rewind.filter(|_| time >= self.began_unix_ms) else {
                continue;
            };
            let facts = [
                ("node", &*rewind.node),
                ("kept_in", rewind.kept_in.as_deref().unwrap_or_default()),
                ("commits", if rewind.may_have_commits { "perhaps" } else { "no" }),
            ];
            events
                .push(Event { time, ..Event::new(EventKind::NodeRewound, &rewind.text(), facts) });
        }
        events
    }

    fn lasting(&mut self, changes: Vec<Lasting>, now_unix_ms: u64) -> Vec<Event> {
        let mut events = Vec::new();
        for Lasting { topic, problem, lasted } in changes {
            let event = if let Some(event) = problem {
                let waiting = self.pending.iter().map(|one| &one.event).chain(&events);
                if waiting.filter(|one| one.event == event.event).count() >= ALIKE {
                    // It is not reported yet, so the next look finds it again.
                    continue;
                }
                self.problems.insert(topic);
                Some(event)
            } else {
                self.problems.remove(&topic);
                over(&topic)
            };
            let time = now_unix_ms.saturating_sub(millis(lasted));
            events.extend(event.map(|event| Event { time, ..event }));
        }
        events
    }
}

/// The names of the primary and its standbys. A node that only votes is in `view` only while it is offline.
fn nodes(view: &ClusterView) -> BTreeSet<String> {
    view.nodes().cloned().collect()
}

/// The operations in `snapshot`, oldest first. Releases that did not name the operation had no events for a switch, so theirs
/// would all seem new.
fn planned(snapshot: &Snapshot) -> Vec<Past<'_>> {
    let mut past = of_kind(snapshot, |kind| kind.title().is_some());
    past.retain(|one| one.change.kind == Kind::Planned || one.change.operation.is_some());
    past
}

fn of_kind(snapshot: &Snapshot, is_wanted: fn(Kind) -> bool) -> Vec<Past<'_>> {
    let entries = snapshot.entries.iter().filter(|entry| entry.key.starts_with(HISTORY));
    let past = entries.filter_map(|entry| {
        let change: Change = entry.parsed()?;
        Some(Past { key: &entry.key, begun_at: entry.create_revision, change })
    });
    let mut past: Vec<_> = past.filter(|one| is_wanted(one.change.kind)).collect();
    past.sort_by_key(|one| one.begun_at);
    past
}

/// The event for an operation that has ended.
fn end(change: &Change) -> Event {
    let (old, new) = (name(&change.old_primary), name(&change.new_primary));
    let held = change.clients_held_ms.map(|ms| ms.to_string()).unwrap_or_default();
    let (step, reason) = match &change.stopped {
        Some(stopped) => (&*stopped.step, &*stopped.reason),
        None => ("", ""),
    };
    let (kind, text) = if change.outcome == "done" {
        let what = match change.kind {
            Kind::Planned if old == new => format!("restart of the primary {old}"),
            Kind::Pause => title(change).to_owned(),
            _ => format!("{} from {old} to {new}", title(change)),
        };
        let text = format!("the {what} is done; clients waited {held} ms");
        (EventKind::FailoverEnded, text)
    } else {
        let text = format!("the {} from {old} stopped at {step}: {reason}", title(change));
        (EventKind::FailoverFailed, text)
    };
    let facts = [
        ("old_primary", old),
        ("new_primary", new),
        ("outcome", &*change.outcome),
        ("clients_held_ms", &*held),
        ("step", step),
        ("reason", reason),
        operation(change),
    ];
    Event { time: time(&change.ended_at), ..Event::new(kind, &text, facts) }
}

fn title(change: &Change) -> &'static str {
    change.kind.title().unwrap_or_default()
}

/// The fact that names the operation.
fn operation(change: &Change) -> (&'static str, &str) {
    ("operation", change.operation.as_deref().unwrap_or_default())
}

/// In milliseconds since 1970; 0 if it is not known.
fn time(recorded: &Option<String>) -> u64 {
    recorded.as_deref().and_then(clock::unix_ms_of).unwrap_or_default()
}

fn name(primary: &Option<Primary>) -> &str {
    primary.as_ref().map_or("unknown", |primary| &primary.name)
}

/// A finding if the journal in `snapshot` cannot be read.
pub fn unreadable(snapshot: &Snapshot) -> Option<Finding> {
    let error = Journal::read(&snapshot.get(JOURNAL)?.value).err()?;
    Some(Check::Status.warn(error.to_string(), ""))
}
