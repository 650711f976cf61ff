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
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pgcm_postgres::pid_file::{Phase, PidFile};
use pgcm_system::{
    clock,
    files::{self, Owner},
    span::millis,
};
use serde::{Deserialize, Serialize};
use slog::{Logger, error, warn};
use tokio::time::{sleep, timeout};

use crate::{
    manager::{
        Surroundings,
        patroni::{
            PatroniManager,
            answers::Dynamic,
            api::BRIEF,
            leader_lock::{LockProbe, MARGIN},
            obstacles::patronictl,
            values::is_on,
        },
    },
    model::{LeaderLock, LockDeadline, leader_lock::MIN_SILENCE},
};

/// Time between two requests to a Patroni whose lock may be about to expire.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The `application_name` of the session of Patroni's main loop: since version 3.1, and before.
const HEARTBEAT: [&str; 2] = ["Patroni heartbeat", "Patroni"];

/// An answer of this node's Patroni that came from its store.
#[derive(Debug, Clone)]
pub(super) struct StoreRead {
    pub asked: Instant,
    pub is_leader: bool,
    pub lock: LeaderLock,
}

/// The server for which Patroni has had the lock. A supervise that is started again finds it in a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Leader {
    data_directory: PathBuf,
    postmaster: u32,
    lock: LeaderLock,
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
    /// It has stopped Postgres. If an operator starts the server by hand, it stays.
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
    armed: Option<(Leader, LockDeadline)>,
    log: Logger,
}

/// Watches Patroni until the stop.
pub(super) async fn run(manager: Arc<PatroniManager>, around: Surroundings) {
    let Surroundings { mut stop, log, .. } = around;
    let file = files::beside(&manager.file, ".leader");
    let armed = remembered(&file);
    stop.or(SelfFencing { manager, file, armed, log }.watch()).await;
}

fn remembered(file: &Path) -> Option<(Leader, LockDeadline)> {
    let leader: Leader = serde_json::from_str(&files::read(file).ok()?).ok()?;
    let left = Duration::from_millis(leader.safe_until_unix_ms.saturating_sub(clock::unix_ms()));
    let deadline = LockDeadline::new(Instant::now() + left.min(leader.lock.safe_after_store()));
    (leader.lock.is_paused || leader.still_runs()).then_some((leader, deadline))
}

/// The postmaster in `data_directory`, if it is a primary that takes clients.
fn running_primary(data_directory: &Path) -> Option<u32> {
    let found = PidFile::read(data_directory).filter(|it| it.phase == Some(Phase::Ready))?;
    Some(found.pid).filter(|pid| pgcm_system::proc::runs(*pid))
}

impl Leader {
    fn still_runs(&self) -> bool {
        running_primary(&self.data_directory) == Some(self.postmaster)
    }

    /// Patroni may have been paused and stopped between two polls. It saves its configuration in each loop.
    fn has_saved_pause(&self) -> bool {
        let saved = files::read(&self.data_directory.join("patroni.dynamic.json")).ok();
        let saved = saved.and_then(|text| serde_json::from_str::<Dynamic>(&text).ok());
        saved.is_some_and(|it| is_on(&it.pause))
    }
}

impl SelfFencing {
    async fn watch(mut self) {
        let mut reads = self.manager.store_read.subscribe();
        reads.mark_changed();
        loop {
            self.publish();
            let remaining = self.armed.as_ref().map(|(_, it)| it.remaining(Instant::now()));
            let wait = remaining.map(|it| it.saturating_sub(2 * MIN_SILENCE).max(POLL_INTERVAL));
            tokio::select! {
                biased;
                Ok(()) = reads.changed() => {
                    let read = reads.borrow_and_update().clone();
                    if let Some(read) = read {
                        self.note(read).await;
                    }
                }
                () = sleep(wait.unwrap_or_default()), if wait.is_some() => self.probe().await,
                else => return,
            }
        }
    }

