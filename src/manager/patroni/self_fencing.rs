//! Stops the Postgres of a leader whose Patroni is silent, before the leader lock can expire.
//!
//! Otherwise Postgres would go on acknowledging commits next to its successor. A watchdog does the same, but many clusters
//! have none. This needs no store. Patroni starts Postgres again when it returns.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_postgres::pid_file::{PidFile, is_server};
use pgcm_system::{clock, files, span::millis};
use serde::{Deserialize, Serialize};
use slog::{Logger, error, warn};
use tokio::time::{sleep, timeout};

use crate::{
    manager::{
        TaskContext,
        patroni::{
            PatroniManager,
            answers::Dynamic,
            api::{BRIEF, PatroniError},
            leader_lock::{LockProbe, MARGIN, safe_after_heartbeat},
            obstacles::patronictl,
            values::is_on,
        },
    },
    model::{LeaderLock, LockDeadline, leader_lock::MIN_SILENCE},
};

/// Time between two requests to a Patroni whose lock may be about to expire.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The same in maintenance mode, which can last for hours.
const PAUSED_INTERVAL: Duration = Duration::from_millis(500);
/// The `application_name` of the session in which Patroni's main loop asks Postgres, just before it renews the lock.
pub(super) const HEARTBEAT: &str = "Patroni heartbeat";
/// Before version 3.2, the main loop shares a session of this name with the API.
const SHARED_SESSION: &str = "Patroni";

/// The answer of this node's Patroni in a poll.
#[derive(Debug, Clone)]
pub(super) struct Polled {
    pub asked: Instant,
    pub is_leader: bool,
    pub lock: Option<LeaderLock>,
}

/// The server for which Patroni has had the lock. A supervise that is started again finds it in a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct GuardedServer {
    data_directory: PathBuf,
    postmaster: u32,
    lock: LeaderLock,
    /// See [`safe_after_heartbeat`].
    safe_after_heartbeat: Duration,
    /// When commits stop being safe. Only the file needs the wall clock.
    safe_until_unix_ms: u64,
}

/// What self-fencing is doing, for the health and for proxies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum State {
    /// Postgres is no primary that Patroni was seen to lead.
    #[default]
    Off,
    Armed {
        deadline: LockDeadline,
        is_paused: bool,
    },
    /// It has stopped Postgres. It does not stop a server that is started by hand.
    Fenced,
}

impl State {
    /// What an operator must know while Patroni does not answer.
    pub(super) fn consequence(self) -> Option<String> {
        match self {
            Self::Off => None,
            Self::Armed { is_paused: true, .. } => Some(format!(
                "this node is the primary, so start Patroni here before `{}`; otherwise another node is promoted at \
                 once, and commits can be lost",
                patronictl("resume")
            )),
            Self::Armed { .. } => Some(
                "if Patroni does not work, pgcm stops this primary before another node can be promoted".to_owned(),
            ),
            Self::Fenced => Some(
                "pgcm has stopped Postgres here, because the leader lock was about to expire; start Patroni".to_owned(),
            ),
        }
    }
}

struct SelfFencing {
    manager: Arc<PatroniManager>,
    file: PathBuf,
    armed: Option<(GuardedServer, LockDeadline)>,
    /// When Patroni's configuration last had no longer `ttl` than the one that counts.
    ttl_confirmed: Instant,
    log: Logger,
}

/// Watches Patroni until the stop.
pub(super) async fn run(manager: Arc<PatroniManager>, context: TaskContext) {
    let TaskContext { stop, log, .. } = context;
    let file = files::beside(&manager.file, ".leader");
    let (armed, ttl_confirmed) = (remembered(&file), Instant::now());
    stop.run_until_cancelled(SelfFencing { manager, file, armed, ttl_confirmed, log }.watch())
        .await;
}

