//! Shutdown within a time limit: a signal sets one channel, which every loop watches.

use std::{future::Future, io, time::Duration};

use pgcm_system::signals::Hangup;
use slog::{Logger, info, warn};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::JoinSet,
};

/// Tells loops when to end. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Stop(watch::Receiver<bool>);

impl Stop {
    /// Returns a stop and the switch that sets it.
    pub fn new() -> (watch::Sender<bool>, Self) {
        let (switch, receiver) = watch::channel(false);
        (switch, Self(receiver))
    }

    /// A stop that the first signal sets, before `then` runs. Later signals do nothing, so they cannot end an undo.
    pub fn on_signal(then: impl FnOnce() + Send + 'static) -> Self {
        let ((switch, stop), signalled) = (Self::new(), signalled());
        tokio::spawn(async move {
            if signalled.await.is_ok() {
                let _ = switch.send(true);
                then();
            }
            std::future::pending::<()>().await;
        });
        stop
    }

    pub fn is_set(&self) -> bool {
        *self.0.borrow()
    }

    /// Runs `work` until it ends, or until the stop is set.
    pub async fn or(&mut self, work: impl Future<Output = ()>) {
        tokio::select! {
            () = self.wait() => {}
            () = work => {}
        }
    }

    /// Returns once the stop is set.
    pub async fn wait(&mut self) {
        // If the switch was dropped, nobody is left who needs this loop.
        let _ = self.0.wait_for(|&stopped| stopped).await;
    }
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
    /// Starts `task`, which must end when its [`Stop`] says so.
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
        switch: watch::Sender<bool>,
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
        let _ = switch.send(true);
        let all = async {
            while let Some(ended) = self.set.join_next().await {
                if let Ok(name) = ended {
                    self.running.retain(|&running| running != name);
                }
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
