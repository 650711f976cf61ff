//! The notice by which the cluster manager lets supervise act before Postgres stops.
//!
//! The caller connects and sends nothing. supervise sends a byte at once if the caller shall wait, and another one every
//! [`BEAT`]. It closes the connection when the caller may continue. A supervise in another container cannot signal
//! Postgres, and sends an [`interrupt_request`] for that.

use std::{
    io::{self, Read},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, geteuid},
};

const INTERRUPT: u8 = b'i';
/// Limit for the end of a process that has removed its PID file.
const EXIT_LIMIT: Duration = Duration::from_millis(200);
/// Limit for the first answer. After a failure Postgres must stop at once, because another node is about to become the
/// primary.
const FIRST_LIMIT: Duration = Duration::from_millis(100);
/// Limit for each further one.
pub const NEXT_LIMIT: Duration = Duration::from_millis(1800);
pub const BEAT: Duration = Duration::from_millis(500);
/// No caller waits longer.
pub const LONGEST: Duration = Duration::from_secs(15);

/// The socket on which the supervise of the Postgres at `port` listens. Only its own user, which is that of Postgres, may
/// connect.
pub fn socket_of(port: u16) -> PathBuf {
    socket_in(Path::new("/run/pgcm"), port)
}

/// The same socket for a container that has supervise's `/run/pgcm` in this `directory`.
pub fn socket_in(directory: &Path, port: u16) -> PathBuf {
    directory.join(format!("before-stop-{port}"))
}

/// The bytes that make the caller send SIGINT to its process `pid`.
pub fn interrupt_request(pid: i32) -> Vec<u8> {
    [&[INTERRUPT][..], &pid.to_be_bytes()].concat()
}

/// Reads the rest of an [`interrupt_request`], and carries it out.
fn interrupt(stream: &mut UnixStream) -> io::Result<Pid> {
    let mut bytes = [0; 4];
    stream.read_exact(&mut bytes)?;
    let pid = Pid::from_raw(i32::from_be_bytes(bytes));
    // Lower numbers mean groups of processes. Root must not lend its rights to the user of Postgres.
    if pid.as_raw() <= 1 || geteuid().is_root() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    kill(pid, Signal::SIGINT)?;
    Ok(pid)
}

/// Informs supervise that Postgres is about to stop. If supervise answers at once that it has work to do, waits for that,
/// for about `limit` at most.
///
/// # Errors
/// If supervise does not answer in time. Postgres must stop all the same.
pub fn ask(socket: &Path, limit: Duration) -> io::Result<()> {
    let (mut stream, begun) = (UnixStream::connect(socket)?, Instant::now());
    stream.set_read_timeout(Some(FIRST_LIMIT))?;
    let (mut byte, mut interrupted) = ([0], None);
    while stream.read(&mut byte)? > 0 {
        if byte == [INTERRUPT] {
            interrupted = Some(interrupt(&mut stream)?);
        }
        if begun.elapsed() >= limit {
            return Err(io::ErrorKind::TimedOut.into());
        }
        stream.set_read_timeout(Some(NEXT_LIMIT))?;
    }
    let released = Instant::now();
    while interrupted.is_some_and(|pid| kill(pid, None).is_ok()) && released.elapsed() < EXIT_LIMIT
    {
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}
