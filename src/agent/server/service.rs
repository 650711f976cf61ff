//! The calls of `pgcm.v1.Agent`. Each one checks its arguments, the fencing token and the needed component, then does
//! the work.

use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use pgcm_system::{clock, error::chain, span::millis};
use slog::info;
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Request, Response, Status};

use crate::{
    agent::{
        pause::{Try, book::Claim},
        server::{Api, answer, argument},
    },
    checks::MoveParameters,
    model::{ClusterView, Primary},
    pgbouncer::shown::Blocker,
    rpc::{convert::all, pb},
};

/// How much longer a call may take than the limit that its caller gave.
const GRACE: Duration = Duration::from_secs(5);
/// Time limit for calls without a limit from the caller.
pub(super) const LIMIT: Duration = Duration::from_secs(30);

type Answer<T> = Result<Response<T>, Status>;

impl Api {
    /// Checks the attempt of a changing call, and reserves one of the places for concurrent calls.
    fn change<T>(
        &self,
        request: Request<T>,
        attempt: fn(&T) -> Option<&pb::Attempt>,
    ) -> Result<(T, Claim, OwnedSemaphorePermit), Status> {
        let place = self.changes.clone().try_acquire_owned().map_err(|_| answer::too_many())?;
        let body = request.into_inner();
        let claim = argument::claim(attempt(&body))?;
        Ok((body, claim, place))
    }

    /// The published view as supervise has last read it. A proxy has none.
    fn latest_view(&self) -> Option<ClusterView> {
        self.parts.view.as_ref().and_then(|view| view())
    }

    /// Runs a change to its end and logs the result.
    async fn carry_out<
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    >(
        &self,
        call: &'static str,
        (claim, place): (Claim, OwnedSemaphorePermit),
        limit: Duration,
        work: impl FnOnce(Claim) -> F,
    ) -> Answer<T> {
        let began = Instant::now();
        let result = answer::to_the_end(limit, place, work(claim.clone())).await;
        let (code, message) = match &result {
            Ok(_) => (Code::Ok, ""),
            Err(status) => (status.code(), status.message()),
        };
        info!(self.log, "answered a call"; "event" => "api.call.end", "call" => call,
            "attempt" => &claim.attempt, "fencing_token" => claim.token, "result" => ?code,
            "message" => message,
            "duration_ms" => millis(began.elapsed()));
        result.map(Response::new)
    }
}

/// The component `part`, or the error for a call to an agent that has none.
fn part<T: Clone>(part: &Option<T>, what: &str) -> Result<T, Status> {
    part.clone().ok_or_else(|| answer::no_part(what))
}

/// The answer that names the `primary` after a move or a restart.
fn moved(primary: Primary) -> pb::MigrateResponse {
    pb::MigrateResponse {
        primary: primary.name,
        address: primary.address.to_string(),
        timeline: primary.timeline,
        terminated: Vec::new(),
    }
}

#[tonic::async_trait]
impl pb::agent_server::Agent for Api {
    async fn health(&self, _: Request<pb::HealthRequest>) -> Answer<pb::HealthResponse> {
        let received_unix_ms = clock::unix_ms();
        let mut found = self.look().await?;
        for one in self.parts.mover.iter().flat_map(|it| it.ended_for_promotion()) {
            // The resource agent may have ended it at the same moment.
            if found.terminated.iter().all(|it| it.pid != one.pid) {
                found.terminated.push(one);
            }
        }
        let writes = found.writes.unwrap_or_default();
        Ok(Response::new(pb::HealthResponse {
            components: all(found.components),
            failed_actions: all(found.failed_actions),
            terminated: all(found.terminated),
            standbys: all(found.standbys),
            needed_logins: all(found.admission.needed),
            barred_logins: all(found.admission.barred),
            version: crate::version::get().to_owned(),
            host: self.options.host.clone(),
            kind: self.options.kind.to_string(),
            pauses: self.parts.pauser.is_some(),
            drains: true,
            pending: found.pending.map(Into::into),
            suggestions: all(found.suggestions),
            written_timeline: writes.timeline,
            written_cluster: writes.system_identifier,
            in_recovery: found.in_recovery,
            only_readers: found.only_readers,
            routes: all(found.routes),
            follows: self.parts.follower.is_some(),
            received_unix_ms,
            answered_unix_ms: clock::unix_ms(),
        }))
    }

