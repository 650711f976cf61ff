//! Finds the primary by asking the nodes, for the time in which etcd does not name it.
//!
//! It believes what a load balancer would: a node's supervise, or its cluster manager. It knows only the nodes of the last
//! view, and takes no node whose timeline is older. If neither can be asked, it goes back to the floating address that
//! PgBouncer used before pgcm came.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::{sync::watch, time::sleep};

use crate::{
    agent::{
        gate::SharedGate,
        proxy::{backoff::Backoff, outage::probe, route::Detour, supervise_web::SuperviseWeb},
    },
    manager::LockProbe,
    model::{ClusterView, LeaderLock, Primary, WrittenTimeline},
};

/// Time between two requests to the primary's supervise, and between two searches while there is no primary.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two searches while only the cluster manager confirms the primary. Each costs it a query.
const MANAGER_INTERVAL: Duration = Duration::from_secs(2);
/// The floating address is used after this long without a primary. A restart of supervise takes less.
const DETOUR_AFTER: Duration = Duration::from_secs(4);
/// A planned failover has the cluster managers to itself for this long. Requests of all proxies would slow it down.
const MANAGERS_SPARED: Duration = Duration::from_secs(10);

/// Asks the nodes which of them is the primary.
pub struct Finder {
    /// The HTTP port of supervise, for a cluster view that does not name one.
    web_port: Option<u16>,
    managers: LockProbe,
    /// For the manager of each standby, by the name of its node.
    standbys: Mutex<BTreeMap<String, Backoff>>,
    /// The address to fall back to while no node says that it is the primary: `proxy.floating-address`.
    floating: Option<IpAddr>,
}

/// How the render loop and a [`Finder`] talk to each other.
#[derive(Clone, Default)]
pub struct Link {
    /// The cluster view that the render loop follows.
    pub followed: watch::Sender<Option<ClusterView>>,
    /// Whether etcd shows that supervise runs on the published primary.
    pub is_supervised: watch::Sender<bool>,
    /// A cluster view with a newer primary, which the nodes have named.
    pub found: watch::Sender<Option<ClusterView>>,
    pub detour: watch::Sender<Option<Detour>>,
}

/// What the nodes say when they are asked which of them is the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Unchanged,
    /// The view with the new primary.
    Moved(Box<ClusterView>),
    NoPrimary,
}

impl Finder {
    pub fn new(managers: LockProbe, web_port: Option<u16>, floating: Option<IpAddr>) -> Self {
        Self { web_port, managers, standbys: Mutex::default(), floating }
    }

    /// Asks the nodes whenever the primary's supervise is silent, and tells the render loop. It never ends.
    pub async fn run(self, link: Link, gate: SharedGate) {
        // This proxy may replace one that has missed a move, so it begins at once, and one silence is enough.
        let (mut was_silent, mut confirmed, mut asked) = (true, Instant::now(), None);
        let _ = link.followed.subscribe().wait_for(Option::is_some).await;
        let mut wait = Duration::ZERO;
        loop {
            sleep(std::mem::replace(&mut wait, POLL_INTERVAL)).await;
            let Some(view) = link.followed.borrow().clone() else { continue };
            let is_silent = !self.is_confirmed(&view).await;
            let is_supervised = *link.is_supervised.borrow();
            if !is_silent {
                link.detour.send_if_modified(|it| it.take().is_some());
            }
            // The silence of a former primary says nothing about this one.
            let is_new = asked.replace(view.primary.clone()).is_some_and(|it| it != view.primary);
            if !is_silent || is_new || is_supervised && self.is_behind_firewall(&view).await {
                confirmed = Instant::now();
            }
            // Most planned failovers are over before the second time.
            if std::mem::replace(&mut was_silent, is_silent) && is_silent {
                let is_planned = gate.lock().current_failover().is_some_and(|token| token > 0)
                    && confirmed.elapsed() < MANAGERS_SPARED;
                match self.ask_with(&view, view.leader_lock.as_ref().filter(|_| !is_planned)).await
                {
                    Answer::Unchanged => sleep(MANAGER_INTERVAL - POLL_INTERVAL).await,
                    Answer::Moved(view) => drop(link.found.send_replace(Some(*view))),
                    Answer::NoPrimary if link.detour.borrow().is_some() => {}
                    Answer::NoPrimary => {
                        if let Some(detour) = self.detour(&view, confirmed).await {
                            link.detour.send_replace(Some(detour));
                        }
                    }
                }
            }
        }
    }

