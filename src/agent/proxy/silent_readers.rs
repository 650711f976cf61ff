//! Takes a standby out of `readers` while its machine does not answer this one.
//!
//! A pool makes one login at a time, so a login to a dead standby also keeps it from the healthy ones. The primary notices the
//! loss only after many seconds, and never if the standby is cut off from this machine alone.

use std::{
    collections::{BTreeSet, HashMap},
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use slog::{Logger, info, warn};
use tokio::sync::{Notify, watch};

use crate::{
    agent::proxy::{context::Context, outage::probe, reload::Process},
    pgbouncer::shown::Request,
};

/// The least time between two looks at PgBouncer's connections. It shows their times in whole seconds.
const INTERVAL: Duration = Duration::from_secs(1);

/// What the render loop has seen.
#[derive(Debug, Clone, Default)]
struct Look {
    primary: Option<IpAddr>,
    /// The standbys that the primary has published for readers.
    readers: BTreeSet<IpAddr>,
    /// The open requests to those.
    requests: Vec<Request>,
}

/// The render loop's side of the watch. The probes run in a task, so they never delay a new primary.
#[derive(Default)]
pub(super) struct SilentReaders {
    /// The next look, without its requests.
    next: Look,
    looked_at: Option<Instant>,
    looks: watch::Sender<Look>,
    silent: watch::Sender<BTreeSet<SocketAddr>>,
    /// The silent ones that the last context has left out.
    applied: BTreeSet<SocketAddr>,
}

impl SilentReaders {
    /// Watches the readers of `context` from now on, and returns it without the silent ones.
    pub(super) fn apply(&mut self, context: Context) -> Context {
        self.next.primary = context.primary().map(|(_, address)| address);
        self.next.readers = context.readers().collect();
        self.applied.clone_from(&self.silent.borrow());
        context.without_readers(|address| self.applied.iter().any(|it| it.ip() == address))
    }

    /// Whether a standby has fallen silent or come back since [`Self::apply`].
    pub(super) fn have_changed(&self) -> bool {
        *self.silent.borrow() != self.applied
    }

    /// Asks the `processes` what they wait for, if that is due.
    pub(super) async fn look(&mut self, processes: &[Process]) {
        if self.looked_at.is_some_and(|at| at.elapsed() < INTERVAL) {
            return;
        }
        let mut look = self.next.clone();
        if !look.readers.is_empty() {
            let all = join_all(processes.iter().map(Process::requests)).await;
            look.requests.extend(all.into_iter().flatten().flatten());
            look.requests.retain(|it| look.readers.contains(&it.server.ip()));
        }
        self.looks.send_replace(look);
        self.looked_at = Some(Instant::now());
    }

    /// The task that probes after each look. It notifies `wake` when the files must change.
    pub(super) fn task(
        &self,
        wake: Arc<Notify>,
        log: Logger,
    ) -> impl Future<Output = Infallible> + use<> {
        let (mut looks, silent) = (self.looks.subscribe(), self.silent.clone());
        async move {
            let mut ages = Ages::default();
            while looks.changed().await.is_ok() {
                let (look, before) = (looks.borrow_and_update().clone(), silent.borrow().clone());
                let now = look.silent_among(&ages.suspects(&look.requests), &before).await;
                for server in now.difference(&before) {
                    warn!(log, "a standby does not answer this machine; readers use the other nodes";
                        "event" => "proxy.reader.lose", "server" => %server);
                }
                for server in before.difference(&now) {
                    info!(log, "a silent standby answers again, or the primary has taken it out of the readers too";
                        "event" => "proxy.reader.regain", "server" => %server);
                }
                if now != before {
                    silent.send_replace(now);
                    wake.notify_one();
                }
            }
            std::future::pending().await
        }
    }
}

impl Look {
    /// Probes the `suspects` and the servers that were silent `before`. Returns those that readers must not use.
    async fn silent_among(
        &self,
        suspects: &BTreeSet<SocketAddr>,
        before: &BTreeSet<SocketAddr>,
    ) -> BTreeSet<SocketAddr> {
        let servers = suspects.union(before).filter(|it| self.readers.contains(&it.ip()));
        let probes = servers.map(async |&server| {
            if before.contains(&server) {
                return (!probe::is_there(server).await).then_some(server);
            }
            let primary = SocketAddr::new(self.primary?, server.port());
            // If the primary is silent too, this machine's own network may have a gap. That can end at any moment, so
            // the standby is asked once more.
            let is_lost = probe::is_silent(server).await
                && !probe::is_silent(primary).await
                && probe::is_silent(server).await;
            is_lost.then_some(server)
        });
        join_all(probes).await.into_iter().flatten().collect()
    }
}

/// For each open request, how many earlier looks have shown it.
#[derive(Default)]
struct Ages(HashMap<Request, u32>);

impl Ages {
    /// Takes in the `requests` of the next look, and returns the servers to probe. Each probe costs Postgres a process, so a
    /// long query causes them less and less often.
    fn suspects(&mut self, requests: &[Request]) -> BTreeSet<SocketAddr> {
        let age = |it: &Request| (it.clone(), self.0.get(it).map_or(0, |age| age + 1));
        self.0 = requests.iter().map(age).collect();
        self.0.iter().filter(|(_, age)| age.is_power_of_two()).map(|(it, _)| it.server).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_queries_cause_no_probe_and_a_long_one_few() {
        let probed_at = |mark: fn(u32) -> u32| {
            let mut ages = Ages::default();
            Vec::from_iter((0..20).filter(|&look| {
                let (server, mark) = (([10, 0, 0, 2], 5432).into(), mark(look).to_string());
                !ages.suspects(&[Request { server, mark }]).is_empty()
            }))
        };
        assert_eq!(probed_at(|look| look), [0_u32; 0]);
        assert_eq!(probed_at(|_| 0), [1, 2, 4, 8, 16]);
    }
}
