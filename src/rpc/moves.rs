//! The calls that prepare, move or restart the Postgres of a supervise.

use std::time::Duration;

use pgcm_postgres::terminated::Terminated;
use pgcm_system::span::millis;

use crate::{
    model::Primary,
    rpc::{Peer, PeerError, convert::all, pb},
};

impl Peer {
    /// Makes the next shutdown or promotion short. Returns the sessions that were ended for this, also after an error, and
    /// whether the agent knows a final preparation.
    pub async fn prepare(
        &self,
        request: pb::PrepareRequest,
        limit: Duration,
    ) -> (Vec<Terminated>, Result<bool, PeerError>) {
        let what = "prepare its Postgres for the move";
        let answer = match self.within(what, limit, self.client().prepare(request)).await {
            Ok(answer) => answer,
            Err(error) => return (Vec::new(), Err(error)),
        };
        let failure = Some(answer.failure).filter(|it| !it.is_empty());
        (
            all(answer.terminated),
            failure.map_or(Ok(answer.knows_final), |it| Err(self.refused(what, it))),
        )
    }

    /// The pages that the agent's Postgres uses most, by database.
    pub async fn hot_pages(
        &self,
        attempt: pb::Attempt,
        limit: Duration,
    ) -> Result<Vec<pb::HotDatabase>, PeerError> {
        let request = pb::HotPagesRequest { attempt: Some(attempt), timeout_ms: millis(limit) };
        Ok(self
            .within("list its hot pages", limit, self.client().hot_pages(request))
            .await?
            .databases)
    }

    /// Reads pages into the buffers of the agent's Postgres. Returns how many.
    pub async fn warm(&self, request: pb::WarmRequest, limit: Duration) -> Result<u64, PeerError> {
        Ok(self.within("read the hot pages", limit, self.client().warm(request)).await?.pages)
    }

    /// Waits until the agent's node is published as the primary, on a newer `timeline`.
    pub async fn promoted(
        &self,
        attempt: pb::Attempt,
        timeline: u32,
        limit: Duration,
    ) -> Result<Primary, PeerError> {
        let what = "become the primary";
        let request =
            pb::PromotedRequest { attempt: Some(attempt), timeout_ms: millis(limit), timeline };
        self.primary(what, self.within(what, limit, self.client().promoted(request)).await?)
    }

    /// Moves the primary. Returns the new primary.
    pub async fn migrate(
        &self,
        request: pb::MigrateRequest,
        limit: Duration,
    ) -> Result<(Primary, Vec<Terminated>), PeerError> {
        let what = "move the primary";
        let mut answer = self.within(what, limit, self.client().migrate(request)).await?;
        let ended = answer.terminated.drain(..).map(Terminated::from).collect();
        Ok((self.primary(what, answer)?, ended))
    }

    /// Restarts the agent's Postgres within `timeout`, if its role `is_primary`. Returns the primary.
    pub async fn restart(
        &self,
        attempt: pb::Attempt,
        is_primary: bool,
        timeout: Duration,
        limit: Duration,
    ) -> Result<Primary, PeerError> {
        let what = "restart its Postgres";
        let request =
            pb::RestartRequest { attempt: Some(attempt), timeout_ms: millis(timeout), is_primary };
        self.primary(what, self.within(what, limit, self.client().restart(request)).await?)
    }

    /// Waits until commits on the agent's node are as the `request` says, at most for `limit`.
    pub async fn commits(
        &self,
        request: pb::CommitsRequest,
        limit: Duration,
    ) -> Result<pb::CommitsResponse, PeerError> {
        let request = pb::CommitsRequest { timeout_ms: millis(limit), ..request };
        self.within("find a synchronous standby", limit, self.client().commits(request)).await
    }

    /// Waits until there is a primary, on any node. Returns it.
    pub async fn settle(
        &self,
        attempt: pb::Attempt,
        timeout: Duration,
        limit: Duration,
    ) -> Result<Primary, PeerError> {
        let what = "report the primary";
        let request = pb::SettleRequest { attempt: Some(attempt), timeout_ms: millis(timeout) };
        let answer = self.within(what, limit, self.client().settle(request)).await?;
        self.primary(what, answer)
    }

    /// Removes the move constraint. Returns whether it existed.
    pub async fn unmigrate(
        &self,
        attempt: pb::Attempt,
        limit: Duration,
    ) -> Result<bool, PeerError> {
        let request = pb::UnmigrateRequest { attempt: Some(attempt) };
        let what = "withdraw the request to move the primary";
        Ok(self.within(what, limit, self.client().unmigrate(request)).await?.removed)
    }

    fn primary(
        &self,
        what: &'static str,
        answer: pb::MigrateResponse,
    ) -> Result<Primary, PeerError> {
        let invalid =
            |_| self.refused(what, format!("it answered with `{}` as the address", answer.address));
        let address = answer.address.parse().map_err(invalid)?;
        Ok(Primary { name: answer.primary, address, timeline: answer.timeline })
    }
}
