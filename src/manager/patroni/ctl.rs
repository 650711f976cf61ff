//! Runs `patronictl`, for what Patroni's API cannot do.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_system::{
    files, proc,
    running::Running,
    shell,
    user::{APART, Identity},
};
use serde_json::Value;

use crate::manager::{ManagerError, patroni::running};

const LIMIT: Duration = Duration::from_secs(50);

/// Other programs get none of these variables of Patroni. They would win over the files of a second Patroni, or belong to
/// another unit.
const OWN_VARIABLES: [&str; 10] = [
    "INVOCATION_ID",
    "JOURNAL_STREAM",
    "NOTIFY_SOCKET",
    "PATRONI_LOG_DIR",
    "PATRONI_POSTGRESQL_PGPASS",
    "PATRONI_RESTAPI_CONNECT_ADDRESS",
    "PATRONI_RESTAPI_LISTEN",
    "PATRONI_SCOPE",
    "SYSTEMD_EXEC_PID",
    "WATCHDOG_USEC",
];

#[derive(Debug, thiserror::Error)]
#[error("`patronictl {command}` failed: {reason}")]
struct Failed {
    command: String,
    reason: String,
}

pub(super) struct Patronictl<'a> {
    user: &'a Identity,
    /// A file with the text of [`script_of`].
    script: PathBuf,
    /// `None` if Patroni has only variables.
    settings: Option<PathBuf>,
    _directory: Option<files::TempDir>,
}

impl<'a> Patronictl<'a> {
    pub(super) fn saved(user: &'a Identity, script: PathBuf, settings: PathBuf) -> Self {
        Self { user, script, settings: Some(settings), _directory: None }
    }

    /// With the settings of this `process` of Patroni. Call it as its `user`.
    pub(super) fn like(user: &'a Identity, process: &Running) -> io::Result<Self> {
        let directory = files::private_dir()?;
        let script = directory.path().join("run");
        fs::write(&script, script_of(process))?;
        Ok(Self { user, script, settings: running::place(process), _directory: Some(directory) })
    }

    /// Returns what it has printed.
    async fn run(&self, args: &[&str], input: String) -> Result<String, ManagerError> {
        let script = self.script.to_string_lossy();
        let settings = self.settings.as_ref().map(|it| it.to_string_lossy());
        let mut all = [&APART[1..], &[&*script, "patronictl"]].concat();
        all.extend(settings.iter().flat_map(|it| ["-c", it]).chain(args.iter().copied()));
        let ended = self.user.run_fed(APART[0], &all, async { (input, LIMIT) }).await?;
        Ok(ended.or_error(|_, reason| Failed { command: args.join(" "), reason })?.stdout)
    }

    pub(super) async fn members(&self, scope: &str) -> Result<Vec<Value>, ManagerError> {
        Ok(serde_json::from_str(&self.run(&["list", "-f", "json", scope], String::new()).await?)?)
    }

    /// The system identifier that Patroni's store has for the cluster `scope`. Only the title of a table shows it, from
    /// Patroni 3.1.1 on, and only if the table is wide enough.
    pub(super) async fn identifier(&self, scope: &str) -> Option<u64> {
        let table = self.run(&["list", "--extended", scope], String::new()).await.ok()?;
        table.split_once(&format!("{scope} ("))?.1.split_once(')')?.0.parse().ok()
    }

    /// Deletes all that Patroni's store has about the cluster `scope`.
    pub(super) async fn remove(&self, scope: &str) -> Result<(), ManagerError> {
        let members = self.members(scope).await?;
        let leader = members
            .iter()
            .find(|it| matches!(it["Role"].as_str(), Some("Leader" | "Promoted")))
            .and_then(|it| it["Member"].as_str());
        let answers = format!("{scope}\nYes I am aware\n{}\n", leader.unwrap_or_default());
        self.run(&["remove", scope], answers).await.map(drop)
    }
}

/// A script that runs a program of Patroni as this `process` was run. Call it as the user of that process.
pub(super) fn script_of(process: &Running) -> String {
    run_script(&proc::command_line(process.pid), &proc::environment(process.pid), &process.path(""))
}

fn run_script(line: &str, variables: &[(String, String)], directory: &Path) -> String {
    let exports =
        shell::exports(variables.iter().filter(|(name, _)| !OWN_VARIABLES.contains(&&**name)));
    let words = Vec::from_iter(line.split_terminator('\0'));
    let own = words
        .iter()
        .position(|it| Path::new(it).file_stem().is_some_and(|it| it == "patroni"))
        .unwrap_or(0);
    let program = words.get(own).copied().unwrap_or("patroni");
    let (before, after) = program.rsplit_once("patroni").unwrap_or_default();
    let (interpreter, [before, after]) =
        (shell::line(&words[..own]), [before, after].map(|it| shell::line(&[it])));
    let enter = shell::line(&["cd", &directory.to_string_lossy()]);
    format!(
        "{exports}{enter}\nprogram=$1\nshift\nexec {interpreter} {before}\"$program\"{after} \"$@\"\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_second_patroni_runs_like_the_first_but_without_its_name() {
        let variables = [("PATRONI_SCOPE", "main"), ("PATRONI_ETCD3_PASSWORD", "it's")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let script = run_script(
            "/opt/env/bin/python3\0/opt/env/bin/patroni\0/etc/patroni.yml\0",
            &variables,
            Path::new("/"),
        );
        assert!(
            !script.contains("SCOPE") && script.contains("PATRONI_ETCD3_PASSWORD=it"),
            "{script}"
        );
        assert!(script.contains("exec /opt/env/bin/python3 /opt/env/bin/\"$program\""), "{script}");
    }
}
