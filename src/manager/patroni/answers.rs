//! What Patroni says about the cluster and its configuration.

use std::{num::NonZeroUsize, time::Duration};

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::manager::patroni::{
    roles::Role,
    values::{if_readable, integer, is_on, is_true, word},
};

/// Where Patroni keeps a copy of its dynamic configuration. It begins with that if its store has none.
pub(super) const CACHE: &str = "patroni.dynamic.json";
/// Seconds for which Patroni waits for its store, unless `retry_timeout` says otherwise.
const RETRY_TIMEOUT: i64 = 10;
/// Seconds for which the leader lock is valid, unless `ttl` says otherwise.
const TTL: i64 = 30;
/// Seconds between two runs of Patroni's main loop, unless `loop_wait` says otherwise.
const LOOP_WAIT: i64 = 10;

/// The cluster, as Patroni has it in its store.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Cluster {
    pub members: Vec<Member>,
    /// Maintenance mode: Patroni changes nothing by itself.
    #[serde(default, deserialize_with = "if_readable")]
    pub pause: bool,
    #[serde(default)]
    pub scheduled_switchover: Option<Value>,
}

/// The time of the switchover by which pgcm replaces its request in order to withdraw it.
pub(super) const NEVER_DUE: &str = "2999-01-01T00:00:00+00:00";

impl Cluster {
    /// The member that holds the leader lock.
    pub(super) fn leader(&self) -> Option<&Member> {
        self.members.iter().find(|it| it.role == "leader")
    }

    /// Whether the scheduled switchover is pgcm's own, from a withdrawal that has not ended.
    pub(super) fn has_withdrawn_request(&self) -> bool {
        self.scheduled_switchover.as_ref().is_some_and(|it| it["at"] == NEVER_DUE)
    }
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Member {
    pub name: String,
    /// `leader`, `standby_leader`, `sync_standby`, `quorum_standby` or `replica`.
    #[serde(deserialize_with = "role")]
    pub role: String,
    /// `running` and `streaming` are good; others are `starting`, `stopped`, `crashed`, …
    #[serde(default, deserialize_with = "if_readable")]
    pub state: String,
    /// The address of Postgres, or its host name.
    #[serde(default, deserialize_with = "if_readable")]
    pub host: String,
    /// The port of Postgres.
    #[serde(default, deserialize_with = "if_readable")]
    pub port: Option<u16>,
    /// The page of its own API that describes it. Empty if the member has named none.
    #[serde(default, deserialize_with = "if_readable")]
    pub api_url: String,
    /// How many bytes of WAL it had not received when it last wrote to the store, or `unknown`.
    #[serde(default)]
    pub lag: Value,
    #[serde(default, deserialize_with = "if_readable")]
    pub tags: Tags,
    /// Its data centre, in Patroni 5. Empty if it has named none.
    #[serde(default, deserialize_with = "if_readable")]
    pub site: String,
    /// Absent, or anything else if a restart would change settings.
    #[serde(default)]
    pub pending_restart: Value,
    /// Its `schedule` says when Patroni will restart Postgres there. Absent if it will not.
    #[serde(default)]
    pub scheduled_restart: Value,
}

/// Patroni 5 calls the holder of the leader lock `promoted` until it has noticed that Postgres accepts writes.
fn role<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    String::deserialize(from).map(|it| if it == "promoted" { "leader".to_owned() } else { it })
}

impl Member {
    /// Whether commits wait for this standby, alone or as part of a quorum. In strict mode, Patroni 5 also keeps one that is
    /// not connected.
    pub(super) fn is_synchronous(&self) -> bool {
        matches!(self.role.as_str(), "sync_standby" | "quorum_standby")
    }
}

/// Tags in Patroni's configuration. `clonefrom` does not concern pgcm.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Tags {
    pub nofailover: Value,
    pub nosync: Value,
    /// Zero or less means the same as `nosync`, which comes first if both are set.
    pub sync_priority: Value,
    /// Zero or less means the same as `nofailover`.
    pub failover_priority: Value,
    /// Load balancers send no clients there.
    pub noloadbalance: Value,
    /// The member that this one streams from.
    pub replicatefrom: Value,
    /// The member gets WAL only from the archive.
    pub nostream: Value,
}

impl Tags {
    /// Whether they let Patroni make this member synchronous.
    fn allow_synchronous(&self) -> bool {
        allows(&self.nosync, &self.sync_priority) && !self.forbid_streaming()
    }

    /// The tag because of which Patroni would never promote this member.
    pub(super) fn against_promotion(&self) -> Option<&'static str> {
        let tag = if self.nofailover.is_null() { "failover_priority" } else { "nofailover" };
        (!allows(&self.nofailover, &self.failover_priority)).then_some(tag)
    }

    pub(super) fn forbid_streaming(&self) -> bool {
        is_on(&self.nostream)
    }
}

