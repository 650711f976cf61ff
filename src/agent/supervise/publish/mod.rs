//! The main loop of supervise: polls the cluster manager, Postgres and etcd, and publishes the primary.
//!
//! Only the supervise on the promoted node publishes, and only with quorum. Pokes wake it early, but the
//! decision always comes from a poll. The published primary never goes back to an older one.

mod absent;
pub mod change_log;
pub mod late;
pub mod leftover;
pub mod observation;
mod promotion;
mod write;

use std::{net::IpAddr, sync::Arc, time::Duration};

use futures_util::future::OptionFuture;
use slog::{Logger, warn};
use tokio::{
    net::UnixDatagram,
    sync::watch,
    time::{Instant, sleep},
};

pub use crate::agent::supervise::publish::{
    observation::{Latest, Outcome, Stored},
    promotion::Promotion,
};
use crate::{
    agent::supervise::publish::{
        absent::Absent, change_log::ChangeLog, leftover::Leftover, write::Keys,
    },
    manager::Promotions,
    model::Attempt,
};
use pgcm_postgres::{
    facts::LocalFacts,
    observer::{LocalPostgres, Postgres, PostgresError},
};
use pgcm_system::{
    error::chain,
    poke::{self, Urgency},
};
use tokio_util::sync::CancellationToken;

use crate::{
    agent::{
        gate::SharedGate,
        supervise::{
            decision::{Decision, add_addresses, add_cascades, decide},
            readers::Readers,
        },
    },
    manager::ClusterManager,
    model::{Observation, Primary, change},
    store::Store,
};

/// Wait after a poll that failed, or while a standby is [`Absent`], unless the normal interval is shorter.
const RETRY: Duration = Duration::from_millis(500);
/// How long polls come early for an unconfirmed synchronous standby. Patroni needs 2 s, the resource agent a monitor.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(5);
/// How long a new primary may take to get the settings of its role, before it is published without them.
const SETTINGS_WITHIN: Duration = Duration::from_secs(3);
/// After a longer wait for those settings, the poll is repeated.
const OUTDATED_AFTER: Duration = Duration::from_millis(50);
/// How long Postgres is watched closely after a poke, the cluster manager's hint that a promotion may be under way.
const BURST: Duration = Duration::from_secs(1);
/// Interval between two queries to Postgres during a [`BURST`]. The cluster manager costs a hundred times as much, so
/// it is asked early only if Postgres says that it is a primary that is not published yet.
const BURST_INTERVAL: Duration = Duration::from_millis(20);
/// How long a poll waits for a server that is being promoted to leave recovery.
const LEAVING: Duration = Duration::from_millis(500);
/// Interval between two queries whether a server that is being promoted has left recovery.
const LEAVING_POLL_INTERVAL: Duration = Duration::from_millis(3);
/// Interval between two queries to Postgres while clients wait for a promotion that nobody announces.
const AWAITED_INTERVAL: Duration = Duration::from_millis(5);
/// Interval between two reads of etcd in that time, until the lock shows the move.
const KEYS_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time between two polls that urgent pokes from the cluster manager trigger.
const HURRY_INTERVAL: Duration = Duration::from_millis(200);
/// Interval for asking a primary that is already published. It may have been demoted and promoted again.
const PUBLISHED_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone)]
pub struct PublishOptions {
    /// The cluster manager's name of this node.
    pub node: String,
    /// Where clients reach this node.
    pub address: watch::Receiver<IpAddr>,
    /// The port at which this supervise serves HTTP.
    pub web_port: Option<u16>,
    /// Poll interval if nothing wakes the loop.
    pub poll_interval: Duration,
    /// The greatest age of data that clients may read from a standby. See [`Readers::new`].
    pub max_reader_lag: Duration,
    pub promotions: Promotions,
}

