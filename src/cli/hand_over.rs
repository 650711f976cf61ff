//! `pgcm hand-over`

use std::sync::Arc;

use slog::Logger;

use crate::{
    cli::{
        complain, failover_args, say, show,
        text::{
            failover::page,
            page::{Page, Tone},
        },
    },
    config::Config,
    exit::Exit,
    manager::profile,
    model::Check,
    operation::{
        failover::FailoverOptions,
        hand_over::{self, HandedOver},
        progress::{Logged, Said},
    },
    shutdown::on_signal,
};

pub(crate) async fn run(config: Config, args: failover_args::HandOver, log: Logger) -> Exit {
    let (store, node, certificates) = match super::caller(&config) {
        Ok(caller) => caller,
        Err(exit) => return exit,
    };
    let (limit, stop) = (args.timeout.get(), on_signal(|| {}));
    let late = stop.clone();
    tokio::spawn(async move {
        tokio::time::sleep(limit).await;
        late.cancel();
    });
    if !profile::of(config.manager).runs_all_clusters()
        && hand_over::is_passive(&store, (&node, config.postgres.port)).await
    {
        return say("clients use the other cluster of a major upgrade\n", Exit::Done);
    }
    let usual = FailoverOptions::dry_run(&config, &node);
    let (options, progress) =
        (hand_over::options(usual, &node, limit), Arc::new(Logged(log.clone(), Said::default())));
    let HandedOver { failover, is_unused } =
        match hand_over::run((options, limit), store, certificates, progress, stop, log).await {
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
