//! `pgcm with-lock`

use std::{error::Error, io::IsTerminal, process::ExitCode};

use pgcm_system::{error::chain, signals::Hangup};
use slog::Logger;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::{
    cli::{Warnings, args, aside, start_log},
    config::{Config, load::Inputs},
    exit::Exit,
    model::Attempt,
    operation::with_lock::{self, Ended, WithLockOptions},
    wiring,
};

/// Exit code for all errors of pgcm itself. Any other code could come from the command.
const ERROR: u8 = 1;

pub(crate) fn run(inputs: &Inputs, args: args::WithLock) -> ExitCode {
    load_and_hold(inputs, args).unwrap_or_else(|error| {
        aside(chain(&*error));
        ERROR.into()
    })
}

fn load_and_hold(inputs: &Inputs, args: args::WithLock) -> Result<ExitCode, Box<dyn Error>> {
    let config = wiring::load(inputs)?;
    let log = start_log(&config, Warnings::First);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let code = runtime.block_on(hold(&config, args, log));
    runtime.shutdown_background();
    code
}

async fn hold(
    config: &Config,
    args: args::WithLock,
    log: Logger,
) -> Result<ExitCode, Box<dyn Error>> {
    let store = wiring::store(config)?;
    let (stop, interrupt) = signals()?;
    let mut words = args.command.into_iter();
    let section = &config.failover;
    let host = wiring::node_name(config).unwrap_or_else(|_| "unknown".to_owned());
    let options = WithLockOptions {
        program: words.next().unwrap_or_default(),
        args: words.collect(),
        holder: format!("{host}, process {}", std::process::id()),
        lender: std::env::var(with_lock::LENDER).ok(),
        lock_timeout: args.lock_timeout.unwrap_or(section.lock_timeout).get(),
        lock_lease: section.lock_lease.get(),
        watch_interval: section.watch_interval.get(),
        kill_after: args.kill_after.get(),
        on_terminal: std::io::stdin().is_terminal(),
    };
    match with_lock::run(options, store, stop, interrupt, log).await? {
        Ended::Command(status) => Ok(u8::try_from(status).unwrap_or(ERROR).into()),
        Ended::Locked(Attempt { holder, purpose, started_at, .. }) => {
            aside(format_args!("{holder} holds the lock for `{purpose}` since {started_at}"));
            Ok(Exit::Locked.into())
        }
    }
}

/// One token for SIGTERM and SIGHUP, and one for SIGINT.
fn signals() -> std::io::Result<(CancellationToken, CancellationToken)> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = Hangup::listen()?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (stop, interrupted) = (CancellationToken::new(), CancellationToken::new());
    let tokens = (stop.clone(), interrupted.clone());
    tokio::spawn(async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => stop.cancel(),
                () = hangup.recv() => stop.cancel(),
                _ = interrupt.recv() => interrupted.cancel(),
            }
        }
    });
    Ok(tokens)
}
