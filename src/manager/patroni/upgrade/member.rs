//! Talks to one of the two Patronis on a node, as the user of Postgres.

use std::{path::Path, time::Duration};

use pgcm_system::files;
use serde_json::{Value, json};

use crate::{
    config,
    manager::{
        ManagerError,
        patroni::{answers::CACHE, api::Api, members::runs, wait},
        upgrade::{Site, Waiting},
    },
};

/// How long a task waits for Patroni before it answers that it is not done.
const PATIENCE: Duration = Duration::from_secs(10);

/// The `section` for the API at another `port`.
pub(super) fn at_port(section: &config::Patroni, port: u16) -> config::Patroni {
    let mut url = reqwest::Url::parse(&section.api).ok();
    url.as_mut().map(|it| it.set_port(Some(port)));
    let api = url.map_or(section.api.clone(), |it| it.as_str().trim_end_matches('/').to_owned());
    config::Patroni { api, ..section.clone() }
}

/// The dynamic configuration that a member has saved in `data`. It does that after it has applied it.
pub(super) fn cached(data: &Path) -> Value {
    files::recall(&data.join(CACHE)).unwrap_or_default()
}

/// One of the two Patronis of a node.
pub(super) struct Member<'a> {
    site: &'a Site<'a>,
    pub api: Api,
}

impl<'a> Member<'a> {
    /// The one whose API has the usual port.
    pub(super) async fn usual(site: &'a Site<'a>) -> Result<Self, ManagerError> {
        Ok(Self { site, api: site.as_user(async { Api::new(&site.config.patroni) }).await? })
    }

    /// The one at the interim port.
    pub(super) async fn second(site: &'a Site<'a>) -> Result<Self, ManagerError> {
        let section = at_port(&site.config.patroni, site.layout.api_port);
        Ok(Self { site, api: site.as_user(async { Api::new(&section) }).await? })
    }

    /// Asks `is_done` as the user of Postgres until it says yes.
    pub(super) async fn until<F: Future<Output = Result<bool, ManagerError>>>(
        &self,
        what: &str,
        is_done: impl Fn() -> F,
    ) -> Result<(), ManagerError> {
        let done = wait::until(PATIENCE, || self.site.as_user(is_done())).await;
        Ok(done.map_err(|why| Waiting(format!("{what}{why}")))?)
    }

    /// Waits until this member has applied a dynamic configuration that `fits`, and has saved it in `data`.
    pub(super) async fn until_saved(
        &self,
        what: &str,
        data: &Path,
        fits: impl Fn(&Value) -> bool,
    ) -> Result<(), ManagerError> {
        self.until(what, || async {
            Ok(fits(&cached(data)) || self.api.wake().await.map(|()| false)?)
        })
        .await
    }

    /// Waits until this member is one of `scope`, and is listed there with a running Postgres. A primary must lead.
    pub(super) async fn until_running(&self, what: &str, scope: &str) -> Result<(), ManagerError> {
        let runs_here = || async {
            let (own, cluster) = (self.api.own().await?, self.api.cluster().await?);
            let listed =
                cluster.members.iter().find(|it| it.name == self.site.config.node.name && runs(it));
            let has_role =
                listed.is_some_and(|it| (own.role == "replica") != (it.role == "leader"));
            Ok(own.patroni["scope"] == scope && has_role)
        };
        self.until(what, runs_here).await
    }

    /// Changes the dynamic configuration by the patch that `change` makes for it.
    pub(super) async fn configure(
        &self,
        change: impl Fn(&Value) -> Value,
    ) -> Result<(), ManagerError> {
        let configure = || async {
            let patch = change(&self.api.whole_dynamic().await?);
            // Patroni refuses an empty one.
            Ok(patch == json!({}) || self.api.configure(&patch).await.map(|()| true)?)
        };
        self.until("Patroni must change its configuration", configure).await
    }
}