    async fn check(&self, request: Request<pb::CheckRequest>) -> Answer<pb::CheckResponse> {
        let body = request.into_inner();
        let (pause_timeout, pause_expiry) = argument::pause(
            ("pause_timeout_ms", body.pause_timeout_ms),
            ("pause_expiry_ms", body.pause_expiry_ms),
        )?;
        let view = self.latest_view();
        let target = argument::target("target", &body.target, view.as_ref())?;
        let answer_within =
            Some(Duration::from_millis(body.answer_within_ms)).filter(|it| !it.is_zero());
        let terms = MoveParameters {
            operation: body.operation.clone(),
            pause_timeout,
            pause_expiry,
            target,
            disconnectable: body.spared.clone(),
            answer_within,
        };
        let checks = self.parts.checks.clone();
        let duplicate = self.options.duplicate_name.as_ref().and_then(|it| it.finding());
        let look = async move {
            let (mut findings, mut inventory) =
                tokio::join!(checks.findings(&terms), checks.inventory(&terms));
            findings.extend(duplicate.into_iter().chain(inventory.gaps.drain(..)));
            pb::CheckResponse { findings: all(findings), ..inventory.into() }
        };
        self.questions.checks.ask(body, look).await.map(Response::new)
    }

    async fn pause(&self, request: Request<pb::PauseRequest>) -> Answer<pb::PauseResponse> {
        let (body, claim, place) = self.change(request, |body| body.attempt.as_ref())?;
        let (timeout, expiry) =
            argument::pause(("timeout_ms", body.timeout_ms), ("expiry_ms", body.expiry_ms))?;
        self.parts.gate.lock().admit(claim.token)?;
        let pauser = part(&self.parts.pauser, "PgBouncer to pause")?;
        self.carry_out("pause", (claim, place), timeout + GRACE, |claim| async move {
            let this = Try { round: body.round, disconnectable: body.spared };
            Ok(pb::PauseResponse { paused: pauser.try_pause(&claim, this, timeout, expiry).await? })
        })
        .await
    }

    async fn resume(&self, request: Request<pb::ResumeRequest>) -> Answer<pb::ResumeResponse> {
        let (body, claim, place) = self.change(request, |body| body.attempt.as_ref())?;
        self.parts.gate.lock().admit_resume(claim.token)?;
        let pauser = part(&self.parts.pauser, "PgBouncer to resume")?;
        self.carry_out("resume", (claim, place), LIMIT, |claim| async move {
            pauser.give_up(&claim, body.round, body.kept).await?;
            Ok(pb::ResumeResponse {})
        })
        .await
    }

    async fn follow(&self, request: Request<pb::FollowRequest>) -> Answer<pb::FollowResponse> {
        let (body, claim, place) = self.change(request, |body| body.attempt.as_ref())?;
        let address = argument::address("address", &body.address)?;
        let limit = argument::span("timeout_ms", body.timeout_ms)?;
        self.parts.gate.lock().admit_resume(claim.token)?;
        let follower = part(&self.parts.follower, "PgBouncer that follows the primary")?;
        let pauser = self.parts.pauser.clone().filter(|_| body.resumes);
        self.carry_out("follow", (claim, place), limit + LIMIT, |claim| async move {
            let followed = follower.follow_in(&body.cluster, address, limit).await;
            followed.map_err(|error| answer::failed_after(&error, &[]))?;
            // The caller gets an error of the resume from its own call.
            let resumed = OptionFuture::from(pauser.as_ref().map(|it| it.resume(&claim))).await;
            Ok(pb::FollowResponse { resumed: resumed.is_some_and(|it| it.is_ok()) })
        })
        .await
    }

    async fn served(&self, request: Request<pb::ServedRequest>) -> Answer<pb::ServedResponse> {
        let (body, claim, _place) = self.change(request, |body| body.attempt.as_ref())?;
        let limit = argument::span("timeout_ms", body.timeout_ms)?;
        let served =
            part(&self.parts.pauser, "PgBouncer to ask")?.served(&claim.attempt, limit).await;
        let unknown = || Status::not_found("this agent has not seen the clients of that attempt");
        Ok(Response::new(served.ok_or_else(unknown)?))
    }

    async fn activity(&self, _: Request<pb::ActivityRequest>) -> Answer<pb::ActivityResponse> {
        // The proxy of its machine answers for the PgBouncers too. The caller takes only one of the two answers.
        let (pauser, mover) = (self.parts.pauser.clone(), self.parts.mover.clone());
        let follower = self.parts.follower.clone();
        let look = async move {
            // Before the connections, so that no query can begin unseen on a standby that is missing here.
            let readers = follower.map(|it| it.readers()).unwrap_or_default();
            let pooled = OptionFuture::from(pauser.as_ref().map(|it| it.activity()));
            let open = OptionFuture::from(mover.as_ref().map(|it| it.transactions()));
            let (pooled, open) = tokio::join!(pooled, open);
            pb::ActivityResponse {
                transactions: all(open.unwrap_or_default()),
                readers,
                ..pooled.unwrap_or_default()
            }
        };
        self.questions.activity.ask((), look).await.map(Response::new)
    }

