//! Parse, dispatch, exit.

use std::process::ExitCode;

use pgcm::{cli, command, version};
use pgcm_system::streams;

fn main() -> ExitCode {
    version::set(pgcm_version::of_this_build!());
    let (subcommand, inputs) = cli::parse();
    let exit = command::dispatch(subcommand, &inputs);
    streams::stderr().last_words();
    exit
}
