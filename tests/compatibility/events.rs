//! What the operator's commands get for each event: JSON and environment variables.

use std::{collections::BTreeSet, slice, time::Duration};

use pgcm::{
    config::EventCommand,
    events::{
        journal::{Journal, Seen},
        problem::{Lasting, problems},
    },
    manager::Fencing,
    model::{
        event::{Event, EventKind},
        observation::{Observation, Quorum, WithoutRequest},
    },
    operation::driver::report::Report,
};
use serde_json::json;

use crate::{json::shape, release::assert_listed, values};

/// The events of a cluster to which everything happens.
fn events() -> Vec<Event> {
    let (status, section) = (values::status(), EventCommand::default());
    let sections = slice::from_ref(&section);
    let mut journal = Journal::new(0.into(), 0);
    let (mut before, snapshot) = (status.clone(), values::history(&[]));
    before.cluster.as_mut().expect("a cluster").primary = values::primary(1);
    let seen = Seen { snapshot: &snapshot, status: &before, fencings: &[], changes: Vec::new() };
    journal.note(seen, sections, 1);

    let without_primary = Observation {
        quorum: Quorum::Present,
        promoted: Vec::new(),
        is_standby_cluster: false,
        promoting: None,
        members: Vec::new(),
        without_request: WithoutRequest::Stays,
        leader_lock: None,
        lag_limit: None,
    };
    let over = [(EventKind::PrimaryLost, ""), (EventKind::StandbyLost, "pg03")];
    let over = over.map(|(kind, node)| ((kind, node.to_owned()), None));
    let changes = problems(&status, Some(&without_primary)).into_iter().chain(over);
    let lasting = |(topic, problem)| Lasting { topic, problem, lasted: Duration::ZERO };
    let done = Report { outcome: "done", stopped: None, ..values::report() };
    let seen = Seen {
        snapshot: &values::history(&[json!(done), json!(values::report())]),
        status: &status,
        fencings: &[Fencing { node: "pg01".to_owned(), ended_unix_ms: 1 }],
        changes: changes.map(lasting).collect(),
    };
    journal.note(seen, sections, 2);

    let mut events = vec![Event::requested("failover", "pg01", Some("pg02"))];
    while let Some(event) = journal.next_for(&section).cloned() {
        journal.delivered(event.id, &section, sections);
        events.push(event);
    }
    events
}

#[test]
fn events_keep_their_names_and_facts() {
    let mut today = BTreeSet::new();
    for event in events() {
        let name = event.event.to_string();
        today.extend(shape(&name, &serde_json::from_str(&event.message()).expect("JSON")));
        today.extend(event.variables().iter().map(|(variable, _)| format!("{name} ${variable}")));
    }
    assert_listed("events.txt", &today);
}
