//! Every key of pgsql-cluster-manager, and what it means here. Each key is also a flag and a variable.

use crate::config::{Config, ancestor::values, section::Span};

/// Changes `Config` as the value says. Returns a warning, or why the value is wrong.
pub(super) type Setter = fn(&mut Config, &str) -> Result<Option<String>, String>;

pub struct Key {
    /// Its name, followed by those that it had in other releases.
    pub names: &'static [&'static str],
    /// Our setting for it, as `section.key`.
    pub(super) setting: &'static str,
    /// The value that pgsql-cluster-manager uses if none is given. Empty: the same as ours.
    pub(super) default: &'static str,
    pub(super) meaning: Meaning,
}

pub(super) enum Meaning {
    Time(fn(&mut Config) -> &mut Span, Bound),
    Text(Setter),
    /// Items are separated by commas or spaces.
    List(Setter),
    /// The namespace and the key count only together.
    PartOfEtcdKey,
    /// With the reason.
    Ignored(&'static str),
}

/// Some of our times stand for more than their counterparts. Then our default is a bound, for this reason.
pub(super) enum Bound {
    None,
    AtLeast(&'static str),
    AtMost(&'static str),
}

pub(super) const NAMESPACE: &str = "etcd-namespace";
pub(super) const MASTER_KEY: &str = "etcd-postgres-master-key";

const fn key(names: &'static [&'static str], setting: &'static str, meaning: Meaning) -> Key {
    Key { names, setting, default: "", meaning }
}

const fn text(names: &'static [&'static str], setting: &'static str, set: Setter) -> Key {
    key(names, setting, Meaning::Text(set))
}

const fn time(
    names: &'static [&'static str],
    setting: &'static str,
    field: fn(&mut Config) -> &mut Span,
) -> Key {
    key(names, setting, Meaning::Time(field, Bound::None))
}

const fn ignored(names: &'static [&'static str], why: &'static str) -> Key {
    key(names, "", Meaning::Ignored(why))
}

impl Key {
    const fn or(self, default: &'static str) -> Self {
        Self { default, ..self }
    }

    const fn bound(self, bound: Bound) -> Self {
        match self.meaning {
            Meaning::Time(field, _) => Self { meaning: Meaning::Time(field, bound), ..self },
            _ => self,
        }
    }

    /// Whether a flag that is given again adds to its value, instead of replacing it.
    pub fn is_list(&self) -> bool {
        matches!(self.meaning, Meaning::List(_))
    }
}

const ONE_LIMIT: &str = "etcd.call-timeout limits each request to etcd, including the connection";
const NO_PINGS: &str = "pgcm asks the next member of etcd if one is silent for etcd.call-timeout";

#[rustfmt::skip]
pub static KEYS: &[Key] = &[
    // All commands.
    key(&["etcd-endpoints"], "etcd.endpoints", Meaning::List(values::endpoints)),
    key(&[NAMESPACE], "etcd.namespace", Meaning::PartOfEtcdKey),
    key(&[MASTER_KEY, "postgres-master-etcd-key"], "etcd.primary-key", Meaning::PartOfEtcdKey),
    time(&["etcd-timeout"], "etcd.call-timeout", |it| &mut it.etcd.call_timeout).or("3s"),
    ignored(&["etcd-dial-timeout"], ONE_LIMIT),
    ignored(&["etcd-keep-alive-time"], NO_PINGS),
    ignored(&["etcd-keep-alive-timeout"], NO_PINGS),
    // It reads these two from its file, although it has no such flags.
    ignored(&["etcd-dial-keep-alive-time"], NO_PINGS),
    ignored(&["etcd-dial-keep-alive-timeout"], NO_PINGS),
    text(&["log-level"], "log.level", values::log_level),

    // supervise
    text(&["bind-address"], "api.supervise-listen", values::bind_address).or(":8080"),
    text(&["postgres-master-crm-xpath"], "pacemaker.resource", values::xpath),
    time(&["pacemaker-poll-interval"], "pacemaker.poll-interval", |it| &mut it.pacemaker.poll_interval).or("1s"),
    time(&["pacemaker-get-timeout"], "pacemaker.command-timeout", |it| &mut it.pacemaker.command_timeout)
        .bound(Bound::AtLeast("it also limits the commands that move the primary")),
    ignored(&["host-key-update-retry-interval"], "supervise tries again at its next poll"),

    // proxy
    text(&["pgbouncer-user"], "pgbouncer.admin-user", values::console_user),
    text(&["pgbouncer-password"], "pgbouncer.password-file", values::console_password),
    text(&["pgbouncer-socket-dir"], "pgbouncer.admin-sockets", values::socket_directory),
    text(&["pgbouncer-port"], "pgbouncer.admin-sockets", values::socket_port),
    text(&["pgbouncer-config-template-file"], "proxy.templates", values::template_source),
    text(&["pgbouncer-config-file"], "proxy.templates", values::template_target),
    time(&["pgbouncer-timeout"], "pgbouncer.query-timeout", |it| &mut it.pgbouncer.query_timeout).or("5s"),
    time(&["etcd-stream-poll-interval"], "proxy.poll-interval", |it| &mut it.proxy.poll_interval)
        .bound(Bound::AtMost("proxy also waits this long before it repeats a failed reload")),
    ignored(&["pgbouncer-database"], "the console of PgBouncer is always the database pgbouncer"),
    ignored(&["pgbouncer-retry-interval"], "proxy tries again after proxy.poll-interval"),
    ignored(&["pgbouncer-retry-timeout"], "proxy tries again after proxy.poll-interval"),
    ignored(&["etcd-get-timeout"], ONE_LIMIT),

    // failover
    ignored(&["failover-api-endpoints", "migration-api-endpoints"],
        "a failover needs every proxy too, and finds all agents in etcd. To notice a dead agent, set \
         failover.expected-agents"),
    time(&["health-check-timeout"], "failover.health-check-timeout", |it| &mut it.failover.health_check_timeout)
        .bound(Bound::AtLeast("the agents check Postgres, PgBouncer and the cluster in this time")),
    time(&["lock-timeout"], "failover.lock-timeout", |it| &mut it.failover.lock_timeout).or("5s"),
    time(&["pause-timeout"], "failover.pause-timeout", |it| &mut it.failover.pause_timeout),
    time(&["pause-expiry"], "failover.pause-expiry", |it| &mut it.failover.pause_expiry),
    time(&["resume-timeout"], "failover.resume-timeout", |it| &mut it.failover.resume_timeout),
    time(&["pacemaker-timeout"], "failover.move-timeout", |it| &mut it.failover.move_timeout)
        .bound(Bound::AtLeast("it limits the whole move, not only the request for it")),
];
