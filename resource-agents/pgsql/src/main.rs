//! The resource agent `ocf:pgcm:pgsql`. Pacemaker runs `pgsql ACTION` and sets the environment.
//!
//! This is the only program of pgcm that runs as root. It takes on the rights of Postgres' user before it
//! reads the first file. [`pgcm_system::root`] lists what it still does as root.
//!
//! The modules are floors, lowest first. Each one imports only those that come before it here.
//!
//! 1. [`postgres`]: one server, with its processes, files and SQL
//! 2. [`code`]: the exit codes
//! 3. [`state_file`]: what one action leaves for the next
//! 4. [`parameters`]: the parameters of the resource
//! 5. [`meta_data`]: the agent's description of itself
//! 6. [`cib`]: the nodes and their attributes
//! 7. [`condition`]: the role of the server, as Pacemaker sees it
//! 8. [`failure`]: why an action failed
//! 9. [`failure_report`]: the note about a failure for `pgcm status`
//! 10. [`context`]: the data and tools of one action
//! 11. [`repair`]: commands for a person who repairs this node
//! 12. [`server`]: starts, asks and stops the server of this node
//! 13. [`watch`]: whether the claims can be trusted, and what decides if not
//! 14. [`rejoin`]: how a stopped node becomes a standby again
//! 15. [`promotion`]: whether and how a standby becomes the primary
//! 16. [`replication`]: the regular work of a monitor
//! 17. [`actions`]: one file for each OCF action
//!
//! `simulation` and `compatibility` are tests, and may import all of them.

mod actions;
mod cib;
mod code;
#[cfg(test)]
mod compatibility;
mod condition;
mod context;
mod failure;
mod failure_report;
mod meta_data;
mod parameters;
mod postgres;
mod promotion;
mod rejoin;
mod repair;
mod replication;
mod server;
#[cfg(test)]
mod simulation;
mod state_file;
mod watch;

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
            ExitCode::from(code as u8)
        }
        Err(error) => {
            streams::aside(format_args!("ocf-exit-reason:cannot start the runtime: {error}"));
            ExitCode::from(1)
        }
    }
}
