//! `pgcm upgrade start`, `finish` and `abort`: each shows its plan, and asks once.

use tokio::task::spawn_blocking;

use crate::{
    cli::{
        OrComplain,
        args::Output,
        aside, consent, say,
        setup_args::Consent,
        show,
        text::upgrade as text,
        upgrade_args::{Start, Sure},
    },
    config::Config,
    exit::Exit,
    manager::upgrade::Settings,
    model::upgrade::Side,
    operation::upgrade::{
        self, UpgradeResult,
        rollout::{Coordinator, conclude, start::StartOptions},
    },
};

/// Shows the `plan`, and asks unless the operator has said yes. Returns the result of a dry run.
async fn agree(
    coordinator: &Coordinator<'_>,
    plan: &[String],
    consent: Consent,
    output: Output,
) -> Result<Option<UpgradeResult>, Exit> {
    let asks = !consent.yes && !consent.dry_run && !plan.is_empty();
    if output == Output::Text || asks {
        say(consent::list("pgcm will", plan), Exit::Done);
    }
    if asks || (output == Output::Text && !consent.dry_run) {
        show(|terminal| text::findings(&coordinator.findings.lock(), terminal), Exit::Done);
    }
    if asks {
        let answer = coordinator
            .stop
            .run_until_cancelled(spawn_blocking(move || consent::ask("", consent)))
            .await;
        answer.ok_or(Exit::Refused)?.or_complain(Exit::Refused)??;
    }
    Ok(consent.dry_run.then(|| coordinator.planned(plan.to_vec())))
}

pub(super) async fn start(
    coordinator: &Coordinator<'_>,
    config: &Config,
    args: &Start,
    output: Output,
) -> Result<UpgradeResult, Exit> {
    let mode = args.archive_command.as_ref().map(|_| "on".to_owned());
    let given = [
        ("archive_mode", mode),
        ("archive_command", args.archive_command.clone()),
        ("restore_command", args.restore_command.clone()),
    ];
    let archive: Settings =
        given.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
    let plan = match coordinator
        .plan_start(
            config,
            &StartOptions { version: args.to, port: args.port, archive, nodes: args.nodes.clone() },
        )
        .await
    {
        Ok(plan) => plan,
        Err(refused) => return Ok(*refused),
    };
    Ok(match agree(coordinator, &plan.steps, args.consent, output).await? {
        Some(dry) => dry,
        None => Box::pin(coordinator.start(plan)).await,
    })
}

/// Gives up the cluster other than `kept`.
pub(super) async fn end(
    coordinator: &Coordinator<'_>,
    kept: Side,
    sure: &Sure,
    output: Output,
) -> Result<UpgradeResult, Exit> {
    let stored = coordinator.store.upgrade().await.or_complain(Exit::Unreachable)?;
    let (rollout, deletes) =
        (stored.rollout.as_ref(), conclude::deletes(&stored, kept, sure.delete_data));
    let running = stored.upgrade.as_ref().filter(|it| !it.has_ended());
    let active = running.map(|it| it.active).filter(|it| *it == kept || kept == Side::Old);
    let mut plan = Vec::from_iter(active.map(|active| {
        let verb = if active == kept {
            "leave clients on"
        } else {
            "hold clients, and switch them back to"
        };
        format!("{verb} the {kept} cluster; the {} one stops following, for good", kept.other())
    }));
    match rollout {
        Some(rollout) => {
            if let Err(refused) = coordinator.check_end(rollout, kept).await {
                return Ok(*refused);
            }
            if active.is_some() || deletes || sure.consent.dry_run {
                plan.extend(conclude::steps(rollout, kept, deletes));
            }
        }
        None if sure.delete_data => {
            aside(
                "--delete-data needs an upgrade that `pgcm upgrade start` has begun; delete the directories yourself",
            );
            return Err(Exit::Usage);
        }
        None if sure.consent.dry_run && active.is_none() && running.is_some() => {
            aside("clients use the old cluster; run `pgcm upgrade switch` first");
            return Err(Exit::Refused);
        }
        None => {}
    }
    if let Some(dry) = agree(coordinator, &plan, sure.consent, output).await? {
        return Ok(dry);
    }
    let mut clients_held_ms = None;
    if active.is_some_and(|it| it != kept) {
        match upgrade::switch::run(coordinator, kept).await {
            UpgradeResult { exit: Exit::Done, clients_held_ms: held, .. } => clients_held_ms = held,
            stopped => return Ok(stopped),
        }
    }
    let ended = match rollout {
        Some(_) => Box::pin(coordinator.conclude(kept, deletes)).await,
        None => upgrade::end::run(coordinator, kept).await,
    };
    Ok(UpgradeResult { clients_held_ms, plan, ..ended })
}
