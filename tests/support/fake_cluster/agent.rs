//! One agent of the cluster in memory: its answers over gRPC, with the faults that a test asked for.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use pgcm::{
    agent::server::incoming,
    model::registration::AgentKind,
    rpc::{BUSY, REASON, pb},
};
use pgcm_system::{clock, log::discard};
use tonic::{Request, Response, Status, metadata::MetadataValue};

use super::{super::certificates, FakeCluster, Fault, NODES};

pub(super) async fn serve(
    cluster: Arc<FakeCluster>,
    host: &'static str,
    kind: AgentKind,
) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let api = listener.local_addr().expect("bound");
    let agent = FakeAgent { cluster, host, kind };
    let server = tonic::transport::Server::builder()
        .add_service(pb::agent_server::AgentServer::new(agent))
        .serve_with_incoming(incoming::incoming(listener, certificates::of(host), discard()));
    tokio::spawn(server);
    api
}

struct FakeAgent {
    cluster: Arc<FakeCluster>,
    host: &'static str,
    kind: AgentKind,
}

impl FakeAgent {
    fn name(&self) -> String {
        format!("{}/{}", self.host, self.kind)
    }

    fn fault(&self, call: &str) -> Option<Fault> {
        let state = self.cluster.lock();
        let own = state.faults.get(&format!("{} {call}", self.name()));
        own.or_else(|| state.faults.get(call)).copied()
    }

    async fn wait_for_restart(&self, call: &str, fault: Fault) {
        while self.fault(call) == Some(fault) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Notes the call, then does `effect` or not, and answers or not, as its fault says.
    async fn answer<T, F>(
        &self,
        call: &str,
        effect: impl FnOnce() -> F,
    ) -> Result<Response<T>, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let fault = self.fault(call);
        self.cluster.lock().calls.push(format!("{} {call}", self.name()));
        let told = || Status::failed_precondition("told to fail");
        match fault {
            None | Some(Fault::Busy) => effect().await.map(Response::new),
            Some(Fault::Fail) if call == "pause" => Err(busy()),
            Some(Fault::Fail) => Err(told()),
            Some(Fault::Gone) => Err(Status::unavailable("connection refused")),
            Some(Fault::Hang) => std::future::pending().await,
            Some(Fault::Waits) => {
                self.wait_for_restart(call, Fault::Waits).await;
                effect().await.map(Response::new)
            }
            Some(Fault::DoneButFails) => {
                effect().await?;
                Err(told())
            }
            Some(Fault::DoneButHangs) => {
                effect().await?;
                std::future::pending().await
            }
        }
    }

    fn moved(&self) -> pb::MigrateResponse {
        let primary = self.cluster.primary_now();
        pb::MigrateResponse {
            primary: primary.name,
            address: primary.address.to_string(),
            timeline: primary.timeline,
            terminated: Vec::new(),
        }
    }
}

type Answer<T> = Result<Response<T>, Status>;

fn busy() -> Status {
    let mut busy = Status::aborted("PID 4711 (app) is in a transaction");
    busy.metadata_mut().insert(REASON, MetadataValue::from_static(BUSY));
    busy
}

fn terminated(pid: i32) -> pb::Terminated {
    pb::Terminated {
        pid,
        user: "app".to_owned(),
        database: "app".to_owned(),
        application: "shop".to_owned(),
        state: "idle in transaction".to_owned(),
        age_ms: 90_000,
        client: String::new(),
    }
}

impl FakeAgent {
    /// The empty answer to a `call` that only a draining agent knows.
    fn without_clients<T: Default>(&self, call: &str) -> Answer<T> {
        let drains = self.cluster.lock().drains;
        if drains { Ok(Response::new(T::default())) } else { Err(Status::unimplemented(call)) }
    }
}

