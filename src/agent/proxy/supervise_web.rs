//! Asks a supervise over HTTP. That needs neither etcd nor a certificate.

use std::{net::SocketAddr, sync::LazyLock, time::Duration};

use reqwest::{Client, Response, StatusCode, redirect::Policy};

use crate::{agent::proxy::outage::probe::SILENCE, cryptography, model::WrittenTimeline};

static CLIENT: LazyLock<Option<Client>> = LazyLock::new(|| {
    cryptography::install_provider();
    let client = Client::builder().no_proxy().redirect(Policy::none()).timeout(SILENCE);
    // Hundreds of proxies would each keep a connection of supervise.
    client.pool_max_idle_per_host(0).tls_certs_only([]).build().ok()
});

/// An HTTP client for the supervise at this address.
#[derive(Clone, Copy)]
pub(super) struct SuperviseWeb(pub SocketAddr);

impl SuperviseWeb {
    /// How long until this supervise stops the primary at `port`, if the cluster manager stays silent. `None` if it
    /// would not, or does not say.
    pub(super) async fn fences_in(self, port: u16) -> Option<Duration> {
        let text = self.short_text(&format!("fences-in/{port}")).await?;
        text.trim().parse::<u32>().ok().map(|ms| Duration::from_millis(ms.into()))
    }

    /// The system identifier and the timeline of this supervise's Postgres, if that is the primary.
    pub(super) async fn written_timeline(self) -> Option<WrittenTimeline> {
        let text = self.short_text("timeline").await?;
        let (identifier, timeline) = text.trim().split_once(' ')?;
        Some(WrittenTimeline {
            system_identifier: identifier.into(),
            timeline: timeline.parse().ok()?,
        })
    }

    /// Whether this supervise answers over HTTP, with any status.
    pub(super) async fn answers(self) -> bool {
        self.get("writable").await.is_some()
    }

    /// Whether the Postgres of this supervise accepts writes. `None` if supervise does not say.
    pub(super) async fn is_writable(self) -> Option<bool> {
        match self.get("writable").await?.status() {
            StatusCode::OK => Some(true),
            StatusCode::SERVICE_UNAVAILABLE => Some(false),
            _ => None,
        }
    }

    /// The text of a successful answer, unless it is too long to be from a supervise.
    async fn short_text(self, route: &str) -> Option<String> {
        let is_short = |it: &Response| it.content_length().is_some_and(|bytes| bytes < 64);
        self.get(route).await.filter(is_short)?.error_for_status().ok()?.text().await.ok()
    }

    async fn get(self, route: &str) -> Option<Response> {
        CLIENT.as_ref()?.get(format!("http://{}/{route}", self.0)).send().await.ok()
    }
}
