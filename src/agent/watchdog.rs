//! Lets systemd or a container's entrypoint replace a daemon that is frozen. Nobody else would resume its PgBouncer, or
//! make it follow the primary.

use std::{
    env, io,
    os::{
        linux::net::SocketAddrExt,
        unix::{
            ffi::OsStrExt,
            net::{SocketAddr, UnixDatagram},
        },
    },
    time::Duration,
};

use pgcm_system::command::NOTIFY_SOCKET;
use tokio::net::unix::pipe;

/// Names a FIFO that gets a line for each sign of life. A shell cannot read from a socket like that of systemd.
const FIFO: &str = "PGCM_WATCHDOG_FIFO";
/// systemd kills the daemon after so long without a sign of life.
const LIMIT: Duration = Duration::from_secs(5);

/// Sends signs of life for ever. It sets systemd's limit itself, so an older program can run in the same unit.
pub(crate) async fn feed() {
    let systemd = open().ok();
    let fifo = env::var_os(FIFO).and_then(|it| pipe::OpenOptions::new().open_sender(it).ok());
    let message = format!("WATCHDOG_USEC={}\nWATCHDOG=1", LIMIT.as_micros());
    loop {
        // If the reader is too busy, the next one counts.
        match (&fifo, &systemd) {
            (Some(fifo), _) => drop(fifo.try_write(b"\n")),
            (_, Some((socket, systemd))) => drop(socket.send_to_addr(message.as_bytes(), systemd)),
            (None, None) => return std::future::pending().await,
        }
        tokio::time::sleep(LIMIT / 10).await;
    }
}

/// A socket, and the address at which systemd hears from this daemon.
fn open() -> io::Result<(UnixDatagram, SocketAddr)> {
    let name = env::var_os(NOTIFY_SOCKET).ok_or(io::ErrorKind::NotFound)?;
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    Ok((socket, address))
}
