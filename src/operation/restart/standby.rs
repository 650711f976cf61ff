//! Restarts one standby, or runs the operator's command for it, after its clients have left.

use std::{io::IsTerminal, time::Duration};

use pgcm_system::{error::chain, poll::Poller, proc};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    model::Check,
    operation::{
        driver::check::ROLES_SETTLE,
        driver::run::CALL_GRACE,
        leaving::Leaving,
        restart::{
            POLL_INTERVAL, Restart,
            plan::{Action, Cluster, Node, Step},
            record::Record,
            report::Halt,
        },
        with_lock::{self, WithLockOptions},
    },
    rpc::Peer,
};

/// Lifetime of the lease that keeps readers from a standby. If pgcm dies, they may come back after this long.
const LEAVING: Duration = Duration::from_secs(15);
/// The longest restart that an agent accepts.
const LONGEST: Duration = Duration::from_secs(600);
/// How long to wait for Postgres to stop after the operator's command. One such as `reboot` ends before that.
const STOPS_WITHIN: Duration = Duration::from_secs(20);
/// Time between SIGTERM and SIGKILL for the command.
const KILL_AFTER: Duration = Duration::from_secs(10);
/// Exit codes from this one up come from a signal, or from an ssh that has lost its connection.
const OWN_CODES: i32 = 128;

