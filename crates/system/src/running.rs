//! Finds the running processes of a program, and what they were started with.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::proc;

/// A process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Running {
    pub pid: u32,
    /// Its effective user.
    pub uid: u32,
    /// What follows the name of the program.
    pub args: Vec<String>,
}

/// The processes of `program`, which may be a Python script, by their IDs.
pub fn of(program: &str) -> Vec<Running> {
    let running = |pid: u32| {
        let args = arguments(&proc::command_line(pid), program)?;
        Some(Running { pid, uid: proc::status(pid)?.euid, args })
    };
    let mut all: Vec<Running> = proc::pids().filter_map(running).collect();
    all.sort_by_key(|it| it.pid);
    all
}

/// The arguments in the command `line`, if that runs `program`.
fn arguments(line: &str, program: &str) -> Option<Vec<String>> {
    let name =
        |word: &str| word.rsplit('/').next().unwrap_or(word).trim_end_matches(".py").to_owned();
    let mut words = line.split_terminator('\0');
    let mut first = name(words.next()?);
    if first.contains("python") {
        first = name(words.find(|word| !word.starts_with('-'))?);
    }
    (first == program).then(|| words.map(str::to_owned).collect())
}

impl Running {
    /// The file that the process means by `path`. A relative path stays so if the process belongs to another user.
    pub fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        fs::read_link(format!("/proc/{}/cwd", self.pid)).unwrap_or_default().join(path)
    }

    /// The service of systemd that it belongs to, without `.service`.
    pub fn unit(&self) -> Option<String> {
        unit(&fs::read_to_string(format!("/proc/{}/cgroup", self.pid)).ok()?)
    }
}

/// Reads the text of `/proc/PID/cgroup`.
fn unit(groups: &str) -> Option<String> {
    let own = groups.lines().filter(|it| it.starts_with("0::") || it.contains(":name=systemd:"));
    let last = own.filter_map(|line| line.rsplit('/').next()?.strip_suffix(".service")).next();
    last.map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_found_behind_python_but_not_as_an_argument() {
        for (line, expected) in [
            ("/usr/sbin/tool -d a.ini", Some("-d a.ini")),
            ("/usr/bin/python3 /usr/bin/tool a.yml", Some("a.yml")),
            ("python3.11 -s ./tool.py", Some("")),
            ("/usr/libexec/platform-python -m tool a.yml", Some("a.yml")),
            ("journalctl -u tool", None),
            ("python3 /usr/bin/toolctl tool", None),
            ("", None),
        ] {
            let found = arguments(&line.replace(' ', "\0"), "tool").map(|it| it.join(" "));
            assert_eq!(found.as_deref(), expected, "{line}");
        }
    }

    #[test]
    fn only_the_innermost_group_is_the_unit() {
        for (groups, expected) in [
            ("0::/system.slice/system-tool.slice/tool@17-main.service\n", Some("tool@17-main")),
            (
                "4:cpu:/a.service\n1:name=systemd:/docker/1f/system.slice/b.service\n0::/\n",
                Some("b"),
            ),
            ("0::/user.slice/user@0.service/init.scope\n", None),
        ] {
            assert_eq!(unit(groups).as_deref(), expected, "{groups}");
        }
    }
}
