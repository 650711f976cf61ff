//! The restore of a backup under Patroni. The cluster is paused until the last node has its data.
//!
//! A paused Patroni promotes nobody and starts nothing by itself, but gives the leader lock to a primary that runs.

use std::{path::PathBuf, slice::from_ref, time::Duration};

use pgcm_postgres::{control_file::ControlFile, recovery::Server};
use pgcm_system::{
    files::{self, Owner},
    proc,
    running::Running,
    user::Identity,
};
use serde_json::{Map, Value, json};

use crate::{
    config::Config,
    machine::systemd,
    manager::{
        ManagerError,
        patroni::{
            answers::{CACHE, Cluster, Dynamic},
            api::{Api, PatroniError},
            ctl::Patronictl,
            members::leaders,
            profile::Patroni,
            running,
            setup::{api, as_service},
            values, wait,
        },
        restore::{Progress, Restore, Words},
        setup::USER,
    },
};

/// In Patroni's dynamic configuration, this key has one key for each member that waits for its data.
const KEY: &str = "pgcm-restore";
/// Limit for a change that Patroni makes in one of its next loops.
const CHANGE: Duration = Duration::from_secs(120);
const START: Duration = Duration::from_secs(600);
/// A primary with the right system identifier has the leader lock after this long.
const LOCK_DUE: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
enum RestoreError {
    #[error("no Patroni with the API {0} runs on this machine as {USER}; start it")]
    Stopped(String),
    #[error("Patroni has no scope or postgresql.data_dir")]
    Incomplete,
    #[error("the data directory has no readable global/pg_control")]
    NoControlFile,
    #[error("pgcm cannot restore a cluster of Citus, or a standby cluster")]
    Unsupported,
    #[error(
        "Patroni does not run in a unit of systemd with User={USER}, so pgcm cannot stop it for the recovery"
    )]
    NoUnit,
    #[error("Patroni did not {what} within {CHANGE:?}{why}; its log says more")]
    Late { what: &'static str, why: String },
}

/// The members that wait for their data, according to the `value` of the key in the dynamic configuration.
fn waiting(value: &Value) -> Vec<String> {
    value.as_object().into_iter().flat_map(Map::keys).cloned().collect()
}

pub(super) fn progress(cluster: &Cluster, dynamic: &Dynamic) -> Progress {
    Progress {
        nodes: cluster.members.iter().map(|it| it.name.clone()).collect(),
        // Whoever ends the pause by hand has ended the restore.
        waiting: if cluster.pause { waiting(&dynamic.restore) } else { Vec::new() },
        primary: leaders(cluster).into_iter().next(),
    }
}

/// Asks `is_done` as the user of Patroni until it says yes.
async fn until<F: Future<Output = Result<bool, ManagerError>>>(
    what: &'static str,
    is_done: impl Fn() -> F,
) -> Result<(), ManagerError> {
    let done = wait::until(CHANGE, || as_service(is_done())).await;
    Ok(done.map_err(|why| RestoreError::Late { what, why })?)
}

async fn configure(api: &Api, change: &Value) -> Result<(), ManagerError> {
    until("change its configuration", || async { Ok(api.configure(change).await.map(|()| true)?) })
        .await
}

/// Waits until the leaders are the `expected` ones.
async fn until_led(api: &Api, what: &'static str, expected: &[String]) -> Result<(), ManagerError> {
    until(what, || async {
        // This fails while the store has no configuration.
        let _ = api.wake().await;
        Ok(leaders(&api.cluster().await?) == expected)
    })
    .await
}

/// Notes that `node` has its data, if it was waiting. After the last node, Patroni acts again.
pub(super) async fn end_waiting(api: &Api, node: &str) -> Result<(), ManagerError> {
    if as_service(api.dynamic()).await?.restore.is_null() {
        return Ok(());
    }
    until("change its configuration", || async {
        let left = api.configured(&json!({KEY: {node: null}})).await?.restore;
        if waiting(&left).is_empty() {
            api.configure(&resumed()).await?;
        }
        Ok(true)
    })
    .await
}

/// Removes what a restore has left, if somebody has ended its pause by hand. A later pause would look like that restore.
pub(super) async fn remove_if_resumed(api: &Api, now: &Dynamic) -> Result<(), PatroniError> {
    let is_left = !now.restore.is_null() && !values::is_true(&now.pause);
    if is_left { api.configure(&json!({KEY: null})).await } else { Ok(()) }
}

/// The change that ends the restore and its pause.
fn resumed() -> Value {
    json!({"pause": null, KEY: null})
}

/// Call it as the user of Patroni.
fn process(config: &Config) -> Result<Running, RestoreError> {
    let url = &config.patroni.api;
    running::with_api(url).map(|(it, _)| it).ok_or_else(|| RestoreError::Stopped(url.clone()))
}

