//! The Postgres nodes of this machine.

use pgcm_postgres::{
    control_file::ControlFile,
    observer::{LocalPostgres, Postgres, PostgresOptions},
    pid_file::PidFile,
};
use pgcm_system::user::Identity;

use crate::{
    agent::start::supervise::postgres_options,
    config::Config,
    machine::MachineError,
    manager::{
        profile,
        setup::{Local, USER},
    },
    setup::error::SetupError,
};

/// Those of all cluster managers.
pub(super) async fn all() -> Result<Vec<Local>, SetupError> {
    let mut all = Vec::new();
    for manager in profile::all() {
        all.extend(manager.setup().locals().await.map_err(SetupError::Manager)?);
    }
    Ok(all)
}

/// Adds where the running Postgres listens to what its manager has said. Returns its system identifier.
pub(super) async fn examine(local: &mut Local) -> Result<String, SetupError> {
    let read = async {
        let (port, directory) = PidFile::listens(&local.data)?;
        Some((port, directory, ControlFile::read(&local.data)?.system_identifier))
    };
    let read = Identity::of(USER)?.during(read).await.map_err(MachineError::Switch)?;
    let (port, directory, identifier) =
        read.ok_or_else(|| SetupError::Stopped(local.data.clone()))?;
    local.found.postgres.port = port;
    local.found.postgres.socket_dir = directory.ok_or(SetupError::NoSocket)?;
    Ok(identifier.to_string())
}

/// Whether the supervise with this `config` watches `local`, which has been examined. After a major upgrade that is not
/// the cluster that the machine has joined.
pub(super) fn watches(config: &Config, local: &Local) -> bool {
    let (own, its) = (&config.postgres, &local.found.postgres);
    (own.port, &own.socket_dir) == (its.port, &its.socket_dir)
}

/// The running node that the supervise with this `config` watches.
pub(super) async fn watched(config: &Config) -> Option<Local> {
    for mut local in all().await.ok()? {
        if examine(&mut local).await.is_ok() && watches(config, &local) {
            return Some(local);
        }
    }
    None
}

/// With the login of supervise.
fn postgres(config: &Config) -> Postgres {
    let query_timeout = 5 * config.postgres.query_timeout.get();
    Postgres::new(PostgresOptions {
        query_timeout,
        ..postgres_options(&config.postgres, None, None)
    })
}

/// How many connections Postgres accepts. 0 if it does not say.
pub(super) async fn connections(config: &Config) -> u64 {
    let asked =
        async { Identity::of(USER).ok()?.during(postgres(config).supplies()).await.ok()?.ok() };
    asked.await.and_then(|it| it.connections.try_into().ok()).unwrap_or(0)
}

/// Asks Postgres for its system identifier.
pub(super) async fn identifier(config: &Config) -> Result<String, SetupError> {
    let (section, postgres) = (&config.postgres, postgres(config));
    let facts = Identity::of(USER)?.during(postgres.facts()).await.map_err(MachineError::Switch)?;
    let facts = facts.map_err(|source| SetupError::Login { user: section.user.clone(), source })?;
    Ok(facts.system_identifier)
}

/// Fails if supervise could not log in to Postgres, or could not make the manager move the primary.
pub(super) async fn test(config: &Config) -> Result<(), SetupError> {
    identifier(config).await?;
    profile::of(config.manager).setup().check_permissions(config).await.map_err(SetupError::Manager)
}
