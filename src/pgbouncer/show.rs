//! The SHOW commands of the console. [`crate::pgbouncer::shown`] has their values.

use std::{collections::HashMap, net::SocketAddr, path::PathBuf, time::Duration};

use pgcm_postgres::{observer, terminated::Backend};
use pgcm_system::{proc, span::millis};
use tokio_postgres::SimpleQueryRow;

use crate::pgbouncer::{
    ConsoleError, FILE, Session,
    columns::{Columns, address},
    shown::{Blocker, BusyClient, CLIENT_LIMITS, CONSOLE, Pool, Request, ShownDatabase},
};

/// Lists the connections to Postgres.
const SERVERS: &str = "SHOW SERVERS";

impl Session {
    /// Host and port of each database, without the console's own.
    pub async fn databases(&self) -> Result<Vec<ShownDatabase>, ConsoleError> {
        let command = "SHOW DATABASES";
        let rows = self.run(command).await?;
        let shown = rows.iter().map(|row| {
            Ok(ShownDatabase {
                name: row.required(command, "name")?,
                host: row.text("host").filter(|host| !host.is_empty()).map(str::to_owned),
                port: row.required(command, "port")?,
                paused: row.number("paused").unwrap_or(0) != 0,
                disabled: row.number("disabled").unwrap_or(0) != 0,
                min_pool_size: row.number("min_pool_size").unwrap_or(0),
            })
        });
        let mut shown = shown.collect::<Result<Vec<_>, ConsoleError>>()?;
        shown.retain(|database| database.name != CONSOLE);
        Ok(shown)
    }

    /// The databases with `user=` in `[databases]`. Their servers log in with a password of their own.
    async fn with_forced_user(&self) -> Result<Vec<String>, ConsoleError> {
        let mut rows = self.run("SHOW DATABASES").await?;
        rows.retain(|row| row.text("force_user").is_some_and(|it| !it.is_empty()));
        Ok(rows.iter().filter_map(|row| row.text("name")).map(str::to_owned).collect())
    }

    /// The pools that have clients, and whose servers log in as those.
    pub async fn pools_of_client_users(&self) -> Result<Vec<Pool>, ConsoleError> {
        let (forced, mut pools) = (self.with_forced_user().await?, self.pools().await?);
        pools.retain(|it| it.has_clients() && !forced.contains(&it.database));
        Ok(pools)
    }

    /// How many connections to Postgres the pools of the `counted` databases may open together. `counted` gets a
    /// database's name and host. A database without a pool counts as having one.
    pub async fn connection_limit(
        &self,
        counted: impl Fn(&str, &str) -> bool,
    ) -> Result<u64, ConsoleError> {
        let (rows, pools) = (self.run("SHOW DATABASES").await?, self.pools().await?);
        let mut users: HashMap<&str, u64> = HashMap::new();
        pools.iter().for_each(|it| *users.entry(&it.database).or_default() += 1);
        let of = |row: &SimpleQueryRow| {
            let host = row.text("host").unwrap_or_default();
            let name = row.text("name").filter(|it| *it != CONSOLE && counted(it, host))?;
            // Version 1.24 has renamed it.
            let reserve = row.number("reserve_pool_size").or(row.number("reserve_pool"));
            let all =
                (row.number("pool_size")? + reserve.unwrap_or(0)) * users.get(name).unwrap_or(&1);
            Some(row.number("max_connections").filter(|it| *it > 0).map_or(all, |it| it.min(all)))
        };
        Ok(rows.iter().filter_map(of).sum())
    }

    /// All pools, without the console's own.
    pub async fn pools(&self) -> Result<Vec<Pool>, ConsoleError> {
        let command = "SHOW POOLS";
        let rows = self.run(command).await?;
        let pools = rows.iter().map(|row| {
            let sum =
                |columns: &[&str]| columns.iter().filter_map(|it| row.number(it)).sum::<u64>();
            let active = row
                .number("sv_active")
                .ok_or(ConsoleError::Column { command, column: "sv_active" })?;
            Ok(Pool {
                database: row.required(command, "database")?,
                user: row.required(command, "user")?,
                mode: row.text("pool_mode").unwrap_or_default().to_owned(),
                busy_servers: active + sum(&["sv_tested", "sv_active_cancel", "sv_being_canceled"]),
                idle_servers: sum(&["sv_idle", "sv_used"]),
                logins: row.number("sv_login").unwrap_or(0),
                active_clients: row.number("cl_active").unwrap_or(0),
                waiting_clients: row.number("cl_waiting").unwrap_or(0),
                longest_wait: Duration::from_secs(sum(&["maxwait"]))
                    + Duration::from_micros(sum(&["maxwait_us"])),
            })
        });
        let mut pools = pools.collect::<Result<Vec<_>, ConsoleError>>()?;
        pools.retain(|pool| pool.database != CONSOLE);
        Ok(pools)
    }