/// The loop that polls the cluster manager and Postgres, and publishes this node in etcd while it is the primary.
pub struct Publisher<P = Postgres> {
    options: PublishOptions,
    manager: Arc<dyn ClusterManager>,
    postgres: Arc<P>,
    store: Arc<Store>,
    gate: SharedGate,
    latest: watch::Sender<Arc<Latest>>,
    primary: watch::Sender<Option<u32>>,
    log: Logger,
    change_log: ChangeLog,
    written_at: Option<Instant>,
    leftover: Leftover,
    readers: Readers,
    /// Whether this node's Postgres is being promoted, and was seen in recovery since that began.
    was_in_recovery: bool,
    /// See [`Self::was_standby`].
    was_standby: watch::Sender<bool>,
    /// The primary that was published when this node was last seen as a standby.
    predecessor: Option<Primary>,
    /// When Postgres was last asked between polls.
    asked_at: Option<Instant>,
    /// The published primary that was last seen to work, and when. An outage is measured from then.
    in_place: Option<(Primary, Instant)>,
    absent: Absent,
    /// Has one receiver for each caller that waits for a [`Promotion`].
    callers: watch::Sender<()>,
    /// What etcd had when such a caller came. The old primary writes nothing after that.
    early_keys: Option<Keys>,
}

impl<P: LocalPostgres> Publisher<P> {
    /// Returns the loop, and a receiver for its last observation.
    pub fn new(
        options: PublishOptions,
        manager: Arc<dyn ClusterManager>,
        postgres: Arc<P>,
        store: Arc<Store>,
        gate: SharedGate,
        log: Logger,
    ) -> (Self, watch::Receiver<Arc<Latest>>) {
        let (latest, receiver) = watch::channel(Arc::new(Latest::not_yet()));
        let publisher = Self {
            readers: Readers::new(options.max_reader_lag, options.poll_interval),
            options,
            manager,
            postgres,
            store,
            gate,
            latest,
            primary: watch::Sender::new(None),
            log,
            change_log: ChangeLog::default(),
            written_at: None,
            leftover: Leftover::default(),
            was_in_recovery: false,
            was_standby: watch::Sender::new(false),
            predecessor: None,
            asked_at: None,
            in_place: None,
            absent: Absent::default(),
            callers: watch::Sender::new(()),
            early_keys: None,
        };
        (publisher, receiver)
    }

    /// A channel that has the timeline of this node after each poll, if it is the primary.
    pub fn primary(&self) -> watch::Receiver<Option<u32>> {
        self.primary.subscribe()
    }

    /// A channel that is true from a poll that finds a standby here, until the wait for the settings of a primary is over.
    pub fn was_standby(&self) -> watch::Receiver<bool> {
        self.was_standby.subscribe()
    }

    /// A handle with which callers wait until this node is published as a new primary.
    pub fn promotion(&self) -> Promotion {
        Promotion { latest: self.latest.subscribe(), callers: self.callers.clone() }
    }

    /// Whether clients wait for a promotion of this node that the cluster manager does not announce.
    fn is_awaited(&self) -> bool {
        matches!(self.options.promotions, Promotions::Watched(_)) && !self.callers.is_closed()
    }

