//! Finds out what has happened and runs the commands for it, on one machine at a time.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    panic::resume_unwind,
    sync::Arc,
    time::{Duration, Instant},
};

use pgcm_system::{clock, error::chain};
use prometheus::{IntCounterVec, IntGauge};
use slog::{Logger, error, info, warn};
use tokio::{
    sync::{Mutex, Notify, watch},
    task::JoinSet,
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use crate::{
    config::{Config, EventCommand},
    event_command::run,
    events::{
        journal::{Journal, Seen},
        problem::{Patience, Steady, problems},
    },
    manager::{ClusterManager, Fencing},
    metrics::Metrics,
    model::{Attempt, JOURNAL, LOCK, Observation, event::Event},
    report::status::gather::{Answers, LIMIT, ask_all, assemble, read},
    rpc::PeerOptions,
    store::{
        Put, Snapshot, Store,
        lock::{Acquired, Lock, LockError, LockOptions},
    },
    tls::Certificates,
};

/// Key of the lock of the machine that delivers events, below the namespace.
pub const DELIVERER: &str = "/events/deliverer";

/// Another machine takes over this long after the one that delivers has died, or a little later.
const LEASE: Duration = Duration::from_secs(10);
/// How often the other machines try to take over, and the wait after an error of etcd.
const RETRY: Duration = Duration::from_secs(2);
/// Agents are asked this often. Each answer costs calls of Pacemaker's tools.
const ASK: Duration = Duration::from_secs(15);
/// A machine whose cluster manager does not answer lets the others deliver, but not more often than this. If none of them
/// gets an answer, one must keep the work.
const STEP_BACK: Duration = Duration::from_secs(300);
/// etcd is read again at this interval if no change wakes us …
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// … and at this one while a new state must last for some time before it counts.
const SOON: Duration = Duration::from_secs(1);
/// Changes within this time are seen together.
const SETTLE: Duration = Duration::from_millis(200);
/// How often a command is tried for one event. Later events of the same section wait for that.
const TRIES: u32 = 7;
/// The wait before the second try. It doubles each time, so that all tries together last at least a minute.
const FIRST_WAIT: Duration = Duration::from_secs(1);

/// What is known besides etcd.
#[derive(Clone, Default)]
struct ClusterAnswers {
    answers: Answers,
    fencings: Vec<Fencing>,
    /// `None` if the cluster manager of this machine does not answer.
    seen: Option<Observation>,
}

/// Metrics of events.
pub struct EventMetrics {
    commands: IntCounterVec,
    pending: IntGauge,
}

impl EventMetrics {
    pub fn new(metrics: &Metrics) -> Self {
        let commands = metrics.counters(
            "pgcm_event_commands_total",
            "Commands for events that this node has run, by their result after all tries.",
            "result",
        );
        for result in ["done", "failed"] {
            // Monitoring then sees both before the first event.
            commands.with_label_values(&[result]).inc_by(0);
        }
        let pending = metrics.gauge(
            "pgcm_events_pending",
            "Events that wait for their commands; 0 on nodes that do not run them now.",
        );
        Self { commands, pending }
    }

    fn look(&self, journal: &Journal) {
        self.pending.set(i64::try_from(journal.pending()).unwrap_or(i64::MAX));
    }
}

/// Delivers events, if no other machine does.
pub struct Deliverer {
    pub config: Config,
    /// The name of this machine.
    pub node: String,
    pub manager: Arc<dyn ClusterManager>,
    pub store: Arc<Store>,
    /// To ask the agents.
    pub certificates: Arc<Certificates>,
    pub metrics: EventMetrics,
    pub log: Logger,
}

/// The journal on the machine that holds the lock.
struct JournalWriter<'a> {
    store: &'a Store,
    lock: &'a Lock,
    journal: Mutex<Journal>,
    /// Notified after each change of the journal.
    changed: Notify,
    /// Notified if somebody has stored a journal that cannot be read.
    unreadable: Notify,
}

impl JournalWriter<'_> {
    /// Replaces `journal` by `next`, in etcd first.
    async fn write(&self, journal: &mut Journal, next: Journal) -> Result<(), LockError> {
        if next != *journal {
            let stored = self.store.get(JOURNAL).await.map_err(LockError::Store)?;
            let Ok(value) = next.replacing(stored.as_ref().map(|entry| &*entry.value)) else {
                self.unreadable.notify_one();
                return Err(LockError::NotHeld);
            };
            // Nothing is written if another machine has taken over.
            self.lock.update_with("deliver", 0, Some(Put::new(JOURNAL, value))).await?;
            *journal = next;
            self.changed.notify_one();
        }
        Ok(())
    }
}

