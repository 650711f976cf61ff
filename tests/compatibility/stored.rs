//! What a release left in etcd, in the cluster manager and in files. All of it must be read, and written again.

use std::path::Path;

use pgcm::{
    agent::{
        authority::tokens::Tokens,
        proxy::{desired::desired, edits, route::Route},
    },
    cli::history::as_json,
    config::load::load,
    events::{deliver::DELIVERER, journal::Journal},
    manager::{
        MoveRequest,
        patroni::{answers::Dynamic, request::request_file},
    },
    model::{
        attempt::{Attempt, LOCK},
        change::{self, Change, HISTORY, Kind},
        cluster::{CLUSTER, ClusterView, MASTER, leaving_key},
        event::JOURNAL,
        format::{Format, MARKER},
        machine::Machine,
        registration::{AGENTS, Registration},
        restore,
        rollout::{ROLLOUT, Rollout},
        upgrade::{self, Intent, Side, Upgrade},
    },
    operation::restart::record as restart,
    setup::{self, record::Record},
    store::document::{archive::Archive, objects::Renewal, state::State},
};
use pgcm_pacemaker::{
    agent_notes::{self, ENDED_SESSIONS, STAYED_PRIMARY},
    failure_note::{self, FailedAction},
    location,
    xml::Element,
};
use pgcm_postgres::{terminated::Terminated, upgrade::slots};
use pgcm_system::printable::from_json;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};

use crate::{
    command_line::refusal,
    json::lost,
    release::{Release, assert_kept, entries, read},
    values,
};

/// The names in the samples.
const RESOURCE: &str = "Postgresql";
const NODE: &str = "pg01";

/// What is lost if pgcm reads `old` as a `T`, and writes it again.
fn round_trip<T: DeserializeOwned + Serialize>(old: &Value) -> Vec<String> {
    match from_json::<T>(&old.to_string()) {
        Ok(value) => lost(&unmarked(old), &json!(value)),
        Err(error) => vec![format!(" cannot be read: {error}")],
    }
}

/// `old` without its format. Whoever writes it again states its own.
fn unmarked(old: &Value) -> Value {
    assert!(!Format::of(&old.to_string()).is_newer(), "{old}");
    let mut value = old.clone();
    value.as_object_mut().and_then(|fields| fields.remove(MARKER));
    value
}

fn unless(is_true: bool, otherwise: &str) -> Vec<String> {
    if is_true { Vec::new() } else { vec![format!(" {otherwise}")] }
}

fn named(name: &str, broken: Vec<String>) -> Vec<String> {
    broken.iter().map(|rest| format!("{name}{rest}")).collect()
}

fn etcd(release: &Release, key: &str, old: &Value) -> Vec<String> {
    if let Some(time) = key.strip_prefix(HISTORY) {
        let is_same_key = time.parse().is_ok_and(|time| change::key(time) == key);
        return named("history ", [history(old), unless(is_same_key, "has another key")].concat());
    }
    let broken = match key {
        _ if key.starts_with(upgrade::PASSIVE) => {
            etcd(release, &key[upgrade::PASSIVE.len()..], old)
        }
        MASTER => {
            let read = desired(old.as_str(), None).map(|found| found.address.to_string());
            lost(old, &json!(read.ok()))
        }
        CLUSTER => round_trip::<ClusterView>(old),
        LOCK | DELIVERER | upgrade::UPGRADE_LOCK => round_trip::<Attempt>(old),
        restart::KEY => round_trip::<restart::Record>(old),
        restore::KEY => round_trip::<restore::Begun>(old),
        ROLLOUT => round_trip::<Rollout>(old),
        upgrade::STATE => round_trip::<Upgrade>(old),
        upgrade::INTENT => round_trip::<Intent>(old),
        _ if [Side::Old.key(), Side::New.key()].contains(&key) => {
            round_trip::<upgrade::Report>(old)
        }
        _ if Machine::read(key, &old.to_string()).is_some() => round_trip::<Machine>(old),
        // Only the key counts.
        _ if key.starts_with(&leaving_key("")) => Vec::new(),
        JOURNAL => [journal(old), delivered(release, old)].concat(),
        _ if key.starts_with(AGENTS) => {
            let is_same_key =
                from_json(&old.to_string()).is_ok_and(|it: Registration| it.key() == key);
            [round_trip::<Registration>(old), unless(is_same_key, "has another key")].concat()
        }
        _ => unless(false, "is not a key that pgcm reads"),
    };
    named(key, broken)
}

fn history(old: &Value) -> Vec<String> {
    let shown = &as_json(&values::history(std::slice::from_ref(old)))[0]["change"];
    let mut broken = lost(&unmarked(old), shown);
    match from_json::<Change>(&old.to_string()) {
        Ok(change) if [Kind::Planned, Kind::Upgrade].contains(&change.kind) => {
            // The table and the metrics need only a part of the report, but that part unchanged.
            let mut part = json!(change);
            part.as_object_mut().expect("an object").retain(|key, _| old.get(key).is_some());
            broken.extend(lost(&part, old));
            let has_both = shown["dirty"].is_array() && shown["dirty"] == shown["leftovers"];
            broken.extend(unless(
                has_both || change.kind == Kind::Upgrade,
                "lacks `dirty` or `leftovers`",
            ));
        }
        _ => broken.extend(round_trip::<Change>(old)),
    }
    broken
}

