//! Takes a standby out of `readers` while its machine or its Postgres does not answer this machine.
//!
//! A pool makes one login at a time, so a login to a dead standby also keeps it from the healthy ones. The primary notices the
//! loss only after many seconds, and never if the standby is cut off from this machine alone.

use std::{
    collections::{BTreeSet, HashMap},
    convert::Infallible,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use slog::{Logger, info, warn};
use tokio::sync::{Notify, watch};

use crate::{
    agent::proxy::{context::Context, outage::probe, reload::Process, witness::Witness},
    pgbouncer::shown::Request,
};

/// The least time between two looks at PgBouncer's connections. It shows their times in whole seconds.
const INTERVAL: Duration = Duration::from_secs(1);
/// A Postgres may be hanging if none of its logins has ended in so many looks.
const STALLED_LOOKS: u32 = 2;
/// The most looks between two probes of a server that has an old request.
const RAREST: u32 = 16;

/// What the render loop has seen.
#[derive(Debug, Clone, Default)]
struct Look {
    primary: Witness,
    /// The open requests to its readers.
    requests: Vec<Request>,
}

/// The render loop's side of the watch. The probes run in a task, so they never delay a new primary.
#[derive(Default)]
pub(super) struct SilentReaders {
    looked_at: Option<Instant>,
    looks: watch::Sender<Look>,
    silent: watch::Sender<BTreeSet<SocketAddr>>,
    /// The silent ones that the last context has left out.
    applied: BTreeSet<SocketAddr>,
}

impl SilentReaders {
    /// Returns `context` without the silent readers.
    pub(super) fn apply(&mut self, context: Context) -> Context {
        self.applied.clone_from(&self.silent.borrow());
        context.without_readers(|address| self.applied.iter().any(|it| it.ip() == address))
    }

    /// Whether a standby has fallen silent or come back since [`Self::apply`].
    pub(super) fn have_changed(&self) -> bool {
        *self.silent.borrow() != self.applied
    }

    /// Asks the `processes` what they wait for at the readers of this `primary`, if that is due.
    pub(super) async fn look(&mut self, processes: &[Process], primary: &Witness) {
        if self.looked_at.is_some_and(|at| at.elapsed() < INTERVAL) {
            return;
        }
        let mut look = Look { primary: primary.clone(), requests: Vec::new() };
        if !primary.readers.is_empty() {
            let all = join_all(processes.iter().map(Process::requests)).await;
            look.requests.extend(all.into_iter().flatten().flatten());
            look.requests.retain(|it| primary.readers.contains(&it.server.ip()));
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
                ages.see(&look.requests);
                let now = look.silent_among(&ages, &before).await;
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
    /// Probes the servers with old requests, and those that were silent `before`. Returns those that readers must not use.
    async fn silent_among(
        &self,
        ages: &Ages,
        before: &BTreeSet<SocketAddr>,
    ) -> BTreeSet<SocketAddr> {
        let stalled = BTreeSet::from_iter(ages.stalled().filter(|_| !self.primary.is_rush()));
        let suspects = BTreeSet::from_iter(ages.suspects().chain(stalled.iter().copied()));
        let servers = suspects.union(before).filter(|it| self.primary.readers.contains(&it.ip()));
        let probes = servers.map(async |&server| {
            if before.contains(&server) {
                return (!probe::is_there(server).await).then_some(server);
            }
            let primary = self.primary.like(server)?;
            let is_lost = if probe::is_silent(server).await {
                // If the primary is silent too, this machine's own network may have a gap. That can end at any moment,
                // so the standby is asked once more.
                !probe::is_silent(primary).await && probe::is_silent(server).await
            } else if stalled.contains(&server) {
                // Slow DNS would delay the logins of all servers.
                probe::is_there(primary).await && probe::hangs(server).await
            } else {
                // A full pool makes no login.
                !self.primary.is_rush() && probe::is_frozen(server, primary).await
            };
            is_lost.then_some(server)
        });
        join_all(probes).await.into_iter().flatten().collect()
    }
}

/// How long PgBouncer has waited, in looks.
#[derive(Default)]
struct Ages {
    requests: HashMap<Request, u32>,
    /// For each server with an open login, the looks since one of its logins has last ended.
    logins: HashMap<SocketAddr, u32>,
}

impl Ages {
    /// Takes in the `requests` of the next look.
    fn see(&mut self, requests: &[Request]) {
        let older = |age: Option<&u32>| age.map_or(0, |age| age + 1);
        let now = requests.iter().map(|it| (it.clone(), older(self.requests.get(it)))).collect();
        for before in std::mem::replace(&mut self.requests, now).into_keys() {
            if before.is_login && !self.requests.contains_key(&before) {
                self.logins.remove(&before.server);
            }
        }
        let servers = requests.iter().filter(|it| it.is_login).map(|it| it.server);
        self.logins = servers.map(|it| (it, older(self.logins.get(&it)))).collect();
    }

    /// The servers whose machine is to be probed. Each probe costs Postgres a process, so a long query causes them less and
    /// less often.
    fn suspects(&self) -> impl Iterator<Item = SocketAddr> {
        self.requests
            .iter()
            .filter(|(_, age)| age.is_power_of_two() || (**age > 0 && age.is_multiple_of(RAREST)))
            .map(|(it, _)| it.server)
    }

    /// The servers whose Postgres may be hanging.
    fn stalled(&self) -> impl Iterator<Item = SocketAddr> {
        self.logins.iter().filter(|(_, age)| **age >= STALLED_LOOKS).map(|(it, _)| *it)
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::agent::proxy::desired::tests::view;

    /// Those of 50 looks after which something `is_so`. Each look shows two requests with these `marks`.
    fn looks(is_login: bool, marks: fn(u32) -> [u32; 2], is_so: fn(&Ages) -> bool) -> Vec<u32> {
        let (server, mut ages) = (([10, 0, 0, 2], 5432).into(), Ages::default());
        Vec::from_iter((0..50).filter(|&look| {
            ages.see(&marks(look).map(|it| Request {
                server,
                mark: it.to_string(),
                database: String::new(),
                is_login,
                has_tls: false,
            }));
            is_so(&ages)
        }))
    }

    #[test]
    fn short_queries_cause_no_probe_and_a_long_one_few() {
        let is_probed = |ages: &Ages| ages.suspects().chain(ages.stalled()).count() > 0;
        assert_eq!(looks(false, |look| [look; 2], is_probed), [0_u32; 0]);
        assert_eq!(looks(false, |look| [99, look], is_probed), [1, 2, 4, 8, 16, 32, 48]);
    }

    #[test]
    fn a_slow_login_is_no_sign_of_a_hang_while_others_end() {
        assert_eq!(
            looks(true, |look| [99, look.min(45)], |it| it.stalled().count() > 0),
            [47, 48, 49]
        );
    }

    #[tokio::test]
    async fn a_standby_that_is_as_slow_as_the_primary_or_in_the_rush_keeps_its_readers() {
        let standby = TcpListener::bind("127.0.0.2:0").await.expect("a port");
        let server = standby.local_addr().expect("bound");
        let primary = TcpListener::bind("127.0.0.3:0").await.expect("a port");
        let (mut view, port) = (view("127.0.0.3"), primary.local_addr().expect("bound").port());
        view.ports = [("pg01".to_owned(), port), ("pg02".to_owned(), server.port())].into();
        let (mark, database) = Default::default();
        let query = Request { server, mark, database, is_login: false, has_tls: false };
        let ages = Ages { requests: HashMap::from([(query, 1)]), ..Ages::default() };
        let keeps = async |is_rush: bool| {
            let mut look = Look::default();
            look.primary.see(view.primary.address, Some(&view));
            look.primary.readers.insert(server.ip());
            look.primary.moved_at = is_rush.then(Instant::now);
            look.silent_among(&ages, &BTreeSet::new()).await.is_empty()
        };
        assert!(keeps(false).await);
        tokio::spawn(async move { while primary.accept().await.is_ok() {} });
        assert!(keeps(true).await);
        assert!(!keeps(false).await);
    }
}
