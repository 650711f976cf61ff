use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::{
    events::problem::tests::status,
    model::Format,
    store::{Entry, readers::tests::proxy},
};

const NOW: u64 = 1_000_000;

fn journal() -> Journal {
    Journal::new(10.into(), NOW)
}

/// An entry of the history that was created at `revision`.
fn entry(revision: i64, fields: Value) -> Entry {
    let mut change = json!({
        "kind": "planned", "holder": "ops", "outcome": "running", "new_primary": null,
        "old_primary": { "name": "pg01", "address": "10.0.0.1", "timeline": 7 },
    });
    for (name, value) in fields.as_object().expect("fields") {
        change[name] = value.clone();
    }
    Entry {
        key: format!("{HISTORY}{revision}"),
        value: change.to_string(),
        create_revision: revision.into(),
        mod_revision: revision.into(),
        lease: None,
    }
}

/// A section for these events, or for all.
fn section(on: &[EventKind]) -> EventCommand {
    EventCommand { on: on.to_vec(), ..EventCommand::default() }
}

/// The kinds and texts of the events that are new.
fn note(journal: &mut Journal, status: &Status, entries: &[Entry]) -> Vec<(EventKind, String)> {
    let snapshot = Snapshot { revision: 99.into(), entries: entries.to_vec() };
    let seen = Seen { snapshot: &snapshot, status, fencings: &[], changes: Vec::new() };
    let before = journal.pending.len();
    journal.note(seen, &[section(&[])], NOW);
    let new = journal.pending.iter().skip(before).map(|one| &one.event);
    new.map(|event| (event.event, event.text.clone())).collect()
}

#[test]
fn a_rewind_is_reported_once_and_not_to_older_agents() {
    let rewind = json!({
        "node": "pg02", "primary": "pg01", "from": "0/3000", "may_have_commits": true, "kept_in": "/kept",
        "is_whole": true,
    });
    let fields =
        json!({ "kind": "rewind", "started_at": "2026-01-01T00:00:00Z", "rewind": rewind });
    let (mut journal, entries) =
        (journal(), [entry(11, fields), proxy("app01", Some(Format::THREE))]);
    assert_eq!(note(&mut journal.clone(), &status(), &entries), []);
    let [(kind, text)] = &note(&mut journal, &status(), &entries[..1])[..] else {
        panic!("not one")
    };
    assert!(*kind == EventKind::NodeRewound && text.contains("/kept"), "{kind}: {text}");
    assert_eq!(note(&mut journal, &status(), &entries[..1]), []);
}

#[test]
fn a_switch_of_an_older_release_is_not_reported_after_the_update() {
    let old = entry(11, json!({ "kind": "upgrade", "outcome": "done" }));
    assert_eq!(note(&mut journal(), &status(), &[old]), []);
    let new =
        entry(11, json!({ "kind": "upgrade", "outcome": "done", "operation": "upgrade-switch" }));
    assert_ne!(note(&mut journal(), &status(), &[new]), []);
}

#[test]
fn a_planned_failover_is_reported_from_its_begin_to_its_end() {
    use EventKind::{FailoverBegan, FailoverEnded, PrimaryChanged};
    let (mut journal, mut status) = (journal(), status());
    let earlier = entry(9, json!({}));
    let began = json!({ "started_at": "1970-01-01T00:00:07Z" });
    assert_eq!(note(&mut journal, &status, std::slice::from_ref(&earlier)), []);
    let moved = json!({ "name": "pg02", "address": "10.0.0.2", "timeline": 8 });
    let end = json!({
        "outcome": "done", "clients_held_ms": 412, "new_primary": moved,
        "ended_at": "1970-01-01T00:00:09Z",
    });
    let running = [entry(11, began), earlier.clone()];
    let begun = (FailoverBegan, "ops began a planned failover from pg01".to_owned());
    assert_eq!(note(&mut journal, &status, &running), [begun]);
    assert_eq!(note(&mut journal, &status, &running), [], "it was reported");
    let view = status.cluster.as_mut().expect("published");
    view.primary = serde_json::from_value(moved).expect("a primary");
    "1970-01-01T00:00:08Z".clone_into(&mut view.observed_at);
    let expected = [
        (PrimaryChanged, "the primary moved from pg01 to pg02"),
        (FailoverEnded, "the planned failover from pg01 to pg02 is done; clients waited 412 ms"),
    ];
    let expected = expected.map(|(kind, text)| (kind, text.to_owned()));
    assert_eq!(note(&mut journal, &status, &[entry(11, end), earlier]), expected);
    let pending = journal.pending.iter().map(|one| (one.event.id, one.event.time));
    let pending: Vec<_> = pending.collect();
    assert_eq!(pending, [(NOW, 7_000), (NOW + 1, 8_000), (NOW + 2, 9_000)]);
}

