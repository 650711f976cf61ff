//! All settings, how they are read, and the checks that every cluster manager shares.

pub mod ancestor;
pub mod check;
mod earlier;
pub mod edit;
mod explain;
pub mod load;
pub mod new_form;
pub mod password;
pub mod render;
pub mod section;
pub mod source;
mod store;
pub mod typed;
pub mod variables;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

pub use crate::config::store::{Consul, Kubernetes, Servers};
use crate::{
    config::{
        password::Password,
        section::{Span, millis, secs, section},
        source::{Source, sha256},
    },
    model::{EventKind, StoreKind},
};

/// Debian's or Red Hat's list of public CAs, whichever `exists`.
pub(crate) fn system_cas(exists: impl Fn(&Path) -> bool) -> &'static Path {
    let all = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];
    Path::new(all.into_iter().find(|it| exists(Path::new(it))).unwrap_or(all[0]))
}

/// The whole configuration: one field per section.
#[derive(Debug, Clone, Default, PartialEq, serde::Deserialize, serde::Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    pub manager: Manager,
    pub store: StoreKind,
    pub node: Node,
    pub etcd: Etcd,
    pub consul: Consul,
    pub kubernetes: Kubernetes,
    pub pacemaker: Pacemaker,
    pub patroni: Patroni,
    pub postgres: Postgres,
    pub pgbouncer: Pgbouncer,
    pub proxy: Proxy,
    pub api: Api,
    pub web: Web,
    pub failover: Failover,
    pub log: Log,
    pub events: Vec<EventCommand>,
    #[serde(skip)]
    pub source: Source,
}

impl Config {
    /// How often supervise reads the state of the cluster if no event wakes it.
    pub fn poll_interval(&self) -> Duration {
        match self.manager {
            Manager::Pacemaker => self.pacemaker.poll_interval.get(),
            Manager::Patroni => self.patroni.poll_interval.get(),
        }
    }

    /// A request to move the primary expires after this long, unless the cluster manager has its own rule.
    pub fn request_lifetime(&self) -> Duration {
        self.pacemaker.constraint_lifetime.get()
    }

    /// The password for PgBouncer's admin console, if there is one.
    pub fn console_password(&self) -> Option<Password> {
        let file = &self.pgbouncer.password_file;
        let in_file = (!file.as_os_str().is_empty()).then(|| Password::File(file.clone()));
        self.source.password.clone().or(in_file)
    }
}

/// The program that decides which node is the primary.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Manager {
    #[default]
    Pacemaker,
    Patroni,
}

section! {
    /// This machine.
    pub struct Node {
        /// Name of this machine. On Postgres nodes it must be the cluster manager's name of the node.
        /// Empty: the name that this machine has in Corosync's configuration, or else the host name.
        /// In a name such as `"*.web.apps"`, the `*` stands for the host name. So containers can share a
        /// configuration and a certificate.
        "name" name: String = String::new(),
        /// Address at which clients and the other machines reach this one. Or a network such as 10.0.0.0/24 or
        /// fd00:20::/64: then it is this machine's address there, and all machines can have the same value. Empty: the
        /// IPv4 address that the name resolves to. If it resolves to none or to several, set this key.
        "address" address: String = String::new(),
    }
}

section! {
    /// etcd as the store, which is the default.
    pub struct Etcd {
        /// Client URLs of all members: all `http://` or all `https://`. pgcm tries them in turn.
        "endpoints" endpoints: Vec<String> = vec!["http://127.0.0.1:2379".to_owned()],
        /// Prefix of all keys of pgcm.
        "namespace" namespace: String = "/postgres".to_owned(),
        /// The whole key of the primary's address, if other programs expect it elsewhere. It must be the same on all
        /// machines. Empty: `/master` below the namespace.
        "primary-key" primary_key: String = String::new(),
        /// Maximum time for each request to one member, including the connection.
        "call-timeout" call_timeout: Span = secs(1),
        /// User name in etcd. Empty: no authentication.
        "username" username: String = String::new(),
        /// File with the password of this user. Only its owner may read it.
        "password-file" password_file: PathBuf = PathBuf::new(),
        /// PEM file with the CA certificates that signed the members' certificates. Required for `https://` URLs.
        "ca-file" ca_file: PathBuf = PathBuf::new(),
        /// PEM file with pgcm's own certificate for etcd. Empty: none.
        "cert-file" cert_file: PathBuf = PathBuf::new(),
        /// PEM file with the key of that certificate, without a passphrase. Only its owner may read it.
        "key-file" key_file: PathBuf = PathBuf::new(),
        /// The option `--quota-backend-bytes` of etcd, in MB. pgcm warns when three quarters are used. Only for etcd
        /// before version 3.6, which does not report it.
        "quota-mb" quota_mb: u32 = 2048,
    }
}

