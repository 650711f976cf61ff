//! What `--output json` prints: each key with its type, and the words that are values.

use std::collections::BTreeSet;

use pgcm::{
    cli::{args::Output, history::as_json, status::check, watch},
    model::{
        attempt::Stage, change::Kind, finding::Severity, health::Verdict, registration::AgentKind,
    },
    operation::driver::pipeline::{Cause, StepState},
    report::{doctor::Diagnosis, status::question::Question},
    rpc::agent::Tier,
};
use serde_json::{Value, json};

use crate::{release::assert_listed, values};

/// Each value in `value` with its path, such as `.steps[].state`.
fn walk<'a>(path: &str, value: &'a Value, found: &mut Vec<(String, &'a Value)>) {
    match value {
        Value::Object(all) => {
            all.iter().for_each(|(key, it)| walk(&format!("{path}.{key}"), it, found))
        }
        Value::Array(all) => all.iter().for_each(|it| walk(&format!("{path}[]"), it, found)),
        _ => {}
    }
    found.push((path.to_owned(), value));
}

/// The values in `value` that contain no others, with their paths.
pub(crate) fn leaves(value: &Value) -> Vec<(String, &Value)> {
    let mut found = Vec::new();
    walk("", value, &mut found);
    found.retain(|(_, it)| !it.is_object() && it.as_array().is_none_or(Vec::is_empty));
    found
}

/// What `old` has, and `new` lacks or has with another value. `new` may have more keys.
pub(crate) fn lost(old: &Value, new: &Value) -> Vec<String> {
    let below = |path: &str, old, new| {
        lost(old, new).iter().map(|rest| format!("{path}{rest}")).collect::<Vec<_>>()
    };
    match (old, new) {
        (Value::Object(old), Value::Object(_)) => {
            old.iter().flat_map(|(key, it)| below(&format!(".{key}"), it, &new[key])).collect()
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            old.iter().zip(new).flat_map(|(old, new)| below("[]", old, new)).collect()
        }
        _ if old == new => Vec::new(),
        _ => vec![format!(" was {old}, and is {new}")],
    }
}

/// A line for each key of `document`: `name`, its path and its type.
pub(crate) fn shape(name: &str, document: &Value) -> Vec<String> {
    let mut found = Vec::new();
    walk("", document, &mut found);
    let kind = |value: &Value| match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    found.retain(|(path, _)| !path.is_empty());
    found.iter().map(|(path, value)| format!("{name} {path} {}", kind(value))).collect()
}

#[test]
fn every_key_is_printed_with_its_type() {
    let parsed = |text: String| serde_json::from_str::<Value>(&text).expect("JSON");
    let (answer, _) = check(&values::status(), Question::Cluster, "pg01", Output::Json);
    let documents = [
        ("failover", json!(values::report())),
        ("failover-empty", json!(values::empty_report())),
        ("status", json!(values::status())),
        ("status-empty", json!(values::empty_status())),
        ("status-check", parsed(answer)),
        ("status-watch", parsed(watch::failure(Output::Json, "no answer"))),
        ("history", as_json(&values::history(&[json!(values::unplanned())]))),
        ("doctor", json!(values::diagnosis())),
        (
            "doctor-empty",
            json!(Diagnosis { findings: Vec::new(), not_checked: None, suggestions: Vec::new() }),
        ),
    ];
    let today = documents.iter().flat_map(|(name, document)| shape(name, document));
    assert_listed("json.txt", &today.collect());
}

#[test]
fn values_keep_their_words() {
    let all = [
        ("agent", json!([AgentKind::Supervise, AgentKind::Proxy])),
        ("cause", json!([Cause::Failed, Cause::TimedOut, Cause::Signal, Cause::LockLost])),
        ("kind", json!([Kind::Planned, Kind::Unplanned])),
        ("severity", json!([Severity::Warn, Severity::Refuse])),
        ("state", json!([StepState::Done, StepState::Stopped, StepState::NotBegun])),
        ("step", json!(Stage::ALL.map(Stage::name))),
        ("tier", json!([Tier::App, Tier::Postgres])),
        ("verdict", json!([Verdict::Healthy, Verdict::Degraded, Verdict::Failed])),
    ];
    let mut today = BTreeSet::new();
    for (key, words) in &all {
        today.extend(leaves(words).iter().map(|(_, word)| format!("{key} {word}")));
    }
    assert_listed("json-values.txt", &today);
}
