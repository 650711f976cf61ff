//! The resource's parameters, from the environment that Pacemaker sets.

pub(crate) mod documented;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_pacemaker::{failure_note, xml::truth};
use pgcm_postgres::conninfo;
use pgcm_system::address::OwnAddress;

use crate::{parameters::documented::DOCUMENTED, postgres::quorum::SyncName};

/// The variables that Pacemaker has set for this action.
pub(crate) type Environment = BTreeMap<String, String>;

/// How commits are replicated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicationMode {
    Async,
    /// One named synchronous standby. The others are potential ones.
    Sync,
    /// Any `quorum_standbys` of all standbys.
    Quorum,
}

impl ReplicationMode {
    /// What commits wait for while no standby is chosen.
    pub(crate) fn without_standby(self, strict: bool) -> SyncName {
        if strict && self != Self::Async { SyncName::Block } else { SyncName::None }
    }
}

/// The configuration of the resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Parameters {
    /// The resource's name, without a clone's `:N`.
    pub(crate) resource: String,
    pub(crate) pgdata: PathBuf,
    pub(crate) bindir: Option<PathBuf>,
    pub(crate) config: Option<PathBuf>,
    pub(crate) pgdba: String,
    pub(crate) port: u16,
    pub(crate) socketdir: PathBuf,
    pub(crate) logfile: Option<PathBuf>,
    pub(crate) start_opt: String,
    pub(crate) address: Option<OwnAddress>,
    pub(crate) repuser: String,
    pub(crate) conninfo_options: String,
    /// The DNS name in the certificate of each server, with `%n` for the node's name. Empty if it contains the address.
    pub(crate) certificate_name: String,
    /// Set if the connection options contain a password. The agent then refuses to start a server, but does
    /// not stop a running one.
    pub(crate) secret: Option<BadParameter>,
    pub(crate) mode: ReplicationMode,
    /// With [`ReplicationMode::Quorum`]: how many standbys a commit waits for.
    pub(crate) quorum_standbys: usize,
    pub(crate) strict: bool,
    pub(crate) rewind: bool,
    pub(crate) replication_slots: bool,
    /// A size with its unit, as Postgres reads it.
    pub(crate) slot_wal_limit: Option<String>,
    pub(crate) sync_logical_slots: bool,
    /// Whether this is a monitor after whose failure Pacemaker demotes the primary, and does not stop it (`on-fail=demote`).
    pub(crate) only_demotes: bool,
}

/// A value that is wrong on every node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadParameter {
    #[error("the parameter {0} is missing")]
    Missing(&'static str),
    #[error(
        "use passfile=/path/to/file instead of `{key}` in the parameter {name}, which every user of this machine can \
         read. The file has the format of ~/.pgpass, and only the user of Postgres may read it"
    )]
    Secret { name: &'static str, key: String },
    #[error("the parameter {name} is `{value}`; expected {expected}")]
    Value { name: &'static str, value: String, expected: &'static str },
}

const AT_LEAST_ONE: &str = "a number of standbys, at least 1";