section! {
    /// Pacemaker, on Postgres nodes.
    pub struct Pacemaker {
        /// Resource that runs Postgres: the primitive, not its clone.
        "resource" resource: String = "Postgresql".to_owned(),
        /// How often supervise reads the state of the cluster if no event wakes it.
        "poll-interval" poll_interval: Span = secs(2),
        /// Maximum time for each call of a Pacemaker tool.
        "command-timeout" command_timeout: Span = secs(5),
        /// The move constraint expires after this long, even if pgcm dies.
        ///
        /// Must be greater than `failover.move-timeout`.
        "constraint-lifetime" constraint_lifetime: Span = secs(60),
    }
}

section! {
    /// Patroni, on Postgres nodes. Only for `manager = "patroni"`.
    pub struct Patroni {
        /// Patroni's REST API on this node (`restapi.listen` in Patroni's configuration).
        "api" api: String = "http://127.0.0.1:8008".to_owned(),
        /// User name for requests that change something (`restapi.authentication`). Empty: if Patroni asks for one,
        /// pgcm reads it and its password from the file and the variables of the Patroni that runs on this machine.
        "username" username: String = String::new(),
        /// File with the password of this user. Only its owner may read it.
        "password-file" password_file: PathBuf = PathBuf::new(),
        /// PEM file with the CA certificates that signed Patroni's certificate. Required for an `https://` URL.
        "ca-file" ca_file: PathBuf = PathBuf::new(),
        /// PEM file with pgcm's own certificate for Patroni (`restapi.verify_client`). Empty: none.
        "cert-file" cert_file: PathBuf = PathBuf::new(),
        /// PEM file with the key of that certificate, without a passphrase. Only its owner may read it.
        "key-file" key_file: PathBuf = PathBuf::new(),
        /// How often supervise reads the state of the cluster if no event wakes it.
        "poll-interval" poll_interval: Span = secs(2),
        /// Maximum time for each request to Patroni, except the one to move the primary.
        "request-timeout" request_timeout: Span = secs(3),
        /// What `pgcm stop-hook install` makes Patroni run before it stops Postgres, unless it has pgcm's hook already.
        /// Change it if Patroni finds pgcm at another path, on all nodes alike. pgcm adds `--port` itself.
        "hook-command" hook_command: String = "/usr/bin/pgcm before-stop".to_owned(),
    }
}

section! {
    /// The Postgres of this node.
    pub struct Postgres {
        /// Directory of the Unix socket.
        "socket-dir" socket_dir: PathBuf = PathBuf::from("/var/run/postgresql"),
        /// Only with Patroni, if supervise runs on another machine than Postgres: the address of Postgres, or the name
        /// in its certificate.
        "host" host: String = String::new(),
        /// File with the password of the role below. Only for `host`. Only the owner of the file may read it.
        "password-file" password_file: PathBuf = PathBuf::new(),
        /// PEM file with the CA certificates that signed the certificate of Postgres. Only for `host`. Empty: sessions are
        /// not encrypted.
        "ca-file" ca_file: PathBuf = PathBuf::new(),
        /// Port of Postgres.
        "port" port: u16 = 5432,
        /// Role that supervise uses. It must be a superuser, to run CHECKPOINT and to see every session.
        "user" user: String = "postgres".to_owned(),
        /// Database that supervise connects to.
        "database" database: String = "postgres".to_owned(),
        /// Maximum time for each query, including the connection. A check can wait as long again for its turn.
        "query-timeout" query_timeout: Span = secs(2),
        /// Read-only pools give no data that is older than this, because a standby that lags leaves them before. See
        /// `docs/guides/templates.md`. Give at least five times `poll-interval`, and the same on all Postgres nodes.
        "max-reader-lag" max_reader_lag: Span = secs(10),
    }
}

