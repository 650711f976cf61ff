//! Asks a real PgBouncer what it makes of configuration files, before the running one gets them.
//!
//! pgcm copies the files into a private directory and starts a PgBouncer there that listens only on a Unix socket in
//! this directory. This PgBouncer either says why it cannot use the files, or answers. Then it is killed.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, Permissions},
    io,
    os::unix::fs::{PermissionsExt, chown},
    path::PathBuf,
    time::Duration,
};

use nix::unistd::geteuid;
use pgcm_system::{
    command::{Call, CommandError, Processes, Run},
    files::private_dir,
    user::Identity,
};
use tokio::time::sleep;

use crate::pgbouncer::{
    Console, ConsoleError,
    files::{Files, Refusal, Unreadable},
    shown::{ShownDatabase, UNNAMED},
};

/// The time that PgBouncer needs grows with the square of the number of its databases. So it gets them in parts.
const PART: usize = 2_000;
/// Limit for each part.
const LIMIT: Duration = Duration::from_secs(60);
/// Wait between two attempts to connect to the new process.
pub(super) const STEP: Duration = Duration::from_millis(2);
/// PgBouncer does not run as root.
pub(super) const UNPRIVILEGED: &str = "nobody";
/// The name of its log, next to its socket.
pub(super) const LOG: &str = "log";
const USER: &str = "pgbouncer";

#[derive(Debug, thiserror::Error)]
pub enum SandboxError {
    #[error(transparent)]
    Refused(Refusal),
    #[error("PgBouncer ended before it had read its configuration: {reason}")]
    Ended { reason: String },
    #[error(transparent)]
    Unreadable(Unreadable),
    #[error("cannot prepare a directory to test PgBouncer's configuration")]
    Directory(#[source] io::Error),
    #[error("cannot run PgBouncer to test its configuration")]
    Program(#[source] CommandError),
    #[error("cannot ask PgBouncer about its configuration")]
    Console(#[source] ConsoleError),
}

/// Returns the databases of a PgBouncer that reads `files`. The one that is called [`UNNAMED`] is where
/// an entry `*` leads.
///
/// # Errors
/// [`SandboxError::Refused`] if PgBouncer cannot use the files. After any other error nothing is known about them.
pub async fn databases(files: &Files) -> Result<Vec<ShownDatabase>, SandboxError> {
    let settings = format!("auth_type = any\nadmin_users = {USER}\n");
    let entries = files.entries();
    let all: Vec<_> = entries.iter().filter(|entry| entry.is_database()).collect();
    let mut found = BTreeMap::new();
    for part in 0..all.len().div_ceil(PART).max(1) {
        let others = all.iter().enumerate().filter(|(number, _)| number / PART != part);
        let files = files.without(others.map(|(_, entry)| *entry));
        let shown = during(&files, &settings, UNPRIVILEGED, shown).await?;
        // Of two lines for a database, the last one counts.
        found.extend(
            shown.map_err(SandboxError::Console)?.into_iter().map(|it| (it.name.clone(), it)),
        );
    }
    Ok(found.into_values().collect())
}

/// Starts a PgBouncer with `files`. Of their section `[pgbouncer]` only these `settings` are used. Returns what `ask`
/// returns, which gets the path of PgBouncer's socket before that exists. Root starts it as `user`.
pub(super) async fn during<T, F: Future<Output = T>>(
    files: &Files,
    settings: &str,
    user: &str,
    ask: impl FnOnce(PathBuf) -> F,
) -> Result<T, SandboxError> {
    if let Some(file) = files.unreadable() {
        return Err(SandboxError::Unreadable(file.clone()));
    }
    let dir = private_dir().map_err(SandboxError::Directory)?;
    let dirs @ [copies, sockets] = &["copies", "sockets"].map(|name| dir.path().join(name));
    let start = prepare(files, settings, user, dirs).map_err(SandboxError::Directory)?;
    let mut call = Call::new("pgbouncer", &[&start.display().to_string()], LIMIT);
    if geteuid().is_root() {
        call.args.extend(["--user".to_owned(), user.to_owned()]);
    }
    // Ordinary users do not have its directory in their PATH.
    let path = env::var("PATH").unwrap_or_default() + ":/usr/sbin";
    call.variables.push(("PATH".to_owned(), path));
    tokio::select! {
        // It ends by itself only if it cannot use the files.
        ended = Processes.run(call) => {
            let output = ended.map_err(SandboxError::Program)?;
            let refusal = files.refusal(copies, &output.stderr).map(SandboxError::Refused);
            let reason = output.last_words().to_owned();
            Err(refusal.unwrap_or(SandboxError::Ended { reason }))
        }
        answer = ask(sockets.join(".s.PGSQL.1")) => Ok(answer),
    }
}

/// Creates the private directories `copies` and `sockets`. Returns the file to start PgBouncer with.
fn prepare(
    files: &Files,
    settings: &str,
    user: &str,
    [copies, sockets]: &[PathBuf; 2],
) -> io::Result<PathBuf> {
    for dir in [copies, sockets] {
        fs::create_dir(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o700))?;
    }
    if geteuid().is_root() {
        let user = Identity::of(user).map_err(io::Error::other)?;
        chown(sockets, Some(user.uid), Some(user.gid))?;
        fs::set_permissions(copies.parent().unwrap_or(copies), Permissions::from_mode(0o711))?;
    }
    let first = files.copy_to(copies)?;
    let start = copies.join("start.ini");
    // A section that begins again has all its defaults: no TCP port, and no connections without clients.
    let text = format!(
        "%include {}\n[pgbouncer]\nlisten_addr =\nlisten_port = 1\nunix_socket_dir = {}\nlogfile = {}\nuser =\n{settings}",
        first.display(),
        sockets.display(),
        sockets.join(LOG).display()
    );
    fs::write(&start, text)?;
    Ok(start)
}

/// The databases of the PgBouncer that will create `socket`.
async fn shown(socket: PathBuf) -> Result<Vec<ShownDatabase>, ConsoleError> {
    let console = Console::new(socket, USER.to_owned(), LIMIT);
    let session = loop {
        match console.connect().await {
            Err(ConsoleError::NotThere { .. }) => sleep(STEP).await,
            connected => break connected?,
        }
    };
    // Otherwise it may open connections to Postgres, for databases with a minimum number of them.
    session.pause(LIMIT).await?;
    // Three times a second, PgBouncer hides the unused databases of its entry `*`. Its own limit ends this loop.
    loop {
        let (has_wildcard, all) = (session.add_unnamed().await?, session.databases().await?);
        if !has_wildcard || all.iter().any(|it| it.name == UNNAMED) {
            return Ok(all);
        }
    }
}
