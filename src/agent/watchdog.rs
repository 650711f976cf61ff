//! Lets systemd replace a daemon that is frozen. Nobody else would resume its PgBouncer, or make it follow the primary.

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

/// systemd kills the daemon after so long without a sign of life.
const LIMIT: Duration = Duration::from_secs(5);

/// Sends signs of life to systemd for ever. It sets the limit itself, so an older program can run in the same unit.
pub(crate) async fn feed() {
    let Ok((socket, systemd)) = open() else { return std::future::pending().await };
    let message = format!("WATCHDOG_USEC={}\nWATCHDOG=1", LIMIT.as_micros());
    loop {
        // If systemd is too busy to read it, the next one counts.
        let _ = socket.send_to_addr(message.as_bytes(), &systemd);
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
