//! `pgcm stop-pgbouncer`

use slog::Logger;

use crate::{
    cli::{CommandResult, OrComplain, args, aside},
    config::Config,
    exit::Exit,
    pgbouncer::retire::Retirement,
    wiring,
};

pub(crate) async fn run(config: Config, args: args::StopPgbouncer, log: Logger) -> CommandResult {
    let mut others = wiring::consoles(&config);
    let directory = args.directory.canonicalize().ok();
    let place = others.iter().position(|it| {
        directory.is_some()
            && it.socket().parent().and_then(|it| it.canonicalize().ok()) == directory
    });
    let Some(place) = place else {
        aside(format_args!(
            "pgbouncer.admin-sockets has no socket in {}; add it",
            args.directory.display()
        ));
        return Err(Exit::Usage);
    };
    let file = config.proxy.templates.first().map(|it| it.target.clone()).unwrap_or_default();
    let retirement =
        Retirement { own: others.remove(place), others, file, limit: args.timeout.get(), log };
    retirement.run().await.or_complain(Exit::Unreachable)?;
    Ok(Exit::Done)
}
