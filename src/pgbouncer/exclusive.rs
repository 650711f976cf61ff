//! Ensures that only one cluster controls a PgBouncer.
//!
//! PAUSE and RESUME apply to all databases of a PgBouncer. A second cluster would end the pause of the first one, and
//! the first one would hold the clients of the second.
//!
//! An agent takes an exclusive lock, and the stand-in of a stopped proxy a shared one. So a proxy that starts can tell
//! a stand-in, which it waits for, from the proxy of another cluster. Stand-ins do not exclude each other: systemd runs
//! one for each proxy.

use std::{
    fs::{File, OpenOptions},
    io, mem,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use nix::{
    errno::Errno,
    fcntl::{Flock, FlockArg},
};
use pgcm_system::{files, poll::Poller};
use slog::{Logger, info, warn};

use crate::model::AgentKind;

/// Only the user of pgcm can create files there. The units create this directory.
pub const DIRECTORY: &str = "/run/pgcm";

/// Limit for one attempt of the stand-in to make PgBouncer follow. It keeps its lock meanwhile.
pub const FOLLOW_LIMIT: Duration = Duration::from_secs(30);
/// How long a proxy waits for the stand-in, which may still disconnect clients after that attempt.
const STAND_IN_WAIT: Duration = FOLLOW_LIMIT.saturating_mul(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Why an agent cannot lock a PgBouncer.
#[derive(Debug, thiserror::Error)]
pub enum InUse {
    #[error(
        "another `pgcm {kind}` controls the PgBouncer at {socket}; stop it first, or if it serves another cluster, run \
         one PgBouncer for each cluster and set pgbouncer.admin-sockets"
    )]
    Agent { kind: AgentKind, socket: PathBuf },
    #[error(
        "`pgcm stand-in` has not let go of the PgBouncer at {socket} within {STAND_IN_WAIT:?}; stop its unit, which \
         `systemctl list-units 'pgcm-stand-in*'` shows"
    )]
    StandIn { socket: PathBuf },
    #[error("pgbouncer.admin-sockets names the PgBouncer at {socket} twice; list each socket once")]
    Twice { socket: PathBuf },
}

/// The locks on the PgBouncers of this process. The kernel releases them when the process ends.
#[derive(Debug, Default)]
pub struct Exclusive {
    _locks: Vec<Flock<File>>,
    /// The lock files that could not be opened or locked, and why.
    unusable: Vec<(PathBuf, io::Error)>,
}

impl Exclusive {
    /// Locks the PgBouncers with these admin `sockets` for an agent of this `kind`. Supervise and proxy of one cluster
    /// share them.
    ///
    /// If `directory` is missing or cannot be used, there is no protection, and the log says so.
    ///
    /// # Errors
    /// If another agent of the same kind has locked one of them, a stand-in does not let go of it, or it is named twice.
    pub async fn lock(
        directory: &Path,
        kind: AgentKind,
        sockets: &[PathBuf],
        log: &Logger,
    ) -> Result<Self, InUse> {
        let take = |how| Self::take(directory, kind, sockets, how);
        let (poller, mut has_waited) = (Poller::new(STAND_IN_WAIT, RETRY_INTERVAL), false);
        loop {
            let socket = match take(FlockArg::LockExclusiveNonblock) {
                Ok(locked) => {
                    locked.log_unusable(log);
                    return Ok(locked);
                }
                Err(socket) => socket,
            };
            // The lock that is in the way may be this agent's own.
            let lock_of = |it: &Path| file(directory, kind, it, "lock");
            if sockets.iter().filter(|it| lock_of(it) == lock_of(&socket)).count() > 1 {
                return Err(InUse::Twice { socket });
            }
            take(FlockArg::LockSharedNonblock).map_err(|socket| InUse::Agent { kind, socket })?;
            if !mem::replace(&mut has_waited, true) {
                info!(log, "waiting until the stand-in has finished its work on PgBouncer";
                    "event" => "daemon.stand-in.wait", "socket" => %socket.display());
            }
            if !poller.again().await {
                return Err(InUse::StandIn { socket });
            }
        }
    }

    /// Keeps proxies from these PgBouncers while their stand-in works. `None` if a proxy controls one of them.
    pub fn for_stand_in(directory: &Path, sockets: &[PathBuf]) -> Option<Self> {
        Self::take(directory, AgentKind::Proxy, sockets, FlockArg::LockSharedNonblock).ok()
    }

    /// Takes all locks or none. The error is the first socket whose lock is taken.
    fn take(
        directory: &Path,
        kind: AgentKind,
        sockets: &[PathBuf],
        how: FlockArg,
    ) -> Result<Self, PathBuf> {
        let (mut locks, mut unusable) = (Vec::new(), Vec::new());
        for socket in sockets {
            let path = file(directory, kind, socket, "lock");
            match open(&path).map(|file| Flock::lock(file, how)) {
                Ok(Ok(lock)) => locks.push(lock),
                Ok(Err((_, Errno::EWOULDBLOCK))) => return Err(socket.clone()),
                Ok(Err((_, errno))) => unusable.push((path, errno.into())),
                Err(error) => unusable.push((path, error)),
            }
        }
        Ok(Self { _locks: locks, unusable })
    }

    /// Warns of each PgBouncer that is not protected, because its lock could not be taken.
    pub fn log_unusable(&self, log: &Logger) {
        for (path, error) in &self.unusable {
            warn!(log, "cannot lock PgBouncer, so another pgcm daemon could control it at the same time; create the \
                        lock's directory and let this user write there, or let this user read the lock if it exists, \
                        and then restart this daemon";
                "event" => "daemon.lock.error", "path" => %path.display(), "error" => %error);
        }
    }
}