/// If the tag that forbids something is not set, a `priority` of zero or less forbids it.
fn allows(forbids: &Value, priority: &Value) -> bool {
    if forbids.is_null() {
        integer(priority).is_none_or(|priority| priority > 0)
    } else {
        !is_true(forbids)
    }
}

/// What a member says about itself now.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Own {
    /// `replica`, `primary`, …
    #[serde(deserialize_with = "if_readable")]
    pub role: String,
    /// `running`, `stopping`, …
    #[serde(deserialize_with = "if_readable")]
    pub state: String,
    /// Has its `version`, and from 3.2 on its `name`.
    pub patroni: Value,
    /// Has the `replayed_location` of a standby.
    pub xlog: Value,
    /// The rows of `pg_stat_replication`.
    pub replication: Value,
    /// Nobody has the leader lock, or the store has not answered.
    #[serde(deserialize_with = "if_readable")]
    pub cluster_unlocked: bool,
    /// The leader has lost the store, and has told this member that it stays.
    #[serde(deserialize_with = "if_readable")]
    pub failsafe_mode_is_active: bool,
    /// When the store last answered, in seconds since 1970.
    pub dcs_last_seen: Value,
    /// Maintenance mode, as this member knows it.
    #[serde(deserialize_with = "if_readable")]
    pub pause: bool,
    /// It needs a watchdog, and has none that works.
    #[serde(deserialize_with = "if_readable")]
    pub watchdog_failed: bool,
}

impl Own {
    /// The numbers in the version of its Patroni. Empty if that is unknown.
    pub(super) fn version(&self) -> Vec<u32> {
        let version = self.patroni["version"].as_str().unwrap_or_default();
        version.split('.').map_while(|it| it.parse().ok()).collect()
    }

    /// Whether a new leader can end the two seconds for which this Patroni sleeps in an election.
    pub(super) fn can_be_woken(&self) -> bool {
        self.version() >= vec![5]
    }

    /// Whether this Patroni knows settings for one role, such as `parameters_primary`. Earlier ones ignore them.
    pub(super) fn has_role_settings(&self) -> bool {
        self.version() >= vec![5]
    }

    /// Whether the standby `name` is connected to this primary and confirms its commits.
    pub(super) fn is_confirmed_by(&self, name: &str) -> bool {
        self.replication.as_array().into_iter().flatten().any(|it| {
            it["application_name"] == name
                && it["state"] == "streaming"
                && matches!(it["sync_state"].as_str(), Some("sync" | "quorum"))
        })
    }

    /// Whether this leader may be stepping down because its store does not answer. It gives up after `retry_timeout`, or a
    /// moment earlier.
    pub fn may_lack_store(&self, dynamic: &Dynamic, now_unix_s: u64) -> bool {
        let patience = (integer(&dynamic.retry_timeout).unwrap_or(RETRY_TIMEOUT) - 2).max(2);
        let silence =
            integer(&self.dcs_last_seen).map(|seen| now_unix_s.saturating_sub(seen.unsigned_abs()));
        self.cluster_unlocked
            || (self.state != "restarting"
                && silence.is_none_or(|it| it >= patience.unsigned_abs()))
    }
}

/// The configuration that all members share. Only what pgcm needs.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Dynamic {
    pub synchronous_mode: Value,
    pub synchronous_mode_strict: Value,
    pub failsafe_mode: Value,
    pub synchronous_node_count: Value,
    pub synchronous_cross_site: Value,
    pub pause: Value,
    pub ttl: Value,
    pub loop_wait: Value,
    pub retry_timeout: Value,
    pub primary_stop_timeout: Value,
    pub master_stop_timeout: Value,
    pub maximum_lag_on_failover: Value,
    pub primary_race_backoff: Value,
    pub ignore_slots: Value,
    /// Settings of Postgres, among others.
    pub postgresql: Value,
    /// See [`super::api::Api::make_all_synchronous`].
    #[serde(rename = "pgcm", deserialize_with = "if_readable")]
    pub before_pgcm: Option<BeforePgcm>,
    #[serde(rename = "pgcm-strict", deserialize_with = "if_readable")]
    pub before_strict: Option<BeforeStrict>,
    #[serde(rename = "pgcm-mode", deserialize_with = "if_readable")]
    pub before_mode: Option<BeforeMode>,
    /// Has a key for each member that waits for its data in a restore.
    #[serde(rename = "pgcm-restore")]
    pub restore: Value,
}

/// The settings that pgcm has changed for a moment, as they were before. Patroni keeps them with its own settings, so
/// both change together, and every supervise can restore them.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct BeforePgcm {
    pub synchronous_node_count: Value,
    /// The count that pgcm has set. Any other one is the operator's, and stays.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raised_to: Option<i64>,
    /// When they must be restored at the latest (RFC 3339 in UTC). Empty if somebody has removed the date.
    pub until: String,
}

