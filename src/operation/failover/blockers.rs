//! Terminates transactions that block the pause, if the operator asked for it.

use std::{collections::BTreeSet, time::Duration};

use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use crate::{
    operation::{
        failover::{
            Failover,
            check::Checked,
            clients::{Held, PausedAgent},
        },
        progress::Event,
    },
    rpc::pb,
    shutdown::Stop,
};

/// Limit for each question. Clients wait during this time.
const LIMIT: Duration = Duration::from_secs(2);
/// Limit for a terminate request. It is longer than the agent's query takes (unless `postgres.query-timeout`
/// was raised), because the report must name what was terminated.
const TERMINATE: Duration = Duration::from_secs(4);
/// Interval between two rounds. A later tier can bring new transactions.
const AGAIN: Duration = Duration::from_millis(300);

impl Failover {
    /// Terminates transactions that block the pause, once the pause has lasted `terminate_after`. Only
    /// transactions that have been open for as long are terminated. Repeats until `done`. A round that has
    /// begun is always completed, so that its result is reported.
    pub(super) async fn terminate_blockers(&self, checked: &Checked, held: &Held, mut done: Stop) {
        let Some(after) = self.options.terminate_after else { return };
        let mut due = held.began + after;
        loop {
            tokio::select! {
                biased;
                () = done.wait() => return,
                () = sleep_until(due) => {}
            }
            let blockers = blockers(held).await;
            if !blockers.is_empty() {
                let peer = &checked.supervise.peer;
                match peer.terminate(self.attempt(), blockers, after, TERMINATE).await {
                    Ok(ended) => self.add_terminated(ended),
                    Err(error) => {
                        let reason = &error.to_string();
                        self.progress.report(&Event::NotTerminated { reason });
                    }
                }
            }
            due = Instant::now() + AGAIN;
        }
    }
}

/// Returns the server connections that the PgBouncers of all agents use. Agents that do not answer are left
/// out.
///
/// All agents are asked, because an application's PgBouncer may connect through one on a Postgres node. Only
/// the latter knows the backend, and it still works for other clients.
async fn blockers(held: &Held) -> Vec<pb::Backend> {
    let mut asked = JoinSet::new();
    for PausedAgent { agent, .. } in &held.agents {
        let agent = agent.clone();
        asked.spawn(async move { agent.peer.blockers(LIMIT).await });
    }
    let answers = asked.join_all().await;
    let found: BTreeSet<(u32, u32)> =
        answers.into_iter().flatten().flatten().map(|one| (one.pid, one.port)).collect();
    found.into_iter().map(|(pid, port)| pb::Backend { pid, port }).collect()
}
