//! Keeps clients from a primary whose cluster manager and supervise are both silent.
//!
//! Its leader lock will expire, and nobody there stops Postgres before another node is promoted. This needs no etcd.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use pgcm_system::error::chain;
use slog::{info, warn};
use tokio::time::sleep;

use crate::{
    agent::proxy::{
        ProxyState,
        backoff::Backoff,
        outage::{
            Cause, Outages,
            evidence::{Evidence, POLL_INTERVAL, QUERY_INTERVAL, SILENT_INTERVAL},
            memory::Memory,
            probe,
        },
        state::Leader,
    },
    pgbouncer::{all, by_name},
};

/// The databases whose clients are kept from a primary whose leader lock may have expired.
struct Fence {
    /// Since when the primary is silent. Clients may have waited from then on.
    begun: Instant,
    databases: BTreeSet<String>,
    has_failed: bool,
    /// This machine reaches no node, so no commit can be acknowledged. Transactions may survive such a gap in the network.
    is_cut_off: bool,
    /// When the primary was last asked whether it has its lock again.
    asked: Option<Instant>,
    /// For asking the other nodes about maintenance mode.
    others: Backoff,
}

/// Why no other node can be promoted.
enum Guarantee {
    /// The primary has its lock, or its supervise will stop it in time.
    Lock,
    Maintenance,
}

impl Fence {
    fn new(begun: Instant, databases: &BTreeSet<String>) -> Self {
        Self {
            begun,
            databases: databases.clone(),
            has_failed: false,
            is_cut_off: false,
            asked: None,
            others: Backoff::default(),
        }
    }
}

impl Outages {
    /// Watches the leader lock of each successive primary, and keeps clients away when it may have expired. Never ends.
    pub(super) async fn watch_locks(&self) {
        let (mut proxy, mut memory) = (self.proxy.clone(), Memory::recall(&self.pauser));
        let mut fence = memory.fenced.get().map(|databases| Fence::new(Instant::now(), databases));
        loop {
            let leader = memory.leader.get().cloned().or_else(|| proxy.borrow().leader.clone());
            let server = leader.as_ref().map(|it| it.server);
            // Until etcd has answered, the state has no address.
            let is_other = |state: &ProxyState| {
                state.proven
                    && state.address.is_some()
                    && state.leader.as_ref().map(|it| it.server) != server
            };
            tokio::select! {
                changed = proxy.wait_for(is_other) => if changed.is_err() { return },
                () = self.watch_lock(leader, &mut fence, &mut memory) => {}
            }
            memory.forget();
            self.lift(&mut fence).await;
        }
    }