impl Deliverer {
    /// Runs until `stop`. A command that runs then is killed, and another machine runs it again.
    pub async fn run(self, stop: CancellationToken) {
        let mut stays_until = Instant::now();
        while !stop.is_cancelled() {
            let lock = self.lock();
            let is_blind = tokio::select! {
                biased;
                () = stop.cancelled() => false,
                is_blind = async {
                    // What happens to the passive cluster of a major upgrade is no event for clients.
                    self.store.changes_side(true).await;
                    self.readable_journal().await;
                    self.serve(&lock, stays_until).await
                } => is_blind,
            };
            self.metrics.pending.set(0);
            // If this fails, the lease expires.
            let _ = lock.release().await;
            if is_blind {
                warn!(self.log, "the cluster manager does not answer here, so another node may run the commands for events";
                    "event" => "events.deliver.leave");
                stays_until = Instant::now() + STEP_BACK;
            }
            stop.run_until_cancelled(sleep(if is_blind { LEASE } else { RETRY })).await;
        }
    }

    fn lock(&self) -> Lock {
        let attempt = Attempt::new(&self.node, "events", "deliver");
        let options = LockOptions { lease: LEASE, poll: RETRY };
        Lock::at(DELIVERER, Arc::clone(&self.store), attempt, options)
    }

    /// Waits while the stored journal cannot be read. The lock stays free for a pgcm that can read it.
    async fn readable_journal(&self) {
        let mut logged = None;
        while let Ok(Some(entry)) = self.store.get(JOURNAL).await
            && let Err(error) = Journal::read(&entry.value)
        {
            let error = error.to_string();
            if logged.as_ref() != Some(&error) {
                error!(self.log, "leaving the journal of events alone"; "event" => "events.journal.fail",
                    "error" => &error);
                logged = Some(error);
            }
            sleep(RETRY).await;
        }
    }

    /// Returns false when the lock is lost or cannot be taken, or the journal cannot be read. Returns true if the
    /// cluster manager does not answer here, but not before `stays_until`.
    async fn serve(&self, lock: &Lock, stays_until: Instant) -> bool {
        let Ok(Acquired::Held { .. }) = lock.acquire(Duration::ZERO).await else { return false };
        let Some(journal) = self.journal().await else { return false };
        info!(self.log, "this node runs the commands for events"; "event" => "events.deliver.begin",
            "pending" => journal.pending());
        let (journal, changed, unreadable) = (Mutex::new(journal), Notify::new(), Notify::new());
        let writer = JournalWriter { store: &self.store, lock, journal, changed, unreadable };
        let (told, wake) = (watch::Sender::new(ClusterAnswers::default()), Notify::new());
        let (answers, mut lost) = (told.subscribe(), lock.lost());
        tokio::select! {
            _ = lost.wait_for(|&lost| lost) => false,
            () = writer.unreadable.notified() => false,
            () = self.store.changes_side(false) => false,
            never = self.store.wake_on_change("/", &wake, &self.log) => match never {},
            () = Box::pin(self.ask(&told, &wake, stays_until)) => true,
            never = Box::pin(self.observe(&writer, answers, &wake)) => match never {},
            never = Box::pin(self.deliver(&writer)) => match never {},
        }
    }

    /// The stored journal, or a new one if there is none. `None` if it cannot be read.
    async fn journal(&self) -> Option<Journal> {
        let snapshot = self.store.get_all(&[JOURNAL]).await.ok()?;
        match snapshot.get(JOURNAL) {
            Some(entry) => Journal::read(&entry.value).ok(),
            None => Some(Journal::new(snapshot.revision, clock::unix_ms())),
        }
    }

    /// Asks the agents and the cluster manager again and again. Returns when the cluster manager has not answered twice
    /// in a row, but not before `stays_until`. This machine would not notice a lost primary then.
    async fn ask(&self, told: &watch::Sender<ClusterAnswers>, wake: &Notify, stays_until: Instant) {
        let certificates = Arc::clone(&self.certificates);
        let options = PeerOptions { connect_limit: LIMIT, certificates };
        let mut silences = 0;
        loop {
            // A planned failover needs the processors, because clients wait for it.
            if let Ok(snapshot) = read(&self.store).await
                && !is_moving(&snapshot)
            {
                let (answers, fencings, seen) = tokio::join!(
                    ask_all(&self.store, &snapshot, &options),
                    self.manager.fencings(),
                    self.manager.observe()
                );
                silences = if seen.is_ok() { 0 } else { silences + 1 };
                if silences >= 2 && Instant::now() >= stays_until {
                    return;
                }
                told.send_replace(ClusterAnswers { answers, fencings, seen: seen.ok() });
                wake.notify_one();
            }
            sleep(ASK).await;
        }
    }