    /// The number of clients that PgBouncer compares with `max_client_conn`. It includes sessions on the console.
    pub async fn clients(&self) -> Result<u64, ConsoleError> {
        self.listed("used_clients").await
    }

    /// How many sockets PgBouncer has for clients and servers, and how many files it may open if that is known.
    pub async fn sockets(&self) -> Result<Option<(u64, u64)>, ConsoleError> {
        let most = self.pid.and_then(|pid| proc::open_files_limit(pid.try_into().ok()?));
        let used = self.clients().await? + self.listed("used_servers").await?;
        Ok(most.map(|most| (used, most)))
    }

    /// The length of one of PgBouncer's lists.
    pub(super) async fn listed(&self, list: &str) -> Result<u64, ConsoleError> {
        let (command, column) = ("SHOW LISTS", "items");
        let rows = self.run(command).await?;
        let used = rows.iter().find(|row| row.text("list") == Some(list));
        used.and_then(|row| row.number(column)).ok_or(ConsoleError::Column { command, column })
    }

    /// Whether Postgres has answered a query of a client since PgBouncer was started.
    pub async fn has_served(&self) -> Result<bool, ConsoleError> {
        let rows = self.run("SHOW STATS").await?;
        let mut of_clients = rows.iter().filter(|row| row.text("database") != Some(CONSOLE));
        Ok(of_clients.any(|row| row.number("total_sent") > Some(0)))
    }

    /// For each database, how many transactions have ended since PgBouncer was started.
    pub async fn transactions(&self) -> Result<HashMap<String, u64>, ConsoleError> {
        let count = |row: &SimpleQueryRow| {
            Some((row.text("database")?.to_owned(), row.number("total_xact_count")?))
        };
        Ok(self.run("SHOW STATS").await?.iter().filter_map(count).collect())
    }

    /// The clients that wait for a connection to Postgres. Their wait is given as their transaction.
    pub async fn waiting(&self) -> Result<Vec<observer::Session>, ConsoleError> {
        let rows = self.run("SHOW CLIENTS").await?;
        let waiting =
            rows.iter().filter(|row| row.text("state").is_some_and(|it| it.starts_with("waiting")));
        let client = |row: &SimpleQueryRow| {
            let [user, database, application] = ["user", "database", "application_name"]
                .map(|it| row.text(it).unwrap_or_default().to_owned());
            let transaction_ms = Some(millis(waited(row)));
            observer::Session {
                user,
                database,
                application,
                transaction_ms,
                ..observer::Session::default()
            }
        };
        Ok(waiting.map(client).collect())
    }

    /// The clients that use a connection to Postgres, or wait for one.
    pub async fn busy_clients(&self) -> Result<Vec<BusyClient>, ConsoleError> {
        let client = |row: &SimpleQueryRow| {
            let is_waiting = row.text("state")?.starts_with("waiting");
            let has_server = row.text("link").is_some_and(|it| !it.is_empty());
            let (id, database) = (row.number("id"), row.text("database")?.to_owned());
            (is_waiting || has_server).then_some(BusyClient {
                id,
                database,
                is_waiting: !has_server,
            })
        };
        Ok(self.run("SHOW CLIENTS").await?.iter().filter_map(client).collect())
    }

    /// Each client of a database: a text that no later client has, and its ID from version 1.24 on.
    pub async fn client_names(&self) -> Result<Vec<(String, Option<u64>)>, ConsoleError> {
        let client = |row: &SimpleQueryRow| {
            row.text("database").filter(|it| *it != CONSOLE)?;
            let name = ["ptr", "port", "connect_time"].map(|it| row.text(it).unwrap_or_default());
            Some((name.join(" "), row.number("id")))
        };
        Ok(self.run("SHOW CLIENTS").await?.iter().filter_map(client).collect())
    }

