//! Keeps clients from a primary whose cluster manager and supervise are both silent.
//!
//! Its leader lock will expire, and nobody there stops Postgres before another node is promoted. This needs no etcd.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use pgcm_system::error::chain;
use slog::{info, warn};
use tokio::time::sleep;

use crate::{
    agent::proxy::{
        ProxyState,
        outage::{
            LEASE, Outages,
            probe::{self, Tripwire},
        },
        state::Leader,
    },
    model::LockDeadline,
    pgbouncer::{all, by_name},
};

/// Time between two requests while the primary's supervise or its cluster manager answers …
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// … and while neither does.
const SILENT_INTERVAL: Duration = Duration::from_millis(200);
/// While supervise answers, the cluster manager is asked this often, to learn whether this machine can reach it.
const PATH_TEST_INTERVAL: Duration = Duration::from_secs(60);

/// What this machine knows about the lock of one primary.
#[derive(Default)]
struct Evidence {
    deadline: Option<LockDeadline>,
    /// When the cluster manager was last asked, and when it last answered.
    asked: Option<Instant>,
    answered: Option<Instant>,
    /// Behind a firewall, silence would prove nothing.
    has_path: bool,
}

/// Databases whose clients are kept from the primary.
struct Fence {
    begun: Instant,
    databases: BTreeSet<String>,
    has_failed: bool,
}

impl Outages {
    /// Watches each primary that has a lock, for ever.
    pub(super) async fn watch_locks(&self) {
        let server_of = |state: &ProxyState| state.leader.as_ref().map(|it| it.server);
        let mut proxy = self.proxy.clone();
        loop {
            let server = server_of(&proxy.borrow());
            let mut fence = None;
            let is_other = |state: &ProxyState| state.proven && server_of(state) != server;
            let has_ended = tokio::select! {
                changed = proxy.wait_for(is_other) => changed.is_err(),
                () = self.watch_lock(server, &mut fence) => false,
            };
            self.lift(&mut fence).await;
            if has_ended {
                return;
            }
        }
    }

    async fn watch_lock(&self, server: Option<SocketAddr>, fence: &mut Option<Fence>) {
        let leader = || self.proxy.borrow().leader.clone().filter(|it| Some(it.server) == server);
        let Some(mut known) = leader() else { return std::future::pending().await };
        let (mut evidence, mut is_paused, mut was_open) = (Evidence::default(), None, false);
        loop {
            known = leader().unwrap_or(known);
            let is_silent = evidence.has_path && evidence.deadline.is_some_and(|it| it.is_silent());
            let ((), answer, is_open) = tokio::join!(
                self.gather(&known, &mut evidence),
                async {
                    if is_silent {
                        self.managers.is_paused(&known.lock, &known.name).await
                    } else {
                        None
                    }
                },
                async { is_silent && Tripwire::to(known.server).await.is_ok() },
            );
            is_paused = answer.or(is_paused).filter(|_| is_silent);
            let is_over = evidence.has_path
                && evidence.deadline.is_some_and(|it| it.is_over(Instant::now()))
                && !is_paused.unwrap_or(known.lock.is_paused);
            self.is_lock_over.store(is_over, Ordering::Relaxed);
            // If the whole machine is silent, the network may return, and the cluster manager with it.
            if is_over && (was_open || fence.is_some()) {
                self.keep_out(&known, fence).await;
            } else {
                self.lift(fence).await;
            }
            was_open = is_open;
            sleep(if is_silent { SILENT_INTERVAL } else { POLL_INTERVAL }).await;
        }
    }

    /// Asks the primary's supervise, and its cluster manager if that is necessary.
    async fn gather(&self, leader: &Leader, evidence: &mut Evidence) {
        let asked = Instant::now();
        let was_silent = evidence.deadline.is_some_and(|it| it.is_silent());
        let is_due = evidence.asked.is_none_or(|at| at.elapsed() >= PATH_TEST_INTERVAL);
        let of_supervise = async {
            let (client, port) = self.supervise.as_ref()?;
            probe::fences_in(
                client,
                SocketAddr::new(leader.server.ip(), *port),
                leader.server.port(),
            )
            .await
        };
        let of_manager = || self.managers.is_alive(&leader.lock, &leader.name);
        let (fences_in, is_alive) = if was_silent || is_due {
            let (fences_in, is_alive) = tokio::join!(of_supervise, of_manager());
            (fences_in, Some(is_alive))
        } else {
            let fences_in = of_supervise.await;
            (fences_in, if fences_in.is_none() { Some(of_manager().await) } else { None })
        };
        evidence.note(asked, fences_in, is_alive, leader.lock.safe_after_answer());
    }

