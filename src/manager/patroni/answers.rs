//! What Patroni says about the cluster and its configuration.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// Seconds between two runs of Patroni's main loop, unless `loop_wait` says otherwise.
const LOOP_WAIT: u64 = 10;

/// The cluster, as Patroni has it in its store.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Cluster {
    pub members: Vec<Member>,
    /// Maintenance mode: Patroni changes nothing by itself.
    #[serde(default)]
    pub pause: bool,
    #[serde(default)]
    pub scheduled_switchover: Option<Value>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Member {
    pub name: String,
    /// `leader`, `standby_leader`, `sync_standby`, `quorum_standby` or `replica`.
    pub role: String,
    /// `running` and `streaming` are good; others are `starting`, `stopped`, `crashed`, …
    #[serde(default)]
    pub state: String,
    /// The address of Postgres, or its host name.
    #[serde(default)]
    pub host: String,
    /// The port of Postgres.
    #[serde(default)]
    pub port: Option<u16>,
    /// The page of its own API that describes it.
    #[serde(default)]
    pub api_url: String,
    /// How many bytes of WAL it had not received when it last wrote to the store, or `unknown`.
    #[serde(default)]
    pub lag: Value,
    #[serde(default)]
    pub tags: Tags,
    /// Absent, or anything else if a restart would change settings.
    #[serde(default)]
    pub pending_restart: Value,
    /// Its `schedule` says when Patroni will restart Postgres there. Absent if it will not.
    #[serde(default)]
    pub scheduled_restart: Value,
}

impl Member {
    /// Whether commits wait for this standby, alone or as part of a quorum.
    pub(super) fn is_synchronous(&self) -> bool {
        matches!(self.role.as_str(), "sync_standby" | "quorum_standby")
    }
}

/// Tags in Patroni's configuration. Patroni takes any value that is not empty, zero or false as true.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Tags {
    #[serde(default)]
    pub nofailover: Value,
    #[serde(default)]
    pub nosync: Value,
    /// Zero or less means the same as `nosync`, which comes first if both are set.
    #[serde(default)]
    pub sync_priority: Value,
    /// Zero or less means the same as `nofailover`.
    #[serde(default)]
    pub failover_priority: Value,
    /// Load balancers send no clients there.
    #[serde(default)]
    pub noloadbalance: Value,
    /// The member that this one streams from.
    #[serde(default)]
    pub replicatefrom: Value,
}

impl Tags {
    /// Whether Patroni may make this member synchronous.
    pub fn allow_synchronous(&self) -> bool {
        if self.nosync.is_null() {
            self.sync_priority.as_i64().is_none_or(|priority| priority > 0)
        } else {
            !is_true(&self.nosync)
        }
    }
}

/// Whether Python would call `value` true.
pub(super) fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(values) => !values.is_empty(),
        Value::Object(values) => !values.is_empty(),
    }
}

/// The configuration that all members share. Only what pgcm needs.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Dynamic {
    #[serde(default)]
    pub synchronous_mode: Value,
    #[serde(default)]
    pub failsafe_mode: Value,
    #[serde(default)]
    pub synchronous_node_count: Value,
    /// Slots that all members keep, by their names.
    #[serde(default)]
    pub slots: Value,
    #[serde(default)]
    pub loop_wait: Value,
    /// Settings of Postgres, among others.
    #[serde(default)]
    pub postgresql: Value,
    /// See [`super::api::Api::make_all_synchronous`].
    #[serde(default, rename = "pgcm", deserialize_with = "if_readable")]
    pub before_pgcm: Option<BeforePgcm>,
}

/// The settings that pgcm has changed for a moment, as they were before. Patroni keeps them with its own settings, so
/// both change together, and every supervise can restore them.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
pub struct BeforePgcm {
    #[serde(default)]
    pub synchronous_node_count: Value,
    /// When they must be restored at the latest (RFC 3339 in UTC). Empty if somebody has removed the date.
    #[serde(default)]
    pub until: String,
}

/// A key `pgcm` of another shape must not hide the rest of the configuration.
fn if_readable<'de, D: Deserializer<'de>>(from: D) -> Result<Option<BeforePgcm>, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(from)?).ok())
}

impl Dynamic {
    pub(super) fn is_synchronous(&self) -> bool {
        is_true(&self.synchronous_mode)
    }

    /// Whether commits wait until a standby has replayed them, and not only until it has stored them.
    pub(super) fn waits_for_replay(&self) -> bool {
        self.postgresql["parameters"]["synchronous_commit"] == "remote_apply"
    }

    /// Patroni carries out or drops a request to move the primary within this time. It looks for the result once a
    /// second, for twice its `loop_wait`, but at least 20 times.
    pub(super) fn answers_within(&self) -> Duration {
        let loop_wait = self.loop_wait.as_u64().unwrap_or(LOOP_WAIT).clamp(LOOP_WAIT, 3600);
        // Each look takes a moment too.
        Duration::from_secs(2 * loop_wait + 5)
    }
}