#[test]
fn each_section_delivers_its_events_in_order_and_waits_for_no_other() {
    let (all, moves) = (section(&[]), section(&[EventKind::PrimaryChanged]));
    let none = section(&[EventKind::NodeFenced]);
    let sections = [all.clone(), moves.clone(), none.clone()];
    let (mut journal, mut status) = (journal(), status());
    note(&mut journal, &status, &[]);
    status.cluster.as_mut().expect("published").primary.timeline = 8;
    assert_eq!(note(&mut journal, &status, &[entry(11, json!({}))]).len(), 2);
    let next = |journal: &Journal| {
        [&all, &moves, &none].map(|it| journal.next_for(it).map(|event| event.id - NOW))
    };
    assert_eq!(next(&journal), [Some(0), Some(1), None]);
    journal.delivered(NOW + 1, &moves, &sections);
    assert_eq!(next(&journal), [Some(0), None, None]);
    for (id, left, pending) in [(NOW, Some(1), 1), (NOW + 1, None, 0)] {
        journal.delivered(id, &all, &sections);
        assert_eq!((next(&journal), journal.pending()), ([left, None, None], pending));
    }
}

#[test]
fn a_problem_began_before_it_counted_and_its_end_can_be_an_event_too() {
    let (mut journal, status, snapshot) = (journal(), status(), Snapshot::default());
    let topic = (EventKind::StandbyLost, "pg02".to_owned());
    let lost = Event::new(EventKind::StandbyLost, "lost", []);
    let mut note = |problem, sections: &[EventCommand]| {
        let lasted = Duration::from_secs(10);
        let changes = vec![Lasting { topic: topic.clone(), problem, lasted }];
        let seen = Seen { snapshot: &snapshot, status: &status, fencings: &[], changes };
        journal.note(seen, sections, NOW);
        let newest = journal.pending.back().map(|one| (one.event.event, one.event.time));
        (newest, journal.problems.len())
    };
    let other = [section(&[EventKind::StandbyReturned])];
    assert_eq!(note(Some(lost), &other), (None, 1), "nobody wants to know");
    let returned = (EventKind::StandbyReturned, NOW - 10_000);
    assert_eq!(note(None, &other), (Some(returned), 0));
}

#[test]
fn a_primary_that_nobody_moved_and_a_failover_that_stopped_are_reported_as_such() {
    let (mut journal, mut status) = (journal(), status());
    assert_eq!(note(&mut journal, &status, &[]), [], "what was before is not known");
    let view = status.cluster.as_mut().expect("published");
    (view.primary.name, view.primary.timeline) = ("pg02".to_owned(), 8);
    let stopped = json!({ "step": "pause", "reason": "busy" });
    let stopped = entry(11, json!({ "outcome": "put_back", "stopped": stopped }));
    let found = note(&mut journal, &status, &[stopped]);
    let texts: Vec<&str> = found.iter().map(|(_, text)| text.as_str()).collect();
    let expected = [
        "ops began a planned failover from pg01",
        "pg02 replaced pg01 as the primary",
        "the planned failover from pg01 stopped at pause: busy",
    ];
    assert_eq!(texts, expected);
    assert_eq!(journal.pending[1].event.facts["planned"], "no");
}

#[test]
fn a_fencing_is_reported_once_whichever_node_tells_of_it() {
    let mut journal = journal();
    let mut fence = |ended_unix_ms| {
        let fencing = Fencing { node: "pg01".to_owned(), ended_unix_ms };
        journal.fenced(&[fencing]).len()
    };
    for (ended_unix_ms, expected) in [(NOW - 1, 0), (NOW + 5, 1), (NOW + 9, 0), (NOW + 60_000, 1)] {
        assert_eq!(fence(ended_unix_ms), expected, "{ended_unix_ms}");
    }
}

#[test]
fn many_problems_of_one_kind_push_out_no_other_event_and_all_are_reported() {
    let (mut journal, mut status, snapshot) = (journal(), status(), Snapshot::default());
    note(&mut journal, &status, &[]);
    status.cluster.as_mut().expect("published").primary.timeline = 8;
    assert_eq!(note(&mut journal, &status, &[]).len(), 1);
    let topic = |number| (EventKind::CertificateExpires, format!("app{number}"));
    let topics: Vec<Topic> = (0..25).map(topic).collect();
    let (sections, mut delivered) = ([section(&[])], Vec::new());
    loop {
        let open = topics.iter().filter(|topic| !journal.problems.contains(*topic));
        let problem = Some(Event::new(EventKind::CertificateExpires, "soon", []));
        let lasted = Duration::from_secs(60);
        let change =
            |topic: &Topic| Lasting { topic: topic.clone(), problem: problem.clone(), lasted };
        let changes = open.map(change).collect();
        let seen = Seen { snapshot: &snapshot, status: &status, fencings: &[], changes };
        assert_eq!(journal.note(seen, &sections, NOW), 0, "none is dropped");
        let Some(Event { id, event, .. }) = journal.next_for(&sections[0]).cloned() else { break };
        journal.delivered(id, &sections[0], &sections);
        delivered.push(event);
    }
    assert_eq!((delivered[0], delivered.len()), (EventKind::PrimaryChanged, 26));
}