section! {
    /// The PgBouncer of this machine.
    pub struct Pgbouncer {
        /// Unix sockets of the admin consoles, one for each PgBouncer process. Empty: this machine has no PgBouncer.
        "admin-sockets" admin_sockets: Vec<PathBuf> =
            vec![PathBuf::from("/var/run/postgresql/.s.PGSQL.6432")],
        /// User name on the admin console. Either pgcm runs as the OS user of PgBouncer, or this user is in
        /// `admin_users`.
        "admin-user" admin_user: String = "pgbouncer".to_owned(),
        /// File with the password of this user. Only its owner may read it. Empty: no password.
        "password-file" password_file: PathBuf = PathBuf::new(),
        /// Maximum time for each console command except PAUSE, which has its own limit.
        "query-timeout" query_timeout: Span = secs(2),
    }
}

section! {
    /// `pgcm proxy`: files that are rendered for the current primary.
    pub struct Proxy {
        /// How often proxy reads the store if no event wakes it.
        "poll-interval" poll_interval: Span = secs(1),
        /// While the primary is gone, its clients wait for up to this long instead of getting errors. Zero: they get errors at
        /// once. The wait ends earlier if a limit of PgBouncer would disconnect them.
        "hold-without-primary" hold_without_primary: Span = secs(0),
        /// An address that moves with the primary. PgBouncer uses it while no `pgcm supervise` says that
        /// its node is the primary, and the cluster manager cannot be asked. Empty: PgBouncer stays at the last primary.
        "floating-address" floating_address: String = String::new(),
        /// Where PgBouncer's databases led before pgcm came, such as `["host=/run/postgresql"]`. If a playbook writes such a
        /// place into PgBouncer's file, it means the primary. Empty: pgcm assumes that of any place, and warns.
        "former-places" former_places: Vec<String> = Vec::new(),
        /// The sections `[[proxy.templates]]`.
        "templates" templates: Vec<TemplateFile> = vec![TemplateFile {
            source: PathBuf::from("/etc/pgbouncer/pgbouncer.ini.template"),
            target: PathBuf::from("/etc/pgbouncer/pgbouncer.ini"),
            ..TemplateFile::default()
        }],
    }
}

section! {
    /// A file that follows the primary, see `docs/guides/templates.md`. The first one is PgBouncer's, if this machine has one.
    pub struct TemplateFile {
        /// The template.
        "source" source: PathBuf = PathBuf::new(),
        /// The file that is rendered from it.
        "target" target: PathBuf = PathBuf::new(),
        /// User that gets the file. Empty: the owner stays the same, and a new file belongs to pgcm's user.
        "owner" owner: String = String::new(),
        /// Mode of the file, such as `"0640"`. Empty: the mode stays the same, and a new file gets 0640.
        "mode" mode: String = String::new(),
        /// Tests the new file before it replaces the old one, such as `["haproxy", "-c", "-f", "{}"]`. `{}` stands for
        /// its path. If the test fails, the old file stays. There is no shell.
        "test-command" test_command: Vec<String> = Vec::new(),
        /// Runs each time the file has changed, such as `["systemctl", "reload", "haproxy"]`. There is no shell.
        "run-after" run_after: Vec<String> = Vec::new(),
        /// Maximum time for each of these two commands.
        "command-timeout" command_timeout: Span = secs(10),
    }
}