    /// Polls and publishes until `stop`.
    pub async fn run(mut self, stop: CancellationToken) {
        let socket = self.listen();
        let mut burst_ends = Instant::now();
        let mut look_due = Instant::now();
        let mut hurried_at: Option<Instant> = None;
        let (mut early_from, mut keys_due) = (Instant::now(), Instant::now());
        while !stop.is_cancelled() {
            let is_due = is_due(look_due, burst_ends)
                || (self.absent.is_anyone_expected() && Instant::now() >= look_due);
            if !self.is_awaited() {
                self.early_keys = None;
            } else if self.early_keys.is_none() && Instant::now() >= keys_due {
                // With the lock of an earlier step, the move would count as one that nobody has planned.
                let is_moving =
                    |it: &Keys| it.stored.holder.as_ref().is_some_and(Attempt::moves_the_primary);
                self.early_keys = self.read().await.ok().filter(is_moving);
                keys_due = Instant::now() + KEYS_INTERVAL;
            }
            let is_promoted =
                !is_due && Instant::now() >= early_from && self.is_unpublished_primary().await;
            if is_due || is_promoted {
                let early_keys = self.early_keys.take_if(|_| is_promoted);
                let may_be_old = early_keys.is_some();
                self.round(early_keys).await;
                if may_be_old && !self.is_published() {
                    self.round(None).await;
                }
                look_due = Instant::now() + self.pause();
                // A server that may not be published must not cause one poll after the other.
                if !is_due && Instant::now() >= burst_ends && !self.is_published() {
                    early_from = Instant::now() + RETRY;
                }
            }
            let now = Instant::now();
            // During a burst the next poll may be overdue. Waiting only for the time that is left would then
            // be a busy loop.
            let wait = if now < burst_ends {
                BURST_INTERVAL
            } else {
                look_due.saturating_duration_since(now)
            };
            let wait = match self.options.promotions {
                Promotions::Announced(_) => wait,
                Promotions::Watched(_) if self.is_awaited() => wait.min(AWAITED_INTERVAL),
                Promotions::Watched(interval) => wait.min(interval),
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                // If the socket fails, the regular poll continues. That must not become a busy loop.
                Some(Ok(urgency)) = OptionFuture::from(socket.as_ref().map(poke::poked)) => {
                    burst_ends = Instant::now() + BURST;
                    look_due = look_due.min(burst_ends);
                    // Any user of this machine can send pokes, so their rate is limited.
                    let may_hurry = hurried_at.is_none_or(|at| at.elapsed() >= HURRY_INTERVAL);
                    if urgency == Urgency::Now && may_hurry {
                        self.round(None).await;
                        hurried_at = Some(Instant::now());
                        // By then standbys have connected to a new primary.
                        look_due = Instant::now() + BURST.min(self.pause());
                    }
                }
                () = sleep(wait) => {}
            }
        }
    }

    /// Whether the last poll has written or confirmed this node as the primary in etcd.
    fn is_published(&self) -> bool {
        matches!(self.latest.borrow().outcome, Outcome::Written | Outcome::Unchanged)
    }

    /// Time until the next poll if nothing wakes the loop.
    fn pause(&self) -> Duration {
        let failed = matches!(self.latest.borrow().outcome, Outcome::Failed(_));
        let interval = self.options.poll_interval;
        let is_soon = failed || self.absent.is_anyone_expected() || self.awaits_confirmation();
        if is_soon { RETRY.min(interval) } else { interval }
    }

    /// Whether this node has just published a synchronous standby that the cluster manager has yet to confirm.
    fn awaits_confirmation(&self) -> bool {
        self.latest.borrow().view().is_some_and(|view| !view.unconfirmed.is_empty())
            && self.written_at.is_some_and(|at| at.elapsed() < CONFIRMED_WITHIN)
    }

    /// Whether Postgres on this node accepts writes on a timeline that was not published at the last poll.
    ///
    /// A published primary is asked less often, because its data is still correct and it needs the processors
    /// for its work. Pokes never increase the rate beyond that of a burst, because any user of this machine
    /// can send them.
    async fn is_unpublished_primary(&mut self) -> bool {
        let primary = self.latest.borrow().view().map(|view| view.primary.clone());
        let published = primary.filter(|it| it.name == self.options.node).map(|it| it.timeline);
        let interval = if published.is_some() { PUBLISHED_INTERVAL } else { BURST_INTERVAL };
        if !self.is_awaited() && self.asked_at.is_some_and(|at| at.elapsed() < interval) {
            return false;
        }
        self.asked_at = Some(Instant::now());
        // A standby is asked many times a second, and all facts would cost it a twentieth of a processor.
        if published.is_none() && self.postgres.in_recovery().await.unwrap_or(true) {
            return false;
        }
        let Ok(facts) = self.postgres.facts().await else { return false };
        !facts.in_recovery && published != Some(facts.timeline)
    }

