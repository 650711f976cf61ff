//! Makes the claims in this node's CIB durable: asks the other nodes for theirs, and does what
//! [`durability`](super::durability) decides.

use std::time::Duration;

use pgcm_system::command::Run;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use crate::cib::{
    Cib,
    attributes::{AttributeError, Attributes},
    durability::{Agreement, Proof, Unconfirmed, agreement},
};

/// How long to wait for the CIB of another node, if this node's own comes quickly.
const PEER_LIMIT: Duration = Duration::from_secs(2);

/// On a slow machine other nodes may take this many times as long as this node.
const SLOWER: u32 = 4;

/// How long to wait at least for the last nodes once a majority agrees. Their answer saves four more calls.
const LATECOMERS: Duration = Duration::from_millis(100);

/// The pause before nodes that did not agree are asked again.
const AGAIN: Duration = Duration::from_millis(20);

/// The exit status of Pacemaker's tools for an unknown option.
const USAGE: i32 = 64;

impl<R: Run + Clone + 'static> Attributes<R> {
    /// Returns this node's CIB once no other CIB can replace its claims with older ones. The caller must check that
    /// they are the claims that it needs. `known` is a recent CIB, and says whom to ask.
    ///
    /// Nodes that do not agree are asked again for `patience`: one may be slow, or may just have changed its own data
    /// status.
    ///
    /// # Errors
    /// [`AttributeError::Unconfirmed`] if too few nodes agree.
    pub(crate) async fn secure_claims(
        &self,
        known: &Cib,
        patience: Duration,
    ) -> Result<Cib, AttributeError> {
        let until = Instant::now() + patience;
        let (mut known, mut proof) = (known.clone(), Proof::default());
        loop {
            let (cib, agreed) = self.compare(&known, !proof.has_begun()).await?;
            let raised = async {
                let agreed = agreed.map_err(AttributeError::Unconfirmed)?;
                if agreed.needs_quorum && !cib.ignores_quorum && !self.has_quorum().await? {
                    return Err(AttributeError::Unconfirmed(Unconfirmed::NoQuorum));
                }
                let Some(epoch) = proof.next_epoch(&cib, &self.names, agreed) else {
                    return Ok(false);
                };
                self.raise_admin_epoch(epoch).await.map(|()| true)
            };
            match raised.await {
                Ok(false) => return Ok(cib),
                Ok(true) => {}
                Err(_) if Instant::now() < until => sleep(AGAIN).await,
                Err(error) => return Err(error),
            }
            known = cib;
        }
    }

    /// Reads the CIBs of all members at the same time, and compares them with this node's. `wants_all`: it is worth
    /// waiting for more than a majority.
    async fn compare(
        &self,
        known: &Cib,
        wants_all: bool,
    ) -> Result<(Cib, Result<Agreement, Unconfirmed>), AttributeError> {
        let (own, begun) = (&self.own.0, Instant::now());
        let mut asked = JoinSet::new();
        for node in known.witnesses(own) {
            let (attributes, node) = (self.clone(), node.name.clone());
            asked.spawn(async move { (attributes.query_at(&node).await, node) });
        }
        let cib = self.query().await?;
        let wants_all = wants_all && cib.nodes.values().all(|node| node.online);
        let mut until = begun + PEER_LIMIT.max(SLOWER * begun.elapsed());
        let mut theirs = Vec::new();
        loop {
            let agreed = agreement(&cib, own, &self.names, &theirs);
            match agreed {
                Ok(Agreement { is_unanimous: false, .. }) if wants_all => {
                    until = until.min(Instant::now() + LATECOMERS.max(begun.elapsed()));
                }
                Err(Unconfirmed::TooFew { .. }) => {}
                _ => return Ok((cib, agreed)),
            }
            match timeout_at(until, asked.join_next()).await {
                Ok(Some(Ok((Ok(other), node)))) if cib.node(&node).is_some_and(|it| it.online) => {
                    theirs.push(other);
                }
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return Ok((cib, agreed)),
            }
        }
    }

    /// Reads the CIB of another node.
    ///
    /// Pacemaker 3.0.2 has deprecated the option for that, and offers no other. If it is gone, the controller of that
    /// node is asked instead. Corosync delivers all messages in one order, so a node that answers has received the
    /// earlier changes of this node.
    async fn query_at(&self, node: &str) -> Result<Cib, AttributeError> {
        match self.call("cibadmin", &["--query", "--node", node]).await {
            Err(AttributeError::Exit { status: USAGE, .. }) => {
                self.call("crmadmin", &["--quiet", "--status", node]).await?;
                self.query().await
            }
            output => self.read(&output?),
        }
    }

    /// Pacemaker refuses a value that is lower than the present one.
    ///
    /// It writes the CIB to disk only if the configuration has changed, and `admin_epoch` is no part of that. So a
    /// property changes with it.
    async fn raise_admin_epoch(&self, epoch: u32) -> Result<(), AttributeError> {
        let change = format!(
            "<cib admin_epoch=\"{epoch}\"><configuration><crm_config><cluster_property_set id=\"pgcm-claims\">\
             <nvpair id=\"pgcm-claims-epoch\" name=\"pgcm-claims-epoch\" value=\"{epoch}\"/>\
             </cluster_property_set></crm_config></configuration></cib>"
        );
        self.call("cibadmin", &["--modify", "--xml-text", &change]).await.map(|_| ())
    }
}