impl Parameters {
    /// Reads `OCF_RESKEY_*` and `OCF_RESOURCE_INSTANCE`.
    pub(crate) fn from_environment(env: &Environment) -> Result<Self, BadParameter> {
        let pgdata = absolute(env, "pgdata")?.ok_or(BadParameter::Missing("pgdata"))?;
        let conninfo_options = text(env, "primary_conninfo_opt");
        let Some(pairs) = conninfo::pairs(conninfo_options) else {
            // The value may contain a password, so the error must not show it.
            return Err(bad("primary_conninfo_opt", "malformed", "key=value pairs of libpq"));
        };
        let secret = pairs.into_iter().find(|(key, _)| conninfo::is_secret(key));
        let replication_slots = boolean(env, "replication_slots")?;
        let sync_logical_slots = boolean(env, "sync_logical_slots")?;
        if sync_logical_slots && !replication_slots {
            return Err(bad("sync_logical_slots", "true", "replication_slots=true as well"));
        }
        Ok(Self {
            resource: resource(env).to_owned(),
            pgdata,
            bindir: absolute(env, "bindir")?,
            config: absolute(env, "config")?,
            pgdba: text(env, "pgdba").to_owned(),
            port: parsed(env, "pgport", "a TCP port")?,
            socketdir: absolute(env, "socketdir")?.unwrap_or_default(),
            logfile: absolute(env, "logfile")?,
            start_opt: text(env, "start_opt").to_owned(),
            address: match text(env, "address") {
                "" => None,
                _ => Some(parsed(env, "address", "an IP address or a network")?),
            },
            repuser: text(env, "repuser").to_owned(),
            conninfo_options: conninfo_options.to_owned(),
            certificate_name: match text(env, "certificate_name") {
                name if name.is_empty() || differs_by_node(name) => name.to_owned(),
                other => return Err(bad("certificate_name", other, "a DNS name that contains %n")),
            },
            secret: secret
                .map(|(key, _)| BadParameter::Secret { name: "primary_conninfo_opt", key }),
            mode: match text(env, "rep_mode") {
                "sync" => ReplicationMode::Sync,
                "quorum" => ReplicationMode::Quorum,
                "async" => ReplicationMode::Async,
                other => return Err(bad("rep_mode", other, "sync, quorum or async")),
            },
            quorum_standbys: match parsed(env, "quorum_standbys", AT_LEAST_ONE)? {
                0 => return Err(bad("quorum_standbys", "0", AT_LEAST_ONE)),
                number => number,
            },
            strict: boolean(env, "strict")?,
            rewind: boolean(env, "rewind")?,
            replication_slots,
            slot_wal_limit: size(env, "slot_wal_limit")?,
            sync_logical_slots,
            only_demotes: env
                .get("OCF_RESKEY_CRM_meta_on_fail")
                .is_some_and(|value| value.eq_ignore_ascii_case("demote")),
        })
    }

    /// The same, but a wrong value counts as if it was not set. `None` without a usable `pgdata`.
    pub(crate) fn without_wrong(env: &Environment) -> Option<Self> {
        let mut env = env.clone();
        loop {
            match Self::from_environment(&env) {
                Ok(parameters) => return Some(parameters),
                Err(BadParameter::Value { name, .. }) => {
                    env.remove(&format!("OCF_RESKEY_{name}"))?;
                }
                Err(_) => return None,
            }
        }
    }

    /// A file in the data directory.
    pub(crate) fn in_pgdata(&self, name: &str) -> PathBuf {
        self.pgdata.join(name)
    }

    /// The main configuration file.
    pub(crate) fn config_file(&self) -> PathBuf {
        self.config.clone().unwrap_or_else(|| self.in_pgdata("postgresql.conf"))
    }

    /// The server's Unix socket.
    pub(crate) fn socket(&self) -> PathBuf {
        self.socketdir.join(format!(".s.PGSQL.{}", self.port))
    }
}

/// How long an action may take: the operation's own timeout minus a margin for Pacemaker.
///
/// The margin is a tenth, at most 3 s. Without a timeout (outside Pacemaker) the agent assumes 20 s.
pub(crate) fn budget(env: &Environment) -> Duration {
    let timeout = timeout(env);
    timeout - (timeout / 10).min(Duration::from_secs(3))
}

/// The same for an action that can leave its work to the next monitor.
///
/// The margin is a quarter. On an overloaded machine the start and the end of this program take seconds, and a primary
/// whose monitor is late is demoted.
pub(crate) fn monitor_budget(env: &Environment) -> Duration {
    timeout(env) * 3 / 4
}

fn timeout(env: &Environment) -> Duration {
    milliseconds(env, "OCF_RESKEY_CRM_meta_timeout")
        .filter(|timeout| !timeout.is_zero())
        .unwrap_or(Duration::from_secs(20))
}