    /// Adds an event to the journal for everything that is new.
    async fn observe(
        &self,
        writer: &JournalWriter<'_>,
        answers: watch::Receiver<ClusterAnswers>,
        wake: &Notify,
    ) -> Infallible {
        let section = &self.config.failover;
        let mut steady = Steady::new(Patience {
            held: section.held_notice.get(),
            // It no longer has the lock while it waits for the old primary.
            unfinished: section.verify_timeout.get() + LEASE,
        });
        loop {
            // If etcd does not answer, the publisher logs that. Nothing is lost: the next look finds the same.
            let _ = self.look(writer, &answers, &mut steady).await;
            let wait = if steady.is_waiting() { SOON } else { POLL_INTERVAL };
            tokio::select! {
                () = wake.notified() => sleep(SETTLE).await,
                () = sleep(wait) => {}
            }
        }
    }

    async fn look(
        &self,
        writer: &JournalWriter<'_>,
        answers: &watch::Receiver<ClusterAnswers>,
        steady: &mut Steady,
    ) -> Result<(), LockError> {
        let snapshot = read(&self.store).await.map_err(LockError::Store)?;
        let ClusterAnswers { answers, mut fencings, seen } = answers.borrow().clone();
        let status = assemble(&snapshot, answers, &self.config);
        let mut journal = writer.journal.lock().await;
        let mut problems = problems(&status, seen.as_ref());
        problems.extend(journal.forgotten(&snapshot, &status));
        let changes = steady.changes(journal.problems(), problems, Instant::now());
        let is_held = status.failover.as_ref().is_some_and(Attempt::holds_clients);
        if is_held && changes.is_empty() {
            // Clients wait for etcd now. Everything else can wait for them.
            return Ok(());
        }
        if journal.is_new_primary(&status) && !is_moving(&snapshot) {
            // If the old primary was fenced, that event must come first.
            fencings = self.manager.fencings().await;
        }
        let seen = Seen { snapshot: &snapshot, status: &status, fencings: &fencings, changes };
        let mut next = journal.clone();
        let dropped = next.note(seen, &self.config.events, clock::unix_ms());
        writer.write(&mut journal, next).await?;
        self.metrics.look(&journal);
        if dropped > 0 {
            error!(self.log, "too many events wait for their commands; dropped the oldest";
                "event" => "events.drop", "count" => dropped);
        }
        Ok(())
    }

    /// Runs the commands. Each section gets one event after the other, and no section waits for another one.
    async fn deliver(&self, writer: &JournalWriter<'_>) -> Infallible {
        let sections = &self.config.events;
        let mut idle: BTreeSet<usize> = (0..sections.len()).collect();
        let mut running = JoinSet::new();
        loop {
            {
                let journal = writer.journal.lock().await;
                self.metrics.look(&journal);
                idle.retain(|&place| {
                    let Some(event) = journal.next_for(&sections[place]) else { return true };
                    let (command, event) = (sections[place].clone(), event.clone());
                    let log = self.log.clone();
                    running
                        .spawn(async move { (place, event.id, insist(command, event, log).await) });
                    false
                });
            }
            let ended = tokio::select! {
                () = writer.changed.notified() => continue,
                Some(ended) = running.join_next() => ended,
            };
            let (place, id, result) =
                ended.unwrap_or_else(|error| resume_unwind(error.into_panic()));
            self.metrics.commands.with_label_values(&[result]).inc();
            self.record(writer, id, &sections[place]).await;
            idle.insert(place);
        }
    }

    /// Stores that `section` has delivered an event. Until then it would be delivered again.
    async fn record(&self, writer: &JournalWriter<'_>, id: u64, section: &EventCommand) {
        loop {
            let mut journal = writer.journal.lock().await;
            let mut next = journal.clone();
            next.delivered(id, section, &self.config.events);
            if writer.write(&mut journal, next).await.is_ok() {
                return;
            }
            drop(journal);
            sleep(RETRY).await;
        }
    }
}

/// Whether a planned failover holds its lock.
fn is_moving(snapshot: &Snapshot) -> bool {
    snapshot.parsed::<Attempt>(LOCK).is_some_and(|attempt| attempt.concerns_clients())
}

/// Runs `command` until it succeeds, but not forever. Returns the result for the metric.
async fn insist(command: EventCommand, event: Event, log: Logger) -> &'static str {
    info!(log, "running the command for an event"; "event" => "events.deliver",
        "name" => %event.event, "id" => event.id, "text" => &event.text);
    let mut wait = FIRST_WAIT;
    for left in (0..TRIES).rev() {
        let Err(error) = run(&command, &event).await else { return "done" };
        let (name, error) = (event.event, chain(&error).to_string());
        if left == 0 {
            error!(log, "giving up the command for an event"; "event" => "events.command.stop",
                "name" => %name, "id" => event.id, "error" => error);
        } else {
            warn!(log, "the command for an event failed, trying again";
                "event" => "events.command.fail", "name" => %name, "id" => event.id, "error" => error);
            sleep(wait).await;
            wait *= 2;
        }
    }
    "failed"
}
