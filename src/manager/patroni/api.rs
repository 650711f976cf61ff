//! Patroni's REST API.

use std::time::Duration;

use pgcm_postgres::lsn::Lsn;
use pgcm_system::{
    error::chain,
    files::{self, FileError},
    printable::one_line,
};
use reqwest::{
    Certificate, Client, Identity, Method, RequestBuilder, Response, StatusCode, redirect::Policy,
};
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::{config::Patroni, format::marked};

/// Limit for [`Api::is_alive`] and [`Api::replayed`]. Clients wait for the first answer.
const ALIVE_LIMIT: Duration = Duration::from_millis(500);
/// `postgresql.before_stop` exists from this version on.
const BEFORE_STOP_SINCE: [u32; 3] = [3, 0, 3];
/// Seconds between two runs of Patroni's main loop, unless `loop_wait` says otherwise.
const LOOP_WAIT: u64 = 10;

#[derive(Debug, thiserror::Error)]
pub enum PatroniError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(
        "the certificates for Patroni's API cannot be used; check patroni.ca-file, patroni.cert-file and patroni.key-file"
    )]
    Certificates(#[source] reqwest::Error),
    #[error("Patroni's API does not answer at {url}{}", remedy(.source))]
    Silent {
        url: String,
        #[source]
        source: reqwest::Error,
    },
    #[error("pgcm does not understand Patroni's answer to GET {path}")]
    Unreadable {
        path: String,
        #[source]
        source: serde_json::Error,
    },
    #[error("Patroni's main loop hangs; the reason is in the log of Patroni on this node")]
    Hangs,
    #[error("Patroni {found} does not know before_stop; it came with version 3.0.3")]
    TooOld { found: String },
    #[error("Patroni refused {request} with status {status}: {}", words(*.status, .answer))]
    Refused { request: String, status: StatusCode, answer: String },
}

/// What to do about a certificate that rustls refuses with only the name of an internal error.
fn remedy(source: &reqwest::Error) -> &'static str {
    if chain(source).to_string().contains("CaUsedAsEndEntity") {
        "; its certificate is that of a CA, and pgcm accepts none for a server; create it again, with the option \
         `-addext basicConstraints=CA:FALSE` of `openssl req` (OpenSSL 3)"
    } else {
        ""
    }
}

/// What an answer means for pgcm's own settings.
fn words(status: StatusCode, answer: &str) -> String {
    let remedy = match status {
        StatusCode::UNAUTHORIZED => {
            "; set patroni.username and patroni.password-file to those in restapi.authentication of Patroni"
        }
        StatusCode::FORBIDDEN if answer.contains("certificate") => {
            "; set patroni.cert-file and patroni.key-file to a certificate that Patroni accepts"
        }
        StatusCode::FORBIDDEN => "; add this machine to restapi.allowlist of Patroni",
        _ => "",
    };
    format!("{}{remedy}", one_line(answer))
}

/// The cluster, as Patroni has it in its store.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Cluster {
    pub members: Vec<Member>,
    /// Maintenance mode: Patroni changes nothing by itself.
    #[serde(default)]
    pub pause: bool,
    #[serde(default)]
    pub scheduled_switchover: Option<Value>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Member {
    pub name: String,
    /// `leader`, `standby_leader`, `sync_standby`, `quorum_standby` or `replica`.
    pub role: String,
    /// `running` and `streaming` are good; others are `starting`, `stopped`, `crashed`, …
    #[serde(default)]
    pub state: String,
    /// The address of Postgres, or its host name.
    #[serde(default)]
    pub host: String,
    /// The port of Postgres.
    #[serde(default)]
    pub port: Option<u16>,
    /// The page of its own API that describes it.
    #[serde(default)]
    pub api_url: String,
    /// How many bytes of WAL it had not received when it last wrote to the store, or `unknown`.
    #[serde(default)]
    pub lag: Value,
    #[serde(default)]
    pub tags: Tags,
    /// Absent, or anything else if a restart would change settings.
    #[serde(default)]
    pub pending_restart: Value,
    /// Its `schedule` says when Patroni will restart Postgres there. Absent if it will not.
    #[serde(default)]
    pub scheduled_restart: Value,
}

impl Member {
    /// Whether commits wait for this standby, alone or as part of a quorum.
    pub(super) fn is_synchronous(&self) -> bool {
        matches!(self.role.as_str(), "sync_standby" | "quorum_standby")
    }
}

/// Tags in Patroni's configuration. Patroni takes any value that is not empty, zero or false as true.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Tags {
    #[serde(default)]
    pub nofailover: Value,
    #[serde(default)]
    pub nosync: Value,
    /// Zero or less means the same as `nosync`, which comes first if both are set.
    #[serde(default)]
    pub sync_priority: Value,
    /// Zero or less means the same as `nofailover`.
    #[serde(default)]
    pub failover_priority: Value,
    /// Load balancers send no clients there.
    #[serde(default)]
    pub noloadbalance: Value,
    /// The member that this one streams from.
    #[serde(default)]
    pub replicatefrom: Value,
}

