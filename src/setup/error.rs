//! Why a machine cannot join or leave, and what the operator must do.

use std::path::PathBuf;

use pgcm_postgres::observer::PostgresError;
use pgcm_system::{files::FileError, user::IdentityError};

use crate::{
    config::load::ConfigError,
    exit::Exit,
    machine::MachineError,
    manager::ManagerError,
    pgbouncer::ConsoleError,
    rpc::authority::AuthorityError,
    store::{StoreError, lock::LockError},
    tls::issue::IssueError,
    wiring::PartsError,
};

#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("run this as root")]
    NotRoot,
    #[error("run this as root, on the Postgres node itself")]
    NotRootOnNode,
    #[error(
        "another `pgcm init`, `join`, `leave`, `rebuild` or `restore` runs on this machine; wait for it"
    )]
    Busy,
    #[error("this needs systemd and pgcm's package; install the package")]
    NotInstalled,
    #[error("no cluster manager runs Postgres as the user postgres on this machine; {0}")]
    NoManager(&'static str),
    #[error("this machine has the clusters {}; choose one with --cluster", .0.join(", "))]
    WhichCluster(Vec<String>),
    #[error(
        "this token belongs to another cluster than the Postgres of this machine; use a token of that cluster"
    )]
    OtherCluster,
    #[error("{} is in the old format of pgsql-cluster-manager; replace its content with what `pgcm check-config` prints", .0.display())]
    OldForm(PathBuf),
    #[error("node.name is {given}, but the cluster calls this node {real}; remove that setting")]
    OtherName { given: String, real: String },
    #[error("cannot find the address at which others reach this machine; set node.address in {}", .0.display())]
    NoAddress(PathBuf),
    #[error("the cluster has no primary whose address is known; run this again when it has one")]
    NoPrimary,
    #[error("Postgres does not run in {}; run this again when it does", .0.display())]
    Stopped(PathBuf),
    #[error("Postgres has no Unix socket; set unix_socket_directories, and restart it")]
    NoSocket,
    #[error(
        "pgcm cannot log in to Postgres; add `local all {user} peer` as the first line of pg_hba, and reload"
    )]
    Login { user: String, source: PostgresError },
    #[error(
        "{why}, and pgcm needs one. If you have one, describe it in the section [etcd] of {file}. Otherwise run the commands below as root on {nodes}, and then run this command again"
    )]
    NoEtcd { why: String, file: PathBuf, nodes: String, commands: String },
    #[error(
        "pgcm needs {login}. If another node has run `pgcm init`, use `pgcm join` here. Otherwise run the commands below, and \
             run this command again"
    )]
    NoRole { login: &'static str, commands: String },
    #[error(
        "in Kubernetes, the Helm chart does the work of this command; see docs/guides/kubernetes.md"
    )]
    Kubernetes,
    #[error(
        "the store does not answer ({why}). If it wants a client certificate, run the commands below, and run this command again"
    )]
    NoClientCertificate { why: String, commands: String },
    #[error(
        "pgcm runs on {0} already; run `pgcm token` on the machine where you ran `pgcm init`, and `pgcm join` here"
    )]
    Begun(String),
    #[error(
        "the {0} knows no machine of this cluster, or names the primary of another one; correct the store's section in this machine's configuration file, or run `pgcm leave` and `pgcm init` again with a store that all machines reach"
    )]
    OtherStore(String),
    #[error(
        "the {0} does not know this machine, although it has joined; check that the configuration file names the right store"
    )]
    UnknownHere(String),
    #[error("{}", crate::model::machine::WITHOUT_CA)]
    LostAuthority,
    #[error(transparent)]
    Haproxy(#[from] crate::haproxy::change::ChangeError),
    #[error(
        "{0} must join first, or this machine would not notice a failover to there; run `pgcm join` there"
    )]
    NodesFirst(String),
    #[error(
        "pgcm cannot see that a database of PgBouncer leads to the primary of this cluster ({0}); check the token, or name each \
         such database with --database"
    )]
    NoDatabase(String),
    #[error("no PgBouncer runs on this machine; an application machine needs one")]
    NoPgbouncer,
    #[error("no PgBouncer of this machine has the database {0}")]
    UnknownDatabase(String),
    #[error("PgBouncer runs as {found}, but pgcm needs it to run as {needed} here")]
    OtherUser { found: String, needed: String },
    #[error("{} has no unix_socket_dir, so pgcm cannot reach PgBouncer's console; set it, and restart PgBouncer", .0.display())]
    NoConsole(PathBuf),
    #[error("pgcm needs to create {}, but that file exists; move it away, or run another PgBouncer if this PgBouncer serves another cluster", .0.display())]
    Exists(PathBuf),
    #[error(
        "{} is a copy of a file that pgcm writes, unless the proxy of another cluster writes it; for a copy, delete its first line, and any *.template and *.pgcm-* next to it", .0.display()
    )]
    Copied(PathBuf),
    #[error("pgcm must write to {}, which has other files too; move PgBouncer's files to /etc/pgbouncer", .0.display())]
    SharedDirectory(PathBuf),
    #[error(
        "PgBouncer has no password of its auth_user {0}, and needs one to run auth_query on a primary on another node; write the password into a file \
         that only you can read, and add --auth-password-file FILE"
    )]
    NoAuthPassword(String),
    #[error(
        "clients could not work if PgBouncer connected to the primary: {0}; look at pg_hba there, at the password of the role, \
         and at firewalls"
    )]
    Unusable(String),
    #[error(
        "clients could not work if PgBouncer got its old lines in [databases] back: {0}; make the old route to Postgres work again, for example by starting HAProxy; if that route is gone for good, add --stay-at-primary"
    )]
    OldRoute(String),
    #[error(
        "{what} within {seconds} s; `journalctl -u {unit}` says{}",
        .warning.as_ref().map_or(" why".to_owned(), |it| format!(": {it}"))
    )]
    Late { what: &'static str, seconds: u64, unit: String, warning: Option<String> },
    #[error("a signal has stopped this command")]
    Signal,
    #[error("this machine has not joined with {}; see docs/guides/maintenance.md#remove-pgcm", .0.display())]
    NotJoined(PathBuf),
    #[error("no machine called {name} has joined; these machines have: {}", .known.join(", "))]
    UnknownMachine { name: String, known: Vec<String> },
    #[error("pgcm still runs on {0}; run `pgcm leave` there")]
    StillRuns(String),
    #[error("{0} holds the failover lock; run this again when it has ended")]
    Locked(String),
    #[error(transparent)]
    Manager(ManagerError),
    #[error(transparent)]
    Template(#[from] crate::agent::proxy::template::TemplateError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Parts(#[from] PartsError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    User(#[from] IdentityError),
    #[error(transparent)]
    Console(#[from] ConsoleError),
    #[error(transparent)]
    Certificate(#[from] std::sync::Arc<crate::tls::CertificateError>),
    #[error(transparent)]
    Issue(#[from] IssueError),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Lock(#[from] LockError),
}

impl SetupError {
    /// What the operator is to paste.
    pub(crate) fn commands(&self) -> Option<&str> {
        match self {
            Self::NoEtcd { commands, .. }
            | Self::NoRole { commands, .. }
            | Self::NoClientCertificate { commands, .. } => Some(commands),
            _ => None,
        }
    }

    /// The exit code, if nothing was changed.
    pub(crate) fn exit(&self) -> Exit {
        match self {
            Self::NotRoot
            | Self::NotRootOnNode
            | Self::Config(_)
            | Self::Machine(MachineError::OddPlace(_))
            | Self::WhichCluster(_)
            | Self::UnknownDatabase(_) => Exit::Usage,
            Self::Authority(AuthorityError::Silent { .. })
            | Self::Store(_)
            | Self::Lock(_)
            | Self::Manager(_) => Exit::Unreachable,
            Self::Busy | Self::Locked(_) => Exit::Locked,
            _ => Exit::Refused,
        }
    }
}
