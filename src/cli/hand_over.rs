//! `pgcm hand-over`

use slog::Logger;

use crate::{
    cli::{
        CommandResult, OrComplain, failover_args,
        operation::Command,
        say, show,
        text::{
            failover::page,
            page::{Page, Tone},
        },
    },
    config::Config,
    exit::Exit,
    manager::profile,
    model::Check,
    operation::hand_over::{self, HandedOver},
    shutdown::on_signal,
};

pub(crate) async fn run(
    config: Config,
    args: failover_args::HandOver,
    log: Logger,
) -> CommandResult {
    let Command { mut context, node, .. } = Command::new(&config, log)?;
    let limit = args.timeout.get();
    (context.options, context.stop) =
        (hand_over::options(context.options, limit), on_signal(|| {}));
    let late = context.stop.clone();
    tokio::spawn(async move {
        tokio::time::sleep(limit).await;
        late.cancel();
    });
    if !profile::of(config.manager).runs_all_clusters()
        && hand_over::is_passive(&context.store, (&node, config.postgres.port)).await
    {
        return Ok(say("clients use the other cluster of a major upgrade\n", Exit::Done));
    }
    let HandedOver { failover, is_unused } =
        hand_over::run(&context, &node, limit).await.or_complain(Exit::Unreachable)?;
    let exit = match &failover {
        Some(report) if report.exit != Exit::Done && !is_unused => report.exit,
        _ if is_unused => Exit::Done,
        _ => Exit::ManualAction,
    };
    let is_paused = failover
        .iter()
        .flat_map(|it| &it.findings)
        .any(|it| it.finding.check == Check::Maintenance);
    let result = match is_unused {
        true => format!("no client of a PgBouncer uses {node}"),
        false if is_paused => format!(
            "in maintenance mode the primary stays on {node}; Postgres outlives its cluster manager then, but not a reboot"
        ),
        false => format!("clients still use {node}, and get errors if it stops"),
    };
    let write = |terminal| {
        let mut page =
            failover.as_ref().map_or(Page::new(terminal), |it| page(it, terminal, false));
        page.sentence(if is_unused { Tone::Good } else { Tone::Bad }, "", result);
        page
    };
    show(write, exit);
    Ok(exit)
}