    /// For each user with both clients and servers: how long ago the newest of them has logged in, in whole seconds.
    /// A server at a Unix socket may have done that without a password, so it counts as old.
    pub async fn last_logins(&self) -> Result<HashMap<String, Duration>, ConsoleError> {
        let mut servers = self.run("SHOW SERVERS").await?;
        servers.retain(|it| !matches!(it.text("state"), Some("new" | "active_cancel")));
        let forced = self.with_forced_user().await?;
        servers.retain(|it| forced.iter().all(|name| it.text("database") != Some(name)));
        let clients = self.run("SHOW CLIENTS").await?;
        // All are in PgBouncer's time zone, which does not matter for a difference.
        let time = |row: &SimpleQueryRow, column| {
            humantime::parse_rfc3339_weak(row.text(column)?.get(..19)?).ok()
        };
        // This command is the last request.
        let now = clients.iter().filter_map(|it| time(it, "request_time")).max();
        let newest = |rows: &[SimpleQueryRow]| {
            let mut ages: HashMap<String, Duration> = HashMap::new();
            for row in rows.iter().filter(|it| it.text("database") != Some(CONSOLE)) {
                let age = || match (row.text("type"), row.text("addr")) {
                    (Some("S"), Some("unix")) => Some(Duration::MAX),
                    _ => now?.duration_since(time(row, "connect_time")?).ok(),
                };
                if let (Some(user), Some(age)) = (row.text("user"), age()) {
                    ages.entry(user.to_owned()).and_modify(|it| *it = age.min(*it)).or_insert(age);
                }
            }
            ages
        };
        let servers = newest(&servers);
        let of_both = |(user, age): (String, Duration)| {
            servers.get(&user).map(|other| (user, age.min(*other)))
        };
        Ok(newest(&clients).into_iter().filter_map(of_both).collect())
    }

    /// Names of all users that PgBouncer knows without asking Postgres.
    pub async fn users(&self) -> Result<Vec<String>, ConsoleError> {
        let command = "SHOW USERS";
        let rows = self.run(command).await?;
        rows.iter().map(|row| row.required(command, "name")).collect()
    }

    /// The open transactions, with the client of each if it is known.
    pub async fn blockers(&self) -> Result<Vec<Blocker>, ConsoleError> {
        self.with_clients(self.used_servers().await?).await
    }

    /// The connections for replication, which PgBouncer has since 1.23. Each lasts as long as its client, and a PAUSE
    /// waits for it.
    pub async fn replication(&self) -> Result<Vec<Blocker>, ConsoleError> {
        let mut all = self.blockers().await?;
        all.retain(|it| it.is_replication);
        Ok(all)
    }

    /// The used connections that PgBouncer gives to no other client, because their database has moved. Each comes with
    /// its server.
    pub async fn outdated(&self) -> Result<Vec<(SocketAddr, Blocker)>, ConsoleError> {
        let servers = self.used_servers().await?.into_iter();
        let outdated = servers.filter(|row| row.number("close_needed") == Some(1));
        let (places, rows): (Vec<_>, Vec<_>) =
            outdated.filter_map(|row| Some((place(&row)?, row))).unzip();
        Ok(places.into_iter().zip(self.with_clients(rows).await?).collect())
    }

    /// The connections to Postgres that are logging in, are being tested, or have a client.
    pub async fn requests(&self) -> Result<Vec<Request>, ConsoleError> {
        let request = |row: &SimpleQueryRow| {
            let (is_login, since) = match row.text("state")? {
                // Until it is connected, `request_time` is the present time.
                "new" => (true, "connect_time"),
                "tested" | "active" => (false, "request_time"),
                _ => return None,
            };
            let mark = ["ptr", since].map(|it| row.text(it).unwrap_or_default());
            let (database, has_tls) = (
                row.text("database")?.to_owned(),
                row.text("tls").is_some_and(|it| !it.is_empty()),
            );
            Some(Request { server: place(row)?, mark: mark.join(" "), database, is_login, has_tls })
        };
        Ok(self.run(SERVERS).await?.iter().filter_map(request).collect())
    }

    /// Those connections to Postgres that a client uses now.
    async fn used_servers(&self) -> Result<Vec<SimpleQueryRow>, ConsoleError> {
        let mut servers = self.run(SERVERS).await?;
        servers.retain(|row| row.text("state") == Some("active"));
        Ok(servers)
    }

