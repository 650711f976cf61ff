//! `pgcm stop-hook`

use slog::Logger;

use crate::{
    cli::{CommandResult, OrComplain, args::HookChange, aside, say},
    config::Config,
    exit::Exit,
    manager::profile,
};

pub(crate) async fn run(config: Config, change: HookChange, _: Logger) -> CommandResult {
    let manager = profile::of(config.manager);
    manager.test_files(&config).or_complain(Exit::Usage)?;
    let Some(result) = manager.stop_hook(&config, change == HookChange::Install).await else {
        aside("this cluster manager needs no hook; is `manager` right in the configuration?");
        return Err(Exit::Usage);
    };
    let result = result.or_complain(Exit::Unreachable)?;
    Ok(say(format_args!("{result}\n"), Exit::Done))
}