#[tonic::async_trait]
impl pb::agent_server::Agent for FakeAgent {
    async fn health(&self, _: Request<pb::HealthRequest>) -> Answer<pb::HealthResponse> {
        let proxy = self.kind == AgentKind::Proxy;
        self.answer("health", || async {
            let (state, name) = (self.cluster.lock(), self.name());
            let ahead = state.clocks.get(self.host).copied().unwrap_or_default();
            let now = clock::unix_ms().saturating_add_signed(ahead);
            let promoted = state.replay_waits && state.primary == "pg02" && self.host == "pg02";
            let version = state.versions.get(&name).map_or(pgcm::version::get(), |v| v);
            Ok(pb::HealthResponse {
                needed_logins: Vec::new(),
                barred_logins: Vec::new(),
                components: state.components.get(&name).cloned().into_iter().collect(),
                version: version.to_owned(),
                host: self.host.to_owned(),
                kind: state.kinds.get(&name).cloned().unwrap_or(self.kind.to_string()),
                pauses: true,
                drains: state.drains,
                written_timeline: 0,
                written_cluster: String::new(),
                in_recovery: false,
                only_readers: state.only_readers.as_ref() == Some(&name),
                routes: Vec::new(),
                pending: None,
                suggestions: state.suggestions.get(&name).cloned().into_iter().collect(),
                follows: proxy,
                failed_actions: state.failed_actions.clone(),
                terminated: promoted.then(|| terminated(12)).into_iter().collect(),
                standbys: Vec::new(),
                received_unix_ms: now,
                answered_unix_ms: now,
            })
        })
        .await
    }

    async fn check(&self, request: Request<pb::CheckRequest>) -> Answer<pb::CheckResponse> {
        let target = request.into_inner().target;
        self.answer("check", || async move {
            // An operator may name a node that there is not.
            let successor = self.cluster.view().standbys[0].name.clone();
            if NODES.contains(&target.as_str()) {
                self.cluster.expect("checks for a move to", &target, &successor);
            }
            let (state, name) = (self.cluster.lock(), self.name());
            let failover_slots = state.slots.get(&name).cloned().unwrap_or_default();
            let findings = state.findings.get(&name).cloned().into_iter().collect();
            let collations = state.collations.get(&name).cloned().into_iter().collect();
            let secrets = state.secrets.get(&name).cloned().into_iter().collect();
            let preloaded_libraries = state.preloaded.get(&name).cloned();
            let client_settings = state.settings.get(&name).cloned().into_iter().collect();
            let inventory = state.inventories.get(&name).cloned().unwrap_or_default();
            Ok(pb::CheckResponse {
                findings,
                failover_slots,
                collations,
                secrets,
                preloaded_libraries,
                client_settings,
                connections: Some(inventory.connections.clone().unwrap_or_default().into()),
                ..inventory.into()
            })
        })
        .await
    }

    async fn pause(&self, request: Request<pb::PauseRequest>) -> Answer<pb::PauseResponse> {
        let request = request.into_inner();
        self.answer("pause", || async move {
            let end = Instant::now() + Duration::from_millis(request.expiry_ms);
            let limit = Duration::from_millis(request.timeout_ms);
            let drained = tokio::time::timeout(limit, self.wait_for_restart("pause", Fault::Busy));
            drained.await.map_err(|_| busy())?;
            let (mut state, host) = (self.cluster.lock(), self.host.to_owned());
            // As real agents do: a pause that the failover has given up may arrive after its resume.
            if state.resumed.contains(&(host.clone(), request.attempt.unwrap_or_default().id)) {
                return Err(Status::failed_precondition("this attempt has ended"));
            }
            state.paused.insert(host, end);
            Ok(pb::PauseResponse { paused: 1 })
        })
        .await
    }

    async fn resume(&self, request: Request<pb::ResumeRequest>) -> Answer<pb::ResumeResponse> {
        let pb::ResumeRequest { attempt, round, .. } = request.into_inner();
        let attempt = attempt.unwrap_or_default().id;
        self.answer("resume", || async {
            let mut state = self.cluster.lock();
            state.paused.remove(self.host);
            state.resumed.extend((round == 0).then(|| (self.host.to_owned(), attempt)));
            Ok(pb::ResumeResponse {})
        })
        .await
    }

    async fn follow(&self, request: Request<pb::FollowRequest>) -> Answer<pb::FollowResponse> {
        let address = request.into_inner().address;
        self.answer("follow", || async move {
            self.cluster.lock().followed.insert(self.host.to_owned(), address);
            Ok(pb::FollowResponse::default())
        })
        .await
    }

    // By default, these agents are older than these calls. The tests of the drain have real ones.
    async fn activity(&self, _: Request<pb::ActivityRequest>) -> Answer<pb::ActivityResponse> {
        self.without_clients("activity")
    }

    async fn hold(&self, _: Request<pb::HoldRequest>) -> Answer<pb::HoldResponse> {
        Err(Status::unimplemented("hold"))
    }

