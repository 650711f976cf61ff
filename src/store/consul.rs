//! Consul's key/value store holds the [document](super::document).
//!
//! pgcm uses no sessions. They last at least ten seconds and up to twice their lifetime, and they end with their node.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use parking_lot::Mutex;
use pgcm_system::{error::chain, files, printable::one_line};
use reqwest::{Client, StatusCode, Url};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::{
    config,
    http_client::{self, HttpClientError, TlsFiles},
    store::{
        LeaseId, StoreError,
        document::objects::{Name, Object, Objects, Watched},
    },
};

/// Consul answers a watch after this long even without a change. It adds up to a sixteenth.
const WATCH_WAIT: Duration = Duration::from_secs(60);
/// The wait after a watch has returned without a change, so that a server that never waits causes no busy loop.
const WATCH_PAUSE: Duration = Duration::from_millis(100);

/// A connection to Consul's agents. It connects at the first call.
pub struct Consul {
    section: config::Consul,
    client: Client,
    token: Mutex<Option<String>>,
    /// Index of the endpoint that answered last.
    preferred: AtomicUsize,
}

#[derive(Clone, Copy)]
enum Request<'a> {
    Get(&'a str),
    List(&'a str),
    /// Waits for a change after this index.
    Watch(&'a str, u64),
    /// A transaction of one operation. Unlike a plain write, it returns the new index.
    Change(&'a Value),
}

struct Answer {
    status: StatusCode,
    /// Each answer of the key/value store to a read has one.
    index: Option<u64>,
    text: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Pair {
    key: String,
    value: Option<String>,
    modify_index: u64,
}

impl Pair {
    fn object(self) -> Object {
        let encoded = self.value.unwrap_or_default();
        let bytes = BASE64_STANDARD.decode(&encoded).unwrap_or_else(|_| encoded.into_bytes());
        let text = String::from_utf8_lossy(&bytes).into_owned();
        Object { text, version: self.modify_index.to_string() }
    }
}

impl Answer {
    fn is_denied(&self) -> bool {
        // A transaction reports it like a failed comparison.
        self.status == StatusCode::FORBIDDEN
            || !self.status.is_success() && self.text.contains("Permission denied")
    }

    fn words(&self) -> String {
        let text: String = one_line(self.text.trim()).chars().take(300).collect();
        format!("{}: {text}", self.status)
    }

    fn unexpected(&self) -> StoreError {
        let message = "Consul refused a request, or consul.endpoints names another program";
        StoreError::Refused { message: message.to_owned(), source: self.words().into() }
    }

    fn json<T: DeserializeOwned>(&self) -> Result<T, StoreError> {
        let value = serde_json::from_str(&self.text).ok().filter(|_| self.status.is_success());
        value.ok_or_else(|| self.unexpected())
    }

    fn pairs(&self) -> Result<Vec<Pair>, StoreError> {
        let is_absent = self.status == StatusCode::NOT_FOUND && self.index.is_some();
        if is_absent { Ok(Vec::new()) } else { self.json() }
    }
}

impl Consul {
    /// # Errors
    /// If the token or a certificate cannot be read.
    pub fn new(section: &config::Consul) -> Result<Self, HttpClientError> {
        let config::Consul { ca_file: ca, cert_file: certificate, key_file: key, .. } = section;
        let client =
            Client::builder().tls_certs_only([]).connect_timeout(section.call_timeout.get());
        let client =
            http_client::build(client, &TlsFiles { section: "consul", ca, certificate, key })?;
        let file = Some(&*section.token_file).filter(|it| !it.as_os_str().is_empty());
        let token = Mutex::new(file.map(files::read_secret).transpose()?);
        Ok(Self { section: section.clone(), client, token, preferred: AtomicUsize::new(0) })
    }

    fn below(&self, rest: &str) -> String {
        format!("{}/{rest}", self.section.namespace.trim_matches('/'))
    }

    fn key(&self, name: Name) -> String {
        match name {
            Name::State => self.below("state"),
            Name::Archive => self.below("archive"),
            Name::Lease(lease) => self.below(&format!("leases/{}", lease.0)),
        }
    }

    /// Asks one endpoint after another until one answers.
    async fn call(&self, request: Request<'_>) -> Result<Answer, StoreError> {
        let (endpoints, first) = (&self.section.endpoints, self.preferred.load(Relaxed));
        let mut tried = Vec::new();
        for index in (first..first + endpoints.len()).map(|it| it % endpoints.len()) {
            let mut answer = self.ask(&endpoints[index], request).await;
            if answer.as_ref().is_ok_and(Answer::is_denied) && self.has_new_token() {
                answer = self.ask(&endpoints[index], request).await;
            }
            let why = match answer {
                Ok(answer) if answer.is_denied() => return Err(self.denied(&answer)),
                Ok(it)
                    if it.status.is_server_error()
                        || it.status == StatusCode::TOO_MANY_REQUESTS =>
                {
                    it.words()
                }
                Ok(answer) => {
                    self.preferred.store(index, Relaxed);
                    return Ok(answer);
                }
                Err(why) => why,
            };
            // The caller may give up before another endpoint has answered.
            self.preferred.store(index + 1, Relaxed);
            tried.push(format!("{}: {why}", endpoints[index]));
        }
        let message = format!("no Consul agent answered ({})", tried.join("; "));
        Err(StoreError::Unreachable { message, tried })
    }

    /// The error is the reason why `endpoint` has not answered.
    async fn ask(&self, endpoint: &str, request: Request<'_>) -> Result<Answer, String> {
        let mut url = Url::parse(endpoint).map_err(|error| error.to_string())?;
        let mut limit = self.section.call_timeout.get();
        let (path, query) = match request {
            Request::Get(key) => (format!("kv/{key}"), "consistent".to_owned()),
            Request::List(prefix) => (format!("kv/{prefix}"), "consistent&recurse".to_owned()),
            Request::Watch(key, index) => {
                limit += if index == 0 { Duration::ZERO } else { WATCH_WAIT + WATCH_WAIT / 16 };
                (format!("kv/{key}"), format!("index={index}&wait={}s", WATCH_WAIT.as_secs()))
            }
            Request::Change(_) => ("txn".to_owned(), String::new()),
        };
        url.set_path(&format!("/v1/{}", path.replace('%', "%25")));
        url.set_query(Some(&query));
        if !self.section.datacenter.is_empty() {
            url.query_pairs_mut().append_pair("dc", &self.section.datacenter);
        }
        let mut builder = match request {
            Request::Change(operation) => self.client.put(url).json(&json!([{"KV": operation}])),
            _ => self.client.get(url),
        };
        if let Some(token) = &*self.token.lock() {
            builder = builder.bearer_auth(token);
        }
        let why = |error: reqwest::Error| match error.is_timeout() {
            true => {
                "no answer in time; if Consul is only slow, raise consul.call-timeout".to_owned()
            }
            false => chain(&error.without_url()).to_string(),
        };
        let response = builder.timeout(limit).send().await.map_err(why)?;
        let index = response.headers().get("x-consul-index");
        let index = index.and_then(|it| it.to_str().ok()?.parse().ok());
        Ok(Answer { status: response.status(), index, text: response.text().await.map_err(why)? })
    }

    /// Reads the token again, because it may have been rotated.
    fn has_new_token(&self) -> bool {
        let read = files::read_secret(&self.section.token_file);
        read.is_ok_and(|new| self.token.lock().replace(new.clone()) != Some(new))
    }

    fn denied(&self, answer: &Answer) -> StoreError {
        let message = format!(
            "Consul says permission denied; consul.token-file needs a token with the rule key_prefix \"{}\" {{ policy = \
             \"write\" }}",
            self.below("")
        );
        StoreError::Refused { message, source: answer.words().into() }
    }

    /// The result of one operation. `None` if its key has another `version`.
    async fn change(
        &self,
        verb: &str,
        name: Name,
        text: &str,
        version: Option<&str>,
    ) -> Result<Option<Value>, StoreError> {
        // The index 0 stands for a key that does not exist.
        let index: u64 = version.and_then(|it| it.parse().ok()).unwrap_or(0);
        let value = BASE64_STANDARD.encode(text);
        let operation =
            json!({"Verb": verb, "Key": self.key(name), "Value": value, "Index": index});
        let answer = self.call(Request::Change(&operation)).await?;
        if answer.status == StatusCode::CONFLICT && answer.text.contains("index is stale") {
            return Ok(None);
        }
        answer.json().map(Some)
    }
}

#[tonic::async_trait]
impl Objects for Consul {
    fn describe(&self, name: Name) -> String {
        format!("the key {} in Consul (consul.namespace)", self.key(name))
    }

    async fn get(&self, name: Name) -> Result<Option<Object>, StoreError> {
        Ok(self.call(Request::Get(&self.key(name))).await?.pairs()?.pop().map(Pair::object))
    }

    async fn put(
        &self,
        name: Name,
        text: &str,
        version: Option<&str>,
    ) -> Result<Option<String>, StoreError> {
        let written = self.change("cas", name, text, version).await?;
        Ok(written.map(|it| it["Results"][0]["KV"]["ModifyIndex"].to_string()))
    }

    async fn delete(&self, name: Name, version: Option<&str>) -> Result<bool, StoreError> {
        let verb = if version.is_some() { "delete-cas" } else { "delete" };
        Ok(self.change(verb, name, "", version).await?.is_some())
    }

    async fn leases(&self) -> Result<Vec<(LeaseId, Object)>, StoreError> {
        let prefix = self.below("leases/");
        let pairs = self.call(Request::List(&prefix)).await?.pairs()?.into_iter();
        let lease =
            |it: Pair| Some((LeaseId(it.key.strip_prefix(&prefix)?.parse().ok()?), it.object()));
        Ok(pairs.filter_map(lease).collect())
    }

    async fn watch(&self, report: &(dyn Fn(Watched) + Sync)) -> Result<(), StoreError> {
        let (key, mut index) = (self.key(Name::State), 0);
        loop {
            let answer = self.call(Request::Watch(&key, index)).await?;
            report(
                answer.pairs()?.pop().map_or(Watched::Deleted, |it| Watched::Changed(it.object())),
            );
            if index == 0 {
                report(Watched::Begun);
            }
            let next = answer.index.ok_or_else(|| answer.unexpected())?.max(1);
            if next < index {
                // Consul was restored from a snapshot.
                return Ok(());
            }
            if std::mem::replace(&mut index, next) == next {
                tokio::time::sleep(WATCH_PAUSE).await;
            }
        }
    }
}