impl TemplateFile {
    /// Whether it has keys that PgBouncer's file must not have.
    pub fn is_special(&self) -> bool {
        let Self { owner, mode, test_command, run_after, .. } = self;
        !(owner.is_empty() && mode.is_empty() && test_command.is_empty() && run_after.is_empty())
    }

    /// The mode as a number, if it is valid.
    pub fn permissions(&self) -> Option<u32> {
        u32::from_str_radix(&self.mode, 8).ok().filter(|mode| *mode <= 0o777)
    }
}

section! {
    /// The gRPC API of supervise and proxy.
    pub struct Api {
        /// Address and port of supervise.
        "supervise-listen" supervise_listen: String = "0.0.0.0:8080".to_owned(),
        /// Address and port of proxy.
        "proxy-listen" proxy_listen: String = "0.0.0.0:8081".to_owned(),
        /// PEM file with the certificate of the cluster's CA. Machines with a certificate of this CA may call the
        /// agents. `pgcm create-ca` and `pgcm create-certificate` create all three files.
        "ca-file" ca_file: PathBuf = PathBuf::from("/etc/pgsql-cluster-manager/tls/ca.pem"),
        /// PEM file with the certificate of this machine, for the name in `node.name`, followed by intermediate
        /// certificates. pgcm uses new files within seconds.
        "certificate-file" certificate_file: PathBuf =
            PathBuf::from("/etc/pgsql-cluster-manager/tls/host.pem"),
        /// PEM file with the key of that certificate, without a passphrase. Only its owner may read it. If the owner is
        /// root, its group may read it too.
        "key-file" key_file: PathBuf = PathBuf::from("/etc/pgsql-cluster-manager/tls/host.key"),
        /// Directory with `ca.pem` and `ca.key`. If it is set, this supervise gives certificates to machines with a token,
        /// and renews them. `pgcm init` sets it.
        "ca-directory" ca_directory: PathBuf = PathBuf::new(),
        /// The registration of an agent expires this long after the agent died.
        "registration-ttl" registration_ttl: Span = secs(10),
    }
}

section! {
    /// Metrics, health and roles over HTTP.
    pub struct Web {
        /// Address and port of supervise. Empty: disabled.
        "supervise-listen" supervise_listen: String = "0.0.0.0:9446".to_owned(),
        /// Address and port of proxy. Empty: disabled.
        "proxy-listen" proxy_listen: String = "0.0.0.0:9447".to_owned(),
    }
}