    /// Opens the socket at which the cluster manager announces a promotion, if it does that.
    fn listen(&self) -> Option<UnixDatagram> {
        let Promotions::Announced(path) = &self.options.promotions else { return None };
        poke::listen(path)
            .inspect_err(|error| {
                warn!(self.log, "cannot listen for notices of changes from the cluster manager; changes are seen only \
                    at the next poll";
                    "event" => "publish.poke.fail", "socket" => %path.display(),
                    "error" => %error);
            })
            .ok()
    }

    /// Polls the cluster manager, Postgres and etcd once, and publishes this node if it is the primary.
    ///
    /// `keys` that were read earlier save a question to etcd. If the published primary has changed since, the write fails.
    async fn round(&mut self, keys: Option<Keys>) {
        let begun = Instant::now();
        // Clients may be waiting for a new primary. It has no readers yet.
        let is_new = matches!(self.latest.borrow().outcome, Outcome::Held(_));
        let seen = self.manager.observe_cascades(!is_new);
        let keys = async { if let Some(keys) = keys { Ok(keys) } else { self.read().await } };
        let (seen, keys, early) = tokio::join!(seen, keys, self.postgres.facts());
        let (seen, cascades) = match seen {
            Ok((seen, cascades)) => (Ok(seen), cascades),
            Err(error) => (Err(chain(&*error).to_string()), Vec::new()),
        };
        let local = self.local(seen.as_ref().ok(), early).await;
        let mut stored = keys.as_ref().map(|keys| keys.stored.clone()).unwrap_or_default();
        let decision = seen.as_ref().map(|seen| (seen, self.decide(seen, &local)));
        let primary_here = matches!(decision, Ok((_, Decision::Publish(_))));
        self.was_standby.send_modify(|was| *was |= local.as_ref().is_ok_and(|it| it.in_recovery));
        if primary_here && self.has_awaited_settings().await {
            // Anything may have changed during that wait.
            return Box::pin(self.round(None)).await;
        }
        let outcome = match (decision, &keys) {
            (Err(error), _) => Outcome::Failed(error.clone()),
            (_, Err(error)) => Outcome::Failed(chain(error).to_string()),
            (Ok((_, Decision::NotPublished(hold))), Ok(_)) => Outcome::Held(hold),
            (Ok((seen, Decision::Publish(mut ours))), Ok(keys)) => {
                let written = local.as_ref().map(|it| it.written).unwrap_or_default();
                let published = stored.view.as_ref();
                self.readers
                    .note_start(begun, local.as_ref().ok().and_then(|it| it.started_at.clone()));
                ours.readers = self.readers.choose(begun, written, &ours, &cascades, published);
                if self.store.is_passive() {
                    // They are fenced until they have replayed the opening.
                    self.readers.forget();
                }
                ours.readers.retain(|name| seen.member(name).is_none_or(|it| !it.is_reserved));
                ours.readers.retain(|name| !keys.is_leaving(name));
                ours.web_port = self.options.web_port;
                add_cascades(&mut ours, cascades);
                add_addresses(&mut ours, &keys.registered, published);
                self.publish(*ours, seen, keys, &mut stored).await
            }
        };
        self.absent.count_poll();
        let before = keys.as_ref().ok().and_then(|keys| keys.stored.view.as_ref());
        if let Some(view) = before.filter(|_| local.as_ref().is_ok_and(|it| it.in_recovery)) {
            self.predecessor = Some(view.primary.clone());
        }
        if let (Some(before), Some(after)) = (before, &stored.view) {
            self.absent.compare(before, after);
        }
        if let (Ok(seen), Ok(_)) = (&seen, &keys) {
            self.note_in_place(seen, local.as_ref().ok(), &stored);
            self.sweep(seen, &stored).await;
        }
        let is_cut_off = self.is_cut_off(seen.as_ref().ok(), local.as_ref().ok());
        let Latest { cut_off_since, last_role, .. } = **self.latest.borrow();
        let mut latest = Latest {
            observed: seen,
            local,
            primary_here,
            cut_off_since: cut_off_since.or(Some(Instant::now())).filter(|_| is_cut_off),
            last_role,
            stored: keys.map(|_| stored).map_err(|error| chain(&error).to_string()),
            outcome,
        };
        if let (Ok(_), Ok(facts)) = (&latest.observed, &latest.local) {
            latest.last_role = (latest.role(&self.options.node), facts.timeline);
        }
        self.change_log.tell(&latest, &self.store.full(""), &self.log);
        self.primary.send_replace(latest.local.iter().find(|_| primary_here).map(|it| it.timeline));
        self.latest.send_replace(Arc::new(latest));
    }

