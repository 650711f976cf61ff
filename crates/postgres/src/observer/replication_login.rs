//! Whether this server could follow another node after a planned failover.

use std::{net::IpAddr, path::Path};

use pgcm_system::{command::CommandError, files, user::Identity};
use tokio_postgres::types::Type;

use crate::{
    conninfo,
    installation::find_bindir,
    local::SqlError,
    observer::{
        Postgres,
        start_test::{is_elsewhere, reachable, server},
    },
    pgcm_conf,
    pid_file::ELSEWHERE,
    remote::Remote,
};

/// Why this process cannot try a login for replication.
#[derive(Debug, thiserror::Error)]
pub enum Untried {
    #[error("{ELSEWHERE}")]
    Elsewhere,
    #[error("the user of pgcm cannot be looked up")]
    UnknownUser,
    #[error("its primary_conninfo is a URI")]
    Uri,
    #[error("its key has a password, which psql takes only where other users can see it")]
    LockedKey,
    #[error("pgcm cannot see its files")]
    HiddenFiles,
    #[error("psql is missing")]
    NoPsql,
}

/// The role that streams from this server to the node `$1`.
const ROLE: &str = "
    SELECT usename::text AS role, current_setting('port') AS port
      FROM pg_stat_replication WHERE application_name = $1";

const UPSTREAM: &str = "
    SELECT current_setting('primary_conninfo') AS known, sender_host AS host, pid
      FROM pg_stat_wal_receiver WHERE status = 'streaming'";

/// The options of libpq that name a file or directory.
const FILES: [&str; 6] = ["passfile", "sslcert", "sslkey", "sslrootcert", "sslcrl", "sslcrldir"];

impl Postgres {
    /// Asks the Postgres of the node `name` at `address` whether its `pg_hba.conf` has a line for replication from this
    /// machine, with or without TLS. Returns the error if it has none. That needs no password.
    pub async fn unlisted_by(&self, name: &str, address: IpAddr) -> Option<SqlError> {
        let (limit, address) = (self.options.query_timeout, address.to_string());
        let rows =
            self.query("name the role for replication", ROLE, &[(&name, Type::TEXT)]).await.ok()?;
        let text = |column| rows.first()?.try_get::<_, &str>(column).ok();
        let (role, port) = (conninfo::quoted(text("role")?), text("port")?);
        let psql = self.with_data(|data| Some(psql_for(data))).await?;
        let mut refusal = None;
        for mode in ["disable", "require"] {
            let remote = Remote {
                psql: psql.clone(),
                user: Identity::current().ok()?,
                conninfo: format!("host={address} port={port} user={role} sslmode={mode}"),
                address: address.clone(),
                limit,
            };
            let error = remote.identify().await.err()?;
            let SqlError::Unreachable { reason, .. } = &error else { return None };
            if !["pg_hba.conf", "does not support SSL"].iter().any(|words| reason.contains(words)) {
                return None;
            }
            refusal = refusal.or(Some(error));
        }
        refusal
    }

    /// Connects to the Postgres at `address`, as the resource agent does when the primary moves there: to ask whether
    /// it has all WAL, and to follow it. Returns the error.
    ///
    /// Also `None` if this process cannot try that: the resource agent has not written how to connect there, there is
    /// no psql, or systemd hides the home directory or a file of the connection options.
    pub async fn refused_by(&self, address: IpAddr) -> Option<SqlError> {
        let read = |data: &Path| files::read(&data.join("pgcm.conf")).ok();
        let known =
            pgcm_conf::value(&self.with_data(read).await?, "primary_conninfo").unwrap_or_default();
        let (host, ip) = (host_at(address, &conninfo::servers(&known))?, address.to_string());
        // If a key occurs more than once, libpq uses the last value.
        let place = format!("host={} hostaddr={}", conninfo::quoted(&host), conninfo::quoted(&ip));
        let port = port_at(address, &known).map(|it| format!(" port={it}")).unwrap_or_default();
        self.log_in(&format!("{known} {place}{port}"), ip, None).await.ok()?
    }

    /// Connects to the upstream of this standby once more, as it would after a move. Returns the error.
    ///
    /// # Errors
    /// Why this process cannot try that.
    pub async fn refused_by_upstream(&self) -> Result<Option<SqlError>, Untried> {
        // Other checks report a server that does not answer or does not stream. From another machine no try says anything.
        let rows = self.query("say how it logs in", UPSTREAM, &[]).await.unwrap_or_default();
        let Some(row) = rows.first().filter(|_| self.is_here()) else { return Ok(None) };
        let text = |column| row.try_get::<_, &str>(column).unwrap_or_default();
        let receiver = row.try_get::<_, i32>("pid").ok().and_then(|it| it.try_into().ok());
        self.log_in(text("known"), text("host").to_owned(), receiver).await
    }