section! {
    /// `pgcm failover`: the planned failover (switchover).
    pub struct Failover {
        /// Agents to call, as `host:port`. Empty: the agents registered in the store.
        "endpoints" endpoints: Vec<String> = Vec::new(),
        /// Maximum time for all agents to answer the checks. If one is missing, pgcm asks all of them once more. If one is
        /// slow, that second question gets twice the time.
        "health-check-timeout" health_check_timeout: Span = secs(5),
        /// Agents that must answer, such as `"pg01/supervise"` and `"app01/proxy"`. For machines that come and go, give
        /// the least number: `"*.web.apps/proxy >= 2"`. Machines that have run `pgcm join` are expected anyway. pgcm
        /// does not notice another dead agent, whose registration has expired, and does not pause its clients.
        "expected-agents" expected_agents: Vec<String> = Vec::new(),
        /// Wait before the second attempt of `--attempts`. It doubles each time, up to five minutes.
        "attempt-backoff" attempt_backoff: Span = secs(10),
        /// How long to wait if the lock is held elsewhere. Zero: do not wait.
        "lock-timeout" lock_timeout: Span = secs(0),
        /// The lock expires this long after its holder died.
        "lock-lease" lock_lease: Span = secs(10),
        /// Maximum time for the CHECKPOINT on the primary and the target, before clients are paused.
        ///
        /// Up to half of it is for waiting until the target may take over. That wait ends after 30 s unless Postgres calls the
        /// target synchronous by then.
        "prepare-timeout" prepare_timeout: Span = secs(60),
        /// How long the target may read the primary's hot pages before clients are paused. That needs the extensions
        /// `pg_buffercache` and `pg_prewarm`. Zero: it reads none.
        "warm-timeout" warm_timeout: Span = secs(20),
        /// How long pgcm looks for a moment at which all transactions end soon. Clients work meanwhile. Zero: one try at
        /// once, which may take `pause-timeout`.
        "drain-timeout" drain_timeout: Span = secs(120),
        /// The longest time for which a try that fails holds clients. Zero: 500 ms, or more if agents answer slowly, and at
        /// the end one try that may take `pause-timeout`, if that could help.
        "drain-budget" drain_budget: Span = secs(0),
        /// Databases of PgBouncer whose session pools and replication clients pgcm may disconnect. It waits until they are
        /// idle. `"*"` stands for all.
        "disconnect-sessions" disconnect_sessions: Vec<String> = Vec::new(),
        /// Maximum wait for open transactions to end, while clients are held.
        ///
        /// Must be less than `pause-expiry`.
        "pause-timeout" pause_timeout: Span = secs(5),
        /// PgBouncer resumes automatically this long after the pause was requested.
        ///
        /// Keep it below half of PgBouncer's `query_wait_timeout` and half of your load balancer's limits.
        "pause-expiry" pause_expiry: Span = secs(25),
        /// Patroni promotes without a synchronous standby. Clients wait up to this long for one, so that no commit is on
        /// one machine only. Zero: they continue at once.
        "synchronous-wait" synchronous_wait: Span = secs(5),
        /// Also hold clients if somebody asks the cluster manager itself to move the primary, or to restart a Postgres. Set
        /// it on every Postgres node. It needs `pgcm stop-hook install` with Patroni, and pgcm's agent with Pacemaker.
        "hold-for-manager" hold_for_manager: bool = false,
        /// Maximum time for each attempt to resume one agent.
        "resume-timeout" resume_timeout: Span = secs(5),
        /// Maximum time from the start of the move until the new primary is published.
        "move-timeout" | "pacemaker-timeout" move_timeout: Span = secs(20),
        /// Clients that wait for longer than this are an event (`clients-held`).
        "held-notice" held_notice: Span = secs(3),
        /// Maximum wait until the old primary streams as a standby.
        "verify-timeout" verify_timeout: Span = secs(30),
        /// How often pgcm checks for progress while it waits.
        "watch-interval" watch_interval: Span = millis(50),
    }
}

section! {
    /// Logs, written to stderr.
    pub struct Log {
        /// `auto` (key=value on a terminal, JSON otherwise), `text` or `json`.
        "format" format: String = "auto".to_owned(),
        /// `error`, `warning`, `info` or `debug`.
        "level" level: String = "info".to_owned(),
    }
}

section! {
    /// A command that runs when something happens, see `docs/guides/monitoring.md`. All Postgres nodes need the same sections.
    pub struct EventCommand {
        /// Events such as `"primary-changed"`. Empty: all except `failover-requested`.
        "on" on: Vec<EventKind> = Vec::new(),
        /// Program and arguments. No shell reads them.
        "command" command: Vec<String> = Vec::new(),
        /// Maximum time for each run.
        ///
        /// For `failover-requested`, at most half of `failover.health-check-timeout`.
        "timeout" timeout: Span = secs(10),
    }
}

impl EventCommand {
    /// Identifies the section on all machines. It hides the text, because arguments can be secret.
    pub fn key(&self) -> String {
        let mut key = sha256(serde_json::to_string(self).unwrap_or_default());
        key.truncate(16);
        key
    }

    /// Whether the command is run after an event of this `kind`. `failover-requested` comes before a failover.
    pub fn reports(&self, kind: EventKind) -> bool {
        kind != EventKind::FailoverRequested && (self.on.is_empty() || self.on.contains(&kind))
    }

    /// Whether the command can refuse a planned failover.
    pub fn may_refuse(&self) -> bool {
        self.on.contains(&EventKind::FailoverRequested)
    }

    /// Whether the command is for nothing else.
    pub fn only_refuses(&self) -> bool {
        self.on == [EventKind::FailoverRequested]
    }
}