/// The file with this `ending` that belongs to the agent of this `kind` for the PgBouncer at `socket`.
pub fn file(directory: &Path, kind: AgentKind, socket: &Path, ending: &str) -> PathBuf {
    // The same socket can have several paths, such as /run and /var/run.
    let real = socket.parent().and_then(|parent| parent.canonicalize().ok());
    let real = real.zip(socket.file_name()).map_or(socket.to_owned(), |(dir, name)| dir.join(name));
    let name = real.display().to_string().replace('/', "-");
    directory.join(format!("{kind}{name}.{ending}"))
}

fn open(path: &Path) -> io::Result<File> {
    // An agent of another user must be able to open it too. `create` would let root follow a link to any place.
    let created = OpenOptions::new().write(true).create_new(true).mode(0o644).open(path);
    created.or_else(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => files::no_follow().read(true).open(path),
        _ => Err(error),
    })
}

#[cfg(test)]
mod tests {
    use pgcm_system::log::{Format, logger};
    use pgcm_testing::Says;
    use tokio::time::{Instant, sleep};

    use super::*;

    async fn lock(dir: &Path, kind: AgentKind, sockets: &[PathBuf]) -> Result<Exclusive, String> {
        let log = pgcm_system::log::discard();
        Exclusive::lock(dir, kind, sockets, &log).await.map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_link_in_place_of_a_lock_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, sockets) = (dir.path(), [PathBuf::from("/a/6432")]);
        let link = file(dir, AgentKind::Proxy, &sockets[0], "lock");
        std::os::unix::fs::symlink(dir.join("elsewhere"), link).unwrap();
        lock(dir, AgentKind::Proxy, &sockets).await.unwrap();
        assert!(!dir.join("elsewhere").exists());

        let elsewhere = File::create(dir.join("elsewhere")).unwrap();
        let _held = lock(dir, AgentKind::Proxy, &sockets).await.unwrap();
        assert!(Flock::lock(elsewhere, FlockArg::LockExclusiveNonblock).is_ok());
    }

    #[tokio::test]
    async fn an_agent_without_its_lock_logs_the_file_and_the_cause() {
        let dir = tempfile::tempdir().unwrap();
        let (logged, sockets) = (dir.path().join("log"), [PathBuf::from("/a/6432")]);
        let log = logger(File::create(&logged).unwrap(), Format::Json, slog::Level::Warning);
        Exclusive::lock(dir.path(), AgentKind::Proxy, &sockets, &log).await.unwrap();
        assert_eq!(files::read(&logged).unwrap(), "");

        let missing = dir.path().join("missing");
        Exclusive::lock(&missing, AgentKind::Proxy, &sockets, &log).await.unwrap();
        let line = files::read(&logged).unwrap();
        for part in ["daemon.lock.error", "missing/proxy-a-6432.lock", "No such file"] {
            assert!(line.contains(part), "{line}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pgbouncer_belongs_to_one_agent_of_each_kind() {
        let dir = tempfile::tempdir().expect("a directory");
        let (dir, begun) = (dir.path(), Instant::now());
        let sockets = ["6432", "6433"].map(|port| dir.join(port));
        let first = lock(dir, AgentKind::Proxy, &sockets[..1]).await.expect("free");
        let error = lock(dir, AgentKind::Proxy, &sockets).await.expect_err("taken");
        assert!(error.says("another `pgcm proxy`") && error.contains("6432"), "{error}");
        assert_eq!(begun.elapsed(), Duration::ZERO);
        lock(dir, AgentKind::Supervise, &sockets).await.expect("shared with the other kind");
        lock(dir, AgentKind::Proxy, &sockets[1..]).await.expect("another PgBouncer");
        drop(first);
        lock(dir, AgentKind::Proxy, &sockets).await.expect("free again");
    }

    #[tokio::test(start_paused = true)]
    async fn a_proxy_waits_for_its_stand_in_and_then_keeps_it_away() {
        let dir = tempfile::tempdir().expect("a directory");
        let (dir, begun) = (dir.path(), Instant::now());
        let sockets = [dir.join("6432")];
        let stand_in = Exclusive::for_stand_in(dir, &sockets).expect("no proxy runs");
        tokio::spawn(async move {
            sleep(FOLLOW_LIMIT).await;
            drop(stand_in);
        });
        let _proxy = lock(dir, AgentKind::Proxy, &sockets).await.expect("its turn");
        assert!(begun.elapsed() >= FOLLOW_LIMIT);
        assert!(Exclusive::for_stand_in(dir, &sockets).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn two_paths_of_one_socket_are_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        std::os::unix::fs::symlink(dir.path(), dir.path().join("link")).expect("a link");
        let sockets = ["6432", "link/6432"].map(|path| dir.path().join(path));
        let error = lock(dir.path(), AgentKind::Proxy, &sockets).await.expect_err("refused");
        assert!(error.says("list each socket once") && error.contains("link/6432"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stand_in_that_hangs_is_named() {
        let dir = tempfile::tempdir().expect("a directory");
        let sockets = [dir.path().join("6432")];
        let _stand_in = Exclusive::for_stand_in(dir.path(), &sockets).expect("no proxy runs");
        let error = lock(dir.path(), AgentKind::Proxy, &sockets).await.expect_err("taken");
        assert!(error.says("`pgcm stand-in` has not let go") && error.contains("6432"), "{error}");
    }
}
