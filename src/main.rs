//! Parse, dispatch, exit.

use std::process::ExitCode;

use pgcm::{cli, command};
use pgcm_system::streams;

fn main() -> ExitCode {
    let (subcommand, inputs) = cli::parse();
    let exit = command::dispatch(subcommand, &inputs);
    streams::stderr().last_words();
    exit
}