fn remembered(file: &Path) -> Option<(GuardedServer, LockDeadline)> {
    let server: GuardedServer = files::recall(file)?;
    let left = Duration::from_millis(server.safe_until_unix_ms.saturating_sub(clock::unix_ms()));
    let deadline = LockDeadline::new(Instant::now() + left.min(server.safe_after_heartbeat));
    (server.lock.is_paused || server.still_runs()).then_some((server, deadline))
}

/// The postmaster in `data_directory`, unless it is a standby.
fn running_primary(data_directory: &Path) -> Option<u32> {
    let is_standby = data_directory.join("standby.signal").exists();
    PidFile::read(data_directory).map(|it| it.pid).filter(|pid| !is_standby && is_server(*pid))
}

impl GuardedServer {
    fn still_runs(&self) -> bool {
        running_primary(&self.data_directory) == Some(self.postmaster)
    }

    /// Patroni may have been paused and stopped between two polls. It saves each change of its configuration.
    fn has_saved_pause(&self) -> bool {
        let saved: Option<Dynamic> =
            files::recall(&self.data_directory.join("patroni.dynamic.json"));
        saved.is_some_and(|it| is_on(&it.pause))
    }
}

impl PatroniManager {
    /// When Patroni last began a query in its session with this `name`.
    pub(super) async fn last_query(&self, name: &str) -> Option<Instant> {
        let asked = Instant::now();
        asked.checked_sub(timeout(BRIEF, self.postgres.since_last_query(name)).await.ok()?.ok()??)
    }
}

impl SelfFencing {
    async fn watch(mut self) {
        let mut polls = self.manager.polled.subscribe();
        polls.mark_changed();
        loop {
            self.publish();
            let wait = self.armed.as_ref().map(|(server, deadline)| {
                let least = if server.lock.is_paused { PAUSED_INTERVAL } else { POLL_INTERVAL };
                deadline.remaining(Instant::now()).saturating_sub(2 * MIN_SILENCE).max(least)
            });
            tokio::select! {
                biased;
                Ok(()) = polls.changed() => {
                    let polled = polls.borrow_and_update().clone();
                    if let Some(polled) = polled {
                        self.note(polled).await;
                    }
                }
                () = sleep(wait.unwrap_or_default()), if wait.is_some() => self.probe().await,
                else => return,
            }
        }
    }

    async fn note(&mut self, Polled { asked, is_leader, lock }: Polled) {
        let known = self.armed.as_mut().filter(|(server, _)| server.still_runs());
        let data_directory = match (known, &lock) {
            // Patroni is about to demote this server, but may not get that far.
            (Some((server, _)), _) if !is_leader => {
                server.lock = lock.unwrap_or_else(|| server.lock.clone());
                return self.save();
            }
            (Some((server, _)), Some(_)) => Some(server.data_directory.clone()),
            (None, Some(_)) if is_leader => {
                self.manager.postgres.data_directory().await.ok().flatten()
            }
            _ => return self.disarm(State::Off),
        };
        let Some((data_directory, lock)) = data_directory.zip(lock) else { return };
        let Some(postmaster) = running_primary(&data_directory) else { return };
        let safe_after_heartbeat = self.safe_after_heartbeat();
        // The answer proves less: it can come from a cache, or next to a main loop that hangs.
        let safe_until = match self.manager.last_query(HEARTBEAT).await {
            Some(beat) => beat + safe_after_heartbeat,
            None => asked + lock.safe_after_answer().min(safe_after_heartbeat),
        };
        let server = GuardedServer {
            data_directory,
            postmaster,
            lock,
            safe_after_heartbeat,
            safe_until_unix_ms: 0,
        };
        self.armed = Some((server, LockDeadline::new(safe_until)));
        self.save();
    }

    /// Patroni gives its lock a longer `ttl` only in the second run of its loop after the change.
    fn safe_after_heartbeat(&mut self) -> Duration {
        let dynamic = self.manager.dynamic.lock();
        let (now, [_, loop_wait, _]) = (safe_after_heartbeat(&dynamic), dynamic.timeouts());
        match self.armed.as_ref().map(|(server, _)| server.safe_after_heartbeat) {
            Some(old) if old < now && self.ttl_confirmed.elapsed() < old + 3 * loop_wait => old,
            _ => {
                self.ttl_confirmed = Instant::now();
                now
            }
        }
    }

