//! `pgcm rebuild`

use std::time::Duration;

use pgcm_postgres::observer::{LocalPostgres, Postgres};
use pgcm_system::user::Identity;
use slog::Logger;
use tokio::time::{sleep, timeout};

use crate::{
    agent::start::supervise::postgres_options,
    cli::{CommandResult, OrComplain, aside, consent, say, setup_args},
    config::Config,
    exit::Exit,
    manager::{
        ManagerError, profile,
        restore::Stage,
        setup::{Copy, USER},
    },
    setup,
    shutdown::signalled,
};

/// After its start, a standby replays what was written during the copy.
const STREAMS: Duration = Duration::from_secs(600);

#[derive(Debug, thiserror::Error)]
enum RebuildError {
    #[error("{0} is the primary; run this on a standby")]
    IsPrimary(String),
    #[error(
        "the cluster has no primary, so this node may have the newest data; see docs/guides/failures.md"
    )]
    NoPrimary,
    #[error("Postgres runs, but does not stream after {STREAMS:?}; `pgcm status` says why")]
    NoStream,
    #[error("a signal has stopped it; this node may have no data, so run this command again")]
    Signal,
}

pub(super) async fn run(mut config: Config, args: setup_args::Rebuild, _: Logger) -> CommandResult {
    let Copy { mut steps, deletes } = plan(&mut config).await.or_complain(Exit::Refused)?;
    let node = &config.node.name;
    steps.extend(deletes.then(|| format!("The present data of {node} is DELETED.")));
    let plan = consent::list("pgcm will", &steps);
    if deletes && !args.delete_data && !args.consent.dry_run {
        say(plan, Exit::Refused);
        aside("the old data cannot be kept; save what you need of it, and add --delete-data");
        return Err(Exit::Refused);
    }
    consent::ask(&plan, args.consent)?;
    let rebuilt = async {
        let _alone = setup::alone()?;
        // The answer may have taken long.
        self::plan(&mut config.clone()).await?;
        profile::of(config.manager)
            .setup()
            .rebuild(&config, args.delete_data, args.timeout.get())
            .await?;
        until_it_streams(&config).await
    };
    let rebuilt = tokio::select! {
        biased;
        _ = signalled() => Err(RebuildError::Signal.into()),
        rebuilt = rebuilt => rebuilt,
    };
    rebuilt.or_complain(Exit::ManualAction)?;
    Ok(say(format_args!("{node} streams from the primary\n"), Exit::Done))
}

/// Also gives `config` the name of this node.
async fn plan(config: &mut Config) -> Result<Copy, ManagerError> {
    setup::as_root_on_node(config)?;
    let manager = profile::of(config.manager).setup();
    manager.check_membership(config).await?;
    let restore = profile::of(config.manager).restore().progress(config).await?;
    if let Some(finding) = restore.finding().filter(|_| restore.stage() != Stage::Started) {
        return Err(finding.to_string().into());
    }
    match manager.nodes(config).await?.into_iter().find(|it| it.is_primary) {
        None => Err(RebuildError::NoPrimary.into()),
        Some(primary) if primary.name == config.node.name => {
            Err(RebuildError::IsPrimary(primary.name).into())
        }
        Some(_) => manager.copy(config).await,
    }
}

async fn until_it_streams(config: &Config) -> Result<(), ManagerError> {
    let postgres = Postgres::new(postgres_options(&config.postgres, None, None));
    let streams = async {
        while !postgres.facts().await.is_ok_and(|facts| facts.streams) {
            sleep(Duration::from_millis(500)).await;
        }
    };
    Ok(Identity::of(USER)?
        .during(timeout(STREAMS, streams))
        .await?
        .map_err(|_| RebuildError::NoStream)?)
}