    /// Whether packets reach the primary's Postgres, but not its supervise. That matters only if there is a floating address.
    /// A supervise that was killed is still registered for a while, but its machine refuses the connection.
    async fn is_behind_firewall(&self, view: &ClusterView) -> bool {
        let Some(SuperviseWeb(web)) = self.web(view, &view.primary) else { return true };
        let Some(&port) = view.ports.get(&view.primary.name) else { return false };
        self.floating.is_some()
            && probe::is_silent(web).await
            && !probe::is_silent((web.ip(), port).into()).await
    }

    /// The floating address as a fallback, if a Postgres answers there. No primary was confirmed after `since`.
    pub async fn detour(&self, view: &ClusterView, since: Instant) -> Option<Detour> {
        // A cluster manager with a lock can be asked, and its silence must keep clients away.
        let address = self
            .floating
            .filter(|_| view.leader_lock.is_none() && since.elapsed() >= DETOUR_AFTER)?;
        let server = SocketAddr::new(address, *view.ports.get(&view.primary.name)?);
        let there = Primary { address, ..view.primary.clone() };
        // The address may not have left a demoted node yet.
        let web = self.web(view, &there)?;
        if web.is_writable().await == Some(false) || !probe::is_there(server).await {
            return None;
        }
        // A supervise there may only have missed that its Postgres answers again. The way back would end logins.
        let (has_supervise, begun) = (web.answers().await, Instant::now());
        while has_supervise && begun.elapsed() < DETOUR_AFTER {
            sleep(POLL_INTERVAL).await;
            if self.ask(view).await != Answer::NoPrimary {
                return None;
            }
        }
        Some(Detour { address, instead_of: view.primary.clone() })
    }

    /// Whether the supervise on the primary of `view` says that it is the primary of this cluster.
    async fn is_confirmed(&self, view: &ClusterView) -> bool {
        let said = self.ask_supervise(view, &view.primary).await;
        said.is_some_and(|it| it.system_identifier == view.system_identifier)
    }

    /// Asks the primary of the `view`, and the other nodes unless it is the primary still.
    pub async fn ask(&self, view: &ClusterView) -> Answer {
        if self.is_confirmed(view).await {
            return Answer::Unchanged;
        }
        self.ask_with(view, view.leader_lock.as_ref()).await
    }

    /// The same once the primary's supervise has been silent. Only the cluster managers of this `lock` are asked.
    async fn ask_with(&self, view: &ClusterView, lock: Option<&LeaderLock>) -> Answer {
        if self
            .ask_manager(lock, &view.primary)
            .await
            .is_some_and(|it| it.system_identifier == view.system_identifier)
        {
            return Answer::Unchanged;
        }
        let others = view.others().map(|(name, address)| async move {
            let node = Primary { name: name.to_owned(), address, timeline: 0 };
            let timeline = after(view.primary.timeline, self.timelines(view, lock, &node).await)?;
            Some(Primary { timeline, ..node })
        });
        match join_all(others).await.into_iter().flatten().max_by_key(|it| it.timeline) {
            Some(primary) => Answer::Moved(Box::new(view.after_promotion(primary))),
            None => Answer::NoPrimary,
        }
    }

    /// The timeline of `node` by its supervise, and by its cluster manager. `None` from one that does not call it our primary.
    async fn timelines(
        &self,
        view: &ClusterView,
        lock: Option<&LeaderLock>,
        node: &Primary,
    ) -> [Option<u32>; 2] {
        let ours = |answer: Option<WrittenTimeline>| {
            answer.filter(|it| it.system_identifier == view.system_identifier).map(|it| it.timeline)
        };
        let is_writable = async { lock.and(self.web(view, node))?.is_writable().await };
        let (said, is_writable) = tokio::join!(self.ask_supervise(view, node), is_writable);
        let of_supervise = ours(said);
        // Its manager has an election to win, so it is asked only for what supervise does not say.
        if is_writable == Some(false) || of_supervise > Some(view.primary.timeline) {
            return [of_supervise, None];
        }
        [of_supervise, ours(self.ask_manager_of_standby(lock, node).await)]
    }

    /// The same as [`Self::ask_manager`], with a [`Backoff`].
    async fn ask_manager_of_standby(
        &self,
        lock: Option<&LeaderLock>,
        node: &Primary,
    ) -> Option<WrittenTimeline> {
        let mut backoff = self.standbys.lock().get(&node.name).copied().unwrap_or_default();
        lock.filter(|_| backoff.is_due(Instant::now(), Duration::ZERO))?;
        let asked = Instant::now();
        let answer = self.ask_manager(lock, node).await;
        backoff.note(asked, Instant::now());
        self.standbys.lock().insert(node.name.clone(), backoff);
        answer
    }