impl Tags {
    /// Whether Patroni may make this member synchronous.
    pub fn allow_synchronous(&self) -> bool {
        if self.nosync.is_null() {
            self.sync_priority.as_i64().is_none_or(|priority| priority > 0)
        } else {
            !is_true(&self.nosync)
        }
    }
}

/// Whether Python would call `value` true.
pub(super) fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(values) => !values.is_empty(),
        Value::Object(values) => !values.is_empty(),
    }
}

/// The configuration that all members share. Only what pgcm needs.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Dynamic {
    #[serde(default)]
    pub synchronous_mode: Value,
    #[serde(default)]
    pub failsafe_mode: Value,
    #[serde(default)]
    pub synchronous_node_count: Value,
    /// Slots that all members keep, by their names.
    #[serde(default)]
    pub slots: Value,
    #[serde(default)]
    pub loop_wait: Value,
    /// Settings of Postgres, among others.
    #[serde(default)]
    pub postgresql: Value,
    /// See [`Api::make_all_synchronous`].
    #[serde(default, rename = "pgcm", deserialize_with = "if_readable")]
    pub before_pgcm: Option<BeforePgcm>,
}

/// The settings that pgcm has changed for a moment, as they were before. Patroni keeps them with its own settings, so
/// both change together, and every supervise can restore them.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
pub struct BeforePgcm {
    #[serde(default)]
    pub synchronous_node_count: Value,
    /// When they must be restored at the latest (RFC 3339 in UTC). Empty if somebody has removed the date.
    #[serde(default)]
    pub until: String,
}

/// A key `pgcm` of another shape must not hide the rest of the configuration.
fn if_readable<'de, D: Deserializer<'de>>(from: D) -> Result<Option<BeforePgcm>, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(from)?).ok())
}

impl Dynamic {
    pub(super) fn is_synchronous(&self) -> bool {
        is_true(&self.synchronous_mode)
    }

    /// Whether commits wait until a standby has replayed them, and not only until it has stored them.
    pub(super) fn waits_for_replay(&self) -> bool {
        self.postgresql["parameters"]["synchronous_commit"] == "remote_apply"
    }

    /// Patroni carries out or drops a request to move the primary within this time. It looks for the result once a
    /// second, for twice its `loop_wait`, but at least 20 times.
    pub(super) fn answers_within(&self) -> Duration {
        let loop_wait = self.loop_wait.as_u64().unwrap_or(LOOP_WAIT).clamp(LOOP_WAIT, 3600);
        // Each look takes a moment too.
        Duration::from_secs(2 * loop_wait + 5)
    }
}

/// The API of one member.
pub struct Api {
    client: Client,
    url: String,
    limit: Duration,
    login: Option<(String, String)>,
}

impl Api {
    /// # Errors
    /// If a file with a certificate, a key or the password cannot be used.
    pub fn new(section: &Patroni) -> Result<Self, PatroniError> {
        // All other TLS of pgcm uses ring too. It is not an error if it is installed already.
        let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
        // The API is on this machine. A proxy for the Internet, or a redirect, would lead away from it.
        let mut client = Client::builder().no_proxy().redirect(Policy::none()).tcp_nodelay(true);
        if !section.ca_file.as_os_str().is_empty() {
            let trusted = files::read(&section.ca_file)?;
            let trusted = Certificate::from_pem_bundle(trusted.as_bytes());
            client = client.tls_certs_only(trusted.map_err(PatroniError::Certificates)?);
        }
        if !section.cert_file.as_os_str().is_empty() {
            // The certificate may have no line break at its end.
            let own =
                files::read(&section.cert_file)? + "\n" + &files::read_secret(&section.key_file)?;
            let own = Identity::from_pem(own.as_bytes()).map_err(PatroniError::Certificates)?;
            client = client.identity(own);
        }
        let login = if section.username.is_empty() {
            None
        } else {
            Some((section.username.clone(), files::read_secret(&section.password_file)?))
        };
        Ok(Self {
            client: client.build().map_err(PatroniError::Certificates)?,
            url: section.api.trim_end_matches('/').to_owned(),
            limit: section.request_timeout.get(),
            login,
        })
    }

    pub async fn cluster(&self) -> Result<Cluster, PatroniError> {
        self.read("/cluster", self.limit).await
    }

    /// Whether this Patroni answers now, and its main loop has run within the last `ttl`.
    pub async fn is_alive(&self) -> Result<(), PatroniError> {
        match self.get("/liveness", ALIVE_LIMIT).await {
            Err(PatroniError::Refused { status: StatusCode::SERVICE_UNAVAILABLE, .. }) => {
                Err(PatroniError::Hangs)
            }
            answer => answer.map(|_| ()),
        }
    }

