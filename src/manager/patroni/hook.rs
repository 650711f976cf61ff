//! Stops Postgres in a planned failover, so that Patroni need not wait for its end.
//!
//! Patroni sends its signal, finds Postgres still running, and looks again after a second, while clients wait. But it
//! runs the command `postgresql.before_stop` first. `pgcm before-stop` is that command: it asks the supervise of this
//! node, which stops Postgres if it has asked Patroni for exactly this move. In all other cases nothing happens.

use std::{
    fs,
    io::{self, Read},
    os::unix::{fs::PermissionsExt, net},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::OptionFuture;
use nix::{
    errno::Errno,
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_postgres::pid_file::PidFile;
use pgcm_system::{files, poll, span::millis};
use slog::{Logger, info, warn};
use tokio::{
    io::AsyncWriteExt,
    net::{UnixListener, UnixStream},
    time::{Instant, sleep, timeout},
};

use crate::{
    etcd::Etcd,
    manager::patroni::PatroniManager,
    model::{Attempt, FAILOVER, LOCK, Phase},
    shutdown::Stop,
};

/// Limit for the first answer in [`ask`]. Patroni also runs the command if it has lost its lock. Then Postgres must
/// stop at once, because another node is about to become the primary.
const FIRST_LIMIT: Duration = Duration::from_millis(100);
/// Limit for the rest of [`ask`].
const REST_LIMIT: Duration = Duration::from_millis(1800);
/// Limit for the stop itself, which leaves time for the rest.
const STOP_LIMIT: Duration = Duration::from_millis(1500);
/// Limit for the decision whether to stop Postgres.
const DECISION_LIMIT: Duration = Duration::from_millis(200);
const LOOK: Duration = Duration::from_millis(2);

/// The socket on which the supervise of the Postgres at `port` listens. Only its own user, which is Patroni's too, may
/// connect.
pub fn socket_of(port: u16) -> PathBuf {
    format!("/run/pgcm/before-stop-{port}").into()
}

/// Informs supervise that Patroni is about to stop Postgres. If supervise answers at once that it will try to do that
/// itself, waits until it has.
///
/// # Errors
/// If no supervise answers. Patroni then stops Postgres as always.
pub fn ask(socket: &Path) -> io::Result<()> {
    let mut stream = net::UnixStream::connect(socket)?;
    for limit in [FIRST_LIMIT, REST_LIMIT] {
        stream.set_read_timeout(Some(limit))?;
        // supervise closes the connection when it has done what it can.
        if stream.read(&mut [0])? == 0 {
            break;
        }
    }
    Ok(())
}

/// What supervise needs to answer.
pub struct Hook {
    pub manager: Arc<PatroniManager>,
    pub etcd: Arc<Etcd>,
    pub log: Logger,
}

impl Hook {
    /// Answers the calls of [`ask`] until `stop`.
    pub async fn run(self, socket: &Path, mut stop: Stop) {
        let listener = match listen(socket) {
            Ok(listener) => listener,
            Err(error) => {
                warn!(self.log, "cannot listen for Patroni's before_stop; planned failovers take a second longer";
                    "event" => "patroni.hook.fail", "socket" => %socket.display(), "error" => %error);
                return stop.wait().await;
            }
        };
        loop {
            let accepted = tokio::select! {
                biased;
                () = stop.wait() => return,
                accepted = listener.accept() => accepted,
            };
            let Ok((mut stream, _)) = accepted else {
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            self.stop_postgres(&mut stream).await;
            let _ = stream.shutdown().await;
        }
    }

    /// Stops Postgres if Patroni is carrying out pgcm's own request. Returns when it has ended.
    async fn stop_postgres(&self, caller: &mut UnixStream) {
        let Some(request) = self.manager.open_request() else { return };
        // The caller waits only if it gets this byte at once.
        if caller.write_all(b"w").await.is_err() {
            return;
        }
        let begun = Instant::now();
        let decision = async { tokio::join!(self.holds_lock(), self.postmaster()) };
        let Ok((true, Some(pid))) = timeout(DECISION_LIMIT, decision).await else { return };
        // If all this took too long, Patroni has gone on. The server may be another one, and a standby.
        let is_gone = matches!(caller.try_read(&mut [0]), Ok(0));
        if is_gone || self.manager.open_request().as_ref() != Some(&request) {
            return;
        }
        // A fast shutdown, as Patroni's own. Both may ask for it.
        if kill(pid, Signal::SIGINT).is_err() {
            return;
        }
        let has_ended = poll::until(STOP_LIMIT.saturating_sub(begun.elapsed()), LOOK, || {
            kill(pid, None) == Err(Errno::ESRCH)
        });
        let withdrawal = self.manager.asked().and_then(|asked| asked.withdrawal);
        let withdrawn = OptionFuture::from(withdrawal.as_ref().map(|it| it.now()));
        if !tokio::join!(has_ended, withdrawn).0 {
            warn!(self.log, "Postgres takes long to stop; Patroni waits for the rest";
                "event" => "patroni.stop.late", "limit_ms" => millis(STOP_LIMIT));
            return;
        }
        info!(self.log, "stopped Postgres for the planned failover"; "event" => "patroni.stop.done",
            "took_ms" => millis(begun.elapsed()), "to" => &request.target);
    }

    /// Whether a failover is moving the primary now.
    async fn holds_lock(&self) -> bool {
        let Ok(Some(lock)) = self.etcd.get(LOCK).await else { return false };
        let attempt = serde_json::from_str::<Attempt>(&lock.value);
        attempt.is_ok_and(|it| it.purpose == FAILOVER && it.phase() == Phase::Moving)
    }

    async fn postmaster(&self) -> Option<Pid> {
        let directory = self.manager.postgres.data_directory().await.ok()??;
        let text = files::read(&directory.join("postmaster.pid")).ok()?;
        let pid = PidFile::parse(&text)?.pid;
        Some(Pid::from_raw(i32::try_from(pid).ok()?))
    }
}

fn listen(socket: &Path) -> io::Result<UnixListener> {
    files::remove(socket)?;
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}
