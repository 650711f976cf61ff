//! What held clients have gone through until they were served, as their PgBouncers saw it.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::{
    model::{Check, Finding},
    operation::{
        driver::run::Run,
        held_clients::{HeldClients, PauseRequests},
    },
    rpc::pb,
};

/// How much longer than its limit an agent may take to answer.
const GRACE: Duration = Duration::from_millis(500);
/// An agent answers at least this often, so one that cannot be reached delays nothing for long.
const ONE_CALL: Duration = Duration::from_secs(2);

impl PauseRequests {
    fn may_tell_more(&self) -> bool {
        self.resumed_at.is_some() && !self.is_mute && self.served.is_none_or(|it| it.is_pending)
    }
}

impl HeldClients {
    /// Waits until the agents that have resumed their clients have served them too, at most `limit`.
    pub async fn await_served(&self, run: &Run, limit: Duration) {
        let until = Instant::now() + limit;
        let calls = self.agents.iter().map(|paused| async move {
            while paused.asked().may_tell_more() && Instant::now() < until {
                let limit = ONE_CALL.min(until - Instant::now()).max(Duration::from_millis(1));
                match paused.agent.peer.served(run.claim(), limit, limit + GRACE).await {
                    Ok(served) => paused.asked.lock().served = Some(served),
                    Err(_) => paused.asked.lock().is_mute = true,
                }
            }
        });
        run.stop.run_until_cancelled(join_all(calls)).await;
    }

    /// The longest wait of a client. `commits_at`: when commits could end in Postgres, if they could not at once.
    ///
    /// `None` unless every agent has said what its clients saw. If no client has waited, this is how long one would have.
    pub fn longest_wait(&self, commits_at: Option<Instant>) -> Option<Duration> {
        let (began, ended) = (self.began_at()?, self.ended_at()?);
        let served: Option<Vec<_>> = self.agents.iter().map(|it| it.asked().served).collect();
        let seen = served?.iter().map(|it| it.longest_wait_ms).max().filter(|it| *it > 0);
        let pooled = seen.map_or(ended - began, Duration::from_millis);
        // A client that got an error has stopped waiting early.
        let pooled = if self.unserved() > 0 { pooled.max(ended - began) } else { pooled };
        self.given_up().into_iter().chain([pooled]).chain(commits_at.map(|at| at - began)).max()
    }

    /// How many clients were seen to leave without an answer.
    pub fn unserved(&self) -> u64 {
        self.answers().fold(0, |sum, (_, served)| served.unserved.saturating_add(sum))
    }

    /// A warning for each agent whose clients have left without an answer, or may have.
    pub fn errors(&self) -> Vec<Finding> {
        let finding = |(agent, served): (&str, pb::ServedResponse)| {
            let words = match (served.unserved, served.ended_logins) {
                (0, 0) => return None,
                (0, logins) => format!(
                    "clients of {agent} may have got errors, because the pause has ended logins to Postgres ({logins})"
                ),
                (clients, _) => format!(
                    "clients of {agent} got an error or gave up before they were served (at least {clients})"
                ),
            };
            Some(Check::ClientErrors.warn(words, "see the log of PgBouncer there"))
        };
        self.answers().filter_map(finding).collect()
    }

    fn answers(&self) -> impl Iterator<Item = (&str, pb::ServedResponse)> {
        self.agents.iter().filter_map(|it| Some((it.agent.peer.name(), it.asked().served?)))
    }
}