    async fn note(&mut self, StoreRead { asked, is_leader, lock }: StoreRead) {
        if !is_leader {
            // Patroni is about to demote this server, but may not get that far.
            match &mut self.armed {
                Some((leader, _)) if leader.still_runs() => leader.lock = lock,
                _ => return self.disarm(State::Off),
            }
            return self.save();
        }
        let known = self.armed.as_ref().filter(|(leader, _)| leader.still_runs());
        let data_directory = match known {
            Some((leader, _)) => Some(leader.data_directory.clone()),
            None => self.manager.postgres.data_directory().await.ok().flatten(),
        };
        let Some(data_directory) = data_directory else { return };
        let Some(postmaster) = running_primary(&data_directory) else { return };
        let deadline = LockDeadline::new(asked + lock.safe_after_store());
        let leader = Leader { data_directory, postmaster, lock, safe_until_unix_ms: 0 };
        self.armed = Some((leader, deadline));
        self.save();
    }

    /// Asks Patroni without its store, and fences Postgres if that is due.
    async fn probe(&mut self) {
        let PatroniManager { api, postgres, node, dynamic, .. } = &*self.manager;
        let Some((leader, deadline)) = &mut self.armed else { return };
        let (asked, was_silent) = (Instant::now(), deadline.is_silent());
        let others = LockProbe(Arc::clone(api));
        let (answer, heartbeat, is_paused) = tokio::join!(
            api.is_alive(),
            timeout(BRIEF, postgres.since_last_query(&HEARTBEAT)),
            async { if was_silent { others.is_paused(&leader.lock, node).await } else { None } },
        );
        deadline.note_answer(asked, answer.is_ok());
        // The main loop can work while pgcm cannot reach the API, and in `failsafe_mode` while the store is down.
        if let Some(beat) = heartbeat.ok().and_then(|age| asked.checked_sub(age.ok()??)) {
            let [ttl, loop_wait, _] = dynamic.lock().timeouts();
            let next_beat = (loop_wait + MIN_SILENCE).min(ttl.saturating_sub(MARGIN));
            deadline.extend(beat + leader.lock.safe_after_store().max(next_beat));
        }
        leader.lock.is_paused =
            is_paused.unwrap_or_else(|| leader.lock.is_paused || leader.has_saved_pause());
        if leader.lock.is_paused {
            // In maintenance mode the operator may restart Postgres.
            leader.postmaster =
                running_primary(&leader.data_directory).unwrap_or(leader.postmaster);
        } else if deadline.is_over(Instant::now()) {
            let leader = leader.clone();
            return self.fence(&leader);
        }
        self.save();
    }

    /// A fast shutdown ends all transactions at once, and then sends the remaining WAL to the standbys.
    fn fence(&mut self, leader: &Leader) {
        // After a crash of a backend, the same postmaster is not ready for a moment.
        let found = PidFile::read(&leader.data_directory).map(|it| it.pid);
        let pid = i32::try_from(leader.postmaster).ok();
        let is_same =
            found == Some(leader.postmaster) && pgcm_system::proc::runs(leader.postmaster);
        let Some(pid) = pid.filter(|_| is_same) else { return self.disarm(State::Off) };
        match kill(Pid::from_raw(pid), Signal::SIGINT) {
            Ok(()) => {
                warn!(self.log, "Patroni is silent, and its leader lock is about to expire; stopping Postgres";
                    "event" => "patroni.fence.stop", "postmaster" => pid);
                self.disarm(State::Fenced);
            }
            Err(cause) => {
                error!(self.log, "Patroni is silent, and Postgres cannot be stopped; stop it, or commits can be lost";
                    "event" => "patroni.fence.fail", "postmaster" => pid, "error" => %cause);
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
        if let Some((leader, deadline)) = &self.armed {
            *self.manager.self_fencing.lock() =
                State::Armed { deadline: *deadline, is_paused: leader.lock.is_paused };
        }
    }

    /// Without the file, the proxies fence the server if supervise is started again meanwhile.
    fn save(&mut self) {
        let Some((leader, deadline)) = &mut self.armed else { return };
        leader.safe_until_unix_ms = clock::unix_ms() + millis(deadline.remaining(Instant::now()));
        let text = serde_json::to_string(leader).unwrap_or_default();
        let _ = files::replace(&self.file, text, Owner::Writer);
    }
}
