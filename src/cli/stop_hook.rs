//! `pgcm stop-hook`

use std::io;

use crate::{
    cli::{args::HookChange, complain, say},
    config::Config,
    exit::Exit,
    manager::profile,
};

pub(crate) async fn run(config: &Config, change: HookChange) -> Exit {
    let manager = profile::of(config.manager);
    if let Err(error) = manager.test_files(config) {
        return complain(&*error, Exit::Usage);
    }
    match manager.stop_hook(config, change == HookChange::Install).await {
        Some(Ok(result)) => say(format_args!("{result}\n"), Exit::Done),
        Some(Err(error)) => complain(&*error, Exit::Unreachable),
        None => {
            let error =
                "this cluster manager needs no hook; is `manager` right in the configuration?";
            complain(&io::Error::other(error), Exit::Usage)
        }
    }
}