    async fn hold(&self, request: Request<pb::HoldRequest>) -> Answer<pb::HoldResponse> {
        let (body, claim, place) = self.change(request, |body| body.attempt.as_ref())?;
        let (_, expiry) =
            argument::pause(("timeout_ms", body.timeout_ms.max(1)), ("expiry_ms", body.expiry_ms))?;
        let wait = Duration::from_millis(body.timeout_ms);
        self.parts.gate.lock().admit(claim.token)?;
        let pauser = part(&self.parts.pauser, "PgBouncer to pause")?;
        self.carry_out("hold", (claim, place), expiry + GRACE, |claim| async move {
            pauser.hold(&claim, body.round, body.databases, wait, expiry).await?;
            Ok(pb::HoldResponse {})
        })
        .await
    }

    async fn disconnect(
        &self,
        request: Request<pb::DisconnectRequest>,
    ) -> Answer<pb::DisconnectResponse> {
        let (body, claim, place) = self.change(request, |body| body.attempt.as_ref())?;
        let backends = argument::backends("backends", &body.backends)?;
        self.parts.gate.lock().admit(claim.token)?;
        let mover = part(&self.parts.mover, "Postgres to disconnect sessions from")?;
        self.carry_out("disconnect", (claim, place), LIMIT, |claim| async move {
            let (ended, remaining) = mover.disconnect_idle(&claim.attempt, &backends).await?;
            let remaining = remaining.try_into().unwrap_or(u32::MAX);
            Ok(pb::DisconnectResponse { terminated: all(ended), remaining })
        })
        .await
    }

    async fn blockers(&self, _: Request<pb::BlockersRequest>) -> Answer<pb::BlockersResponse> {
        let pauser = part(&self.parts.pauser, "PgBouncer to ask")?;
        let look = async move { pauser.blockers().await };
        let found = self.questions.blockers.ask((), look).await?;
        let backends = found.iter().filter_map(Blocker::backend).map(Into::into).collect();
        Ok(Response::new(pb::BlockersResponse { backends }))
    }

    async fn terminate(
        &self,
        request: Request<pb::TerminateRequest>,
    ) -> Answer<pb::TerminateResponse> {
        let (body, claim, place) = self.change(request, |body| body.attempt.as_ref())?;
        let backends = argument::backends("backends", &body.backends)?;
        let min_age = argument::span("min_age_ms", body.min_age_ms)?;
        self.parts.gate.lock().admit(claim.token)?;
        let mover = part(&self.parts.mover, "Postgres to terminate transactions in")?;
        self.carry_out("terminate", (claim, place), LIMIT, |claim| async move {
            let ended = mover.terminate(&claim.attempt, &backends, min_age).await?;
            Ok(pb::TerminateResponse { terminated: all(ended) })
        })
        .await
    }

    async fn prepare(&self, request: Request<pb::PrepareRequest>) -> Answer<pb::PrepareResponse> {
        let (body, claim, place) = self.change(request, |body| body.attempt.as_ref())?;
        let limit = argument::span("timeout_ms", body.timeout_ms)?;
        let target = argument::target("target", &body.target, self.latest_view().as_ref())?;
        self.parts.gate.lock().admit(claim.token)?;
        let mover = part(&self.parts.mover, "Postgres to prepare")?;
        self.carry_out("prepare", (claim, place), limit + GRACE, |_| async move {
            let (ended, result) = match body.is_final {
                true => mover.prepare_finally(limit).await,
                false => mover.prepare(target.as_deref(), body.hastens, limit).await,
            };
            let terminated = all(ended);
            let checkpoint_ms = result.as_ref().map_or(0, |took| millis(*took));
            let failure = result.err().map(|error| chain(&error).to_string()).unwrap_or_default();
            Ok(pb::PrepareResponse { checkpoint_ms, terminated, failure, knows_final: true })
        })
        .await
    }

    async fn hot_pages(
        &self,
        request: Request<pb::HotPagesRequest>,
    ) -> Answer<pb::HotPagesResponse> {
        let (body, claim, _place) = self.change(request, |body| body.attempt.as_ref())?;
        let limit = argument::span("timeout_ms", body.timeout_ms)?;
        self.parts.gate.lock().admit(claim.token)?;
        let databases = part(&self.parts.mover, "Postgres to ask")?.hot_pages(limit).await?;
        Ok(Response::new(pb::HotPagesResponse { databases: all(databases) }))
    }