    async fn ask_manager(
        &self,
        lock: Option<&LeaderLock>,
        node: &Primary,
    ) -> Option<WrittenTimeline> {
        self.managers.written_timeline(lock?, &node.name).await
    }

    /// The timeline and system identifier of `node`, if its supervise says that it is the primary.
    async fn ask_supervise(&self, view: &ClusterView, node: &Primary) -> Option<WrittenTimeline> {
        self.web(view, node)?.written_timeline().await
    }

    /// An HTTP client for the supervise of `node`, if its port is known.
    fn web(&self, view: &ClusterView, node: &Primary) -> Option<SuperviseWeb> {
        Some(SuperviseWeb((node.address, view.web_port.or(self.web_port)?).into()))
    }
}

/// A node's timeline, if its supervise or cluster manager shows that it replaced the primary on timeline `old`. A
/// standby that had not heard of `old` takes the same number, so only the manager, by its lock, may report `old`.
fn after(old: u32, [of_supervise, of_manager]: [Option<u32>; 2]) -> Option<u32> {
    of_supervise.filter(|it| *it > old).or(of_manager.filter(|it| *it >= old))
}

#[cfg(test)]
mod tests {
    use axum::{Router, http::StatusCode, routing::get};
    use tokio::{io::AsyncWriteExt, net::TcpListener};

    use super::*;
    use crate::config::Config;

    /// Serves the `routes`, and returns their port.
    async fn serve(routes: Router) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        tokio::spawn(async move { axum::serve(listener, routes).await });
        port
    }

    /// A Postgres that asks for a password. Returns its port.
    async fn postgres() -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        tokio::spawn(async move {
            let mut clients = Vec::new();
            while let Ok((mut client, _)) = listener.accept().await {
                let _ = client.write_all(b"R\0\0\0\x08\0\0\0\x03").await;
                clients.push(client);
            }
        });
        port
    }

    #[tokio::test]
    async fn a_primary_that_answers_again_is_not_left_for_its_own_floating_address() {
        let own = IpAddr::from([127, 0, 0, 1]);
        let mut view = ClusterView::new(
            Primary { name: "pg01".to_owned(), address: own, timeline: 4 },
            Vec::new(),
        );
        view.system_identifier = "7".to_owned();
        view.ports.insert("pg01".to_owned(), postgres().await);
        for (status, is_detour) in
            [(StatusCode::OK, false), (StatusCode::SERVICE_UNAVAILABLE, true)]
        {
            let supervise = Router::new()
                .route("/writable", get(|| async { "yes" }))
                .route("/timeline", get(move || async move { (status, "7 4") }));
            let port = serve(supervise).await;
            let managers = LockProbe::new(&Config::default()).expect("a client");
            let silent_since = Instant::now().checked_sub(DETOUR_AFTER).expect("a time");
            let detour =
                Finder::new(managers, Some(port), Some(own)).detour(&view, silent_since).await;
            assert_eq!(detour.is_some(), is_detour, "{status}");
        }
    }

    #[tokio::test]
    async fn the_manager_of_a_standby_is_spared_while_its_supervise_sees_no_promotion() {
        let own = IpAddr::from([127, 0, 0, 1]);
        let node = Primary { name: "pg02".to_owned(), address: own, timeline: 4 };
        let mut view = ClusterView::new(node.clone(), Vec::new());
        view.system_identifier = "7".to_owned();
        let promoted = r#"{"role": "primary", "timeline": 5, "database_system_identifier": "7"}"#;
        for (writable, expected) in [
            (StatusCode::SERVICE_UNAVAILABLE, None),
            (StatusCode::OK, Some(5)),
            (StatusCode::BAD_GATEWAY, Some(5)),
        ] {
            let routes = Router::new()
                .route("/writable", get(move || async move { writable }))
                .route("/primary", get(move || async move { promoted }));
            let port = serve(routes).await;
            let urls = [(node.name.clone(), format!("http://{own}:{port}"))].into();
            let lock = LeaderLock { safe_after_answer_ms: 0, is_paused: false, urls };
            let managers = LockProbe::new(&Config::default()).expect("a client");
            let finder = Finder::new(managers, Some(port), None);
            pgcm_testing::eventually("both answer in time", || async {
                finder.timelines(&view, Some(&lock), &node).await == [None, expected]
            })
            .await;
        }
    }

    #[test]
    fn the_same_timeline_needs_the_leader_lock_and_an_older_one_never_counts() {
        assert_eq!(after(4, [Some(5), None]), Some(5));
        assert_eq!(after(4, [Some(4), Some(4)]), Some(4));
        assert_eq!(after(4, [Some(4), None]), None);
        assert_eq!(after(4, [Some(3), Some(3)]), None);
    }
}
