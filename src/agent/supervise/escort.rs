//! Takes the clients away from this node when somebody has asked its cluster manager to stop Postgres.
//!
//! On the primary, this is a planned failover in which the cluster manager's own stop takes the place of the request.

use std::{fmt, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pgcm_system::error::chain;
use slog::{Logger, info, warn};
use tokio::{
    sync::{OwnedMutexGuard, watch},
    time::{Instant, timeout, timeout_at},
};

use crate::{
    agent::{
        mover::{Mover, restart::Before},
        supervise::publish::Latest,
    },
    etcd::Etcd,
    manager::{Task, notice::Escort},
    model::{Attempt, Observation, Primary},
    operation::{
        failover::{self, Announced, FailoverOptions, Way},
        hand_over,
        leaving::{ANSWER, Leaving},
        progress::{Logged, Said},
    },
    rpc::PeerOptions,
    shutdown::Stop,
    tls::Certificates,
};

/// Limits for the end of an earlier move, the answers of agents, the checkpoint, the search for a moment, and the last
/// try to pause. Together they are less than [`LONGEST`](pgcm_system::stop_notice::LONGEST), so the cluster manager still
/// waits when clients are held.
const LAST_ONE_ENDS: Duration = Duration::from_millis(3500);
const ANSWERS: Duration = Duration::from_secs(2);
const CHECKPOINT: Duration = Duration::from_secs(2);
const DRAIN: Duration = Duration::from_secs(5);
const LAST_TRY: Duration = Duration::from_secs(2);
/// Standbys that are late may take this much of [`DRAIN`]: commits matter more than a calm moment.
const FOR_STANDBYS: Duration = Duration::from_secs(4);
/// The longest wait for the readers of a standby.
const READERS_LEAVE: Duration = Duration::from_secs(10);
/// They stay away until it has started again, at most for this much longer.
const STOPS_WITHIN: Duration = Duration::from_secs(30);

pub struct Escorts {
    pub node: String,
    /// Those of a usual failover.
    pub options: FailoverOptions,
    pub etcd: Arc<Etcd>,
    pub certificates: Arc<Certificates>,
    pub mover: Arc<Mover>,
    pub latest: watch::Receiver<Arc<Latest>>,
    /// Held until the primary that it has let stop is back or replaced. The notices until then belong to that stop.
    pub turn: Arc<tokio::sync::Mutex<()>>,
    pub stop: Stop,
    pub log: Logger,
}

#[tonic::async_trait]
impl Escort for Escorts {
    fn is_ready(&self) -> bool {
        let latest = self.latest.borrow();
        // The cluster manager may show the stop already, so the published view says which role this node has for clients.
        let view = latest.stored.as_ref().ok().and_then(|it| it.view.as_ref());
        latest.observed.as_ref().is_ok_and(Observation::has_quorum)
            && view
                .is_some_and(|it| it.primary.name == self.node || it.readers.contains(&self.node))
            && !self.etcd.is_passive()
            && !self.mover.is_at_work()
            && self.turn.try_lock().is_ok()
    }

    async fn take(&self, stop: Task) {
        let (before, mut holder) = tokio::join!(self.mover.before(), hand_over::holder(&self.etcd));
        let begun = Instant::now();
        if before.as_ref().is_ok_and(Before::is_primary) {
            let is_moving = holder.as_ref().is_some_and(Attempt::moves_the_primary);
            if is_moving {
                // That failover has made this node the primary, and is about to send clients here.
                let _ = timeout(LAST_ONE_ENDS, hand_over::until_no_failover(&self.etcd)).await;
            }
            self.await_standbys(begun + LAST_ONE_ENDS + FOR_STANDBYS).await;
            if is_moving {
                holder = hand_over::holder(&self.etcd).await;
            }
        }
        let drain = DRAIN.saturating_sub(begun.elapsed().saturating_sub(LAST_ONE_ENDS));
        let (Ok(before), false) = (before, holder.as_ref().is_some_and(Attempt::concerns_clients))
        else {
            info!(self.log, "this stop is left to a failover that runs, or Postgres does not answer"; "event" => "escort.skip");
            return;
        };
        info!(self.log, "the cluster manager is about to stop Postgres; its clients leave first";
            "event" => "escort.begin", "is_primary" => before.is_primary());
        if before.is_primary() {
            let turn = Arc::clone(&self.turn).lock_owned().await;
            let stop = Mutex::new(Some((stop, turn)));
            let announced = Stopping { mover: Arc::clone(&self.mover), before, stop };
            self.hold(announced, holder.map(|it| it.id), drain).await;
        } else {
            self.stop.clone().or(self.send_readers_away(before, stop)).await;
        }
    }
}

impl Escorts {
    /// The cluster manager may promote a standby that has not found this primary yet, and lose all commits here.
    async fn await_standbys(&self, deadline: Instant) {
        let standbys = self.followers();
        if timeout_at(deadline, self.mover.until_followed_by(&standbys)).await.is_err() {
            warn!(self.log, "not all standbys are connected to this primary, and its stop cannot wait longer";
                "event" => "escort.standbys.fail", "standbys" => standbys.join(", "));
        }
    }

    /// The standbys that run, and that the cluster manager could promote.
    fn followers(&self) -> Vec<String> {
        let latest = self.latest.borrow();
        let members = latest.observed.iter().flat_map(|seen| &seen.members);
        let fit = members.filter(|it| it.runs_postgres && !it.is_detached && it.unfit.is_none());
        fit.map(|it| it.name.clone()).filter(|name| *name != self.node).collect()
    }

    async fn hold(&self, stopping: Stopping, lender: Option<String>, drain: Duration) {
        let (usual, stopping) = (self.options.clone(), Arc::new(stopping));
        let pause_timeout = usual.pause_timeout.min(LAST_TRY);
        let options = FailoverOptions {
            holder: format!("{} (begun by the cluster manager)", self.node),
            way: Way::Escort(Arc::<Stopping>::clone(&stopping)),
            lender,
            health_check_timeout: usual.health_check_timeout.min(ANSWERS),
            lock_timeout: Duration::ZERO,
            prepare_timeout: CHECKPOINT,
            drain_timeout: usual.drain_timeout.min(drain),
            pause_timeout,
            terminate_after: Some(pause_timeout / 2),
            ..hand_over::options(usual, &self.node, drain)
        };
        let (etcd, certificates) = (Arc::clone(&self.etcd), Arc::clone(&self.certificates));
        let progress = Arc::new(Logged(self.log.clone(), Said::default()));
        Box::pin(failover::run(
            options,
            etcd,
            certificates,
            progress,
            self.stop.clone(),
            self.log.clone(),
        ))
        .await;
        drop(stopping.stop.lock().take());
    }

    async fn send_readers_away(&self, before: Before, stop: Task) {
        let lifetime = READERS_LEAVE + STOPS_WITHIN;
        let Ok(leaving) = Leaving::begin(&self.etcd, &self.node, lifetime).await else { return };
        let peers =
            PeerOptions { connect_limit: ANSWER, certificates: Arc::clone(&self.certificates) };
        if !leaving.is_unused(&self.options.endpoints, &peers, READERS_LEAVE).await {
            warn!(self.log, "clients still read from this standby, and get errors"; "event" => "escort.readers.fail");
        }
        stop.await;
        let _ = self.mover.outlast(before, STOPS_WITHIN).await;
        leaving.end().await;
    }
}

/// The primary, while its cluster manager waits to stop it.
struct Stopping {
    mover: Arc<Mover>,
    before: Before,
    stop: Mutex<Option<(Task, OwnedMutexGuard<()>)>>,
}

impl fmt::Debug for Stopping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.before.fmt(f)
    }
}

#[tonic::async_trait]
impl Announced for Stopping {
    async fn outlast(&self, limit: Duration) -> Result<Primary, String> {
        let (stop, _turn) = self.stop.lock().take().unzip();
        if let Some(stop) = stop {
            stop.await;
        }
        self.mover.outlast(self.before, limit).await.map_err(|error| chain(&error).to_string())
    }
}