    /// Asks Patroni without its store, and fences Postgres if that is due.
    async fn probe(&mut self) {
        let manager = &*self.manager;
        let Some((server, deadline)) = &mut self.armed else { return };
        let (asked, silent_since) = (Instant::now(), deadline.silent_since());
        let others = LockProbe(Arc::clone(&manager.api));
        let (answer, beat, shared, is_paused) = tokio::join!(
            manager.api.is_alive(),
            manager.last_query(HEARTBEAT),
            manager.last_query(SHARED_SESSION),
            others.is_paused(&server.lock, &manager.node, |node| silent_since.is_some()
                && node != manager.node),
        );
        deadline.note_answer(asked, answer.is_ok());
        match beat {
            Some(beat) => deadline.extend(beat + server.safe_after_heartbeat),
            None if answer.is_ok() => deadline.extend(asked + server.lock.safe_after_answer()),
            None => {}
        }
        // Patroni is at work, and only pgcm cannot reach its API. Its next query comes after `loop_wait`.
        let beat = beat.or(shared.filter(|_| !matches!(answer, Err(PatroniError::Hangs))));
        if let Some(beat) = beat.filter(|_| silent_since.is_some_and(|it| beat > Some(it))) {
            let [ttl, loop_wait, _] = manager.dynamic.lock().timeouts();
            deadline.extend(beat + (loop_wait + MIN_SILENCE).min(ttl.saturating_sub(MARGIN)));
        }
        server.lock.is_paused =
            is_paused.unwrap_or_else(|| server.lock.is_paused || server.has_saved_pause());
        if server.lock.is_paused {
            // In maintenance mode the operator may restart Postgres.
            server.postmaster =
                running_primary(&server.data_directory).unwrap_or(server.postmaster);
        } else if deadline.is_over(Instant::now()) {
            let server = server.clone();
            return self.fence(&server);
        }
        self.save();
    }

    /// A fast shutdown ends all transactions at once, and then sends the remaining WAL to the standbys.
    fn fence(&mut self, server: &GuardedServer) {
        match files::read(&server.data_directory.join("postmaster.pid")) {
            Err(error) if !error.is_missing() => return,
            _ if !server.still_runs() => return self.disarm(State::Off),
            _ => {}
        }
        let pid = i32::try_from(server.postmaster).map_err(|_| Errno::ESRCH);
        match pid.and_then(|pid| kill(Pid::from_raw(pid), Signal::SIGINT)) {
            Ok(()) => {
                warn!(self.log, "Patroni is silent, and its leader lock is about to expire; stopping Postgres";
                    "event" => "patroni.fence.stop", "postmaster" => server.postmaster);
                self.disarm(State::Fenced);
            }
            Err(cause) => {
                error!(self.log, "Patroni is silent, and Postgres cannot be stopped; stop it, or commits can be lost";
                    "event" => "patroni.fence.fail", "postmaster" => server.postmaster, "error" => %cause);
                self.disarm(State::Off);
            }
        }
    }

    fn disarm(&mut self, state: State) {
        if self.armed.take().is_some() {
            let _ = files::remove(&self.file);
        }
        *self.manager.self_fencing.lock() = state;
    }

    fn publish(&self) {
        if let Some((server, deadline)) = &self.armed {
            *self.manager.self_fencing.lock() =
                State::Armed { deadline: *deadline, is_paused: server.lock.is_paused };
        }
    }

    /// Without the file, the proxies fence the server if supervise is started again meanwhile.
    fn save(&mut self) {
        let Some((server, deadline)) = &mut self.armed else { return };
        server.safe_until_unix_ms = clock::unix_ms() + millis(deadline.remaining(Instant::now()));
        files::remember(&self.file, Some(server));
    }
}
