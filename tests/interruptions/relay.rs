//! gRPC relays between the coordinator and the agents. They know each call by its name. They can hold a call
//! before it arrives or after it took effect, and can drop all traffic.

use std::{
    collections::HashSet,
    future::Future,
    sync::{Arc, Mutex, MutexGuard},
};

use pgcm::{agent::server::incoming, rpc::pb};
use pgcm_system::log::discard;
use tokio::{net::TcpListener, sync::watch};
use tonic::{
    Request, Response, Status,
    transport::{Channel, Endpoint},
};

use crate::{
    snare::{Released, Snare},
    support::certificates,
};

/// Whether a call is held before or after its effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum When {
    /// The agent has not received it.
    Before,
    /// The agent has done it, but nobody else knows.
    After,
}

struct Trap {
    agent: String,
    call: &'static str,
    when: When,
    /// It holds nothing until this call has arrived at any relay.
    after: Option<&'static str>,
    snare: Arc<Snare>,
}

#[derive(Default)]
struct State {
    trap: Option<Trap>,
    /// `agent call`, in the order of arrival.
    calls: Vec<String>,
    /// The calls that their agents have answered, in the same form.
    answered: Vec<String>,
    are_older: bool,
}

/// The connections between the coordinator and all agents of a stage.
pub(crate) struct Net {
    state: Mutex<State>,
    /// Names of the disconnected agents.
    cut: watch::Sender<HashSet<String>>,
}

impl Net {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { state: Mutex::default(), cut: watch::Sender::default() })
    }

    /// Starts a relay to the agent `name` on 127.0.0.1:`port`, and returns its address.
    pub(crate) async fn relay(self: &Arc<Self>, name: &str, port: u16) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let certificates = certificates::of("relay");
        // Unlike pgcm's own client, it never gives up on a frozen agent. Only the coordinator does.
        let tls = certificates.for_calls().unwrap().client("127.0.0.1");
        let agent = Endpoint::from_shared(format!("https://127.0.0.1:{port}")).unwrap();
        let client = Client::new(agent.tls_config(tls).unwrap().connect_lazy());
        let relay = Relay { net: self.clone(), name: name.to_owned(), client };
        let server = tonic::transport::Server::builder()
            .add_service(pb::agent_server::AgentServer::new(relay))
            .serve_with_incoming(incoming::incoming(listener, certificates, discard()));
        tokio::spawn(server);
        address
    }

    /// Makes the agents look like those that resume only in a call of its own, and do not report their promotion.
    pub(crate) fn pretend_older(&self, are_older: bool) {
        self.state().are_older = are_older;
    }

    /// Holds the next `call` to `agent`.
    pub(crate) fn hold(&self, agent: &str, call: &'static str, when: When) -> Arc<Snare> {
        self.set(Trap { agent: agent.to_owned(), call, when, after: None, snare: Snare::set() })
    }

    /// Holds the first `call` to `agent` that follows the call `earlier`, before it arrives.
    pub(crate) fn hold_after(
        &self,
        earlier: &'static str,
        agent: &str,
        call: &'static str,
    ) -> Arc<Snare> {
        let (when, after) = (When::Before, Some(earlier));
        self.set(Trap { agent: agent.to_owned(), call, when, after, snare: Snare::set() })
    }

    fn set(&self, trap: Trap) -> Arc<Snare> {
        self.state().trap.insert(trap).snare.clone()
    }

    /// From now on, calls to these agents and their answers hang, until the connection is restored.
    pub(crate) fn cut<'a>(&self, agents: impl IntoIterator<Item = &'a str>) {
        self.cut.send_modify(|cut| cut.extend(agents.into_iter().map(str::to_owned)));
    }

    pub(crate) fn mend(&self) {
        self.cut.send_modify(HashSet::clear);
        self.state().trap = None;
    }

    pub(crate) fn calls(&self) -> Vec<String> {
        self.state().calls.clone()
    }

    /// How often `agent` has answered `call`.
    pub(crate) fn answers(&self, agent: &str, call: &str) -> usize {
        let wanted = format!("{agent} {call}");
        self.state().answered.iter().filter(|answered| **answered == wanted).count()
    }

    /// The calls that wait in a relay or in an agent, or were lost.
    pub(crate) fn unanswered(&self) -> Vec<String> {
        let state = self.state();
        let mut open = state.calls.clone();
        for answered in &state.answered {
            if let Some(place) = open.iter().position(|call| call == answered) {
                open.remove(place);
            }
        }
        open
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    async fn trap(&self, agent: &str, call: &str, when: When) -> Option<Released> {
        let snare = {
            let mut state = self.state();
            let trap = state.trap.as_mut()?;
            trap.after.take_if(|after| *after == call);
            let hits =
                (&*trap.agent, trap.call, trap.when, trap.after) == (agent, call, when, None);
            hits.then(|| trap.snare.clone())?
        };
        snare.pass().await
    }

    /// Returns success immediately unless `agent` is disconnected. Otherwise waits until it is connected
    /// again, and then fails: dropped traffic does not arrive later.
    async fn comes_through(&self, agent: &str) -> Result<(), Status> {
        if !self.cut.borrow().contains(agent) {
            return Ok(());
        }
        let _ = self.cut.subscribe().wait_for(|cut| !cut.contains(agent)).await;
        Err(Status::unavailable("the network was cut"))
    }
}