    /// How far the member with this `api_url` has replayed WAL. `None` if it does not say so.
    pub async fn replayed(&self, api_url: &str) -> Option<Lsn> {
        let answer = self.client.get(api_url).timeout(ALIVE_LIMIT).send().await.ok()?;
        let member: Value = answer.json().await.ok()?;
        member["xlog"]["replayed_location"].as_u64().map(Lsn)
    }

    pub async fn dynamic(&self) -> Result<Dynamic, PatroniError> {
        self.read("/config", self.limit).await
    }

    /// The same while clients wait.
    pub async fn dynamic_now(&self) -> Result<Dynamic, PatroniError> {
        self.read("/config", ALIVE_LIMIT).await
    }

    /// Makes the member look at the cluster now instead of after up to `loop_wait`. Changes nothing.
    ///
    /// Patroni does so after each change of its configuration, also if nothing is different. The key does not exist,
    /// and null removes a key.
    pub async fn wake(&self) -> Result<(), PatroniError> {
        self.change(Method::PATCH, "/config", &json!({"pgcm-wake": null}), self.limit)
            .await
            .map(|_| ())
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
            until: until.to_owned(),
        };
        let change = json!({"synchronous_node_count": count, "pgcm": marked(&before)});
        self.change(Method::PATCH, "/config", &change, self.limit).await.map(|_| ())
    }

    pub async fn restore_synchronous(&self, before: &BeforePgcm) -> Result<(), PatroniError> {
        let change = json!({"synchronous_node_count": before.synchronous_node_count, "pgcm": null});
        self.change(Method::PATCH, "/config", &change, self.limit).await.map(|_| ())
    }

    /// The command that all members run before they stop Postgres. A member's own file takes precedence.
    pub async fn before_stop(&self) -> Result<Option<String>, PatroniError> {
        Ok(self.dynamic().await?.postgresql["before_stop"].as_str().map(str::to_owned))
    }

    /// Changes that command on all members, without a restart. `None` removes it.
    pub async fn set_before_stop(&self, command: Option<&str>) -> Result<(), PatroniError> {
        let status: Value = self.read("/patroni", self.limit).await?;
        let found = status["patroni"]["version"].as_str().unwrap_or_default();
        let numbers: Vec<u32> = found.split('.').map_while(|part| part.parse().ok()).collect();
        if numbers[..] < BEFORE_STOP_SINCE[..] {
            return Err(PatroniError::TooOld { found: found.to_owned() });
        }
        let change = json!({"postgresql": {"before_stop": command}});
        self.change(Method::PATCH, "/config", &change, self.limit).await.map(|_| ())
    }

    /// Whether this member would obey requests that change something.
    ///
    /// # Errors
    /// The reason.
    pub async fn may_change(&self) -> Result<(), PatroniError> {
        // Patroni checks the access first, and then refuses a request without content.
        match self.change(Method::POST, "/switchover", &json!({}), self.limit).await {
            Err(PatroniError::Refused { status: StatusCode::BAD_REQUEST, .. }) | Ok(_) => Ok(()),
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
        self.change(Method::POST, "/switchover", &names, limit).await
    }

    async fn read<T: DeserializeOwned>(
        &self,
        path: &str,
        limit: Duration,
    ) -> Result<T, PatroniError> {
        let answer = self.get(path, limit).await?.bytes().await;
        let answer = answer.map_err(|source| self.silent(source))?;
        serde_json::from_slice(&answer)
            .map_err(|source| PatroniError::Unreadable { path: path.to_owned(), source })
    }

    async fn get(&self, path: &str, limit: Duration) -> Result<Response, PatroniError> {
        let request = self.client.get(format!("{}{path}", self.url)).timeout(limit);
        self.send(format!("GET {path}"), request).await
    }

    async fn change(
        &self,
        method: Method,
        path: &str,
        body: &Value,
        limit: Duration,
    ) -> Result<String, PatroniError> {
        let name = format!("{method} {path}");
        let request = self.client.request(method, format!("{}{path}", self.url));
        let request = match &self.login {
            Some((user, password)) => request.basic_auth(user, Some(password)),
            None => request,
        };
        let answer = self.send(name, request.timeout(limit).json(body)).await?;
        answer.text().await.map_err(|source| self.silent(source))
    }

    /// `name` is for the error if Patroni refuses the request.
    async fn send(&self, name: String, request: RequestBuilder) -> Result<Response, PatroniError> {
        let answer = request.send().await.map_err(|source| self.silent(source))?;
        let status = answer.status();
        if status.is_success() {
            return Ok(answer);
        }
        let answer = answer.text().await.unwrap_or_default().chars().take(300).collect();
        Err(PatroniError::Refused { request: name, status, answer })
    }

    fn silent(&self, source: reqwest::Error) -> PatroniError {
        PatroniError::Silent { url: self.url.clone(), source }
    }
}
