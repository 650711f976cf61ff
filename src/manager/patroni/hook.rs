//! Acts before Patroni stops Postgres. Patroni runs the command `postgresql.before_stop` then: `pgcm before-stop`.
//!
//! Patroni sends its signal, finds Postgres still running, and looks again after a second, while clients wait. So supervise
//! stops Postgres itself, if clients are held for exactly this stop. If pgcm has not asked for it, but a person has, the
//! [`StopInterceptor`] holds them first. The same holds if Patroni is [exiting](super::exiting). In all other cases nothing happens.

use std::{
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
use pgcm_postgres::{
    control_file::ControlFile,
    observer::LocalPostgres,
    pid_file::{PidFile, is_server},
};
use pgcm_system::{poll, span::millis, stop_notice::LONGEST};
use slog::{Logger, info, warn};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    manager::{
        MoveRequest,
        notice::{self, Caller, StopInterceptor},
        patroni::{PatroniManager, exiting::Exiting},
    },
    model::{FAILOVER, Phase},
    store::Store,
};

/// Limit for the stop itself. Only after it can Patroni release its lock while an archiver still works.
const STOP_LIMIT: Duration = Duration::from_millis(1500);
/// In a wanted stop of the primary, [`STOP_LIMIT`] begins when the shutdown checkpoint is written, or after this long.
const CHECKPOINT_LIMIT: Duration = Duration::from_secs(10);
/// Limit for the decision whether to stop Postgres.
const DECISION_LIMIT: Duration = Duration::from_millis(200);
/// Limit for finding out whether somebody has asked for a stop. A stop after a failure can be delayed by this much.
const WANTED_LIMIT: Duration = Duration::from_millis(400);
/// Patroni runs the command just after its CHECKPOINT. An operator's own command may come in between.
const JUST_NOW: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What supervise needs to answer.
pub struct Hook {
    pub manager: Arc<PatroniManager>,
    pub store: Arc<Store>,
    pub interceptor: Option<Arc<dyn StopInterceptor>>,
    pub log: Logger,
}

impl Hook {
    /// Answers `pgcm before-stop` until `stop`.
    pub async fn run(self, socket: &Path, stop: CancellationToken) {
        let hook = Arc::new(self);
        let answer = |caller| Arc::clone(&hook).answer(caller);
        if let Err(error) = notice::serve(socket, &stop, answer).await {
            warn!(hook.log, "cannot listen for Patroni's before_stop; planned failovers take a second longer";
                "event" => "patroni.hook.fail", "socket" => %socket.display(), "error" => %error);
            stop.cancelled().await;
        }
    }

    async fn answer(self: Arc<Self>, mut caller: Caller) {
        if let Some(request) = self.manager.open_request() {
            caller.hold();
            self.stop_for_move(&caller, &request).await;
        } else if self.manager.is_restarting() {
            caller.hold();
            self.stop(&caller).await;
        } else if let Some(interceptor) = self.interceptor.clone().filter(|it| it.is_ready()) {
            caller.hold();
            let (is_wanted, exiting) =
                tokio::join!(timeout(WANTED_LIMIT, self.is_wanted()), self.manager.exiting());
            if is_wanted == Ok(true) {
                let stop = async move {
                    self.stop(&caller).await;
                    self.manager.regain_standby(self.log.clone());
                };
                interceptor.intercept(Box::pin(stop), LONGEST).await;
            } else if let Some(Exiting { delegate, limit, is_leader }) = exiting {
                let _delegated = self.manager.api.delegate(delegate);
                *self.manager.stops_by.lock() =
                    is_leader.then(|| Instant::now().into_std() + limit);
                caller.hold_for(limit);
                interceptor
                    .intercept(Box::pin(async move { self.stop(&caller).await }), limit)
                    .await;
            }
        }
    }

    /// Whether somebody has asked Patroni for this stop.
    ///
    /// Patroni tells the command nothing. But it runs CHECKPOINT only before a switchover or restart, and not after it has
    /// lost its lock or its store. That is seen without a question to Patroni, so those stops do not wait.
    /// A person may run the command after any checkpoint, so Patroni must also say that it stops Postgres.
    async fn is_wanted(&self) -> bool {
        let PatroniManager { postgres, api, .. } = &*self.manager;
        match postgres.in_recovery().await {
            Ok(true) => api.own().await.is_ok_and(|own| own.state == "restarting"),
            Ok(false) => {
                postgres.since_checkpoint().await.is_some_and(|age| age < JUST_NOW)
                    && api
                        .own_with_lock()
                        .await
                        .is_some_and(|own| ["stopping", "restarting"].contains(&&*own.state))
            }
            Err(_) => false,
        }
    }

