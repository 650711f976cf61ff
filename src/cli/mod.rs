//! The command line: flags, one file for each subcommand, and all printing. Errors become exit codes here.

pub mod args;
pub mod before_stop;
pub mod certificates;
pub mod check_config;
pub mod completions;
mod consent;
pub mod doctor;
pub mod failover;
pub mod failover_args;
mod hand_over;
pub mod history;
mod load_balancer;
pub mod man_pages;
pub mod operation;
mod poke;
mod rebuild;
pub mod render_template;
mod resource_agent;
mod restart;
mod service_user;
mod setup;
pub mod setup_args;
pub mod show_config;
pub mod status;
mod stop_hook;
mod stop_pgbouncer;
pub mod text;
mod token;
mod upgrade;
pub mod upgrade_args;
pub mod watch;
pub mod with_lock;

use std::{fmt::Display, future::Future, io, process::ExitCode, sync::Arc};

use pgcm_system::{error::chain, log, streams};
use serde::Serialize;
use slog::{Logger, warn};

use crate::{
    agent::{daemon::DaemonError, start},
    cli::{
        args::Command,
        text::page::{Page, Terminal, wrapped},
    },
    config::{Config, load::Inputs},
    exit::Exit,
    store::Store,
    tls::Certificates,
    wiring,
};

/// Runs the subcommand.
pub fn dispatch(command: Command, inputs: &Inputs) -> ExitCode {
    use Warnings::{All, First};
    match command {
        Command::Init(args) => block_on(setup::init(inputs, args)).into(),
        Command::Join(args) => block_on(setup::join(inputs, args)).into(),
        Command::Leave(args) => block_on(setup::leave(inputs, args)).into(),
        Command::LoadBalancer(args) => block_on(load_balancer::run(args)).into(),
        Command::LastClients { watch } => block_on(setup::last_clients(&watch)).into(),
        Command::StandIn => configured(inputs, Warnings::None, |config, log| {
            block_on(async { ended(start::stand_in::serve(&config, log).await) })
        }),
        Command::Token(args) => {
            configured(inputs, First, |config, _| block_on(token::run(config, args)))
        }
        Command::Rebuild(args) => {
            configured(inputs, First, |config, _| block_on(rebuild::run(config, args)))
        }
        Command::Supervise => configured(inputs, All, |config, log| {
            block_on(async { ended(start::supervise::serve(&config, log).await) })
        }),
        Command::Proxy => configured(inputs, All, |config, log| {
            block_on(async { ended(start::proxy::serve(&config, log).await) })
        }),
        Command::Failover(args) => {
            configured(inputs, All, |config, log| block_on(failover::run(config, args, log)))
        }
        Command::HandOver(args) => {
            configured(inputs, First, |config, log| block_on(hand_over::run(config, args, log)))
        }
        Command::Restart(args) => {
            configured(inputs, First, |config, log| block_on(restart::run(config, args, log)))
        }
        Command::Upgrade(args) => {
            configured(inputs, First, |config, log| block_on(upgrade::run(config, args, log)))
        }
        Command::StopPgbouncer(args) => configured(inputs, First, |config, log| {
            block_on(stop_pgbouncer::run(config, args, log))
        }),
        Command::Status(args) => {
            configured(inputs, First, |config, log| block_on(status::run(config, args, log)))
        }
        Command::Doctor(args) => {
            configured(inputs, Warnings::None, |config, _| block_on(doctor::run(config, args)))
        }
        Command::History(args) => {
            configured(inputs, First, |config, _| block_on(history::run(config, args)))
        }
        Command::WithLock(args) => with_lock::run(inputs, args),
        Command::ShowConfig => show_config::run(inputs).into(),
        Command::Config { .. } => show_config::in_effect(inputs).into(),
        Command::CheckConfig => block_on(check_config::run(inputs)).into(),
        Command::CreateCa(args) => certificates::create_ca(&args).into(),
        Command::CreateCertificate(args) => certificates::create_certificate(args).into(),
        Command::Completions { shell } => completions::run(shell).into(),
        Command::ManPages { directory } => man_pages::run(&directory).into(),
        Command::StopHook { change } => configured(inputs, First, |config, _| {
            block_on(async move { stop_hook::run(&config, change).await })
        }),
        Command::BeforeStop { port, own_port, other } => {
            before_stop::run(port, own_port, &other).into()
        }
        Command::RenderTemplate => render_template::run().into(),
        Command::Poke => poke::run().into(),
        Command::ResourceAgent { action } => resource_agent::run(&action),
    }
}

