//! Asks Patroni itself for its members.

use pgcm_testing::eventually;
use serde_json::Value;

use super::{
    cluster::Cluster,
    pods::{has_pods, on_node},
};

/// Whether Patroni has stored which standby has all commits. It promotes no other one.
pub(crate) fn names_successor(members: &[Value]) -> bool {
    let with = |role: &str| members.iter().filter(|member| member["role"] == role).count();
    with("leader") == 1 && (with("sync_standby") == 1 || with("quorum_standby") == 2)
}

impl Cluster {
    /// What the API of pg01 answers at `path`, or else what curl has said.
    async fn patroni_says(&self, path: &str) -> Result<Value, String> {
        let ask = "curl -sSf --max-time 10";
        let said = match has_pods() {
            true => on_node(&format!("{ask} $(pod address pg01):8008{path}")).await,
            false => self.try_shell("pg01", &format!("{ask} localhost:8008{path}")).await,
        };
        serde_json::from_str(&said.stdout).map_err(|_| said.text())
    }

    /// # Errors
    /// The answer, if that is no list of members.
    pub(crate) async fn patroni_members(&self) -> Result<Vec<Value>, String> {
        let view = self.patroni_says("/cluster").await?;
        view["members"].as_array().cloned().ok_or_else(|| view.to_string())
    }

    /// Waits until Patroni would replace a primary that dies. It stores a synchronous standby some seconds after
    /// Postgres has shown it.
    pub(super) async fn patroni_has_successor(&self) {
        eventually("Patroni would promote a standby", || async {
            let members = self.patroni_members().await?;
            let chosen = self.status().await["cluster"]["asynchronous"].take();
            // An earlier test may just have switched the mode on, and the published view does not show that yet.
            let mode = self.patroni_says("/config").await?["synchronous_mode"].take();
            let is_ready = match chosen.as_array().is_some_and(|it| !it.is_empty()) {
                true => mode.is_null() || mode == false,
                false => names_successor(&members),
            };
            is_ready.then_some(()).ok_or_else(|| format!("synchronous_mode: {mode}; {members:?}"))
        })
        .await;
    }
}
