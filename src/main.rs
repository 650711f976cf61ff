//! Parse, dispatch, exit.

use std::process::ExitCode;

use clap::Parser;
use pgcm::{cli::Cli, command, version};
use pgcm_system::streams;

fn main() -> ExitCode {
    version::set(pgcm_version::of_this_build!());
    let exit = command::dispatch(Cli::parse());
    streams::stderr().last_words();
    exit
}