    /// Stops Postgres if Patroni is carrying out pgcm's own `request`. Returns when it has ended.
    async fn stop_for_move(&self, caller: &Caller, request: &MoveRequest) {
        let begun = Instant::now();
        let decision = async { tokio::join!(self.holds_lock(), self.postmaster()) };
        let Ok((true, Some(server))) = timeout(DECISION_LIMIT, decision).await else { return };
        if self.manager.open_request().as_ref() != Some(request) || !server.signal(caller) {
            return;
        }
        let withdrawal = self.manager.asked().and_then(|asked| asked.withdrawal);
        let withdrawn = OptionFuture::from(withdrawal.as_ref().map(|it| it.now()));
        if tokio::join!(self.has_ended(&server), withdrawn).0 {
            info!(self.log, "stopped Postgres for the planned failover"; "event" => "patroni.stop.done",
                "took_ms" => millis(begun.elapsed()), "to" => &request.target);
        }
    }

    async fn stop(&self, caller: &Caller) {
        if let Ok(Some(server)) = timeout(DECISION_LIMIT, self.postmaster()).await
            && server.signal(caller)
        {
            self.has_ended(&server).await;
        }
    }

    /// Waits for the end of Postgres, for as long as that is faster than leaving it to Patroni.
    async fn has_ended(&self, server: &Postmaster) -> bool {
        let begun = Instant::now();
        let patience = async {
            let _ = timeout(CHECKPOINT_LIMIT, self.await_checkpoint(server.data.clone())).await;
            sleep(STOP_LIMIT).await;
        };
        let has_ended = tokio::select! {
            has_ended = poll::until(CHECKPOINT_LIMIT + STOP_LIMIT, POLL_INTERVAL, || server.is_gone()) => has_ended,
            () = patience => false,
        };
        if !has_ended {
            warn!(self.log, "Postgres takes long to stop; Patroni waits for the rest";
                "event" => "patroni.stop.late", "limit_ms" => millis(begun.elapsed()));
        }
        has_ended
    }

    /// Returns when the primary has written its shutdown checkpoint, or if Patroni may not want to wait for that.
    async fn await_checkpoint(&self, data: PathBuf) {
        // `primary_stop_timeout` begins only after this command, so a wait here would extend it.
        if self.manager.dynamic.lock().limits_stops() {
            return;
        }
        loop {
            let data = data.clone();
            // The disk may hang.
            let control = spawn_blocking(move || ControlFile::read(&data)).await.ok().flatten();
            if !control.is_some_and(ControlFile::lacks_shutdown_checkpoint) {
                return;
            }
            sleep(CHECKPOINT_POLL_INTERVAL).await;
            // Without its lock, Patroni stops Postgres in its main loop, and its watchdog runs out meanwhile.
            if !matches!(timeout(WANTED_LIMIT, self.manager.api.own_with_lock()).await, Ok(Some(_)))
            {
                return;
            }
        }
    }

    /// Whether a failover is moving the primary now.
    async fn holds_lock(&self) -> bool {
        let holder = self.store.lock_holder().await.ok().flatten();
        holder.is_some_and(|it| it.purpose == FAILOVER && it.phase() == Phase::Moving)
    }

    async fn postmaster(&self) -> Option<Postmaster> {
        let data = self.manager.postgres.data_directory().await.ok()??;
        let pid = PidFile::read(&data)?.pid;
        Some(Postmaster {
            pid: Pid::from_raw(i32::try_from(pid).ok()?),
            is_visible: is_server(pid),
            data,
        })
    }
}

struct Postmaster {
    pid: Pid,
    /// False if supervise runs in a container that does not share its processes with Postgres.
    is_visible: bool,
    data: PathBuf,
}

impl Postmaster {
    /// Begins a fast shutdown, as Patroni's own. Both may ask for it.
    ///
    /// If the `caller` has gone on, the server may be another one, and a standby.
    fn signal(&self, caller: &Caller) -> bool {
        match self.is_visible {
            _ if caller.is_gone() => false,
            true => kill(self.pid, Signal::SIGINT).is_ok(),
            false => caller.interrupt(self.pid.as_raw()),
        }
    }

    fn is_gone(&self) -> bool {
        match self.is_visible {
            true => kill(self.pid, None) == Err(Errno::ESRCH),
            false => !self.data.join("postmaster.pid").exists(),
        }
    }
}