    /// Adds its client to each of these rows.
    async fn with_clients(
        &self,
        servers: Vec<SimpleQueryRow>,
    ) -> Result<Vec<Blocker>, ConsoleError> {
        if servers.is_empty() {
            return Ok(Vec::new());
        }
        let clients = self.run("SHOW CLIENTS").await?;
        let mut by_link: HashMap<&str, &SimpleQueryRow> = HashMap::new();
        for client in &clients {
            // `link` of a server is the `ptr` of its client. In newer versions it is a number: `id`.
            let links = [client.text("ptr"), client.text("id")].into_iter().flatten();
            by_link.extend(links.map(|link| (link, client)));
        }
        let blockers = servers.iter().map(|row| {
            let client = row.text("link").and_then(|link| by_link.get(link));
            let pid = row.number("remote_pid").and_then(|pid| u32::try_from(pid).ok());
            Ok(Blocker {
                pid: pid.filter(|&pid| pid != 0),
                server: address(row),
                port: row.number("local_port").and_then(|port| u16::try_from(port).ok()),
                database: row.required(SERVERS, "database")?,
                user: row.required(SERVERS, "user")?,
                client: client.and_then(|client| client.text("addr")).map(str::to_owned),
                client_id: client.and_then(|client| client.number("id")),
                waited: client.map(|it| waited(it)).unwrap_or_default(),
                is_replication: row.text("replication").is_some_and(|kind| kind != "none"),
                application: client
                    .map_or(row, |it| it)
                    .text("application_name")
                    .filter(|name| !name.is_empty())
                    .map(str::to_owned),
            })
        });
        blockers.collect()
    }

    /// All connections to Postgres that have logged in.
    pub async fn servers(&self) -> Result<Vec<Backend>, ConsoleError> {
        let backend = |row: &SimpleQueryRow| {
            let port = address(row).and(row.number("local_port")).unwrap_or(0).try_into().ok()?;
            Some(Backend { pid: row.number("remote_pid")?.try_into().ok()?, port })
        };
        Ok(self.run(SERVERS).await?.iter().filter_map(backend).collect())
    }

    /// The ports from which clients on other machines have connected.
    pub async fn remote_clients(&self) -> Result<Vec<u16>, ConsoleError> {
        let port = |row: &SimpleQueryRow| {
            address(row)
                .filter(|it| !it.is_loopback() && row.text("addr") != row.text("local_addr"))?;
            row.number("port").filter(|_| row.text("database") != Some(CONSOLE))?.try_into().ok()
        };
        Ok(self.run("SHOW CLIENTS").await?.iter().filter_map(port).collect())
    }

    /// The values of `keys` in `SHOW CONFIG`. Missing keys are skipped.
    pub async fn settings(&self, keys: &[&str]) -> Result<Vec<(String, String)>, ConsoleError> {
        let rows = self.run("SHOW CONFIG").await?;
        let pairs = rows.iter().filter_map(|row| Some((row.text("key")?, row.text("value")?)));
        Ok(pairs
            .filter(|(key, _)| keys.contains(key))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect())
    }

    /// The hosts of `listen_addr`, each with the port.
    pub(super) async fn tcp_addresses(&self) -> Result<Vec<(String, u16)>, ConsoleError> {
        let settings = self.settings(&["listen_addr", "listen_port"]).await?;
        let [(_, hosts), (_, port)] = &settings[..] else { return Ok(Vec::new()) };
        let hosts = hosts.split(',').map(str::trim).filter(|it| !it.is_empty());
        Ok(hosts.filter_map(|host| Some((host.to_owned(), port.parse().ok()?))).collect())
    }

    /// After this time a client that waits gets an error. `None`: never.
    pub async fn wait_limit(&self) -> Result<Option<Duration>, ConsoleError> {
        let limits = self.settings(&CLIENT_LIMITS).await?.into_iter();
        let limits =
            limits.filter_map(|(_, it)| Duration::try_from_secs_f64(it.parse().ok()?).ok());
        Ok(limits.filter(|it| !it.is_zero()).min())
    }

    /// The file that PgBouncer was started with.
    pub async fn file(&self) -> Result<Option<PathBuf>, ConsoleError> {
        let settings = self.settings(&[FILE]).await?;
        Ok(settings.into_iter().next().map(|(_, file)| PathBuf::from(file)))
    }

    /// The version, for example `PgBouncer 1.24.1`.
    pub async fn version(&self) -> Result<String, ConsoleError> {
        let (command, column) = ("SHOW VERSION", "version");
        let rows = self.run(command).await?;
        rows.first().ok_or(ConsoleError::Column { command, column })?.required(command, column)
    }
}

/// The other end of a connection. `None` for a Unix socket.
fn place(row: &SimpleQueryRow) -> Option<SocketAddr> {
    Some(SocketAddr::new(address(row)?, row.number("port")?.try_into().ok()?))
}

/// How long the `client` has waited for the answer to its query.
fn waited(client: &SimpleQueryRow) -> Duration {
    let [seconds, rest] = ["wait", "wait_us"].map(|column| client.number(column).unwrap_or(0));
    Duration::from_secs(seconds) + Duration::from_micros(rest)
}
