//! The poke: a datagram that makes supervise check the cluster before its next poll.

use std::{
    fs, io,
    os::unix::{fs::PermissionsExt, net},
    path::{Path, PathBuf},
};

use crate::files;

/// Contains the sockets on which supervise listens for pokes. A machine with several clusters has several.
const DIRECTORY: &str = "/run/pgcm";

/// No machine has more clusters.
const SOCKETS: usize = 64;

/// The most pokes that are read at once, in addition to the first.
const AT_ONCE: usize = 64;

/// How soon supervise must check the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// Within a second. At once if this node's Postgres is a primary that is not published.
    Soon,
    /// At once, because clients are waiting.
    Now,
}

/// Where the supervise of the Postgres `resource` listens.
pub fn socket_of(resource: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("supervise-{resource}.sock"))
}

/// Wakes every supervise of this machine.
///
/// # Errors
/// The last error if none was reached.
pub fn poke_all(urgency: Urgency) -> io::Result<()> {
    poke_in(Path::new(DIRECTORY), urgency)
}

fn poke_in(directory: &Path, urgency: Urgency) -> io::Result<()> {
    let paths = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    // The directory also has two lock files for each PgBouncer process.
    let sockets = paths.filter(|path| path.extension().is_some_and(|it| it == "sock"));
    let results = sockets.take(SOCKETS).map(|socket| poke(&socket, urgency));
    results.reduce(Result::or).unwrap_or_else(|| Err(io::ErrorKind::NotFound.into()))
}

/// Wakes the supervise that listens at `path`.
///
/// Never blocks. If the queue of the socket is full, it already holds a poke.
pub fn poke(path: &Path, urgency: Urgency) -> io::Result<()> {
    let socket = net::UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    let said: &[u8] = match urgency {
        Urgency::Soon => b"",
        Urgency::Now => b"now",
    };
    match socket.send_to(said, path) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
        sent => sent.map(|_| ()),
    }
}

/// Listens at `path` for pokes from any user of this machine.
///
/// This is safe: a poke carries no facts, so it can only cause one more check.
pub fn listen(path: &Path) -> io::Result<tokio::net::UnixDatagram> {
    files::remove(path)?;
    let socket = tokio::net::UnixDatagram::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
    Ok(socket)
}

/// Waits for a poke, then reads all others that are in the queue. Returns the highest urgency.
///
/// # Errors
/// The errors of the socket.
pub async fn poked(socket: &tokio::net::UnixDatagram) -> io::Result<Urgency> {
    let mut said = [0_u8; 16];
    let mut is_urgent = socket.recv(&mut said).await? > 0;
    // A process that floods the socket must not delay the check.
    for _ in 0..AT_ONCE {
        let Ok(length) = socket.try_recv(&mut said) else { break };
        is_urgent |= length > 0;
    }
    Ok(if is_urgent { Urgency::Now } else { Urgency::Soon })
}

#[cfg(test)]
mod tests {
    use pgcm_testing::ends;

    use super::*;

    #[tokio::test]
    async fn every_supervise_is_woken_however_many_pgbouncers_the_machine_has() {
        let dir = tempfile::tempdir().expect("a directory");
        let listeners = ["orders", "reports"]
            .map(|name| listen(&dir.path().join(name).with_extension("sock")).expect("a socket"));
        for number in 0..10 * SOCKETS {
            fs::write(dir.path().join(format!("{number}.lock")), "").expect("writable");
        }
        poke_in(dir.path(), Urgency::Now).expect("they listen");
        for listener in &listeners {
            let poked = ends("a poke", poked(listener)).await;
            assert_eq!(poked.expect("readable"), Urgency::Now);
        }
    }
}
