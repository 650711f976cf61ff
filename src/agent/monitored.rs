//! What monitoring sees of every agent, whatever its kind.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use prometheus::{Gauge, IntGauge};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

use crate::{
    agent::server::Api,
    metrics::{Metrics, seconds},
    tls::Certificates,
};

/// How long a health verdict is reused. Anybody can ask over HTTP, and each check starts processes and queries.
const FRESH: Duration = Duration::from_secs(1);
/// Limit for one health check. Monitoring waits about ten seconds.
const LIMIT: Duration = Duration::from_secs(5);

/// The health of an agent, and the metrics that all agents have.
pub(crate) struct Monitored {
    certificates: Arc<Certificates>,
    /// The gRPC API, which checks the health. Empty until it is served.
    api: Arc<OnceLock<Api>>,
    last: Mutex<Option<(Instant, Result<(), String>)>>,
    expiry: Gauge,
    healthy: IntGauge,
}

impl Monitored {
    pub(crate) fn new(
        certificates: Arc<Certificates>,
        api: Arc<OnceLock<Api>>,
        metrics: &Metrics,
    ) -> Self {
        let expiry = metrics.seconds(
            "pgcm_certificate_expiry_timestamp_seconds",
            "When the agent's certificate or the CA expires, whichever is first; 0 without one.",
        );
        let healthy = metrics.gauge("pgcm_healthy", "1 if /health answers 200.");
        Self { certificates, api, last: Mutex::default(), expiry, healthy }
    }

    /// Updates the metrics of the certificate's expiry and of the health.
    pub(crate) fn look(&self, is_healthy: bool) {
        let ends_unix_s = self.certificates.current().map_or(0, |used| used.expiry.first_unix_s());
        self.expiry.set(seconds(ends_unix_s * 1000));
        self.healthy.set(i64::from(is_healthy));
    }

    /// Checks this agent's health, or repeats the answer of the last second.
    ///
    /// # Errors
    /// What `pgcm status` shows as the problem of this agent.
    pub(crate) async fn health(&self) -> Result<(), String> {
        let mut last = self.last.lock().await;
        if let Some((at, answer)) = &*last
            && at.elapsed() < FRESH
        {
            return answer.clone();
        }
        let Some(api) = self.api.get() else { return Err("pgcm has just been started".to_owned()) };
        let answer = match timeout(LIMIT, api.look()).await {
            Ok(Ok(health)) => health.trouble().map_or(Ok(()), Err),
            Ok(Err(status)) => Err(status.message().to_owned()),
            Err(_) => Err(format!("no answer within {LIMIT:?}")),
        };
        *last = Some((Instant::now(), answer.clone()));
        answer
    }
}