    async fn disconnect(
        &self,
        _: Request<pb::DisconnectRequest>,
    ) -> Answer<pb::DisconnectResponse> {
        Err(Status::unimplemented("disconnect"))
    }

    async fn served(&self, _: Request<pb::ServedRequest>) -> Answer<pb::ServedResponse> {
        self.without_clients("served")
    }

    async fn hot_pages(&self, _: Request<pb::HotPagesRequest>) -> Answer<pb::HotPagesResponse> {
        if !self.cluster.lock().has_shortcuts {
            return Err(Status::unimplemented("hot_pages"));
        }
        self.answer("hot_pages", || async { Ok(pb::HotPagesResponse::default()) }).await
    }

    async fn warm(&self, _: Request<pb::WarmRequest>) -> Answer<pb::WarmResponse> {
        self.answer("warm", || async { Ok(pb::WarmResponse { pages: 7 }) }).await
    }

    async fn promoted(&self, _: Request<pb::PromotedRequest>) -> Answer<pb::MigrateResponse> {
        Err(Status::unimplemented("promoted"))
    }

    async fn blockers(&self, _: Request<pb::BlockersRequest>) -> Answer<pb::BlockersResponse> {
        self.answer("blockers", || async {
            Ok(pb::BlockersResponse { backends: vec![pb::Backend { pid: 4711, port: 5000 }] })
        })
        .await
    }

    async fn terminate(
        &self,
        request: Request<pb::TerminateRequest>,
    ) -> Answer<pb::TerminateResponse> {
        let pb::TerminateRequest { backends: asked, min_age_ms, .. } = request.into_inner();
        self.answer("terminate", || async move {
            self.cluster.expect("terminate is given an age", &(min_age_ms > 0), &true);
            let once = vec![pb::Backend { pid: 4711, port: 5000 }];
            self.cluster.expect("to be terminated", &asked, &once);
            // Whatever was busy is free now.
            self.cluster.heal();
            Ok(pb::TerminateResponse { terminated: vec![terminated(4711)] })
        })
        .await
    }

    async fn prepare(&self, request: Request<pb::PrepareRequest>) -> Answer<pb::PrepareResponse> {
        let call = if request.into_inner().is_final { "prepare_finally" } else { "prepare" };
        self.answer(call, || async {
            let state = self.cluster.lock();
            let waited = state.replay_waits && state.primary != self.host;
            let terminated = waited.then(|| terminated(11)).into_iter().collect();
            Ok(pb::PrepareResponse {
                checkpoint_ms: 0,
                terminated,
                failure: state.unprepared.clone(),
                knows_final: state.has_shortcuts,
            })
        })
        .await
    }

    async fn migrate(&self, request: Request<pb::MigrateRequest>) -> Answer<pb::MigrateResponse> {
        let target = request.into_inner().target;
        self.answer("migrate", || async move {
            self.cluster.lock().constraint = true;
            let to = self.cluster.view().standbys[0].name.clone();
            self.cluster.expect("a move to", &target, &to);
            self.cluster.move_primary(&to).await;
            Ok(self.moved())
        })
        .await
    }

    async fn restart(&self, _: Request<pb::RestartRequest>) -> Answer<pb::MigrateResponse> {
        self.answer("restart", || async { Ok(self.moved()) }).await
    }

    async fn settle(&self, _: Request<pb::SettleRequest>) -> Answer<pb::MigrateResponse> {
        self.answer("settle", || async { Ok(self.moved()) }).await
    }

    /// Most tests have no interest in it, so it is on record only if commits wait.
    async fn commits(&self, request: Request<pb::CommitsRequest>) -> Answer<pb::CommitsResponse> {
        let request = request.into_inner();
        if request.demanded && self.cluster.lock().has_shortcuts {
            return Ok(Response::new(pb::CommitsResponse { waited: false, is_pending: true }));
        }
        let call = if request.copied { "copied" } else { "commits" };
        if !self.cluster.lock().faults.contains_key(call) {
            return Ok(Response::new(pb::CommitsResponse::default()));
        }
        self.answer(call, || async { Ok(pb::CommitsResponse { waited: true, is_pending: false }) })
            .await
    }

    async fn unmigrate(&self, _: Request<pb::UnmigrateRequest>) -> Answer<pb::UnmigrateResponse> {
        self.answer("unmigrate", || async {
            let removed = std::mem::take(&mut self.cluster.lock().constraint);
            Ok(pb::UnmigrateResponse { removed })
        })
        .await
    }
}
