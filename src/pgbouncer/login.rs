//! Lets a PgBouncer of its own log in to Postgres, as it must for clients.
//!
//! Nothing else shows that clients can reach a server: a firewall, `pg_hba.conf`, TLS, a changed password or too many
//! connections can be in the way.

use std::{
    collections::HashSet,
    fmt::Write as _,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::future::join_all;
use nix::unistd::{Uid, User};
use pgcm_system::{files, poll::Poller, printable::one_line};
use tokio::{
    net::UnixStream,
    time::{sleep, timeout},
};
use tokio_postgres::NoTls;

use crate::{
    model::{Login, STRANGER},
    pgbouncer::{
        Console,
        files::Files,
        ini,
        sandbox::{self, SandboxError},
        shown::Pool,
    },
};

/// Settings with which PgBouncer connects to Postgres.
pub const SETTINGS: [&str; 12] = [
    "auth_dbname",
    "auth_file",
    "auth_query",
    "auth_user",
    "server_tls13_ciphers",
    "server_tls_ca_file",
    "server_tls_cert_file",
    "server_tls_ciphers",
    "server_tls_key_file",
    "server_tls_protocols",
    "server_tls_sslmode",
    "tcp_user_timeout",
];

/// A server that takes longer cannot be reached.
const LIMIT: Duration = Duration::from_secs(5);
/// On a busy machine PgBouncer may start slowly.
const START_LIMIT: Duration = Duration::from_secs(30);

/// What Postgres says about a login that can never succeed.
const REFUSALS: [&str; 3] = ["pg_hba.conf", "password authentication failed", "does not exist"];
/// What PgBouncer says if it has no connection.
const NO_CONNECTION: [&str; 2] = ["cannot connect to server", "server login has been failing"];
/// What pgcm says of a PgBouncer that shows that only after the login.
const NO_QUERY: &str = "a query fails or has to wait";

/// What PgBouncer says if Postgres asks for a password of which it has only the secret.
const NO_KEY: &str = "wrong password type";
/// What Postgres says if it takes no client at the moment.
const NOT_NOW: [&str; 3] = ["the database system is ", "too many ", "connection slots"];
/// What PgBouncer says if that has worked.
const NO_USER: [&str; 3] = ["no such user", "\"trust\" authentication failed", NULL_USER];
/// The usual function for `auth_query` returns a row of nulls then.
const NULL_USER: &str = "null user name";
/// What a client gets for that row, and also for an error of `auth_query`. Only the log tells them apart.
const VAGUE: &str = "bouncer config error";

/// How far a test goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    Login,
    /// If the server is another PgBouncer, only a query shows whether that one gets a connection. It remembers a failure,
    /// so this is not for regular tests. A server that takes longer than this lets its clients wait.
    Query(Duration),
}

/// What is known after a login.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It works, as far as that can be tested without the client's password.
    Works,
    /// Postgres does not admit this user to this database, for this reason.
    Refused(String),
    /// PgBouncer gets no connection to the server, for this reason.
    Unreachable(String),
    /// The private PgBouncer could not try, or Postgres had no place for one more client.
    Unknown(String),
}

impl Outcome {
    /// Whether the server takes nobody now.
    pub fn is_away(&self) -> bool {
        match self {
            Self::Unreachable(_) => true,
            Self::Unknown(why) => NOT_NOW.iter().any(|words| why.contains(words)),
            Self::Works | Self::Refused(_) => false,
        }
    }
}

impl From<&Pool> for Login {
    fn from(pool: &Pool) -> Self {
        Self { database: pool.database.clone(), user: pool.user.clone() }
    }
}

/// Tries all `logins` with a PgBouncer that reads `files`, and has these `settings` of the one at `console`. The results
/// are in the same order.
///
/// A login with a secret (`SCRAM-SHA-256$…`) is tried until Postgres asks for the password, because PgBouncer gets the key
/// from the client.
///
/// # Errors
/// If there is no such PgBouncer. Then nothing is known about the logins.
pub async fn attempt(
    console: &Console,
    files: &Files,
    settings: &[(String, String)],
    logins: &[Login],
    depth: Depth,
) -> Result<Vec<Outcome>, SandboxError> {
    let mut text = format!("auth_type = trust\nserver_connect_timeout = {}\n", LIMIT.as_secs());
    for (key, value) in settings {
        let _ = writeln!(text, "{key} = {value}");
    }
    let files = only_for(files, logins);
    let all = |socket: PathBuf| async move {
        join_all(logins.iter().map(|it| log_in(&socket, it, depth))).await
    };
    // Its files are for its user.
    let owner = fs::metadata(console.socket()).ok().map(|socket| Uid::from_raw(socket.uid()));
    let owner = owner.and_then(|uid| User::from_uid(uid).ok()?).filter(|it| !it.uid.is_root());
    let user = owner.map_or_else(|| sandbox::UNPRIVILEGED.to_owned(), |owner| owner.name);
    sandbox::during(&files, &text, &user, all).await
}

/// The files without the databases that these `logins` do not need. PgBouncer would need time to read them, and could open
/// connections for them (`min_pool_size`).
fn only_for(files: &Files, logins: &[Login]) -> Files {
    let entries = files.entries();
    let mut needed: HashSet<&str> = logins.iter().map(|login| &*login.database).collect();
    needed.extend(ini::settings(&entries).get("auth_dbname").into_iter().chain(&["*"]));
    let used = entries.iter().filter(|entry| entry.is_database() && needed.contains(entry.key));
    let for_passwords = Vec::from_iter(used.filter_map(|entry| entry.option("auth_dbname")));
    needed.extend(for_passwords.iter().map(|it| &**it));
    files.without(entries.iter().filter(|entry| entry.is_database() && !needed.contains(entry.key)))
}