/// Deletes the cluster from Patroni's store, if it has another system identifier than the `server`. Patroni would refuse
/// that the leader lock. The leader then stores its configuration and its system identifier.
async fn remove_other_cluster(
    config: &Config,
    server: &Server,
    api: &Api,
) -> Result<(), ManagerError> {
    let own = api.own().await?;
    let scope = own.patroni["scope"].as_str().ok_or(RestoreError::Incomplete)?;
    let data = ControlFile::read(&server.data).ok_or(RestoreError::NoControlFile)?;
    let patronictl = Patronictl::like(&server.user, &process(config)?)?;
    let is_other = match patronictl.identifier(scope).await {
        Some(stored) => stored != data.system_identifier,
        None => {
            let is_led = || async {
                let _ = api.wake().await;
                Ok(!leaders(&api.cluster().await?).is_empty())
            };
            wait::until(LOCK_DUE, is_led).await.is_err()
        }
    };
    if is_other { patronictl.remove(scope).await } else { Ok(()) }
}

#[tonic::async_trait]
impl Restore for Patroni {
    fn words(&self) -> Words {
        Words {
            stop: "pause Patroni, and stop Postgres on this node",
            start: "let Patroni start it as the leader, and keep Patroni paused until the last standby is rebuilt; if Patroni may use pg_rewind or remove data, it can DROP the old data of the standbys from then on",
            abort: "let Patroni start Postgres on this node, and end Patroni's pause",
        }
    }

    async fn server(&self, config: &Config) -> Result<Server, ManagerError> {
        let api = api(config).await?;
        as_service(async {
            let process = process(config)?;
            let (settings, shared) = (running::settings(&process)?, api.whole_dynamic().await?);
            if settings.is_citus() || shared["standby_cluster"].is_object() {
                return Err(ManagerError::from(RestoreError::Unsupported));
            }
            api.may_change().await?;
            let path = |name: &str| settings.text(name).map(|it| process.path(it));
            let data = path("/postgresql/data_dir").ok_or(RestoreError::Incomplete)?;
            let shared_bindir = shared["postgresql"]["bin_dir"].as_str().map(PathBuf::from);
            // As Patroni does, this keeps its own settings from Postgres.
            let mut variables = proc::environment(process.pid);
            variables.retain(|(name, _)| !name.starts_with("PATRONI_") && name != "NOTIFY_SOCKET");
            Ok(Server {
                user: Identity::of(USER)?,
                variables,
                config_file: path("/postgresql/config_dir")
                    .unwrap_or(data.clone())
                    .join("postgresql.conf"),
                bindir: path("/postgresql/bin_dir").or(shared_bindir).unwrap_or_default(),
                options: String::new(),
                data,
            })
        })
        .await
    }

    /// A paused Patroni remembers the role and the system identifier of the old data. It would take the leader lock for
    /// the server that recovers, and log an error for each question about it.
    async fn unit(&self, config: &Config) -> Result<Option<String>, ManagerError> {
        let unit =
            as_service(async { process(config)?.unit().ok_or(RestoreError::NoUnit) }).await?;
        // The user of Postgres can give its own units any name.
        if systemd::property(&unit, "User").await? != USER {
            return Err(RestoreError::NoUnit.into());
        }
        Ok(Some(format!("{unit}.service")))
    }

    async fn progress(&self, config: &Config) -> Result<Progress, ManagerError> {
        let api = api(config).await?;
        let (cluster, dynamic) =
            as_service(async { tokio::try_join!(api.cluster(), api.dynamic()) }).await?;
        Ok(progress(&cluster, &dynamic))
    }

    async fn stop(
        &self,
        config: &Config,
        server: &Server,
        nodes: &[String],
    ) -> Result<(), ManagerError> {
        let api = api(config).await?;
        // A pause that was ended by hand has left names behind.
        let earlier = waiting(&as_service(api.dynamic()).await?.restore);
        let mut all = Map::from_iter(earlier.into_iter().map(|it| (it, Value::Null)));
        all.extend(nodes.iter().map(|it| (it.clone(), json!("waits for its data"))));
        // The other members read the pause together with the leader lock, so none of them sees only the loss of that.
        configure(&api, &json!({"pause": true, KEY: all})).await?;
        until("pause", || async { Ok(api.own().await?.pause) }).await?;
        server.user.during(server.stop()).await??;
        until_led(&api, "give up the leader lock", &[]).await
    }

    async fn start(&self, config: &Config, server: &Server) -> Result<(), ManagerError> {
        let (api, node) = (api(config).await?, &config.node.name);
        let shared = as_service(api.whole_dynamic()).await?;
        // The copy in the backup is old. Patroni begins with this file if its store has no configuration.
        let cache = server.data.join(CACHE);
        as_service(async { files::replace(&cache, shared.to_string(), Owner::Writer) }).await?;
        as_service(api.restart(START)).await?;
        as_service(remove_other_cluster(config, server, &api)).await?;
        until_led(&api, "take the leader lock", from_ref(node)).await?;
        // The leader may have stored a configuration from before the last change.
        configure(&api, &shared).await?;
        end_waiting(&api, node).await
    }

    async fn abort(&self, config: &Config, server: &Server) -> Result<(), ManagerError> {
        let api = api(config).await?;
        // Otherwise a standby would be promoted.
        if !server.user.during(async { server.runs() }).await? {
            as_service(api.restart(START)).await?;
        }
        if as_service(api.own()).await?.role != "replica" {
            until_led(&api, "take the leader lock", from_ref(&config.node.name)).await?;
        }
        configure(&api, &resumed()).await
    }

    async fn forget(&self, config: &Config, node: &str) -> Result<(), ManagerError> {
        end_waiting(&api(config).await?, node).await
    }
}