fn journal(old: &Value) -> Vec<String> {
    match Journal::read(&old.to_string()).and_then(|read| read.replacing(None)) {
        Ok(new) => lost(old, &serde_json::from_str(&new).expect("JSON")),
        Err(error) => vec![format!(": {error}")],
    }
}

/// The journal says by a hash which sections `[[events]]` have had an event. With another hash they would get it twice.
fn delivered(release: &Release, journal: &Value) -> Vec<String> {
    let sections = load(&release.0.join("changed.toml")).map(|it| it.events).unwrap_or_default();
    let keys: Vec<_> = sections.iter().map(|section| section.key()).collect();
    named(".pending[].done", lost(&journal["pending"][0]["done"], &json!(keys)))
}

/// pgcm must know its own constraints, to remove them.
fn constraints(cib: &str) -> Vec<String> {
    let found = location::read(&Element::parse(cib).expect("XML"));
    assert!(!found.is_empty());
    let broken = |it: &location::Location| {
        let is_move = it.is_ours() && it.id == location::move_id(&it.resource);
        let is_known = is_move || it.id == location::preference_id(&it.resource);
        // Only the bans of a restore do not expire.
        let is_known = (is_known && it.until.is_some()) || location::is_of_restore(&it.id);
        unless(is_known && it.node.is_some(), &format!("{it:?}"))
    };
    found.iter().flat_map(broken).collect()
}

fn patroni(old: &Value) -> Vec<String> {
    let read: Dynamic = match serde_json::from_value(old.clone()) {
        Ok(read) => read,
        Err(error) => return vec![format!(" cannot be read: {error}")],
    };
    let mut broken = named(".pgcm", lost(&unmarked(&old["pgcm"]), &json!(read.before_pgcm)));
    broken
        .extend(named(".pgcm-mode", lost(&unmarked(&old["pgcm-mode"]), &json!(read.before_mode))));
    broken.extend(named(".pgcm-restore", lost(&old["pgcm-restore"], &read.restore)));
    let is_ours =
        |slot: &Value| slot["name"].as_str().is_some_and(|it| it.starts_with(slots::PREFIX));
    let ignored = read.ignore_slots.as_array();
    broken.extend(unless(
        ignored.into_iter().flatten().all(is_ours),
        "has a slot with another prefix",
    ));
    let hook = read.postgresql["before_stop"].as_str().expect("a command");
    let (_, arguments) = hook.split_once(' ').expect("arguments");
    broken.extend(refusal(arguments).map(|why| format!(" before_stop: {why}")));
    broken
}

fn file(dir: &Path, name: &str) -> Vec<String> {
    let text = || read(&dir.join(name));
    let value = || serde_json::from_str::<Value>(&text()).expect("JSON");
    match name {
        "cib.xml" | "cib-restore.xml" => constraints(&text()),
        "patroni.json" | "patroni-upgrade.json" | "patroni-restore.json" => patroni(&value()),
        // It has the texts of files, whose line breaks `round_trip` would escape.
        "joined-node.json" | "joined-app.json" | "joined-adding.json" => {
            lost(&unmarked(&value()), &json!(serde_json::from_str::<Record>(&text()).ok()))
        }
        "joined-node.toml" | "joined-app.toml" => {
            Vec::from_iter(load(&dir.join(name)).err().map(|error| format!(": {error}")))
        }
        "upgrade.json" => round_trip::<setup::upgrade::Record>(&value()),
        "pgbouncer.ini.pgcm-route" => round_trip::<Route>(&value()),
        // The objects in Consul and in Kubernetes.
        "document-state.json" => round_trip::<State>(&value()),
        "document-archive.json" => round_trip::<Archive>(&value()),
        "document-lease.json" => round_trip::<Renewal>(&value()),
        "tokens.json" => round_trip::<Tokens>(&value()),
        "pgbouncer.ini" => {
            let is_known = edits::is_marked(&text()) && !edits::is_edit(text().as_bytes(), None);
            unless(is_known, "counts as an edit")
        }
        // `resource-agents/pgsql/src/compatibility.rs` reads these.
        "pgcm.conf" | "main.pgcm-rewind" | "slots.txt" => Vec::new(),
        "pgcm-Postgresql.failure" => {
            let note = failure_note::unverified(dir, RESOURCE).unwrap_or_default();
            lost(&value(), &json!(from_json::<FailedAction>(&note).ok()))
        }
        "pgcm-Postgresql.ended" => {
            let note = agent_notes::read::<Vec<Terminated>>(dir, RESOURCE, ENDED_SESSIONS);
            lost(&value(), &json!(note))
        }
        "pgcm-Postgresql.stayed" => {
            lost(&value(), &json!(agent_notes::read::<String>(dir, RESOURCE, STAYED_PRIMARY)))
        }
        _ if request_file(NODE, 5432).ends_with(name) => round_trip::<MoveRequest>(&value()),
        _ => unless(false, "is not a file that pgcm reads"),
    }
}

#[test]
fn stored_values_come_back_whole() {
    assert_kept("stored", |release| {
        let dir = release.0.join("stored");
        let mut broken = Vec::new();
        for path in entries(&dir) {
            let name = path.file_name().expect("a name").to_string_lossy();
            // Each of these files has the keys of one moment.
            if name.starts_with("etcd") {
                let keys: Map<_, _> = serde_json::from_str(&read(&path)).expect("JSON");
                broken.extend(keys.iter().flat_map(|(key, old)| etcd(release, key, old)));
            } else {
                broken.extend(named(&name, file(&dir, &name)));
            }
        }
        broken
    });
}
