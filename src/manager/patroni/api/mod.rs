//! Patroni's REST API.

mod error;

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use pgcm_system::files;
use reqwest::{Client, ClientBuilder, Method, RequestBuilder, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub use self::error::PatroniError;
use crate::{
    config::Patroni,
    http_client::{self, TlsFiles},
    manager::patroni::{
        answers::{BeforePgcm, Cluster, Dynamic, NEVER_DUE, Own},
        election::{self, ElectionGuard},
        running,
        turn::Turn,
        values::integer,
    },
    model::format::marked,
};

/// Limit for questions whose answer clients may wait for.
pub(super) const BRIEF: Duration = Duration::from_millis(500);
/// After this time a request gives up its [`Turn`], although Patroni may still work on it.
const LONGEST: Duration = Duration::from_secs(60);
/// `postgresql.before_stop` exists from this version on.
const BEFORE_STOP_SINCE: [u32; 3] = [3, 0, 3];

/// The API of one member.
pub struct Api {
    client: Client,
    url: String,
    limit: Duration,
    login: Mutex<Option<(String, String)>>,
    /// Whether pgcm's configuration has none, so that Patroni's own is read.
    finds_login: bool,
    turn: Turn,
    /// See [`Self::delegate`].
    delegate: Mutex<Weak<String>>,
    turn_of_delegate: Turn,
    pub(super) election: Option<ElectionGuard>,
    /// The setting `hook-command`.
    pub(super) hook_command: String,
}

impl Api {
    /// # Errors
    /// If a file with a certificate, a key or the password cannot be used.
    pub fn new(section: &Patroni) -> Result<Self, PatroniError> {
        // A container may have no list of public CAs.
        Self::built(section, Client::builder())
            .or_else(|_| Self::built(section, Client::builder().tls_certs_only([])))
    }

    /// A client that sends no secret, for a machine that may have no settings for Patroni. If the `section` cannot be used, it
    /// has no certificate of its own. It accepts that of any server.
    pub(super) fn anonymous(section: &Patroni) -> Result<Self, PatroniError> {
        let Patroni { cert_file, key_file, .. } = section.clone();
        let client = || Client::builder().tls_certs_only([]).tls_danger_accept_invalid_certs(true);
        Self::built(&Patroni { cert_file, key_file, ..Patroni::default() }, client())
            .or_else(|_| Self::built(&Patroni::default(), client()))
    }

    fn built(section: &Patroni, client: ClientBuilder) -> Result<Self, PatroniError> {
        let Patroni { ca_file: ca, cert_file: certificate, key_file: key, .. } = section;
        let client = client.connect_timeout(section.request_timeout.get());
        let client =
            http_client::build(client, &TlsFiles { section: "patroni", ca, certificate, key })?;
        let login = if section.username.is_empty() {
            None
        } else {
            Some((section.username.clone(), files::read_secret(&section.password_file)?))
        };
        Ok(Self {
            client,
            url: section.api.trim_end_matches('/').to_owned(),
            limit: section.request_timeout.get(),
            finds_login: login.is_none(),
            login: Mutex::new(login),
            turn: Turn::default(),
            delegate: Mutex::default(),
            turn_of_delegate: Turn::default(),
            election: None,
            hook_command: section.hook_command.clone(),
        })
    }

    pub(super) fn url(&self) -> &str {
        &self.url
    }

    /// Sends requests about the whole cluster to the member at `url`, until the result is dropped.
    pub(super) fn delegate(&self, url: String) -> Arc<String> {
        let url = Arc::new(url);
        *self.delegate.lock() = Arc::downgrade(&url);
        url
    }

    pub(super) fn is_delegated(&self) -> bool {
        self.delegate.lock().strong_count() > 0
    }

    pub async fn cluster(&self) -> Result<Cluster, PatroniError> {
        let Some(guard) = &self.election else { return self.read("/cluster", self.limit).await };
        if let Some(candidate) = self.candidate().await? {
            return guard.answer_for(&candidate);
        }
        let asked = Instant::now();
        self.read("/cluster", self.limit).await.inspect(|it| guard.note(asked, it))
    }

    /// The member that gets requests about the whole cluster, if it must not read its store now.
    async fn candidate(&self) -> Result<Option<Own>, PatroniError> {
        let Some(guard) = &self.election else { return Ok(None) };
        let delegate = self.delegate.lock().upgrade();
        let (url, turn) = match delegate.as_deref() {
            Some(url) => (url, &self.turn_of_delegate),
            None if guard.is_leader() => return Ok(None),
            None => (&self.url, &guard.turn),
        };
        election::candidate(|| async move {
            let request = self.prepare_get(&format!("{url}/patroni"));
            parse("/patroni", &self.in_this_turn(turn, request, self.limit).await?)
        })
        .await
    }

    /// Whether this Patroni answers now, and its main loop has run within the last `ttl`.
    pub async fn is_alive(&self) -> Result<(), PatroniError> {
        // Patroni answers this without its store.
        match self.prepare(Method::GET, "/liveness", None).send(BRIEF).await {
            Err(PatroniError::Refused { status: StatusCode::SERVICE_UNAVAILABLE, .. }) => {
                Err(PatroniError::Hangs)
            }
            answer => answer.map(|_| ()),
        }
    }

    /// What this member says about itself.
    pub async fn own(&self) -> Result<Own, PatroniError> {
        self.read("/patroni", self.limit).await
    }

    /// What this member says about itself, if it has the leader lock, and has read that from its store.
    pub async fn own_with_lock(&self) -> Option<Own> {
        let (own, dynamic) =
            tokio::try_join!(self.read::<Own>("/leader", BRIEF), self.dynamic_now()).ok()?;
        Some(own).filter(|it| !it.may_lack_store(&dynamic, pgcm_system::clock::unix_ms() / 1000))
    }

    /// Restarts the Postgres of this member. Returns when it runs again.
    pub async fn restart(&self, limit: Duration) -> Result<(), PatroniError> {
        self.order("/restart", &json!({}), limit).await
    }

    /// Sends a request that may take long, so others do not wait for it.
    pub(super) async fn order(
        &self,
        path: &str,
        body: &Value,
        limit: Duration,
    ) -> Result<(), PatroniError> {
        self.logged_in(|| self.prepare(Method::POST, path, Some(body)).send(limit)).await.map(drop)
    }

    /// If Patroni asks for a password that pgcm lacks, this reads it and sends the request again.
    async fn logged_in<F: Future<Output = Result<String, PatroniError>>>(
        &self,
        send: impl Fn() -> F,
    ) -> Result<String, PatroniError> {
        let answer = send().await;
        if self.finds_login
            && matches!(answer, Err(PatroniError::Refused { status: StatusCode::UNAUTHORIZED, .. }))
            && let Some(login) = running::at(&self.url).and_then(|settings| settings.login())
        {
            *self.login.lock() = Some(login);
            return send().await;
        }
        answer
    }

    /// The same as [`Self::own`] for the member with this `api_url`.
    pub async fn other(&self, api_url: &str, limit: Duration) -> Result<Own, PatroniError> {
        parse(api_url, &self.get(api_url, limit).await?)
    }

    /// Asks another member.
    pub(super) async fn get(&self, url: &str, limit: Duration) -> Result<String, PatroniError> {
        self.prepare_get(url).send(limit).await
    }

    fn prepare_get(&self, url: &str) -> Prepared {
        let (name, request) = (format!("GET {url}"), self.client.get(url));
        Prepared { name, request, url: url.to_owned(), is_in_vain: false }
    }

    pub async fn dynamic(&self) -> Result<Dynamic, PatroniError> {
        self.read("/config", self.limit).await
    }

    /// The same with all that it has.
    pub(super) async fn whole_dynamic(&self) -> Result<Value, PatroniError> {
        self.read("/config", self.limit).await
    }

    /// Makes the member read its own files again, now.
    pub(super) async fn reload(&self) -> Result<(), PatroniError> {
        self.schedule_reload().await?;
        self.wake().await
    }

    /// The same before its next cycle. This needs no store.
    pub(super) async fn schedule_reload(&self) -> Result<(), PatroniError> {
        self.order("/reload", &json!({}), self.limit).await
    }

    /// The same as [`Self::dynamic`] while clients wait.
    pub async fn dynamic_now(&self) -> Result<Dynamic, PatroniError> {
        self.read("/config", BRIEF).await
    }

    /// Makes the member look at the cluster now instead of after up to `loop_wait`. Changes nothing.
    ///
    /// Patroni does so after each change of its configuration, also if nothing is different. The key does not exist,
    /// and null removes a key. A candidate in an [`election`] is left alone.
    pub async fn wake(&self) -> Result<(), PatroniError> {
        if self.candidate().await?.is_some() {
            return Ok(());
        }
        self.configure(&json!({"pgcm-wake": null})).await
    }

    /// Tells the member that the election is over. It refuses unless it [can be woken](Own::can_be_woken).
    pub(super) async fn announce_leader(&self) -> Result<(), PatroniError> {
        self.order("/wakeup", &json!({}), BRIEF).await
    }

    /// Changes the configuration that all members share.
    pub async fn configure(&self, change: &Value) -> Result<(), PatroniError> {
        self.change(Method::PATCH, "/config", change).await.map(drop)
    }

    /// The same, and returns the new configuration. [`Self::dynamic`] may have the old one until the member's next loop.
    pub(super) async fn configured(&self, change: &Value) -> Result<Dynamic, PatroniError> {
        parse("/config", &self.change(Method::PATCH, "/config", change).await?)
    }

    /// Makes all `count` standbys synchronous, until [`Self::restore_synchronous`].
    pub async fn make_all_synchronous(
        &self,
        count: usize,
        until: &str,
    ) -> Result<(), PatroniError> {
        let now = self.dynamic().await?;
        let first = now.before_pgcm.map(|before| before.synchronous_node_count);
        let before = BeforePgcm {
            synchronous_node_count: first.unwrap_or(now.synchronous_node_count),
            raised_to: i64::try_from(count).ok(),
            until: until.to_owned(),
        };
        let change = json!({"synchronous_node_count": count, "pgcm": marked(&before)});
        self.configure(&change).await
    }

    /// Undoes that, if the configuration `now` says that it was done.
    pub async fn restore_synchronous(&self, now: &Dynamic) -> Result<(), PatroniError> {
        let Some(before) = &now.before_pgcm else { return Ok(()) };
        let mut change = json!({"pgcm": null});
        if before.raised_to.is_none_or(|count| integer(&now.synchronous_node_count) == Some(count))
        {
            change["synchronous_node_count"] = before.synchronous_node_count.clone();
        }
        self.configure(&change).await
    }

    /// The command that all members run before they stop Postgres. A member's own file takes precedence.
    pub async fn before_stop(&self) -> Result<Option<String>, PatroniError> {
        Ok(self.dynamic().await?.postgresql["before_stop"].as_str().map(str::to_owned))
    }

    /// Changes that command on all members, without a restart. `None` removes it.
    pub async fn set_before_stop(&self, command: Option<&str>) -> Result<(), PatroniError> {
        let own = self.own().await?;
        if own.version()[..] < BEFORE_STOP_SINCE[..] {
            let found = own.patroni["version"].as_str().unwrap_or_default();
            return Err(PatroniError::TooOld { found: found.to_owned() });
        }
        let change = json!({"postgresql": {"before_stop": command}});
        self.configure(&change).await
    }

    /// Whether this member would obey requests that change something.
    ///
    /// # Errors
    /// The reason.
    pub async fn may_change(&self) -> Result<(), PatroniError> {
        // Patroni checks the access first, and then refuses a request without content.
        match self.change(Method::POST, "/switchover", &json!({})).await.map(drop) {
            Err(PatroniError::Refused { status: StatusCode::BAD_REQUEST, .. }) | Ok(()) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Moves the primary from `leader`, which must be this member, to `candidate`. Returns when Patroni has an answer.
    pub async fn switch_over(
        &self,
        leader: &str,
        candidate: &str,
        limit: Duration,
    ) -> Result<String, PatroniError> {
        let names = json!({"leader": leader, "candidate": candidate});
        // It lasts as long as the move, and other questions must be answered meanwhile.
        self.prepare(Method::POST, "/switchover", Some(&names)).send(limit).await
    }

    /// Removes the request of [`Self::switch_over`] from the store. Patroni removes only scheduled ones, so this first
    /// replaces it by one that is never due.
    pub async fn withdraw(&self, leader: &str, candidate: &str) -> Result<(), PatroniError> {
        let never = json!({"leader": leader, "candidate": candidate, "scheduled_at": NEVER_DUE});
        // Clients wait, so these do not wait for their turn.
        self.prepare(Method::POST, "/switchover", Some(&never)).send(BRIEF).await?;
        self.prepare(Method::DELETE, "/switchover", None).send(BRIEF).await.map(drop)
    }

    /// Removes the switchover that an interrupted [`Self::withdraw`] has left. Patroni keeps it until its leader changes.
    pub async fn finish_withdrawal(&self) -> Result<(), PatroniError> {
        if !self.cluster().await?.has_withdrawn_request() {
            return Ok(());
        }
        let delete = || self.in_turn(self.prepare(Method::DELETE, "/switchover", None), self.limit);
        match self.logged_in(delete).await.map(drop) {
            // Somebody else has removed or replaced it.
            Err(PatroniError::Refused {
                status: StatusCode::NOT_FOUND | StatusCode::CONFLICT,
                ..
            }) => Ok(()),
            deleted => deleted,
        }
    }

    async fn read<T: DeserializeOwned>(
        &self,
        path: &str,
        limit: Duration,
    ) -> Result<T, PatroniError> {
        parse(path, &self.in_turn(self.prepare(Method::GET, path, None), limit).await?)
    }

    async fn change(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<String, PatroniError> {
        self.logged_in(|| self.in_turn(self.prepare(method.clone(), path, Some(body)), self.limit))
            .await
    }

    async fn in_turn(&self, request: Prepared, limit: Duration) -> Result<String, PatroniError> {
        let turn = if request.url == self.url { &self.turn } else { &self.turn_of_delegate };
        self.in_this_turn(turn, request, limit).await
    }

    async fn in_this_turn(
        &self,
        turn: &Turn,
        request: Prepared,
        limit: Duration,
    ) -> Result<String, PatroniError> {
        let answer = turn.take(limit, request.send(LONGEST.max(limit))).await;
        answer.unwrap_or_else(|| Err(PatroniError::Late { url: self.url.clone(), limit }))
    }

    /// Only a request that changes something needs the password.
    fn prepare(&self, method: Method, path: &str, body: Option<&Value>) -> Prepared {
        let (name, changes) = (format!("{method} {path}"), method != Method::GET);
        let delegate =
            self.delegate.lock().upgrade().filter(|_| ["/cluster", "/config"].contains(&path));
        let url = delegate.as_deref().unwrap_or(&self.url).clone();
        let mut request = self.client.request(method, format!("{url}{path}"));
        if let Some(body) = body {
            request = request.json(body);
        }
        if let Some((user, word)) = self.login.lock().as_ref().filter(|_| changes) {
            request = request.basic_auth(user, Some(word));
        }
        Prepared { name, url, request, is_in_vain: delegate.is_none() && self.is_delegated() }
    }
}

/// A request, and what its errors say about it.
struct Prepared {
    name: String,
    url: String,
    request: RequestBuilder,
    /// Its Patroni exits, and accepts no connection. If pgcm filled its short queue, the request of its successor would be
    /// dropped, and the promotion would come a second later.
    is_in_vain: bool,
}

impl Prepared {
    async fn send(self, limit: Duration) -> Result<String, PatroniError> {
        let Self { name, url, request, is_in_vain } = self;
        if is_in_vain {
            return Err(PatroniError::Exits);
        }
        // The path would name an action that pgcm may only be testing.
        let silent = |source: reqwest::Error| PatroniError::Silent {
            url: url.clone(),
            source: source.without_url(),
        };
        let answer = request.timeout(limit).send().await.map_err(silent)?;
        let status = answer.status();
        if status.is_success() {
            return answer.text().await.map_err(silent);
        }
        let answer = answer.text().await.unwrap_or_default().chars().take(300).collect();
        Err(PatroniError::Refused { request: name, status, answer })
    }
}

fn parse<T: DeserializeOwned>(path: &str, answer: &str) -> Result<T, PatroniError> {
    serde_json::from_str(answer)
        .map_err(|source| PatroniError::Unreadable { path: path.to_owned(), source })
}
