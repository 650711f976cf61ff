//! The journal as text in etcd. What a newer pgcm has written into it stays there. No IO.

use pgcm_system::printable::from_json;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{
    events::{
        journal::{Journal, Pending},
        problem::Topic,
    },
    model::{Format, JOURNAL, MARKER},
};

/// A stored journal that this pgcm must leave alone.
#[derive(Debug, thiserror::Error)]
#[error("{JOURNAL} in the store cannot be read ({reason}), so this pgcm runs no commands for events; {}", remedy(*.format))]
pub struct Unreadable {
    reason: String,
    format: Format,
}

fn remedy(format: Format) -> String {
    if format.is_newer() {
        return format!("a newer pgcm wrote it ({format}): update pgcm on this machine");
    }
    "correct its value, or delete this key with `pgcm store delete`, which drops the events that wait in it"
        .to_owned()
}

/// A stored journal, taken apart.
struct Parts {
    known: Journal,
    /// All fields, but in the two lists only the items that are known.
    fields: Value,
    unknown_pending: Vec<Value>,
    unknown_problems: Vec<Value>,
}

impl Parts {
    fn of(stored: &str) -> Result<Self, Unreadable> {
        let read = || {
            let mut fields: Value = serde_json::from_str(stored)?;
            let unknown_pending = take_unknown::<Pending>(fields.get_mut("pending"));
            let unknown_problems = take_unknown::<Topic>(fields.get_mut("problems"));
            // Only an object can be written again with all its fields.
            let _: serde_json::Map<_, _> = serde_json::from_value(fields.clone())?;
            let known = from_json(&fields.to_string())?;
            Ok(Self { known, fields, unknown_pending, unknown_problems })
        };
        read().map_err(|error: serde_json::Error| Unreadable {
            reason: error.to_string(),
            format: Format::of(stored),
        })
    }
}

impl Journal {
    /// Reads the part of a stored journal that this pgcm knows.
    ///
    /// # Errors
    /// If that part is not complete.
    pub fn read(stored: &str) -> Result<Self, Unreadable> {
        Parts::of(stored).map(|parts| parts.known)
    }

    /// The text that replaces `stored`: this journal, and everything in `stored` that this pgcm does not know.
    ///
    /// # Errors
    /// As [`Self::read`]. `stored` must then stay.
    pub fn replacing(&self, stored: Option<&str>) -> Result<String, Unreadable> {
        let mut new = json!(self);
        new[MARKER] = json!(stored.map_or(Format::OURS, Format::of).max(Format::OURS));
        let Some(old) = stored.map(Parts::of).transpose()? else { return Ok(new.to_string()) };
        add_missing(&mut new, &old.fields);
        if self.primary == old.known.primary {
            add_missing(&mut new["primary"], &old.fields["primary"]);
        }
        if let Some(pending) = new["pending"].as_array_mut() {
            for before in old.fields["pending"].as_array().into_iter().flatten() {
                let same = pending.iter_mut().filter(|event| event["id"] == before["id"]);
                same.for_each(|event| add_missing(event, before));
            }
            pending.extend(old.unknown_pending);
            pending.sort_by_key(|event| event["id"].as_u64());
        }
        if let Some(problems) = new["problems"].as_array_mut() {
            problems.extend(old.unknown_problems);
        }
        Ok(new.to_string())
    }
}

/// Removes the items of `list` that are not a `T`, and returns them.
fn take_unknown<T: DeserializeOwned>(list: Option<&mut Value>) -> Vec<Value> {
    let Some(Value::Array(items)) = list else { return Vec::new() };
    items.extract_if(.., |item| T::deserialize(&*item).is_err()).collect()
}

/// Copies the fields that only `old` has.
fn add_missing(new: &mut Value, old: &Value) {
    let (Value::Object(new), Value::Object(old)) = (new, old) else { return };
    for (name, value) in old {
        new.entry(name).or_insert_with(|| value.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EventCommand;

    fn event(id: u64, kind: &str) -> Value {
        json!({ "id": id, "time": 1, "event": kind, "text": "", "facts": {}, "urgency": id })
    }

    fn newer() -> Value {
        let mut stored = json!(Journal::new(1.into(), 1));
        stored["format"] = json!(99);
        stored["silenced"] = json!({ "pg02": 5 });
        stored["primary"] =
            json!({ "name": "pg01", "address": "10.0.0.1", "timeline": 1, "port": 5433 });
        stored["problems"] = json!([["standby-lost", "pg02"], ["moon-rose", "pg03"]]);
        stored["pending"] =
            json!([event(1, "moon-rose"), event(2, "standby-lost"), event(3, "node-fenced")]);
        stored
    }

    #[test]
    fn what_is_unknown_stays_and_blocks_nothing() {
        let (mut expected, section) = (newer(), EventCommand::default());
        let stored = expected.to_string();
        let mut journal = Journal::read(&stored).expect("readable");
        assert_eq!(
            (journal.next_for(&section).map(|event| event.id), journal.pending()),
            (Some(2), 2)
        );
        journal.delivered(2, &section, std::slice::from_ref(&section));
        let written = journal.replacing(Some(&stored)).expect("readable");
        expected["pending"].as_array_mut().expect("a list").remove(1);
        assert_eq!(serde_json::from_str::<Value>(&written).expect("JSON"), expected);
    }

    #[test]
    fn a_journal_without_a_marker_gets_ours() {
        let journal = Journal::new(1.into(), 1);
        for stored in [None, Some(json!(journal).to_string())] {
            let written = journal.replacing(stored.as_deref()).expect("readable");
            assert_eq!(Format::of(&written), Format::OURS);
            assert_eq!(Journal::read(&written).expect("readable"), journal);
        }
    }

    #[test]
    fn an_unreadable_journal_is_not_replaced_and_a_newer_one_is_not_to_be_deleted() {
        for (stored, is_newer) in [("nonsense", false), ("{}", false), (r#"{"format":99}"#, true)] {
            let words =
                Journal::new(1.into(), 1).replacing(Some(stored)).expect_err(stored).to_string();
            assert_eq!(
                (words.contains("update pgcm"), words.contains("delete")),
                (is_newer, !is_newer),
                "{words}"
            );
        }
    }
}
