//! Parse, dispatch, exit.

use std::process::ExitCode;

use pgcm::{
    cli::{self, args},
    version,
};
use pgcm_system::streams;

fn main() -> ExitCode {
    version::set(pgcm_version::of_this_build!());
    let (subcommand, inputs) = args::parse();
    let exit = cli::dispatch(subcommand, &inputs);
    streams::stderr().last_words();
    exit
}