/// `synchronous_mode_strict` as it was before pgcm switched it on.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct BeforeStrict {
    pub synchronous_mode_strict: Value,
    /// When it must be restored at the latest (RFC 3339 in UTC).
    pub until: String,
}

/// The settings as they were before pgcm switched `synchronous_mode` on.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct BeforeMode {
    pub synchronous_mode: Value,
    pub synchronous_mode_strict: Value,
    pub synchronous_node_count: Value,
    /// For how many standbys commits waited, by the operator's own `synchronous_standby_names`. The mode replaces that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub own_standbys: Option<NonZeroUsize>,
    /// That setting in the configuration that all members share. Null if it is only in their own files.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub own_names: Value,
    /// When they must be restored at the latest (RFC 3339 in UTC).
    pub until: String,
}

impl Dynamic {
    /// Whether Patroni may kill a primary that takes long to stop.
    pub fn limits_stops(&self) -> bool {
        let limit = integer(&self.primary_stop_timeout).or(integer(&self.master_stop_timeout));
        limit.is_some_and(|it| it > 0)
    }

    /// How many standbys must have each commit as soon as a new primary accepts it, as far as the operator wants that.
    pub(super) fn wanted_standbys(&self) -> usize {
        match &self.before_mode {
            Some(before) => before.own_standbys.map_or(0, NonZeroUsize::get),
            None => self.is_synchronous().into(),
        }
    }

    /// The operator's own `synchronous_standby_names` for a primary. One in a member's own file is not visible.
    pub(super) fn own_names(&self) -> &Value {
        Role::Primary.parameter(&[&self.postgresql], "synchronous_standby_names")
    }

    /// Whether the operator has switched `synchronous_mode` on. During a move it may be on in any case.
    pub(super) fn stays_synchronous(&self) -> bool {
        self.is_synchronous() && self.before_mode.is_none()
    }

    pub(super) fn is_synchronous(&self) -> bool {
        is_on(&self.synchronous_mode) || self.is_quorum()
    }

    pub(super) fn is_quorum(&self) -> bool {
        word(&self.synchronous_mode) == "quorum"
    }

    /// Whether Patroni may make `standby` synchronous while `primary` leads.
    pub(super) fn may_choose(&self, standby: &Member, primary: Option<&Member>) -> bool {
        self.accepts_site(standby, primary) && standby.tags.allow_synchronous()
    }

    /// The same as far as `synchronous_cross_site` is concerned.
    pub(super) fn accepts_site(&self, standby: &Member, primary: Option<&Member>) -> bool {
        let site = primary.map(|it| &it.site).filter(|it| !it.is_empty());
        site.is_none_or(|site| match &*word(&self.synchronous_cross_site) {
            "local_only" => standby.site == *site,
            "remote_only" => !standby.site.is_empty() && standby.site != *site,
            "prefer_local" | "prefer_remote" => !standby.site.is_empty(),
            _ => true,
        })
    }

    /// In bytes.
    pub(super) fn lag_limit(&self) -> u64 {
        integer(&self.maximum_lag_on_failover).map_or(1 << 20, |it| it.try_into().unwrap_or(0))
    }

    /// Whether standbys put off an election, unless a request names its candidate.
    pub(super) fn defers_elections(&self) -> bool {
        integer(&self.primary_race_backoff).is_some_and(|it| it > 0)
    }

    pub(super) fn is_strict(&self) -> bool {
        is_on(&self.synchronous_mode_strict)
    }

    pub(super) fn is_failsafe(&self) -> bool {
        is_on(&self.failsafe_mode)
    }

    /// Whether members run a command before their promotion. A command in a member's own file is not visible.
    pub(super) fn has_pre_promote(&self) -> bool {
        is_true(&self.postgresql["pre_promote"])
    }

    /// Whether commits wait until a standby has replayed them, and not only until it has stored them.
    pub(super) fn waits_for_replay(&self) -> bool {
        word(Role::Primary.parameter(&[&self.postgresql], "synchronous_commit")) == "remote_apply"
    }

    /// `ttl`, `loop_wait` and `retry_timeout`.
    pub(super) fn timeouts(&self) -> [Duration; 3] {
        [(&self.ttl, TTL), (&self.loop_wait, LOOP_WAIT), (&self.retry_timeout, RETRY_TIMEOUT)].map(
            |(value, usual)| {
                Duration::from_secs(integer(value).unwrap_or(usual).clamp(1, 86_400).unsigned_abs())
            },
        )
    }

    /// Patroni carries out or drops a request to move the primary within this time. It looks for the result once a
    /// second, for twice its `loop_wait`, but at least 20 times.
    pub(super) fn answers_within(&self) -> Duration {
        let loop_wait = integer(&self.loop_wait).unwrap_or(LOOP_WAIT).clamp(LOOP_WAIT, 3600);
        // Each look takes a moment too.
        Duration::from_secs(2 * loop_wait.unsigned_abs() + 5)
    }
}
