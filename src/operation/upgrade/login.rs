//! How the commands of an upgrade, and the two clusters, log in to a node. No agent runs SQL for a caller.

use std::{
    collections::HashMap,
    fmt,
    future::Future,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    pin::Pin,
    time::Duration,
};

use parking_lot::Mutex;
use pgcm_postgres::{
    conninfo::quoted,
    session::{self, Begun, Remote, Server, SessionError},
    upgrade::{Answer, NAME, Sql, link::PUBLISHER_OPTIONS},
};
use pgcm_system::files::{self, FileError};
use tokio_postgres::{Config, config::SslMode};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::{
    config,
    model::{ClusterView, rollout::Password},
    tls::{pin, random_digits},
};

/// The `application_name` of sessions that set no sequences.
pub(super) const COMMAND: &str = "pgcm upgrade";

/// Opens sessions on the nodes of both clusters.
pub struct Login {
    pub(super) file: PathBuf,
    /// The password of the upgrade's role [`NAME`], or why it cannot be read.
    pub(super) password: Result<String, FileError>,
    /// The settings for this machine's Postgres, if it has one. Their database is also used on other nodes.
    pub(super) local: config::Postgres,
    /// Time limit for each login, and for a statement that has no other limit.
    pub(super) limit: Duration,
    /// The major version of each server seen so far. Without it, an older server logs a failed attempt first.
    versions: Mutex<HashMap<SocketAddr, u32>>,
}

/// The Postgres of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Node {
    pub name: String,
    pub at: SocketAddr,
}

impl Login {
    pub fn new(config: &crate::config::Config, password_file: &Path) -> Self {
        Self {
            file: password_file.to_owned(),
            password: files::read_secret(password_file),
            local: config.postgres.clone(),
            limit: config.failover.health_check_timeout.get() * 2,
            versions: Mutex::default(),
        }
    }

    /// The same with a new password, unless the file has one that `start` could have made.
    pub fn or_new_password(self) -> Self {
        let is_plain =
            self.password.as_ref().is_ok_and(|it| Password::try_from(it.clone()).is_ok());
        match random_digits().filter(|_| !is_plain) {
            Some(digits) => Self { password: Ok(digits), ..self },
            None => self,
        }
    }

    /// Where the Postgres of the node `name` listens.
    fn node(&self, view: &ClusterView, name: &str, address: IpAddr) -> Node {
        let port = view.ports.get(name).copied().unwrap_or(self.local.port);
        Node { name: name.to_owned(), at: SocketAddr::new(address, port) }
    }

    pub(super) fn primary(&self, view: &ClusterView) -> Node {
        self.node(view, &view.primary.name, view.primary.address)
    }

    /// The standbys of `view` whose address is known.
    pub(super) fn standbys(&self, view: &ClusterView) -> Vec<Node> {
        view.standbys.iter().filter_map(|it| Some(self.node(view, &it.name, it.address?))).collect()
    }

    /// A session in the database that supervise uses.
    pub(super) async fn server(&self, node: &Node) -> Answer<Sql> {
        self.open(node, &self.local.database, COMMAND).await
    }

    /// A session of the upgrade's role in a `database` on `node`.
    pub(super) async fn open(&self, node: &Node, database: &str, application: &str) -> Answer<Sql> {
        let remote = Tcp { at: node.at, password: self.password.as_deref().unwrap_or_default() };
        let (server, limit) = (Server::Remote(&remote), self.limit);
        let version = self.versions.lock().get(&node.at).copied().unwrap_or(0);
        let login = session::Login { server, user: NAME, database, version, application, limit };
        let place = format!("database {database} on {}:{}", node.name, node.at.port());
        let sql = Sql::new(session::open(login).await, place, limit).await?;
        self.versions.lock().insert(node.at, sql.version);
        Ok(sql)
    }

    /// A session at a Unix `socket` of this machine.
    pub(super) async fn local(&self, socket: &Path, user: &str, database: &str) -> Answer<Sql> {
        let (server, version, limit) =
            (Server::Socket(socket), session::major_version(socket), self.limit);
        let login = session::Login { server, user, database, version, application: COMMAND, limit };
        Sql::new(session::open(login).await, format!("database {database} on this machine"), limit)
            .await
    }

    /// A session of supervise's role on the Postgres of this machine that has its socket for `port` in `directory`.
    pub(crate) async fn own(&self, directory: &Path, port: u16) -> Answer<Sql> {
        self.own_in(directory, port, &self.local.database).await
    }

    /// The same in another `database`.
    pub(super) async fn own_in(&self, directory: &Path, port: u16, database: &str) -> Answer<Sql> {
        self.local(&directory.join(format!(".s.PGSQL.{port}")), &self.local.user, database).await
    }

    /// How a subscription finds `database` on whichever node of `view` is the primary.
    pub(super) fn conninfo(&self, view: &ClusterView, database: &str) -> String {
        let nodes = [vec![self.primary(view)], self.standbys(view)].concat();
        let list = |part: fn(&Node) -> String| Vec::from_iter(nodes.iter().map(part)).join(",");
        format!(
            "host={} port={} dbname={} user={NAME} password={} connect_timeout=5 target_session_attrs=read-write \
             options='{PUBLISHER_OPTIONS}'",
            list(|it| it.at.ip().to_string()),
            list(|it| it.at.port().to_string()),
            quoted(database),
            quoted(self.password.as_deref().unwrap_or_default()),
        )
    }
}

/// A login over TCP, with TLS if the server has it.
struct Tcp<'a> {
    at: SocketAddr,
    password: &'a str,
}

/// Leaves out the password.
impl fmt::Debug for Tcp<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.at.fmt(f)
    }
}

impl Remote for Tcp<'_> {
    fn connect(&self, mut config: Config) -> Pin<Box<dyn Future<Output = Begun> + Send + '_>> {
        let host = self.at.ip().to_string();
        config.host(&host).port(self.at.port()).password(self.password).ssl_mode(SslMode::Prefer);
        Box::pin(async move {
            let connected = config.connect(MakeRustlsConnect::new(pin::any_server())).await;
            Ok(session::begin(connected.map_err(|source| SessionError::Remote { host, source })?))
        })
    }
}
