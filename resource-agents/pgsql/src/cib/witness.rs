//! Makes the claims in this node's CIB durable: asks the other nodes for theirs, and does what
//! [`durability`](super::durability) decides.

use std::time::Duration;

use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use crate::cib::{
    Cib,
    attributes::{AttributeError, Attributes},
    durability::{Agreement, Proof, Raise, Unconfirmed, agreement},
};

/// How long to wait for the CIB of another node, before a node that did not agree is asked again. It doubles each time.
const PEER_LIMIT: Duration = Duration::from_secs(2);

/// While answers are missing, this node's CIB is read again after this time: a silent node may have left.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// On a slow machine other nodes may take this many times as long as this node.
const SLOWER: u32 = 4;

/// How long to wait at least for the last nodes once a majority agrees. Their answer saves five more calls.
const LATECOMERS: Duration = Duration::from_millis(100);

/// The pause before nodes that did not agree are asked again.
const AGAIN: Duration = Duration::from_millis(20);

/// The exit status of Pacemaker's tools for an unknown option.
const USAGE: i32 = 64;

impl Attributes {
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
        let mut limit = PEER_LIMIT;
        loop {
            let begun = Instant::now();
            let (cib, agreed) = self.compare(&known, !proof.has_begun(), limit).await?;
            if begun.elapsed() >= limit {
                limit *= 2;
            }
            let raised = async {
                let agreed = agreed.map_err(AttributeError::Unconfirmed)?;
                if agreed.needs_quorum && !cib.ignores_quorum && !self.has_quorum().await? {
                    return Err(AttributeError::Unconfirmed(Unconfirmed::NoQuorum));
                }
                let Some(raise) = proof.next(&cib, &self.names, agreed) else {
                    return Ok(false);
                };
                self.raise_admin_epoch(&cib, raise).await.map(|()| true)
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

    /// Returns this node's CIB if every node has the same claims now. Changes nothing.
    pub(crate) async fn unanimous_claims(&self, known: &Cib) -> Option<Cib> {
        let (cib, agreed) = self.compare(known, true, PEER_LIMIT).await.ok()?;
        agreed.is_ok_and(|it| it.is_unanimous).then_some(cib)
    }

    /// Reads the CIBs of all members at the same time, and compares them with this node's. `wants_all`: it is worth
    /// waiting for more than a majority.
    ///
    /// An answer that is needed may take as long as any call of a tool. If another node has disagreed, it may take only
    /// `limit`, because that node may agree by now.
    async fn compare(
        &self,
        known: &Cib,
        wants_all: bool,
        limit: Duration,
    ) -> Result<(Cib, Result<Agreement, Unconfirmed>), AttributeError> {
        let (own, begun) = (&self.own.0, Instant::now());
        let mut asked = JoinSet::new();
        for node in known.witnesses(own) {
            let (attributes, node) = (self.clone(), node.name.clone());
            asked.spawn(async move { (attributes.query_at(&node).await, node) });
        }
        let mut cib = self.query().await?;
        let slower = SLOWER * begun.elapsed();
        let wants_all = wants_all && cib.voters().all(|node| node.online);
        let mut until = begun + self.limit;
        let mut theirs: Vec<Cib> = Vec::new();
        loop {
            let agreed = agreement(&cib, own, &self.names, &theirs);
            match agreed {
                Ok(Agreement { is_unanimous: false, .. }) if wants_all => {
                    let rest = LATECOMERS.max(begun.elapsed());
                    until = until.min(Instant::now() + rest).min(begun + limit.max(slower));
                }
                Err(Unconfirmed::TooFew { confirmed, .. }) if confirmed <= theirs.len() => {
                    until = until.min(begun + limit.max(slower));
                }
                Err(Unconfirmed::TooFew { .. }) => {}
                _ => return Ok((cib, agreed)),
            }
            let look = Instant::now() + POLL_INTERVAL.max(slower);
            let looks = agreed.is_err() && look < until;
            match timeout_at(if looks { look } else { until }, asked.join_next()).await {
                Ok(Some(Ok((Ok(other), node)))) if cib.node(&node).is_some_and(|it| it.online) => {
                    theirs.push(other);
                }
                Ok(Some(_)) => {}
                Err(_) if looks => {
                    let now = self.query().await?;
                    let members = |cib: &Cib| {
                        cib.witnesses(own).map(|node| node.name.clone()).collect::<Vec<_>>()
                    };
                    if members(&now) != members(&cib) {
                        // The answers so far may be from a node that is no member any more.
                        asked.abort_all();
                        return Box::pin(self.compare(&now, false, limit)).await;
                    }
                    cib = now;
                }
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

    /// Raises `admin_epoch` on the nodes that have the claims of `cib`.
    async fn raise_admin_epoch(&self, cib: &Cib, raise: Raise) -> Result<(), AttributeError> {
        if raise.is_first {
            let write = raise.mark.write(cib, &self.names);
            self.call("cibadmin", &write.each_ref().map(String::as_str)).await?;
        }
        let write = raise.mark.raise(raise.epoch);
        self.call("cibadmin", &write.each_ref().map(String::as_str)).await.map(|_| ())
    }
}
