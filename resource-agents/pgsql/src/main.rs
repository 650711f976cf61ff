//! The resource agent `ocf:pgcm:pgsql`. Pacemaker runs `pgsql ACTION` and sets the environment.
//!
//! This is the only program of pgcm that runs as root. It takes on the rights of Postgres' user before it
//! reads the first file. [`pgcm_system::root`] lists what it still does as root.

mod actions;
mod cib;
mod code;
#[cfg(test)]
mod compatibility;
mod condition;
mod context;
mod failure_report;
mod meta_data;
mod parameters;
mod postgres;
mod promotion;
mod reachable;
mod rejoin;
mod replication;
mod state_file;

use std::process::ExitCode;

use pgcm_system::{
    log::{Format, logger},
    streams,
};

/// One thread is enough, and a program that can act as root should not have more.
fn main() -> ExitCode {
    let action = std::env::args().nth(1).unwrap_or_default();
    let env = std::env::vars_os()
        .filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let log = logger(streams::stderr(), Format::Text, slog::Level::Info);
    match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            let code = runtime.block_on(actions::run(&action, &env, &log));
            runtime.shutdown_background();
            streams::stderr().last_words();
            ExitCode::from(code.exit_code())
        }
        Err(error) => {
            streams::aside(format_args!("ocf-exit-reason:cannot start the runtime: {error}"));
            ExitCode::from(1)
        }
    }
}
