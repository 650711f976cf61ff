//! One event: what happened, as a sentence and as facts. No IO.

use std::collections::BTreeMap;

use pgcm_system::printable::one_line;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::model::{Format, Since};

/// Key of the journal of events, below the namespace.
pub const JOURNAL: &str = "/events/journal";

/// Longer texts are cut off, because all events that are not delivered yet are one value in etcd.
const LONGEST: usize = 1_000;

/// What happened. Configurations and commands of operators contain these names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    PrimaryChanged,
    PrimaryLost,
    PrimaryReturned,
    /// Not delivered: the commands for it decide whether a planned failover may begin.
    FailoverRequested,
    FailoverBegan,
    FailoverEnded,
    FailoverFailed,
    ClientsHeld,
    StandbyLost,
    StandbyReturned,
    NodeStopped,
    NodeFenced,
    NodeRewound,
    CertificateExpires,
    ResourcesLow,
}

impl Since for EventKind {
    fn since(&self) -> Format {
        match self {
            Self::PrimaryChanged
            | Self::PrimaryLost
            | Self::PrimaryReturned
            | Self::FailoverRequested
            | Self::FailoverBegan
            | Self::FailoverEnded
            | Self::FailoverFailed
            | Self::ClientsHeld
            | Self::StandbyLost
            | Self::StandbyReturned
            | Self::NodeStopped
            | Self::NodeFenced
            | Self::CertificateExpires
            | Self::ResourcesLow => Format::TWO,
            Self::NodeRewound => Format::FOUR,
        }
    }
}

/// Something that happened to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Unique: each event has a higher ID than those before it.
    pub id: u64,
    /// When it happened, in milliseconds since 1970, as exactly as pgcm knows it.
    pub time: u64,
    pub event: EventKind,
    /// What happened, in one sentence.
    pub text: String,
    /// Details by name, such as `node`.
    pub facts: BTreeMap<String, String>,
}

impl Event {
    /// An event that has neither an ID nor a time. Empty facts are left out.
    pub fn new<const N: usize>(event: EventKind, text: &str, facts: [(&str, &str); N]) -> Self {
        let short = |text: &str| one_line(text).chars().take(LONGEST).collect::<String>();
        let known = facts.into_iter().filter(|(_, value)| !value.is_empty());
        Self {
            id: 0,
            time: 0,
            event,
            text: short(text),
            facts: known.map(|(name, value)| (name.to_owned(), short(value))).collect(),
        }
    }

    /// The question whether the `operation` may begin, which moves the clients of `primary` to `target`, or only holds them.
    pub fn requested(operation: &str, primary: &str, target: Option<&str>) -> Self {
        let text = match operation {
            "" | "failover" => format!("a planned failover from {primary} is requested"),
            other => format!("{other} is requested; the primary is {primary}"),
        };
        let facts = [
            ("old_primary", primary),
            ("new_primary", target.unwrap_or_default()),
            ("operation", operation),
        ];
        Self::new(EventKind::FailoverRequested, &text, facts)
    }

    /// The environment variables of a command.
    pub fn variables(&self) -> Vec<(String, String)> {
        let own = [
            ("event", self.event.to_string()),
            ("event_id", self.id.to_string()),
            ("time", self.time.to_string()),
            ("text", self.text.clone()),
        ];
        let own = own.map(|(name, value)| (name.to_owned(), value)).into_iter();
        let all = own.chain(self.facts.clone());
        all.map(|(name, value)| (format!("PGCM_{}", name.to_uppercase()), value)).collect()
    }

    /// The standard input of a command: JSON in one line.
    ///
    /// Chats that accept webhooks show `text`. Grafana makes an annotation of `text`, `time` and `tags`.
    pub fn message(&self) -> String {
        let Self { id, time, event, text, facts } = self;
        let tags = ["pgcm".to_owned(), event.to_string()];
        let mut message =
            json!({ "event": event, "id": id, "text": text, "time": time, "tags": tags });
        for (name, value) in facts {
            message[name] = value.as_str().into();
        }
        message.to_string()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn a_command_gets_the_same_facts_as_variables_and_as_json() {
        let facts = [("node", "pg02"), ("reason", "")];
        let event = Event::new(EventKind::StandbyLost, "pg02 is\nlost\0", facts);
        let event = Event { id: 7, time: 5, ..event };
        let variables = event.variables();
        let variable = |name: &str| {
            let found = variables.iter().find(|(known, _)| known == name);
            found.map(|(_, value)| value.as_str())
        };
        let message: Value = serde_json::from_str(&event.message()).expect("JSON");
        for (name, key, value) in [
            ("PGCM_EVENT", "event", "standby-lost"),
            ("PGCM_TEXT", "text", "pg02 is\\nlost\\u0000"),
            ("PGCM_NODE", "node", "pg02"),
        ] {
            assert_eq!((variable(name), &message[key]), (Some(value), &value.into()), "{name}");
        }
        assert_eq!((variable("PGCM_EVENT_ID"), &message["id"]), (Some("7"), &7.into()));
        assert_eq!((variable("PGCM_TIME"), &message["time"]), (Some("5"), &5.into()));
        assert_eq!((variable("PGCM_REASON"), message.get("reason")), (None, None));
        assert_eq!(message["tags"], json!(["pgcm", "standby-lost"]));
    }
}
