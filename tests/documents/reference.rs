//! The files that `make config` writes from the program: the shipped configuration and the reference in `docs/`.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs, mem,
};

use clap::CommandFactory;
use clap_markdown::{MarkdownOptions, help_markdown_command_custom};
use pgcm::{
    cli::{args::Cli, help, text::page::wrapped},
    config::{Config, render::render},
    exit::Exit,
    model::{Check, Effect, Quality},
};

use crate::{
    document,
    machine::{self, Metric},
    root,
};

/// `docs/reference/configuration.md`: a table for each section of what `pgcm show-config` prints.
fn configuration(shown: &str) -> String {
    const COLUMNS: &str = "| key | default | meaning |\n| --- | --- | --- |\n";
    let (_, settings) = shown.split_once("\n#\n").expect("a title");
    let mut page = format!(
        "# Configuration\n\n\
         pgcm reads `/etc/pgsql-cluster-manager/config.toml`, or the file that `--config-file` names. An unknown key is an\n\
         error. Write durations as `\"5s\"` or `\"200ms\"`. `pgcm show-config` prints a file with every key to start from.\n\n\
         Other pages write `failover.pause-expiry` for the key `pause-expiry` in the section `[failover]`.\n\n\
         A variable such as `PGCM__FAILOVER__PAUSE_EXPIRY=10s` wins over the file, and with one the file may be missing.\n\
         Separate the items of a list with commas. `pgcm init`, `join` and `leave` read only the file.\n\n\
         `make config` writes this page: change `src/config/mod.rs` instead.\n\n{COLUMNS}"
    );
    let mut comment = String::new();
    // The sections that a file need not have are commented out.
    let is_setting =
        |rest: &&str| rest.starts_with(|it: char| it == '[' || it.is_ascii_lowercase());
    for line in settings.lines() {
        let line = line.strip_prefix('#').filter(is_setting).unwrap_or(line);
        if let Some(text) = line.strip_prefix('#') {
            comment.push_str(text);
            continue;
        }
        let about = mem::take(&mut comment);
        if let Some(section) = line.strip_prefix('[') {
            let (name, about) = (section.trim_matches(['[', ']']), about.trim());
            page.push_str(&format!("\n## {name}\n\n{about}\n\n{COLUMNS}"));
        } else if let Some((key, value)) = line.split_once(" = ") {
            page.push_str(&format!("| `{key}` | `{value}` |{about} |\n"));
        }
    }
    page
}

/// `docs/reference/commands.md`: what `--help` prints.
fn commands() -> String {
    let options = MarkdownOptions::new()
        .title("Commands".to_owned())
        .show_table_of_contents(false)
        .show_footer(false);
    let pgcm = Cli::command().after_help(format!("```\n{}\n```", Exit::TABLE));
    let pgcm = help::with_examples(pgcm, &|text| format!("Examples:\n\n```\n{text}\n```"));
    let page = help_markdown_command_custom(&pgcm, &options);
    format!(
        "{}\n\n`make config` writes this page: change `src/cli/args.rs` instead.\n",
        page.trim_end()
    )
}

/// `docs/reference/metrics.md`: what the two daemons serve.
fn metrics() -> String {
    let mut page = "# Metrics\n\n\
        `pgcm supervise` serves them on port 9446 and `pgcm proxy` on port 9447, at `/metrics`, in Prometheus' text format.\n\n\
        `make config` writes this page from the program.\n\n\
        | metric | of | type | meaning |\n| --- | --- | --- | --- |\n"
        .to_owned();
    let mut found = BTreeMap::new();
    for daemon in ["proxy", "supervise"] {
        for Metric { name, kind, help, labels } in machine::metrics(daemon) {
            let labels: BTreeSet<_> = labels.into_iter().map(|(label, _)| label).collect();
            let labels = Vec::from_iter(labels).join(",");
            let name = if labels.is_empty() { name } else { format!("{name}{{{labels}}}") };
            found.entry((name, kind, help)).and_modify(|of| *of = "both").or_insert(daemon);
        }
    }
    let mut rows = Vec::from_iter(found);
    rows.sort_by_key(|(_, of)| *of);
    for ((name, kind, help), of) in rows {
        page.push_str(&format!("| `{name}` | {of} | {kind} | {help} |\n"));
    }
    page
}

/// `docs/reference/checks.md` with a section for each check of the catalogue. Only its first paragraph is generated.
fn checks(page: &str) -> String {
    let mut sections = page.split("\n## ");
    let mut page = sections.next().expect("an introduction").to_owned();
    let mut written: BTreeMap<_, _> = sections.filter_map(|it| it.split_once('\n')).collect();
    for name in Check::names() {
        let text = written.remove(name).and_then(|it| Some(&it[it.find("**Cause.**")?..]));
        let text = text.unwrap_or_else(|| panic!("write a section `## {name}` with a **Cause.**"));
        page += &format!("\n## {name}\n\n{}\n{text}", wrapped(&scope(name), 0, 120));
    }
    assert!(written.is_empty(), "these are no checks: {:?}", written.keys());
    page
}

/// Which operations the check concerns, and whether it can be overridden.
fn scope(name: &str) -> String {
    let check = Check::named(name);
    let operations = match check.effect() {
        None => "",
        Some(Effect::Disconnect) => {
            "This check concerns `failover`, `hand-over`, `restart` and `upgrade switch`. "
        }
        Some(Effect::Stop) => "This check concerns `failover`, `hand-over` and `restart`. ",
        Some(Effect::Promotion) => {
            "This check concerns `failover`, `hand-over`, and a `restart` that moves the primary. "
        }
    };
    if check.is(Quality::Overridable) || check.is(Quality::UpgradeOverridable) {
        format!("{operations}If it refuses, `--override {name}` lets pgcm go on.")
    } else {
        format!("{operations}`--override` does not accept this check.")
    }
}

#[test]
fn generated_files_say_what_the_program_says() {
    let is_renewed = env::var("DOCS").is_ok_and(|docs| !docs.is_empty());
    let settings = render(&Config::default());
    for (path, text) in [
        ("docs/reference/configuration.md", configuration(&settings)),
        ("docs/reference/commands.md", commands()),
        ("docs/reference/metrics.md", metrics()),
        ("docs/reference/checks.md", checks(&document("docs/reference/checks.md"))),
        ("config/config.toml", settings),
    ] {
        // pgcm contains one of them, so a new time of that file would build it again.
        if is_renewed && document(path) != text {
            fs::write(root().join(path), &text).expect("writable");
        }
        assert!(document(path) == text, "{path} is stale; run: make config");
    }
}