    /// Waits, once after each promotion, until the cluster manager has given this node the settings of a primary. Returns
    /// whether that took so long that the answers of this poll are out of date.
    async fn has_awaited_settings(&mut self) -> bool {
        let (is_new, begun) = (*self.was_standby.borrow(), Instant::now());
        if let Some(late) = self.manager.capabilities().late_sync_standby.filter(|_| is_new)
            && !late.await_settings(SETTINGS_WITHIN).await
        {
            warn!(self.log, "waiting no longer, although this new primary may still have the settings of a standby; compare \
                its files with the settings for a primary in the cluster manager"; "event" => "publish.settings.late");
        }
        self.was_standby.send_replace(false);
        is_new && begun.elapsed() > OUTDATED_AFTER
    }

    /// Whether this node is a standby that does not stream, although another node is the primary.
    fn is_cut_off(&self, seen: Option<&Observation>, local: Option<&LocalFacts>) -> bool {
        local.is_some_and(|facts| facts.in_recovery && !facts.streams)
            && seen.is_some_and(|seen| seen.promoted.iter().any(|it| *it != self.options.node))
    }

    /// What this node may publish.
    fn decide(&self, seen: &Observation, local: &Result<LocalFacts, String>) -> Decision {
        let PublishOptions { node, address, .. } = &self.options;
        let local = local.as_ref().map_err(String::as_str);
        decide(seen, node, *address.borrow(), local, self.was_in_recovery)
    }

    /// Asks Postgres after the cluster manager has answered: that answer takes longest, and Postgres may leave
    /// recovery in that time. `early` is Postgres' answer from the beginning of this poll. If the server is being
    /// promoted and was in recovery, this waits up to [`LEAVING`] until it accepts writes.
    async fn local(
        &mut self,
        seen: Option<&Observation>,
        early: Result<LocalFacts, PostgresError>,
    ) -> Result<LocalFacts, String> {
        let promoting = seen.and_then(|seen| seen.promoting.as_ref());
        let takes_over = promoting == Some(&self.options.node);
        let in_recovery = early.is_ok_and(|facts| facts.in_recovery);
        self.was_in_recovery = takes_over && (self.was_in_recovery || in_recovery);
        let until = Instant::now() + LEAVING;
        // The promotion needs the processors.
        while self.was_in_recovery
            && Instant::now() < until
            && self.postgres.in_recovery().await.is_ok_and(|it| it)
        {
            sleep(LEAVING_POLL_INTERVAL).await;
        }
        loop {
            let facts = self.postgres.facts().await;
            let is_early =
                self.was_in_recovery && facts.as_ref().is_ok_and(|facts| !facts.writable);
            if !is_early || Instant::now() >= until {
                return facts.map_err(|error| chain(&error).to_string());
            }
            sleep(LEAVING_POLL_INTERVAL).await;
        }
    }

    /// Notes that the published primary still works, so that a later outage can be measured.
    fn note_in_place(&mut self, seen: &Observation, local: Option<&LocalFacts>, stored: &Stored) {
        let Some(published) = stored.view.as_ref().map(|view| &view.primary) else { return };
        if change::is_as_published(seen, &self.options.node, local, published) {
            self.in_place = Some((published.clone(), Instant::now()));
        }
    }
}

/// Whether the regular poll is due. During a [`BURST`] after a poke it is postponed, but not for long, because others
/// need the processors then.
fn is_due(look_due: Instant, burst_ends: Instant) -> bool {
    let now = Instant::now();
    now >= look_due && (now >= burst_ends || now >= look_due + BURST)
}