    async fn warm(&self, request: Request<pb::WarmRequest>) -> Answer<pb::WarmResponse> {
        let (body, claim, _place) = self.change(request, |body| body.attempt.as_ref())?;
        let limit = argument::span("timeout_ms", body.timeout_ms)?;
        self.parts.gate.lock().admit(claim.token)?;
        let mover = part(&self.parts.mover, "Postgres to warm")?;
        Ok(Response::new(pb::WarmResponse {
            pages: mover.warm(&all(body.databases), limit).await?,
        }))
    }

    async fn promoted(&self, request: Request<pb::PromotedRequest>) -> Answer<pb::MigrateResponse> {
        let (body, _, _place) = self.change(request, |body| body.attempt.as_ref())?;
        let limit = argument::span("timeout_ms", body.timeout_ms)?;
        let promotion = part(&self.parts.promotion, "Postgres that could be promoted")?;
        if let Some(mover) = &self.parts.mover {
            mover.unblock_promotion(limit);
        }
        let hasten = OptionFuture::from(self.parts.mover.as_ref().map(|it| it.hasten_promotion()));
        let published = async {
            tokio::select! {
                primary = promotion.after(body.timeline) => primary.ok_or_else(answer::crashed),
                Some(never) = hasten => match never {},
            }
        };
        Ok(Response::new(moved(answer::within(limit, published).await?)))
    }

    async fn migrate(&self, request: Request<pb::MigrateRequest>) -> Answer<pb::MigrateResponse> {
        let (body, claim, place) = self.change(request, |body| body.attempt.as_ref())?;
        let limit = argument::span("timeout_ms", body.timeout_ms)?;
        let lifetime = argument::span("constraint_lifetime_ms", body.constraint_lifetime_ms)?;
        let target = argument::target("target", &body.target, self.latest_view().as_ref())?;
        self.parts.gate.lock().admit(claim.token)?;
        let mover = part(&self.parts.mover, "cluster manager to move the primary with")?;
        self.carry_out("migrate", (claim, place), limit + GRACE, |claim| async move {
            let primary = mover.migrate(&claim.attempt, target.as_deref(), limit, lifetime).await;
            let ended = mover.take_ended_receivers();
            let primary = primary.map_err(|error| answer::failed_after(&error, &ended))?;
            let terminated = all(ended);
            Ok(pb::MigrateResponse { terminated, ..moved(primary) })
        })
        .await
    }

    async fn restart(&self, request: Request<pb::RestartRequest>) -> Answer<pb::MigrateResponse> {
        let (body, claim, place) = self.change(request, |body| body.attempt.as_ref())?;
        let limit = argument::span("timeout_ms", body.timeout_ms)?;
        self.parts.gate.lock().admit(claim.token)?;
        let mover = part(&self.parts.mover, "Postgres to restart")?;
        self.carry_out("restart", (claim, place), limit + GRACE, |claim| async move {
            Ok(moved(mover.restart(&claim.attempt, body.is_primary, limit).await?))
        })
        .await
    }

    async fn commits(&self, request: Request<pb::CommitsRequest>) -> Answer<pb::CommitsResponse> {
        let (body, claim, place) = self.change(request, |body| body.attempt.as_ref())?;
        let limit = argument::span("timeout_ms", body.timeout_ms)?;
        let mover = part(&self.parts.mover, "Postgres to ask")?;
        self.carry_out("commits", (claim, place), limit + GRACE, |_| async move {
            Ok(mover.until_commits(&body, limit).await?)
        })
        .await
    }

    async fn settle(&self, request: Request<pb::SettleRequest>) -> Answer<pb::MigrateResponse> {
        let (body, claim, place) = self.change(request, |body| body.attempt.as_ref())?;
        let limit = argument::span("timeout_ms", body.timeout_ms)?;
        self.parts.gate.lock().admit_resume(claim.token)?;
        let mover = part(&self.parts.mover, "cluster manager to ask for the primary")?;
        self.carry_out("settle", (claim, place), limit + GRACE, |claim| async move {
            Ok(moved(mover.settle(&claim.attempt, limit).await?))
        })
        .await
    }

    async fn unmigrate(
        &self,
        request: Request<pb::UnmigrateRequest>,
    ) -> Answer<pb::UnmigrateResponse> {
        let (_, claim, place) = self.change(request, |body| body.attempt.as_ref())?;
        self.parts.gate.lock().admit(claim.token)?;
        let mover = part(&self.parts.mover, "cluster manager to withdraw the move from")?;
        let gate = self.parts.gate.clone();
        self.carry_out("unmigrate", (claim, place), LIMIT, |claim| async move {
            let is_newest = || gate.lock().admit(claim.token).is_ok();
            Ok(pb::UnmigrateResponse { removed: mover.unmigrate(&claim.attempt, is_newest).await? })
        })
        .await
    }
}