/// Whether this monitor is a probe: a single check of a node where the resource is perhaps not running.
pub(crate) fn is_probe(env: &Environment) -> bool {
    milliseconds(env, "OCF_RESKEY_CRM_meta_interval").is_none_or(|interval| interval.is_zero())
}

/// Whether the other instances are notified of actions (meta attribute `notify`).
pub(crate) fn is_notified(env: &Environment) -> bool {
    env.get("OCF_RESKEY_CRM_meta_notify").and_then(|value| truth(value)).unwrap_or(false)
}

/// The resource's name, without a clone's `:N`.
pub(crate) fn resource(env: &Environment) -> &str {
    let instance = env.get("OCF_RESOURCE_INSTANCE").map_or("Postgresql", String::as_str);
    instance.split(':').next().unwrap_or(instance)
}

/// The directory for files that need not survive a reboot. Other agents use it too.
pub(crate) fn state_dir(env: &Environment) -> PathBuf {
    env.get("HA_RSCTMP").map_or_else(|| PathBuf::from(failure_note::STATE_DIR), PathBuf::from)
}

fn milliseconds(env: &Environment, name: &str) -> Option<Duration> {
    env.get(name)?.trim().parse().ok().map(Duration::from_millis)
}

/// The value of a parameter, or its documented default.
fn text<'a>(env: &'a BTreeMap<String, String>, name: &str) -> &'a str {
    let given = env.get(&format!("OCF_RESKEY_{name}")).map(|value| value.trim());
    given.filter(|value| !value.is_empty()).unwrap_or_else(|| {
        DOCUMENTED.iter().find(|known| known.name == name).map_or("", |known| known.default)
    })
}

fn absolute(env: &Environment, name: &'static str) -> Result<Option<PathBuf>, BadParameter> {
    match text(env, name) {
        "" => Ok(None),
        value if Path::new(value).is_absolute() && !value.contains(['\'', '\n']) => {
            Ok(Some(PathBuf::from(value)))
        }
        value => Err(bad(name, value, "an absolute path without quotes")),
    }
}

/// Whether `name` is a different DNS name for each node. Otherwise nobody could tell which node a standby follows.
fn differs_by_node(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ".-".contains(c);
    name.contains("%n") && name.replace("%n", "").chars().all(is_plain)
}

fn parsed<T: std::str::FromStr>(
    env: &Environment,
    name: &'static str,
    expected: &'static str,
) -> Result<T, BadParameter> {
    let value = text(env, name);
    value.parse().map_err(|_| bad(name, value, expected))
}

fn boolean(env: &Environment, name: &'static str) -> Result<bool, BadParameter> {
    let value = text(env, name);
    truth(value).ok_or_else(|| bad(name, value, "true or false"))
}

/// Reads an amount of memory or disk above zero, as Postgres does.
fn size(env: &Environment, name: &'static str) -> Result<Option<String>, BadParameter> {
    let value = text(env, name);
    if value.is_empty() {
        return Ok(None);
    }
    let megabytes =
        [("MB", 1), ("GB", 1024), ("TB", 1024 * 1024)].iter().find_map(|(unit, factor)| {
            value.strip_suffix(unit)?.trim_end().parse::<u64>().ok()?.checked_mul(*factor)
        });
    match megabytes {
        // Postgres counts megabytes in 31 bits, and does not start with a larger value.
        Some(1..=0x7FFF_FFFF) => Ok(Some(value.to_owned())),
        _ => Err(bad(name, value, "a whole number above 0 with MB, GB or TB")),
    }
}

