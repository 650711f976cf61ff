//! `pgcm hand-over`

use slog::Logger;

use crate::{
    cli::{
        complain, failover_args,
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

pub(crate) async fn run(config: Config, args: failover_args::HandOver, log: Logger) -> Exit {
    let Command { mut context, node, .. } = match Command::new(&config, log) {
        Ok(command) => command,
        Err(exit) => return exit,
    };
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
        return say("clients use the other cluster of a major upgrade\n", Exit::Done);
    }
    let HandedOver { failover, is_unused } = match hand_over::run(&context, &node, limit).await {
        Ok(handed) => handed,
        Err(error) => return complain(&error, Exit::Unreachable),
    };
    let exit = match &failover {
        Some(report) if report.exit != Exit::Done && !is_unused => report.exit,
        _ if is_unused => Exit::Done,
        _ => Exit::ManualAction,
    };
    let is_paused = failover
        .iter()
        .flat_map(|it| &it.findings)
        .any(|it| it.finding.check == Check::Maintenance);
    let write = |terminal| {
        let mut page =
            failover.as_ref().map_or(Page::new(terminal), |it| page(it, terminal, false));
        match is_unused {
            true => {
                page.sentence(Tone::Good, "", format!("no client of a PgBouncer uses {node}"), 2)
            }
            false if is_paused => page.sentence(
                Tone::Bad,
                "",
                format!("in maintenance mode the primary stays on {node}; Postgres outlives its cluster manager then, but not a reboot"),
                2,
            ),
            false => page.sentence(
                Tone::Bad,
                "",
                format!("clients still use {node}, and get errors if it stops"),
                2,
            ),
        }
        page
    };
    show(write, exit);
    exit
}
