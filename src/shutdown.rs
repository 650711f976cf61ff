//! Shutdown within a time limit: a signal cancels one token, which every loop watches.

use std::{future::Future, io, time::Duration};

use pgcm_system::signals::Hangup;
use slog::{Logger, info, warn};
use tokio::{
    signal::unix::{SignalKind, signal},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

/// A token that the first signal cancels, before `then` runs. Later signals do nothing, so they cannot end an undo.
pub fn on_signal(then: impl FnOnce() + Send + 'static) -> CancellationToken {
    let (stop, signalled) = (CancellationToken::new(), signalled());
    let cancelled = stop.clone();
    tokio::spawn(async move {
        if signalled.await.is_ok() {
            cancelled.cancel();
            then();
        }
    });
    stop
}

/// Waits for SIGTERM, SIGINT or SIGHUP. SIGHUP: if a session is cut off, pgcm still shuts down cleanly.
///
/// From this call on, and not only when the result is first awaited, these signals do not kill the process.
pub fn signalled() -> impl Future<Output = io::Result<&'static str>> + Send {
    let terminate = signal(SignalKind::terminate());
    let interrupt = signal(SignalKind::interrupt());
    let hangup = Hangup::listen();
    async {
        let (mut terminate, mut interrupt, mut hangup) = (terminate?, interrupt?, hangup?);
        Ok(tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
            () = hangup.recv() => "SIGHUP",
        })
    }
}

/// The tasks of one daemon, by name.
#[derive(Default)]
pub struct Tasks {
    set: JoinSet<&'static str>,
    running: Vec<&'static str>,
}

impl Tasks {
    /// Starts `task`, which must end when the token of [`Self::run`] is cancelled.
    pub fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.running.push(name);
        self.set.spawn(async move {
            task.await;
            name
        });
    }

    /// Waits for a signal, then for `drained`, then for all tasks. A second signal ends the wait for
    /// `drained`. Tasks that have not ended after `grace` are logged by name and dropped.
    ///
    /// If a task ends before any signal, all others are stopped: the service manager can restart the daemon,
    /// but it cannot see that a part is missing. Returns whether a signal was the cause.
    pub async fn run(
        mut self,
        log: &Logger,
        stop: CancellationToken,
        drained: impl Future<Output = ()>,
        grace: Duration,
    ) -> bool {
        let signalled = tokio::select! {
            biased;
            signal = signalled() => {
                info!(log, "stopping"; "event" => "daemon.stop", "signal" => signal.unwrap_or("none"));
                tokio::select! {
                    () = drained => {}
                    _ = signalled() => {}
                }
                true
            }
            ended = self.set.join_next() => {
                let name = self.ended(ended);
                slog::error!(log, "a task ended unexpectedly; stopping";
                    "event" => "daemon.task.end", "task" => name);
                false
            }
        };
        stop.cancel();
        let all = async {
            while let Some(ended) = self.set.join_next().await {
                self.ended(Some(ended));
            }
        };
        if tokio::time::timeout(grace, all).await.is_err() {
            warn!(log, "some tasks did not end in time; dropping them";
                "event" => "daemon.stop.late", "tasks" => self.running.join(","));
        }
        signalled
    }

    fn ended(
        &mut self,
        ended: Option<Result<&'static str, tokio::task::JoinError>>,
    ) -> &'static str {
        let name = match ended {
            Some(Ok(name)) => name,
            Some(Err(_)) => "a task that panicked",
            None => "none",
        };
        self.running.retain(|&running| running != name);
        name
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::{Signal, raise};

    use super::*;

    #[tokio::test]
    async fn a_signal_counts_even_if_nobody_has_waited_for_it_yet() {
        let signalled = signalled();
        raise(Signal::SIGTERM).expect("sent");
        assert_eq!(signalled.await.expect("it listens"), "SIGTERM");
    }
}