fn bad(name: &'static str, value: &str, expected: &'static str) -> BadParameter {
    BadParameter::Value { name, value: value.to_owned(), expected }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        let pairs = pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        let mut env: BTreeMap<_, _> = pairs.collect();
        env.entry("OCF_RESKEY_pgdata".to_owned()).or_insert_with(|| "/data".to_owned());
        env
    }

    #[test]
    fn defaults_are_the_documented_ones() {
        let read = Parameters::from_environment(&environment(&[])).expect("valid");
        assert_eq!((read.port, read.mode, read.rewind), (5432, ReplicationMode::Sync, false));
        assert_eq!(read.socket(), Path::new("/var/run/postgresql/.s.PGSQL.5432"));
        assert_eq!(read.config_file(), Path::new("/data/postgresql.conf"));
    }

    #[test]
    fn a_clone_number_is_no_part_of_the_name() {
        let env = environment(&[("OCF_RESOURCE_INSTANCE", "Postgresql:2")]);
        assert_eq!(Parameters::from_environment(&env).expect("valid").resource, "Postgresql");
    }

    #[test]
    fn a_password_is_found_and_not_repeated() {
        for (options, key) in [
            ("sslmode=require password=hunter2", Some("password")),
            ("sslpassword = 'hunter2'", Some("sslpassword")),
            ("passfile=/var/lib/postgresql/.pgpass", None),
        ] {
            let env = environment(&[("OCF_RESKEY_primary_conninfo_opt", options)]);
            let secret = Parameters::from_environment(&env).expect("valid").secret;
            let text = secret.map(|secret| secret.to_string());
            assert_eq!(text.is_some(), key.is_some(), "{options}");
            let text = text.unwrap_or_default();
            assert!(text.contains(key.unwrap_or_default()) && !text.contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn bad_values_name_the_parameter() {
        for (name, value) in [
            ("pgdata", "relative"),
            ("pgport", "70000"),
            ("address", "pg01"),
            ("address", "10.0.0.0/33"),
            ("rep_mode", "semisync"),
            ("quorum_standbys", "0"),
            ("quorum_standbys", "two"),
            ("strict", "perhaps"),
            ("primary_conninfo_opt", "malformed"),
            ("certificate_name", "db.example.net"),
            ("certificate_name", "%n,db.example.net"),
            ("slot_wal_limit", "-1"),
            ("slot_wal_limit", "0GB"),
            ("slot_wal_limit", "10"),
            ("slot_wal_limit", "2048TB"),
            ("sync_logical_slots", "true"),
        ] {
            let slots = ("OCF_RESKEY_replication_slots", "false");
            let env = environment(&[slots, (&format!("OCF_RESKEY_{name}"), value)]);
            let error = Parameters::from_environment(&env).expect_err(name).to_string();
            assert!(error.contains(name) && error.contains(value), "{error}");
        }
        let open = environment(&[("OCF_RESKEY_primary_conninfo_opt", "password='hunter2")]);
        let error = Parameters::from_environment(&open).expect_err("malformed").to_string();
        assert!(!error.contains("hunter2"), "{error}");
        let missing = Parameters::from_environment(&BTreeMap::new());
        assert_eq!(missing, Err(BadParameter::Missing("pgdata")));
    }

    #[test]
    fn wrong_values_can_be_left_out() {
        let wrong = [("rep_mode", "snyc"), ("pgport", "x"), ("strict", "true")]
            .map(|(name, value)| (format!("OCF_RESKEY_{name}"), value));
        let env: Vec<_> = wrong.iter().map(|(name, value)| (name.as_str(), *value)).collect();
        let read = Parameters::without_wrong(&environment(&env)).expect("a data directory");
        assert_eq!((read.mode, read.port, read.strict), (ReplicationMode::Sync, 5432, true));
        let nowhere = environment(&[("OCF_RESKEY_pgdata", "relative")]);
        assert_eq!(Parameters::without_wrong(&nowhere), None);
    }

    #[test]
    fn the_budget_leaves_a_margin() {
        let with = |timeout| budget(&environment(&[("OCF_RESKEY_CRM_meta_timeout", timeout)]));
        assert_eq!(with("10000"), Duration::from_secs(9));
        assert_eq!(with("120000"), Duration::from_secs(117));
        assert_eq!(with("nonsense"), Duration::from_secs(18));
        assert_eq!(monitor_budget(&environment(&[])), Duration::from_secs(15));
    }
}