    /// Holds the databases at the `leader`, and ends their transactions. After the limit, waiting clients get errors.
    async fn keep_out(&self, leader: &Leader, fence: &mut Option<Fence>) {
        let fence = fence.get_or_insert_with(|| {
            warn!(self.log, "the cluster manager and supervise are silent on the primary; keeping clients from it";
                "event" => "proxy.fence.begin", "server" => %leader.server);
            Fence { begun: Instant::now(), databases: BTreeSet::new(), has_failed: false }
        });
        let served = self.served(leader.server).await;
        fence.databases.extend(served.configured);
        let names: Vec<String> = fence.databases.iter().cloned().collect();
        let limit = served.patience.map_or(self.limit, |it| self.limit.min(it * 9 / 10));
        let (is_late, those) = (fence.begun.elapsed() >= limit, &names);
        let held = self.pauser.hold_in_outage(names.clone(), LEASE).await;
        let ended = all::each(&self.consoles, |console| async move {
            by_name::disconnect(&console, those, is_late).await
        });
        let ended = ended.await.into_iter().find_map(Result::err);
        let error = held.err().map(|it| chain(&it).to_string());
        if let Some(error) = error.or(ended.map(|it| chain(&it.error).to_string()))
            && !std::mem::replace(&mut fence.has_failed, true)
        {
            warn!(self.log, "cannot keep clients from the primary, trying again";
                "event" => "proxy.fence.fail", "error" => error);
        }
    }

    async fn lift(&self, fence: &mut Option<Fence>) {
        let Some(Fence { databases, .. }) = fence else { return };
        // Transactions that PgBouncer could not end are on the old primary, and get no other server.
        self.pauser.end_outage(databases).await;
        info!(self.log, "a cluster manager vouches for the primary; clients continue";
            "event" => "proxy.fence.end");
        *fence = None;
    }
}

impl Evidence {
    /// Notes the answers to requests that were sent at `asked`. `is_alive` is `None` if the cluster manager was not asked.
    fn note(
        &mut self,
        asked: Instant,
        fences_in: Option<Duration>,
        is_alive: Option<bool>,
        safe_after_answer: Duration,
    ) {
        if is_alive.is_some() {
            self.asked = Some(asked);
        }
        if is_alive == Some(true) {
            (self.answered, self.has_path) = (Some(asked), true);
        } else if fences_in.is_some_and(|it| !it.is_zero())
            && self.answered.is_some_and(|at| asked > at + 2 * PATH_TEST_INTERVAL)
        {
            // The cluster manager still works, so a firewall is in the way now.
            self.has_path = false;
        }
        let of_answer = (is_alive == Some(true)).then_some(safe_after_answer);
        match (fences_in.or(of_answer), &mut self.deadline) {
            (Some(safe), deadline) => *deadline = Some(LockDeadline::new(asked + safe)),
            (None, Some(deadline)) => deadline.note_answer(asked, false),
            (None, None) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether clients are kept out at the end of these `polls`: their second, supervise's answer, and the manager's.
    fn is_fenced(polls: &[(u64, Option<u64>, Option<bool>)]) -> bool {
        let (begun, mut evidence) = (Instant::now(), Evidence::default());
        let mut now = begun;
        for (second, fences_in, is_alive) in polls {
            now = begun + Duration::from_secs(*second);
            let fences_in = fences_in.map(Duration::from_secs);
            evidence.note(now, fences_in, *is_alive, Duration::from_secs(7));
        }
        evidence.has_path && evidence.deadline.is_some_and(|it| it.is_over(now))
    }

    #[test]
    fn clients_are_kept_out_only_if_nobody_on_the_primary_would_stop_it() {
        let (both, neither) = ((0, Some(17), Some(true)), |at| (at, None, Some(false)));
        assert!(!is_fenced(&[both, neither(1), neither(16)]));
        assert!(is_fenced(&[both, neither(1), neither(17)]));
        assert!(!is_fenced(&[both, (1, None, Some(true)), (99, None, Some(true))]));
        assert!(is_fenced(&[both, (99, None, Some(true)), neither(100), neither(106)]));
        // supervise ends while it waits for the deadline.
        assert!(is_fenced(&[both, (14, Some(3), None), neither(15), neither(17)]));
        assert!(!is_fenced(&[both, (30, Some(0), Some(false)), (60, Some(0), Some(false))]));
    }

    #[test]
    fn a_manager_behind_a_firewall_is_not_silent() {
        let (hidden, neither) = (|at| (at, Some(17), Some(false)), |at| (at, None, Some(false)));
        assert!(!is_fenced(&[hidden(0), neither(1), neither(99)]));
        let open = (0, Some(17), Some(true));
        assert!(!is_fenced(&[open, hidden(60), hidden(121), neither(122), neither(999)]));
        assert!(is_fenced(&[open, hidden(60), neither(61), neither(999)]));
    }
}
