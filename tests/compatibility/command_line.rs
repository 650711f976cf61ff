//! Commands, flags and exit codes.

use std::collections::BTreeSet;

use clap::{Command, CommandFactory, Parser};
use pgcm::{cli::args::Cli, exit::Exit, operation::driver::report::outcome_of};

use crate::{
    machine::Machine,
    release::{assert_kept, assert_listed},
};

/// Lists `command`, its arguments with their values and defaults, and its subcommands.
fn describe(path: &str, command: &Command, lines: &mut BTreeSet<String>) {
    lines.insert(path.to_owned());
    for arg in command.get_arguments() {
        let long = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
        let mut names: Vec<_> = long.map(|long| format!("--{long}")).collect();
        names.extend(arg.get_short().map(|short| format!("-{short}")));
        if arg.is_positional() {
            names.push("ARGUMENT".to_owned());
        }
        for name in names {
            lines.insert(format!("{path} {name}"));
            if !arg.get_action().takes_values() {
                continue;
            }
            for value in arg.get_possible_values() {
                lines.insert(format!("{path} {name} {}", value.get_name()));
            }
            for default in arg.get_default_values() {
                lines.insert(format!("{path} {name} default {}", default.display()));
            }
        }
    }
    for below in command.get_subcommands() {
        for name in below.get_all_aliases().chain([below.get_name()]) {
            describe(&format!("{path} {name}"), below, lines);
        }
    }
}

#[test]
fn commands_keep_their_flags_values_and_defaults() {
    let mut today = BTreeSet::new();
    describe("pgcm", &Cli::command(), &mut today);
    assert_listed("flags.txt", &today);
}

/// Why the parser refuses `arguments`, if it does.
pub(crate) fn refusal(arguments: &str) -> Option<String> {
    let words = ["pgcm"].into_iter().chain(arguments.split_whitespace());
    Cli::try_parse_from(words).err().map(|error| error.to_string())
}

#[test]
fn command_lines_end_as_before() {
    assert_kept("command-lines.txt", |release| {
        let machine = Machine::new();
        let broken = |line: String| {
            let (wanted, arguments) = line.split_once(' ').expect("a code and arguments");
            if wanted == "-" {
                return refusal(arguments).map(|why| format!("{line}: {why}"));
            }
            let output = machine.pgcm(arguments).output().expect("pgcm runs");
            let said = String::from_utf8_lossy(&output.stderr);
            (output.status.code() != wanted.parse().ok())
                .then(|| format!("{line}: {}: {said}", output.status))
        };
        release.lines("command-lines.txt").into_iter().filter_map(broken).collect()
    });
}

#[test]
fn exit_codes_keep_their_meaning() {
    use Exit::{Done, Locked, ManualAction, PutBack, Refused, Unreachable, Usage};
    let all = [Done, Usage, Unreachable, Refused, Locked, PutBack, ManualAction];
    let today = all.map(|exit| format!("{} {}", exit as u8, outcome_of(exit)));
    assert_listed("exit-codes.txt", &today.into());
}
