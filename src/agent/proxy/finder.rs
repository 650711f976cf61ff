//! Finds the primary by asking the nodes, for the time in which etcd does not name it.
//!
//! It believes what a load balancer would: a node's supervise, or its cluster manager. It knows only the nodes of the last
//! view, and takes no node whose timeline is older.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use tokio::{sync::watch, time::sleep};

use crate::{
    agent::proxy::outage::probe::{self, web_client},
    manager::LockProbe,
    model::{ClusterView, Primary, WrittenTimeline},
};

/// Time between two requests to the primary's supervise, and between two searches while there is no primary.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same while only the cluster manager answers, which costs it a query.
const MANAGER_INTERVAL: Duration = Duration::from_secs(2);

pub struct Finder {
    web_client: Option<reqwest::Client>,
    /// Where a supervise serves HTTP if the view does not say it.
    web_port: Option<u16>,
    managers: LockProbe,
}

/// What the nodes say.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Unchanged,
    /// The view with the new primary.
    Moved(Box<ClusterView>),
    NoPrimary,
}

impl Finder {
    pub fn new(managers: LockProbe, web_port: Option<u16>) -> Self {
        Self { web_client: web_client(), web_port, managers }
    }

    /// Sends each view to `found` that has a newer primary than the `followed` one. It never ends.
    pub async fn run(
        self,
        followed: watch::Receiver<Option<ClusterView>>,
        found: watch::Sender<Option<ClusterView>>,
    ) {
        let mut was_silent = false;
        loop {
            sleep(POLL_INTERVAL).await;
            let Some(view) = followed.borrow().clone() else { continue };
            let is_silent = !self.is_confirmed(&view).await;
            // A planned failover is over before the second time, and needs the cluster manager meanwhile.
            if std::mem::replace(&mut was_silent, is_silent) && is_silent {
                match self.ask(&view).await {
                    Answer::Unchanged => sleep(MANAGER_INTERVAL - POLL_INTERVAL).await,
                    Answer::Moved(view) => drop(found.send_replace(Some(*view))),
                    Answer::NoPrimary => {}
                }
            }
        }
    }

    async fn is_confirmed(&self, view: &ClusterView) -> bool {
        let said = self.ask_supervise(view, &view.primary).await;
        said.is_some_and(|it| it.system_identifier == view.system_identifier)
    }

    /// Asks the primary of the `view`, and the other nodes unless it is the primary still.
    pub async fn ask(&self, view: &ClusterView) -> Answer {
        if self.ask_node(view, view.primary.clone()).await.is_some() {
            return Answer::Unchanged;
        }
        let others = view.others().map(|(name, address)| {
            self.ask_node(view, Primary { name: name.to_owned(), address, timeline: 0 })
        });
        let newest = join_all(others).await.into_iter().flatten().max_by_key(|it| it.timeline);
        match newest.filter(|it| it.timeline > view.primary.timeline) {
            Some(primary) => Answer::Moved(Box::new(view.after_promotion(primary))),
            None => Answer::NoPrimary,
        }
    }

    /// The `node` with its timeline, if it is the primary of this cluster.
    async fn ask_node(&self, view: &ClusterView, node: Primary) -> Option<Primary> {
        let of_manager =
            async { self.managers.written_timeline(view.leader_lock.as_ref()?, &node.name).await };
        let answers = <[_; 2]>::from(tokio::join!(self.ask_supervise(view, &node), of_manager));
        let own = answers
            .into_iter()
            .flatten()
            .find(|it| it.system_identifier == view.system_identifier)?;
        Some(Primary { timeline: own.timeline, ..node })
    }

    async fn ask_supervise(&self, view: &ClusterView, node: &Primary) -> Option<WrittenTimeline> {
        let web = SocketAddr::new(node.address, view.web_port.or(self.web_port)?);
        probe::written_timeline(self.web_client.as_ref()?, web).await
    }
}
