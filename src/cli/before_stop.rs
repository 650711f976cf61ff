//! `pgcm before-stop`

use std::process::Command;

use pgcm_system::stop_notice::{LONGEST, ask, socket_of};

use crate::{cli::complain, exit::Exit};

/// Runs the `other` command first, because it may need Postgres. Always succeeds: Patroni ignores the exit code, and
/// stops Postgres in any case. `port` is that of Postgres.
#[expect(
    clippy::disallowed_methods,
    reason = "Patroni would run this command itself, without a limit"
)]
pub(crate) fn run(port: u16, other: &[String]) -> Exit {
    if let Some((program, args)) = other.split_first()
        && let Err(error) = Command::new(program).args(args).status()
    {
        complain(&error, Exit::Unreachable);
    }
    // Without supervise there is nobody to ask.
    let _ = ask(&socket_of(port), LONGEST);
    Exit::Done
}