/// The exit code of a daemon. It ended after a signal, because a task ended, or with an error before it started.
fn ended(served: Result<bool, DaemonError>) -> Exit {
    match served {
        Ok(true) => Exit::Done,
        Ok(false) => Exit::ManualAction,
        Err(error) => complain(&error, error.exit()),
    }
}

/// Which warnings about the configuration a command logs when it starts.
#[derive(Clone, Copy)]
pub(crate) enum Warnings {
    All,
    /// For commands that run often, and whose own output must stay readable.
    First,
    /// For a command that reports them itself.
    None,
}

/// Loads the configuration for `run`. If it is invalid, the command ends before it starts any work.
fn configured(
    inputs: &Inputs,
    warnings: Warnings,
    run: impl FnOnce(Config, Logger) -> Exit,
) -> ExitCode {
    let exit = match wiring::load(inputs) {
        Ok(config) => {
            let log = start_log(&config, warnings);
            run(config, log)
        }
        Err(error) => complain(&error, Exit::Usage),
    };
    exit.into()
}

/// Creates the log, and writes warnings about the configuration to it.
pub(crate) fn start_log(config: &Config, warnings: Warnings) -> Logger {
    let log = log::logger(streams::stderr(), wiring::log_format(config), wiring::log_level(config));
    let count = match warnings {
        Warnings::All => usize::MAX,
        Warnings::First => 1,
        Warnings::None => 0,
    };
    for warning in config.source.warnings().take(count) {
        warn!(log, "a setting should be changed; `pgcm check-config` lists all of them";
            "event" => "config.setting.outdated", "reason" => warning);
    }
    log
}

/// Prints why the command ends, and returns `exit`.
pub(crate) fn complain(error: &dyn std::error::Error, exit: Exit) -> Exit {
    aside(chain(error));
    exit
}

/// Prints a sentence next to the answer.
pub(crate) fn aside(text: impl Display) {
    streams::aside(
        wrapped(&format!("pgcm: {text}"), 2, Terminal::of(io::stderr()).columns).trim_end(),
    );
}

/// Like [`say`], but as JSON.
pub(crate) fn say_json(value: &impl Serialize, exit: Exit) -> Exit {
    match serde_json::to_string_pretty(value) {
        Ok(json) => say(format_args!("{json}\n"), exit),
        Err(error) => complain(&error, Exit::ManualAction),
    }
}

/// Prints the answer of a command that ends with `exit`.
pub(crate) fn say(text: impl Display, exit: Exit) -> Exit {
    streams::out(text).map_or_else(|error| unsaid(&error, exit), |()| exit)
}

/// Prints the page that `write` makes for stdout, for a command that ends with `exit`.
pub(crate) fn show(write: impl FnOnce(Terminal) -> Page, exit: Exit) -> Exit {
    let page = write(Terminal::of(io::stdout()));
    streams::styled(&page.text).map_or_else(|error| unsaid(&error, exit), |()| exit)
}

/// The exit code if the output could not be printed; `exit` is the code otherwise.
pub(crate) fn unsaid(error: &io::Error, exit: Exit) -> Exit {
    if error.kind() == io::ErrorKind::BrokenPipe {
        // The reader has seen enough.
        return exit;
    }
    streams::aside(format_args!("pgcm: cannot write to stdout: {error}"));
    if exit == Exit::Done { Exit::Unreachable } else { exit }
}

/// What a command needs to call agents: etcd, the name of this machine, and its certificates. Prints what is missing.
fn caller(config: &Config) -> Result<(Arc<Store>, String, Arc<Certificates>), Exit> {
    let store = wiring::store(config).map_err(|error| complain(&error, Exit::Usage))?;
    let node = wiring::node_name(config).map_err(|error| complain(&error, Exit::Usage))?;
    let certificates = wiring::certificates(config, &node, log::discard());
    certificates.for_calls().map_err(|error| complain(&error, Exit::Usage))?;
    Ok((store, node, certificates))
}

fn block_on(work: impl Future<Output = Exit>) -> Exit {
    // At least two: if one thread hangs on a file, another must still be able to end a pause.
    let workers = std::thread::available_parallelism().map_or(2, |count| count.get().max(2));
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    match runtime.worker_threads(workers).enable_all().build() {
        Ok(runtime) => {
            let exit = runtime.block_on(work);
            // Blocked threads must not keep the process alive.
            runtime.shutdown_background();
            exit
        }
        Err(error) => complain(&error, Exit::Unreachable),
    }
}
