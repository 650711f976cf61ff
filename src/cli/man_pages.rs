//! `pgcm man-pages`

use std::{fs, io, iter, path::Path};

use clap::{Command, CommandFactory};
use clap_mangen::{
    Man,
    roff::{Roff, roman},
};

use crate::{
    cli::{CommandResult, OrComplain, args::Cli, help},
    exit::Exit,
};

/// Writes a page for pgcm and one for each subcommand.
pub(crate) fn run(directory: &Path) -> CommandResult {
    let mut pgcm = Cli::command().disable_help_subcommand(true);
    pgcm.build();
    let subcommands = pgcm.get_subcommands().filter(|it| !it.is_hide_set());
    for command in iter::once(&pgcm).chain(subcommands) {
        let name = command.get_display_name().unwrap_or("pgcm");
        let path = directory.join(format!("{name}.1"));
        page(command).and_then(|text| fs::write(path, text)).or_complain(Exit::Usage)?;
    }
    Ok(Exit::Done)
}

fn page(command: &Command) -> io::Result<Vec<u8>> {
    let page =
        Man::new(command.clone()).source(format!("pgcm {}", crate::version::get())).manual("pgcm");
    let mut text = Vec::new();
    page.render_title(&mut text)?;
    page.render_name_section(&mut text)?;
    page.render_synopsis_section(&mut text)?;
    page.render_description_section(&mut text)?;
    page.render_options_section(&mut text)?;
    if command.has_subcommands() {
        page.render_subcommands_section(&mut text)?;
        let (_, codes) = Exit::TABLE.split_once('\n').unwrap_or_default();
        verbatim("EXIT STATUS", codes).to_writer(&mut text)?;
    }
    if let Some(examples) = help::examples(command.get_name()) {
        verbatim("EXAMPLES", &examples).to_writer(&mut text)?;
    }
    Ok(text)
}

/// A section whose lines are not filled.
fn verbatim(title: &str, text: &str) -> Roff {
    let mut section = Roff::new();
    section.control("SH", [title]).control("nf", []);
    for line in text.lines() {
        section.text([roman(line)]);
    }
    section.control("fi", []);
    section
}