struct Relay {
    net: Arc<Net>,
    name: String,
    client: Client,
}

type Client = pb::agent_client::AgentClient<Channel>;
type Answer<T> = Result<Response<T>, Status>;

impl Relay {
    /// Continues if the caller disconnects: a call that was sent arrives.
    async fn pass<T: Send + 'static, F>(
        &self,
        call: &'static str,
        send: impl FnOnce(Client) -> F + Send + 'static,
    ) -> Answer<T>
    where
        F: Future<Output = Answer<T>> + Send,
    {
        let (net, name, client) = (self.net.clone(), self.name.clone(), self.client.clone());
        net.state().calls.push(format!("{name} {call}"));
        let passing = tokio::spawn(async move {
            let _held = net.trap(&name, call, When::Before).await;
            net.comes_through(&name).await?;
            let answer = send(client).await;
            net.state().answered.push(format!("{name} {call}"));
            net.trap(&name, call, When::After).await;
            net.comes_through(&name).await?;
            answer
        });
        passing.await.unwrap_or_else(|error| Err(Status::internal(error.to_string())))
    }
}

macro_rules! relayed {
    ($($call:ident: $request:ident -> $response:ident),+ $(,)?) => {
        #[tonic::async_trait]
        impl pb::agent_server::Agent for Relay {
            $(async fn $call(&self, request: Request<pb::$request>) -> Answer<pb::$response> {
                let send = |mut client: Client| async move { client.$call(request).await };
                self.pass(stringify!($call), send).await
            })+

            async fn follow(&self, mut request: Request<pb::FollowRequest>) -> Answer<pb::FollowResponse> {
                request.get_mut().resumes &= !self.net.state().are_older;
                self.pass("follow", |mut client| async move { client.follow(request).await }).await
            }

            async fn promoted(&self, request: Request<pb::PromotedRequest>) -> Answer<pb::MigrateResponse> {
                if self.net.state().are_older {
                    return Err(Status::unimplemented("promoted"));
                }
                self.pass("promoted", |mut client| async move { client.promoted(request).await }).await
            }
        }
    };
}

relayed! {
    health: HealthRequest -> HealthResponse,
    check: CheckRequest -> CheckResponse,
    pause: PauseRequest -> PauseResponse,
    resume: ResumeRequest -> ResumeResponse,
    activity: ActivityRequest -> ActivityResponse,
    hold: HoldRequest -> HoldResponse,
    disconnect: DisconnectRequest -> DisconnectResponse,
    restart: RestartRequest -> MigrateResponse,
    blockers: BlockersRequest -> BlockersResponse,
    terminate: TerminateRequest -> TerminateResponse,
    prepare: PrepareRequest -> PrepareResponse,
    migrate: MigrateRequest -> MigrateResponse,
    settle: SettleRequest -> MigrateResponse,
    served: ServedRequest -> ServedResponse,
    hot_pages: HotPagesRequest -> HotPagesResponse,
    warm: WarmRequest -> WarmResponse,
    commits: CommitsRequest -> CommitsResponse,
    unmigrate: UnmigrateRequest -> UnmigrateResponse,
}
