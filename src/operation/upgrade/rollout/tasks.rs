//! Has root on the nodes do tasks. Any supervise of a node passes them on, because a task may stop the other one.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{
    model::{
        AGENTS, AgentKind, Registered,
        rollout::{Answer, Order, Rollout, Survey, Task},
    },
    operation::{
        driver::pipeline::StepError,
        upgrade::{Estimate, rollout::Coordinator, scratch::LIMIT},
    },
    rpc::Peer,
    store::upgrade::PASSIVE_AGENTS,
};

/// supervise answers within a minute.
const CALL: Duration = Duration::from_secs(75);
/// How long a node may be without a supervise that answers.
const AWAY: Duration = Duration::from_secs(60);
/// How long a task may wait without any progress.
const STALLED: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Coordinator<'_> {
    /// The answer of the first supervise on `node` that gives one.
    async fn send(&self, node: &str, order: &Order) -> Result<Answer, StepError> {
        let mut error = StepError::failed("no `pgcm supervise` runs there");
        for prefix in [AGENTS, PASSIVE_AGENTS] {
            let key = format!("{prefix}{node}/{}", AgentKind::Supervise);
            let Some(entry) = self.store.get(&key).await? else { continue };
            let usual = key.replacen(prefix, AGENTS, 1);
            let Registered::Known(agent) = Registered::read(&usual, &entry.value) else { continue };
            let peer = Peer::new(
                &format!("{node}/supervise"),
                &agent.api.to_string(),
                node,
                &self.peers(),
            );
            match async { peer?.task(order, CALL).await }.await {
                Ok(answer) => return Ok(answer),
                Err(failed) => error = StepError::unanswered(failed),
            }
        }
        Err(error)
    }

    /// Repeats an `order` until `node` has done it.
    async fn insist(&self, node: &str, order: &Order) -> Result<Answer, StepError> {
        let at_node =
            |error: StepError| StepError::new(error.kind, format!("on {node}: {}", error.reason));
        let (began, mut estimate, mut copied) = (Instant::now(), Estimate::new(), 0);
        let (mut answered, mut advanced) = (began, began);
        // No restart of the upgrade is under way during a survey.
        let patience =
            if matches!(order.task, Task::Survey { .. }) { Duration::ZERO } else { AWAY };
        loop {
            match self.send(node, order).await {
                Ok(Answer::Failed(reason)) => return Err(at_node(StepError::failed(reason))),
                Ok(Answer::Waiting(what))
                    if advanced.elapsed() > STALLED || began.elapsed() > LIMIT =>
                {
                    return Err(at_node(StepError::failed(format!(
                        "no progress in {STALLED:?}: {what}"
                    ))));
                }
                Ok(Answer::Waiting(what)) => {
                    answered = Instant::now();
                    if estimate.is_due() {
                        let progress =
                            if order.task == Task::Copy { self.copied().await } else { None };
                        if let Some([done, _]) = progress.filter(|[done, _]| *done != copied) {
                            (copied, advanced) = (done, answered);
                        }
                        let words = progress.map_or(format!("waiting: {what}"), |[done, all]| {
                            format!("copied {}", estimate.words(done, all))
                        });
                        (self.tell)(&format!("  {node}: {words}"));
                    }
                }
                Ok(answer) => return Ok(answer),
                Err(error) if answered.elapsed() >= patience => return Err(at_node(error)),
                Err(_) => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// How many bytes the slowest base backup of the passive cluster has, and will have.
    async fn copied(&self) -> Option<[u64; 2]> {
        let passive = self.store.upgrade().await.ok()?.passive?;
        let sql = self.login.server(&self.login.primary(&passive)).await.ok()?;
        let row =
            sql.row("SELECT backup_streamed, backup_total FROM pg_stat_progress_basebackup ORDER BY 1 LIMIT 1").await;
        Some(row.ok()?.map(|it| it.parse().unwrap_or(0)))
    }

    /// Has one of the `nodes` after the other do `task`.
    pub(super) async fn each(
        &self,
        rollout: &Rollout,
        nodes: &[String],
        task: Task,
    ) -> Result<(), StepError> {
        for node in nodes {
            let (is_first, is_left) = (*node == rollout.first, rollout.left.contains(node));
            let order = Order { task: task.clone(), rollout: rollout.id, is_first, is_left };
            self.until_signal(self.insist(node, &order)).await?;
        }
        Ok(())
    }

    pub(super) async fn on_first(&self, rollout: &Rollout, task: Task) -> Result<(), StepError> {
        self.each(rollout, std::slice::from_ref(&rollout.first), task).await
    }

    /// All nodes of the old cluster, beginning with the primary that clients use.
    pub(super) async fn primary_first(&self, rollout: &Rollout) -> Result<Vec<String>, StepError> {
        let (active, mut nodes) = (self.store.upgrade().await?.active, rollout.all());
        nodes.sort_by_key(|node| active.as_ref().is_none_or(|it| it.primary.name != *node));
        Ok(nodes)
    }

    /// Why each node of the `rollout` that cannot do its tasks now cannot.
    pub(super) async fn absences(&self, rollout: &Rollout) -> Vec<StepError> {
        let mut all = Vec::new();
        for node in rollout.all() {
            all.extend(
                self.survey_of(&node, Some(rollout.version), rollout.left.contains(&node))
                    .await
                    .err(),
            );
        }
        all
    }

    /// What an upgrade to `version` would find on `node`, which gets no part of the new cluster if it `is_left`.
    pub(super) async fn survey_of(
        &self,
        node: &str,
        version: Option<u32>,
        is_left: bool,
    ) -> Result<Survey, StepError> {
        let order = Order { task: Task::Survey { version }, rollout: 0, is_first: false, is_left };
        match self.until_signal(self.insist(node, &order)).await? {
            Answer::Surveyed(survey) => Ok(survey),
            _ => Err(StepError::failed(format!("{node} has not described itself"))),
        }
    }
}
