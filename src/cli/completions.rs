//! `pgcm completions`

use clap::CommandFactory;

use crate::{
    cli::{args::Cli, say},
    exit::Exit,
};

pub(crate) fn run(shell: clap_complete::Shell) -> Exit {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "pgcm", &mut script);
    say(String::from_utf8_lossy(&script), Exit::Done)
}
