//! The list of agents: the value of `/agents/<host>/<supervise|proxy>` in etcd.

use std::net::{IpAddr, SocketAddr};

use pgcm_system::printable::{from_json, one_line};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::model::{Check, Finding, Format, Since};

/// Which of the two daemons an agent is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AgentKind {
    Supervise,
    Proxy,
}

impl Since for AgentKind {
    fn since(&self) -> Format {
        match self {
            Self::Supervise | Self::Proxy => Format::ONE,
        }
    }
}

/// An agent and the address of its gRPC API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    pub host: String,
    pub kind: AgentKind,
    pub api: SocketAddr,
    /// Version of the agent's pgcm.
    pub version: String,
    /// Where this supervise would publish its Postgres as the primary. `None` for a proxy, and for older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub postgres: Option<IpAddr>,
}

impl Registration {
    /// The key, without the namespace.
    pub fn key(&self) -> String {
        key(&self.host, self.kind)
    }
}

/// An agent whose registration only a newer pgcm can read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NewerAgent {
    /// `host/kind`
    pub name: String,
    pub version: String,
    /// Whether a planned failover must not run without it.
    pub takes_part: bool,
}

impl NewerAgent {
    /// Why this pgcm must not move the primary, if it must not.
    pub fn obstacle(&self) -> Option<Finding> {
        let Self { name, version, takes_part } = self;
        let words = format!(
            "{name} ({version}) must take part in planned failovers, but this pgcm is too old to call it"
        );
        takes_part.then(|| Check::AgentFormat.refuse(words, "update pgcm on this machine"))
    }
}

/// What a key below [`AGENTS`] contains.
#[derive(Debug)]
pub enum Registered {
    Known(Registration),
    Newer(NewerAgent),
    /// No pgcm has written it.
    Invalid(serde_json::Error),
}

impl Registered {
    pub fn read(key: &str, stored: &str) -> Self {
        let error = match from_json(stored) {
            Ok(registration) => return Self::Known(registration),
            Err(error) => error,
        };
        let fields: Value = from_json(stored).unwrap_or_default();
        let is_known_kind = AgentKind::deserialize(&fields["kind"]).is_ok();
        let is_new_kind = fields["kind"].is_string() && !is_known_kind;
        if !is_new_kind && !Format::of(stored).is_newer() {
            return Self::Invalid(error);
        }
        Self::Newer(NewerAgent {
            name: one_line(key.strip_prefix(AGENTS).unwrap_or(key)).into_owned(),
            version: fields["version"].as_str().unwrap_or("unknown").to_owned(),
            // A proxy or a supervise always does, and only a new kind can stay out.
            takes_part: !is_new_kind || fields["takes_part"] == true,
        })
    }
}

/// The key of the agent of that `kind` on `host`, without the namespace.
pub fn key(host: &str, kind: AgentKind) -> String {
    format!("{AGENTS}{host}/{kind}")
}

/// Prefix of all registrations, without the namespace.
pub const AGENTS: &str = "/agents/";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_registration_is_not_invalid_and_says_whether_it_takes_part() {
        let known =
            r#"{"format":99,"host":"a","kind":"proxy","api":"127.0.0.1:1","version":"9","zone":1}"#;
        for (stored, expected) in [
            (known, "known"),
            (r#"{"format":99,"kind":"backup"}"#, "stays out"),
            (r#"{"kind":"backup","takes_part":false}"#, "stays out"),
            (r#"{"format":99,"kind":"router","takes_part":true}"#, "takes part"),
            (r#"{"format":99,"kind":"proxy","api":"app01:8081"}"#, "takes part"),
            (r#"{"kind":"proxy"}"#, "invalid"),
            ("[]", "invalid"),
            ("nonsense", "invalid"),
        ] {
            let found = match Registered::read("/agents/a/b", stored) {
                Registered::Known(_) => "known",
                Registered::Newer(agent) if agent.obstacle().is_some() => "takes part",
                Registered::Newer(_) => "stays out",
                Registered::Invalid(_) => "invalid",
            };
            assert_eq!(found, expected, "{stored}");
        }
    }
}
