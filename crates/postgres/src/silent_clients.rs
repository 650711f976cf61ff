//! Disconnects the clients that a shutdown would wait for in vain.
//!
//! A smart shutdown waits for every connection, even for one that never logs in. Before version 18, a fast shutdown waits
//! for a client that has connected during the shutdown, only to refuse its login. If such a client sends nothing, as a port
//! scanner or a proxy of pgcm may, Postgres waits until its `authentication_timeout`.

use std::time::Duration;

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_system::proc;
use tokio::time::sleep;

/// How long a client may take to send its login, at least.
const PATIENCE: Duration = Duration::from_millis(100);

/// Awaits the `shutdown` of the `postmaster`, and meanwhile ends each of its processes whose client has sent no login.
/// `report` gets the ID of each such process.
///
/// Never call this for a server under an emulator, which [hides titles](proc::has_titled_child). Its walsenders and its
/// archiver would look like the processes of silent clients.
pub async fn disconnect_during<T>(
    postmaster: u32,
    shutdown: impl Future<Output = T>,
    report: impl Fn(u32),
) -> T {
    tokio::select! {
        ended = shutdown => ended,
        never = disconnect(postmaster, report) => never,
    }
}

async fn disconnect(postmaster: u32, report: impl Fn(u32)) -> ! {
    let mut before = Vec::new();
    loop {
        sleep(PATIENCE).await;
        // The process for a client gets its title from the login. Other processes lack one only for a moment.
        let untitled = proc::untitled_children(postmaster);
        for &pid in untitled.iter().filter(|it| before.contains(*it)) {
            if kill(Pid::from_raw(pid.cast_signed()), Signal::SIGTERM).is_ok() {
                report(pid);
            }
        }
        before = untitled;
    }
}