/// The users as which PgBouncer asks Postgres for passwords.
pub fn auth_users(files: &Files) -> HashSet<String> {
    let entries = files.entries();
    let own = entries.iter().filter(|it| it.is_database()).filter_map(|it| it.option("auth_user"));
    own.chain(ini::settings(&entries).get("auth_user").map(|&it| it.into()))
        .map(String::from)
        .collect()
}

async fn log_in(socket: &Path, login: &Login, depth: Depth) -> Outcome {
    let poller = Poller::new(START_LIMIT, sandbox::STEP);
    let stream = loop {
        match UnixStream::connect(socket).await {
            Ok(stream) => break stream,
            Err(_) if poller.again().await => {}
            Err(_) => return Outcome::Unknown("PgBouncer did not start".to_owned()),
        }
    };
    let mut config = tokio_postgres::Config::new();
    config.user(&login.user).dbname(&login.database).application_name("pgcm proxy");
    // PgBouncer answers a new client only after it has logged in to Postgres.
    let test = async {
        let (client, connection) = config.connect_raw(stream, NoTls).await?;
        // Our PgBouncer first sets the client's parameters, and does not pass on why that fails.
        let query = async move { client.batch_execute("SELECT 1").await.is_ok() };
        let works = depth == Depth::Login || tokio::join!(query, connection).0;
        Ok::<_, tokio_postgres::Error>(works)
    };
    let limit = if let Depth::Query(limit) = depth { limit } else { LIMIT };
    match timeout(limit, test).await {
        Ok(Ok(true)) => Outcome::Works,
        Ok(Ok(false)) => Outcome::Unreachable(NO_QUERY.to_owned()),
        Ok(Err(error)) => match error.as_db_error() {
            Some(error) if login.user == STRANGER => {
                let is_null = error.message() == VAGUE && has_logged(socket, NULL_USER).await;
                judge_lookup(if is_null { NULL_USER } else { error.message() })
            }
            Some(error) => judge(error.message()),
            None => Outcome::Unknown(error.to_string()),
        },
        Err(_) if depth != Depth::Login => Outcome::Unreachable(NO_QUERY.to_owned()),
        Err(_) => Outcome::Unreachable(format!("no answer within {LIMIT:?}")),
    }
}

/// Whether the PgBouncer at `socket` logs these `words` now, or within a second.
async fn has_logged(socket: &Path, words: &str) -> bool {
    let log = socket.with_file_name(sandbox::LOG);
    let appears = async {
        while !files::read(&log).is_ok_and(|text| text.contains(words)) {
            sleep(10 * sandbox::STEP).await;
        }
    };
    timeout(Duration::from_secs(1), appears).await.is_ok()
}

/// Whether this `message` means that a PgBouncer has no connection to its server.
pub fn has_no_server(message: &str) -> bool {
    NO_CONNECTION.iter().chain([&NO_QUERY]).any(|words| message.contains(words))
}

/// PgBouncer passes on what Postgres says, but with the same code for most errors.
fn judge(message: &str) -> Outcome {
    let says = |words: &[&str]| words.iter().any(|words| message.contains(words));
    let reason = || one_line(message).into_owned();
    if says(&REFUSALS) {
        Outcome::Refused(reason())
    } else if has_no_server(message) {
        Outcome::Unreachable(reason())
    } else if message.contains(NO_KEY) {
        Outcome::Works
    } else {
        Outcome::Unknown(reason())
    }
}

/// The same for the [`STRANGER`]. No client helps with the password of `auth_user`, so every other error counts.
fn judge_lookup(message: &str) -> Outcome {
    let says = |words: &[&str]| words.iter().any(|words| message.contains(words));
    // A client may have asked for any database.
    let lacks_database =
        says(&["no such database"]) || (says(&["database \""]) && says(&["does not exist"]));
    match judge(message) {
        _ if says(&NO_USER) => Outcome::Works,
        _ if says(&NOT_NOW) || lacks_database => Outcome::Unknown(one_line(message).into_owned()),
        Outcome::Unreachable(why) => Outcome::Unreachable(why),
        _ => Outcome::Refused(one_line(message).into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_postgres_or_the_network_says_counts_against_a_server() {
        for (message, expected) in [
            (
                "no pg_hba.conf entry for host \"10.0.0.9\", user \"app\"",
                Outcome::Refused as fn(_) -> _,
            ),
            ("password authentication failed for user \"app\"", Outcome::Refused),
            ("role \"app\" does not exist", Outcome::Refused),
            ("pgbouncer cannot connect to server", Outcome::Unreachable),
        ] {
            assert_eq!(judge(message), expected(message.to_owned()));
        }
        for message in [
            "\"trust\" authentication failed",
            "no such user: app",
            "sorry, too many clients already",
            "the database system is starting up",
        ] {
            assert_eq!(judge(message), Outcome::Unknown(message.to_owned()));
        }
        let no_key = "server login failed: wrong password type";
        assert_eq!(judge(no_key), Outcome::Works, "the client has the key");
        assert_eq!(judge_lookup(no_key), Outcome::Refused(no_key.to_owned()));
    }
}
