//! The notice by which the cluster manager lets supervise act before Postgres stops.
//!
//! The caller connects and sends nothing. supervise sends a byte at once if the caller shall wait, and another one every
//! [`BEAT`]. It closes the connection when the caller may continue.

use std::{
    io::{self, Read},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// Limit for the first answer. After a failure Postgres must stop at once, because another node is about to become the
/// primary.
const FIRST_LIMIT: Duration = Duration::from_millis(100);
/// Limit for each further one.
const NEXT_LIMIT: Duration = Duration::from_millis(1800);
pub const BEAT: Duration = Duration::from_millis(500);
/// No caller waits longer.
pub const LONGEST: Duration = Duration::from_secs(15);

/// The socket on which the supervise of the Postgres at `port` listens. Only its own user, which is that of Postgres, may
/// connect.
pub fn socket_of(port: u16) -> PathBuf {
    format!("/run/pgcm/before-stop-{port}").into()
}

/// Informs supervise that Postgres is about to stop. If supervise answers at once that it has work to do, waits for that,
/// for about `limit` at most.
///
/// # Errors
/// If supervise does not answer in time. Postgres must stop all the same.
pub fn ask(socket: &Path, limit: Duration) -> io::Result<()> {
    let (mut stream, begun) = (UnixStream::connect(socket)?, Instant::now());
    stream.set_read_timeout(Some(FIRST_LIMIT))?;
    while stream.read(&mut [0])? > 0 {
        if begun.elapsed() >= limit {
            return Err(io::ErrorKind::TimedOut.into());
        }
        stream.set_read_timeout(Some(NEXT_LIMIT))?;
    }
    Ok(())
}