    /// `receiver` is a process of Postgres, whose files are used.
    async fn log_in(
        &self,
        known: &str,
        address: String,
        receiver: Option<u32>,
    ) -> Result<Option<SqlError>, Untried> {
        if receiver.is_some_and(|pid| !crate::pid_file::is_server(pid)) {
            return Err(Untried::Elsewhere);
        }
        let user = Identity::current().map_err(|_| Untried::UnknownUser)?;
        let pairs = conninfo::pairs(known).ok_or(Untried::Uri)?;
        if pairs.iter().any(|(key, _)| key == "sslpassword") {
            return Err(Untried::LockedKey);
        }
        let look = move |data: &Path| {
            Some((psql_for(data), with_files_of(receiver, pairs.clone(), user.clone())?))
        };
        let (psql, (known, mut user)) = self.with_data(look).await.ok_or(Untried::HiddenFiles)?;
        // Other users can read the arguments of a program, but not its environment.
        let password = conninfo::get(&known, "password");
        user.variables.extend(password.map(|password| ("PGPASSWORD".to_owned(), password)));
        let remote = Remote {
            psql,
            user,
            conninfo: conninfo::without_passwords(&known),
            address,
            limit: self.options.query_timeout,
        };
        match remote.identify().await {
            Err(SqlError::Command { source: CommandError::Missing { .. }, .. }) => {
                let elsewhere =
                    self.with_data(|data| is_elsewhere(data).then_some(Untried::Elsewhere));
                Err(elsewhere.await.unwrap_or(Untried::NoPsql))
            }
            tried => Ok(tried.err()),
        }
    }
}

/// The name in the certificate of the server at `address`, or the address itself if certificates contain addresses. The
/// resource agent has written the `servers`. `None` if these do not say it.
fn host_at(address: IpAddr, servers: &[(String, String)]) -> Option<String> {
    let is_there = |(_, ip): &&(String, String)| ip.parse::<IpAddr>() == Ok(address);
    if let Some((host, _)) = servers.iter().find(is_there) {
        return Some(host.clone());
    }
    let are_addresses = !servers.is_empty() && servers.iter().all(|(host, ip)| host == ip);
    are_addresses.then(|| address.to_string())
}

/// The port that the connection string `known` has for the server at `address`, or else its first one. Nodes have different ones
/// at the end of a major upgrade.
fn port_at(address: IpAddr, known: &str) -> Option<u16> {
    let ports = conninfo::get(known, "port")?;
    let index = conninfo::servers(known).iter().position(|(_, ip)| ip.parse() == Ok(address));
    let ports = Vec::from_iter(ports.split(','));
    index.and_then(|it| ports.get(it)).or(ports.first())?.parse().ok()
}

/// The psql that belongs to the server of `data`.
fn psql_for(data: &Path) -> String {
    let beside = server(data).ok().map(|(program, _)| program.with_file_name("psql"));
    let psql = beside.filter(|it| it.exists()).unwrap_or_else(|| find_bindir(data).join("psql"));
    psql.display().to_string()
}

/// The connection string and the user with which psql reads the files that the WAL `receiver` reads. `None` if one is hidden.
fn with_files_of(
    receiver: Option<u32>,
    mut pairs: Vec<(String, String)>,
    mut user: Identity,
) -> Option<(String, Identity)> {
    for (_, path) in pairs.iter_mut().filter(|(key, _)| FILES.contains(&key.as_str())) {
        *path = reachable(path, receiver)?;
    }
    // The default files in the home directory are not needed if the password has a place of its own.
    let needs_home = !pairs.iter().any(|(key, _)| key == "passfile" || key == "password");
    for (_, home) in user.variables.iter_mut().filter(|(key, _)| key == "HOME") {
        *home = reachable(home, receiver).or((!needs_home).then(|| home.clone()))?;
    }
    // Postgres looks into its password file under this name.
    pairs.extend(receiver.map(|_| ("dbname".to_owned(), "replication".to_owned())));
    Some((conninfo::joined(pairs), user))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_server_has_its_own_port() {
        let of =
            |ports: &str| port_at([10, 0, 0, 2].into(), &format!("host=10.0.0.1,10.0.0.2 {ports}"));
        assert_eq!(["port=5433,5432", "port=5433", ""].map(of), [Some(5432), Some(5433), None]);
    }

    #[test]
    fn a_server_is_known_by_its_certificate_or_by_its_address() {
        let servers = |hosts: &str| {
            conninfo::servers(&format!("host={hosts} hostaddr=10.0.0.1,10.0.0.2 port=5432"))
        };
        let [second, other] = ["10.0.0.2", "10.0.0.3"].map(|ip| ip.parse::<IpAddr>().expect("one"));
        let (named, plain) = (servers("pg01.db,pg02.db"), servers("10.0.0.1,10.0.0.2"));
        for (address, servers, expected) in [
            (second, &named, Some("pg02.db")),
            (other, &named, None),
            (second, &plain, Some("10.0.0.2")),
            (other, &plain, Some("10.0.0.3")),
            (other, &Vec::new(), None),
        ] {
            assert_eq!(host_at(address, servers).as_deref(), expected, "{address} {servers:?}");
        }
    }
}