impl Restart<'_> {
    /// Sends a standby's readers away, and restarts it or runs the command. Warns if Postgres has not restarted.
    pub(super) async fn restart_standby(
        &self,
        step: &Step,
        record: &mut Record,
    ) -> Result<Option<String>, Halt> {
        let leaving =
            Leaving::begin(&self.run.store, &step.node, LEAVING).await.map_err(Halt::unanswered)?;
        let restart_standby = async {
            self.send_readers_away(&leaving, &step.node).await?;
            let cluster = self.wait_until_healthy(record, self.options.timeout).await?;
            // The cluster manager lets another standby become synchronous only before a restart of its own.
            if step.action == Action::Restart || is_awaited(&cluster, &step.node) {
                self.restart(&step.node).await?;
                self.wait_until_healthy(record, self.options.timeout).await?;
                if step.action == Action::Command && !self.options.may_lack_synchronous {
                    self.until_relieved(&step.node, record).await?;
                }
            }
            if step.action == Action::Command {
                self.command(&leaving, &step.node, record).await
            } else {
                Ok(None)
            }
        };
        let result = tokio::select! {
            result = restart_standby => result,
            never = leaving.keep() => match never {},
        };
        leaving.end().await;
        result
    }

    /// Waits until the view shows that another standby has taken the role of the synchronous `node`.
    async fn until_relieved(&self, node: &str, record: &Record) -> Result<(), Halt> {
        let poller = Poller::new(ROLES_SETTLE, POLL_INTERVAL);
        while is_awaited(&self.wait_until_healthy(record, self.options.timeout).await?, node) {
            if !self.or_stop(poller.again()).await? {
                return Err(Halt::new(
                    format!(
                        "{node} is the synchronous standby again, so commits would wait for its stop"
                    ),
                    "remove the setting that prefers this node as the synchronous standby, or accept that with --without-synchronous",
                ));
            }
        }
        Ok(())
    }

    /// Waits until no PgBouncer uses `node`. Fails if one still does, unless the operator accepts that.
    async fn send_readers_away(&self, leaving: &Leaving<'_>, node: &str) -> Result<(), Halt> {
        let usual = &self.run.options;
        let insists = self.run.overrides(&Check::OpenTransactions);
        let limit = if insists { LEAVING } else { usual.drain_timeout.max(LEAVING) };
        self.watcher.tell(&format!("  {node} leaves the pools for reads"));
        let is_unused = self
            .or_stop(leaving.is_unused(None, &usual.endpoints, &self.run.peers(), limit))
            .await?;
        let reason = format!(
            "after {limit:?}, PgBouncer still uses {node}: a client's query still runs there, or an entry in PgBouncer's [databases] still points to that node, or PgBouncer has not loaded its new files"
        );
        let remedy = "wait for the query, change that entry, or run `pgcm doctor`; or accept errors of these clients with --override open-transactions";
        if is_unused || insists { Ok(()) } else { Err(Halt::new(reason, remedy)) }
    }

    /// Has the supervise on the standby `node` restart its Postgres.
    async fn restart(&self, node: &str) -> Result<(), Halt> {
        self.watcher.tell(&format!("  the cluster manager restarts Postgres on {node}"));
        let seen = self.watcher.look().await.map_err(Halt::unanswered)?;
        let agent = seen
            .supervise(node)
            .ok_or_else(|| Halt::new(format!("{node} has no `pgcm supervise`"), ""))?;
        let failed = |error| Halt::new(format!("{error}"), "");
        let api = agent.registration.api.to_string();
        let peer = Peer::new(&format!("{node}/supervise"), &api, node, &self.run.peers())
            .map_err(failed)?;
        let limit = self.options.timeout.min(LONGEST);
        self.note(&format!("restart {node}")).await?;
        if let Some(ended) = self.or_stop(self.watcher.restart(node, &seen)).await? {
            return ended;
        }
        let restarted = peer.restart(self.run.claim(), false, limit, limit + CALL_GRACE);
        self.or_stop(restarted).await?.map(drop).map_err(failed)
    }

    /// Runs the operator's command for `node`, and waits until the cluster is healthy. Returns a warning if Postgres
    /// has not restarted.
    async fn command(
        &self,
        leaving: &Leaving<'_>,
        node: &str,
        record: &mut Record,
    ) -> Result<Option<String>, Halt> {
        let before = self.watcher.look().await.map_err(Halt::unanswered)?.started(node);
        record.own_boot = (node == self.options.own_node).then(|| (node.to_owned(), proc::boot()));
        record.write(&self.run.store).await.map_err(Halt::unanswered)?;
        self.watcher.tell(&format!("  running the command for {node}"));
        let status = self.run_command(node).await?;
        let failed = |rest: &str| {
            Halt::new(format!("the command for {node} ended with status {status}{rest}"), "")
        };
        if (1..OWN_CODES).contains(&status) {
            record.own_boot = None;
            record.write(&self.run.store).await.map_err(Halt::unanswered)?;
            return Err(failed(""));
        }
        // An update may have restarted Postgres already, and the reboot is yet to come.
        let at_end = self.watcher.look().await.ok().and_then(|seen| seen.started(node)).or(before);
        let until = Instant::now() + STOPS_WITHIN;
        let started = loop {
            let cluster = self.wait_until_healthy(record, self.options.timeout).await?;
            let started = cluster.node(node).map(|it| it.pending.started_unix_ms);
            // A machine that has begun its hand-over will stop, however long its other units take.
            if started != at_end || (Instant::now() >= until && !leaving.is_taken_over().await) {
                break started;
            }
            self.or_stop(sleep(Duration::from_secs(1))).await?;
        };
        match (started != before, status) {
            (true, _) => Ok(None),
            (false, 0) => Ok(Some(format!("the command has not restarted Postgres on {node}"))),
            (false, _) => Err(failed(", and Postgres has not restarted")),
        }
    }

    /// Runs the operator's command for `node` under the lock, within the timeout. Returns its exit code.
    async fn run_command(&self, node: &str) -> Result<i32, Halt> {
        let usual = &self.run.options;
        let mut words = self.options.command.iter().map(|it| it.replace("{node}", node));
        let options = WithLockOptions {
            program: words.next().unwrap_or_default(),
            args: words.collect(),
            holder: usual.holder.clone(),
            lender: None,
            lock_timeout: Duration::ZERO,
            lock_lease: usual.lock_lease,
            watch_interval: usual.watch_interval,
            kill_after: KILL_AFTER,
            on_terminal: std::io::stdin().is_terminal(),
        };
        self.note(&format!("command for {node}")).await?;
        let (late, limit) = (CancellationToken::new(), self.options.timeout);
        let (lock, id, stop) = (&self.run.lock, &self.run.attempt.id, self.run.stop.clone());
        let clock = async {
            sleep(limit).await;
            late.cancel();
            std::future::pending().await
        };
        let ended = tokio::select! {
            ended = with_lock::held(&options, lock, id, stop, late.clone(), &self.run.log) => ended,
            never = clock => never,
        };
        self.or_stop(async {}).await?;
        if late.is_cancelled() {
            let reason = format!("the command for {node} did not end within {limit:?}");
            return Err(Halt::new(reason, "raise --timeout"));
        }
        ended.map_err(|error| Halt::new(chain(&error).to_string(), ""))
    }
}

/// Whether commits wait for `node`, although there is another standby.
fn is_awaited(cluster: &Cluster, node: &str) -> bool {
    cluster.node(node).is_some_and(Node::is_awaited) && cluster.standbys.len() > 1
}