#[test]
fn the_number_of_events_is_limited() {
    let mut journal = journal();
    let (status, snapshot, sections) = (status(), Snapshot::default(), [section(&[])]);
    let mut dropped = 0;
    for number in 0..=LONGEST {
        let fencings = &[Fencing { node: number.to_string(), ended_unix_ms: NOW + 1 }];
        let seen = Seen { snapshot: &snapshot, status: &status, fencings, changes: Vec::new() };
        dropped += journal.note(seen, &sections, NOW);
    }
    assert_eq!((journal.pending(), dropped), (LONGEST, 1));
    assert_eq!(journal.next_for(&sections[0]).map(|event| event.id), Some(NOW + 1));
}

/// Reports what only the journal knows, as if it had lasted. Returns the texts.
fn note_forgotten(journal: &mut Journal, status: &Status, entries: &[Entry]) -> Vec<String> {
    let snapshot = Snapshot { revision: 99.into(), entries: entries.to_vec() };
    let mut found = journal.forgotten(&snapshot, status);
    found.retain(|topic, problem| problem.is_some() && !journal.problems.contains(topic));
    let lasting = |(topic, problem)| Lasting { topic, problem, lasted: Duration::ZERO };
    let changes = found.into_iter().map(lasting).collect();
    let before = journal.pending.len();
    let seen = Seen { snapshot: &snapshot, status, fencings: &[], changes };
    journal.note(seen, &[section(&[])], NOW);
    journal.pending.iter().skip(before).map(|one| one.event.text.clone()).collect()
}

#[test]
fn a_primary_that_its_cluster_manager_has_forgotten_is_lost_once() {
    let (mut journal, mut status) = (journal(), status());
    assert_eq!(note_forgotten(&mut journal, &status, &[]), [""; 0]);
    let view = status.cluster.as_mut().expect("published");
    view.primary.name = view.standbys.remove(0).name;
    let expected =
        ["pg02 replaced pg01 as the primary", "pg01 does not follow pg02: it has left the cluster"];
    assert_eq!(note_forgotten(&mut journal, &status, &[]), expected);
    assert_eq!(note_forgotten(&mut journal, &status, &[]), [""; 0]);
    assert_eq!(journal.nodes, BTreeSet::from(["pg02".to_owned()]));
}

#[test]
fn each_killed_failover_is_reported_once_although_others_follow_it() {
    let (mut journal, status) = (journal(), status());
    let killed = |revision, holder: &str| entry(revision, json!({ "holder": holder }));
    let done = entry(13, json!({ "outcome": "done" }));
    let entries = [done, killed(12, "two"), killed(11, "one"), killed(9, "before")];
    note(&mut journal, &status, &entries);
    let found = note_forgotten(&mut journal, &status, &entries);
    assert!(
        found.len() == 2 && found[0].contains("by one") && found[1].contains("by two"),
        "{found:?}"
    );
    assert_eq!(note_forgotten(&mut journal, &status, &entries), [""; 0]);
    note(&mut journal, &status, &[]);
    assert!(journal.problems.is_empty(), "the history has forgotten them");
}

#[test]
fn a_node_that_only_votes_is_not_lost_when_it_is_online_again() {
    let (mut journal, mut away) = (journal(), status());
    away.cluster.as_mut().expect("published").offline = vec!["voter".to_owned()];
    note(&mut journal, &away, &[]);
    assert_eq!(note_forgotten(&mut journal, &status(), &[]), [""; 0]);
}

#[test]
fn a_kind_that_an_agent_does_not_understand_is_not_written_until_it_is_updated() {
    let (mut journal, status) = (journal(), status());
    let mut note = |format, fenced: &str| {
        let snapshot = Snapshot { revision: 99.into(), entries: vec![proxy("app01", format)] };
        let topic = (EventKind::StandbyLost, "pg02".to_owned());
        let problem = Some(Event::new(EventKind::StandbyLost, "lost", []));
        let changes = vec![Lasting { topic, problem, lasted: Duration::ZERO }];
        let fencings = &[Fencing { node: fenced.to_owned(), ended_unix_ms: NOW + 1 }];
        journal.note(
            Seen { snapshot: &snapshot, status: &status, fencings, changes },
            &[section(&[])],
            NOW,
        );
        (journal.pending(), journal.problems.len())
    };
    assert_eq!(note(Some(Format::ONE), "pg02"), (0, 0), "the first format has no events");
    assert_eq!(note(None, "pg03"), (2, 1));
}