    /// Keeps clients from the `known` primary whenever its leader lock may have expired. It never ends.
    async fn watch_lock(
        &self,
        known: Option<Leader>,
        fence: &mut Option<Fence>,
        memory: &mut Memory,
    ) {
        let Some(mut known) = known else { return std::future::pending().await };
        let mut evidence =
            memory.leader.get().map_or_else(Evidence::default, |_| Evidence::recalled());
        loop {
            let published = self.proxy.borrow().leader.clone();
            known = published.filter(|it| it.server == known.server).unwrap_or(known);
            // If the machine answers first, the next answers are not those of the gap.
            if let Some(fence) = fence.as_mut().filter(|it| it.is_cut_off)
                && !probe::is_silent(known.server).await
            {
                // Without new answers, the end of the gap would end the transactions.
                (fence.is_cut_off, fence.asked, fence.others) = (false, None, Backoff::default());
            }
            if fence.is_none() {
                // A cluster manager that exits accepts no connection. If proxies filled its short queue, the request of
                // its successor would be dropped, and the promotion would come a second later.
                if self.pauser.status().borrow().paused && evidence.can_wait(Instant::now()) {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                self.gather(&known, &mut evidence).await;
                memory.leader.set(evidence.has_reached_manager.then_some(&known));
            } else if let Some(standing) = fence
                && let Some(guarantee) = self.guarantee(&known, standing).await
            {
                memory.fenced.set(None);
                self.lift(fence).await;
                match guarantee {
                    // The primary may fall silent again at once.
                    Guarantee::Lock => evidence = Evidence::recalled(),
                    // The primary may still be silent when that mode ends.
                    Guarantee::Maintenance => {
                        let now = Instant::now();
                        evidence.note_maintenance(now, now, Some(true));
                    }
                }
                continue;
            }
            let is_paused = evidence.is_paused.unwrap_or(known.lock.is_paused);
            let silent_since = evidence.waiting_since().filter(|_| !is_paused);
            let is_over = evidence.deadline.is_some_and(|it| it.is_over(Instant::now()));
            if let Some(begun) = silent_since.filter(|_| is_over && fence.is_none()) {
                warn!(self.log, "the cluster manager and supervise are silent on the primary; keeping clients from it";
                    "event" => "proxy.fence.begin", "server" => %known.server);
                *fence = Some(Fence {
                    is_cut_off: evidence.is_cut_off(),
                    ..Fence::new(begun, &BTreeSet::new())
                });
            }
            if let Some(fence) = fence {
                self.keep_out(&known, fence, memory).await;
            }
            let is_urgent =
                fence.is_some() || silent_since.is_some() && !evidence.can_wait(Instant::now());
            sleep(if is_urgent { SILENT_INTERVAL } else { POLL_INTERVAL }).await;
        }
    }

    /// How long until supervise on the `leader` stops its Postgres, if the cluster manager stays silent.
    async fn fences_in(&self, leader: &Leader) -> Option<Duration> {
        self.supervise(leader.server.ip())?.fences_in(leader.server.port()).await
    }

    /// Updates the `evidence` with what the primary's supervise says, and the cluster managers if that is necessary.
    async fn gather(&self, leader: &Leader, evidence: &mut Evidence) {
        let (asked, was_silent) = (Instant::now(), evidence.silent_since().is_some());
        let is_alive = async || Some(self.managers.is_alive(&leader.lock, &leader.name).await);
        let (fences_in, is_alive) = if was_silent {
            let (fences_in, is_alive, is_machine_silent, ()) = tokio::join!(
                self.fences_in(leader),
                is_alive(),
                probe::is_silent(leader.server),
                self.ask_about_maintenance(leader, evidence),
            );
            evidence.is_machine_silent = is_machine_silent;
            (fences_in, is_alive)
        } else if evidence.is_reach_test_due(asked) {
            tokio::join!(self.fences_in(leader), is_alive())
        } else {
            let fences_in = self.fences_in(leader).await;
            let is_alive = match self.supervise(leader.server.ip()) {
                _ if fences_in.is_some() => None,
                // One in a container of its own never fences. But it publishes maintenance mode, which saves a query.
                Some(web)
                    if !leader.lock.is_paused
                        && asked.elapsed() < SILENT_INTERVAL
                        && web.written_timeline().await.is_some() =>
                {
                    evidence.is_paused = None;
                    is_alive().await
                }
                _ => tokio::join!(is_alive(), self.ask_about_maintenance(leader, evidence)).0,
            };
            (fences_in, is_alive)
        };
        evidence.note(asked, fences_in, is_alive, leader.lock.safe_after_answer());
    }

    /// Asks for maintenance mode, if that is due. Only the other nodes know of it if the `leader` is silent.
    async fn ask_about_maintenance(&self, leader: &Leader, evidence: &mut Evidence) {
        let (asked, is_silent) = (Instant::now(), evidence.silent_since().is_some());
        if evidence.is_maintenance_query_due(asked, leader.lock.is_paused) {
            let is_asked = |node: &str| is_silent != (node == leader.name);
            let answer = self.managers.is_paused(&leader.lock, &leader.name, is_asked).await;
            evidence.note_maintenance(asked, Instant::now(), answer);
        }
    }

    /// Why clients may use the fenced `leader` again, if so. An answer is not enough: its lock may be lost by now.
    async fn guarantee(&self, leader: &Leader, fence: &mut Fence) -> Option<Guarantee> {
        let asked = Instant::now();
        if fence.asked.is_some_and(|at| asked < at + POLL_INTERVAL) {
            return None;
        }
        fence.asked = Some(asked);
        let is_paused = async {
            if !fence.others.is_due(asked, QUERY_INTERVAL) {
                return None;
            }
            let is_other = |node: &str| node != leader.name;
            let answer = self.managers.is_paused(&leader.lock, &leader.name, is_other).await;
            fence.others.note(asked, Instant::now());
            answer
        };
        let (has_lock, fences_in, is_paused) = tokio::join!(
            self.managers.has_lock(&leader.lock, &leader.name),
            self.fences_in(leader),
            is_paused,
        );
        if has_lock.unwrap_or(fences_in.is_some_and(|it| !it.is_zero())) {
            return Some(Guarantee::Lock);
        }
        is_paused?.then_some(Guarantee::Maintenance)
    }

    /// Holds the databases at the `leader`, and ends their transactions. After the limit, waiting clients get errors.
    async fn keep_out(&self, leader: &Leader, fence: &mut Fence, memory: &mut Memory) {
        let served = self.served_as(leader.server, Some(&leader.name)).await;
        fence.databases.extend(served.configured);
        memory.fenced.set(Some(&fence.databases));
        let held = self.renew(Cause::Fence, &fence.databases).await;
        // Nobody would resume a database that is not recorded as held.
        let mut names = self.pauser.status().borrow().databases.clone();
        names.retain(|it| fence.databases.contains(it));
        let limit = served.wait_limit.map_or(self.limit, |it| self.limit.min(it * 9 / 10));
        let (is_late, names) = (fence.begun.elapsed() >= limit, &names);
        let consoles = if fence.is_cut_off && !is_late { &[][..] } else { &self.consoles };
        let ended = all::each(consoles, |console| async move {
            let mut to_kill = by_name::disconnect(&console, names, is_late).await?;
            // That also ends the clients that only wait, and a dead server acknowledges nothing.
            if !to_kill.is_empty() && probe::knock(leader.server).await.is_err() {
                to_kill.clear();
            }
            by_name::kill(&console, &to_kill).await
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

    /// Ends the `fence`, if there is one, and resumes its databases.
    async fn lift(&self, fence: &mut Option<Fence>) {
        if let Some(Fence { databases, .. }) = fence {
            // A fence that an earlier process has left may not have been renewed yet.
            self.holds.lock().insert(Cause::Fence, databases.clone());
            self.release(Cause::Fence).await;
            info!(self.log, "there is a new primary, or the old one is safe again"; "event" => "proxy.fence.end");
            *fence = None;
        }
    }
}
