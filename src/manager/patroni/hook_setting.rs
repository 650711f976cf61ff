//! Enters pgcm's [`hook`](super::hook) into the configuration that all members share.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use pgcm_postgres::observer as server;

use crate::{
    config::{Postgres, check::is_stop_hook},
    manager::patroni::{
        answers::Dynamic,
        api::{Api, PatroniError},
        running,
        settings::Settings,
    },
    model::{Check, Finding},
};

/// Between the hook with its options, and another command that it runs.
const SEPARATOR: &str = " -- ";
const MEMORY: Duration = Duration::from_secs(30);

/// Installs the command on all members, or removes it. Returns what Patroni runs from now on.
pub(super) async fn change(api: &Api, port: u16, install: bool) -> Result<String, PatroniError> {
    let old = api.before_stop().await?;
    // All members run the same command.
    let differ = install
        && api.cluster().await?.members.iter().any(|it| it.port.is_some_and(|it| it != port));
    let port = (!differ).then_some(port);
    let new = if install {
        Some(installed(&api.hook_command, old.as_deref(), port))
    } else {
        removed(old.as_deref())
    };
    if new != old {
        api.set_before_stop(new.as_deref()).await?;
    }
    Ok(match new {
        Some(command) => {
            format!("before each stop of Postgres, all members of Patroni run: {command}")
        }
        None => "before a stop of Postgres, Patroni runs no command".to_owned(),
    })
}

/// What the member's own files say. Finding them takes long next to many processes, so they are remembered.
#[derive(Default)]
pub(super) struct OwnFiles {
    settings: Mutex<Option<(Instant, Option<Settings>)>>,
    /// The files of the hook that Postgres did not see, and when it was asked.
    unseen: Mutex<Option<(Instant, Vec<String>)>>,
}

impl OwnFiles {
    pub(super) fn settings(&self, api: &Api) -> Option<Settings> {
        let mut known = self.settings.lock();
        known.take_if(|(read, _)| read.elapsed() >= MEMORY);
        known.get_or_insert_with(|| (Instant::now(), running::at(api.url()))).1.clone()
    }

    /// The same, however old. For a moment in which clients wait.
    pub(super) fn last_settings(&self, api: &Api) -> Option<Settings> {
        let known = self.settings.lock().clone();
        known.map_or_else(|| self.settings(api), |(_, settings)| settings)
    }

    pub(super) fn forget_settings(&self) {
        *self.settings.lock() = None;
    }

    /// A suggestion if the member with this `api` does not run the command.
    pub(super) fn missing(&self, api: &Api, dynamic: &Dynamic) -> Option<Finding> {
        let own = self.settings(api);
        missing(
            &api.hook_command,
            dynamic,
            own.as_ref().and_then(Settings::before_stop),
            own.as_ref().map(Settings::postgres_port),
        )
    }

    /// The same, or a suggestion if the command would not reach the supervise that listens at `socket`.
    ///
    /// Patroni may have another container than supervise. Its `postgres` has the same one, and so sees the same files.
    pub(super) async fn problem(
        &self,
        api: &Api,
        dynamic: &Dynamic,
        (postgres, socket): (&server::Postgres, &Path),
    ) -> Option<Finding> {
        if let Some(finding) = self.missing(api, dynamic) {
            return Some(finding);
        }
        let mut known = self.unseen.lock().clone().filter(|(asked, _)| asked.elapsed() < MEMORY);
        if known.is_none() && socket.exists() {
            let own = self.settings(api);
            let command = command(dynamic, own.as_ref().and_then(Settings::before_stop));
            let unseen = postgres.unseen_files(&needed_files(command, socket)).await;
            known = Some((Instant::now(), unseen.unwrap_or_default()));
            self.unseen.lock().clone_from(&known);
        }
        let unseen = known.filter(|(_, it)| !it.is_empty())?.1.join(" and ");
        Some(Check::Safeguards.warn(
            format!(
                "pgcm's stop hook cannot work, because Postgres and its Patroni do not see {unseen}; so clients get errors \
                 when Patroni stops Postgres"
            ),
            "let Patroni's container share that directory with `pgcm supervise`, and remove any other mount that hides it",
        ))
    }
}

/// The command that the member runs. `own` is the one in its own files.
fn command<'a>(dynamic: &'a Dynamic, own: Option<&'a str>) -> &'a str {
    own.or(dynamic.postgresql["before_stop"].as_str()).unwrap_or_default()
}

/// The value of the hook's option `name`.
fn option<'a>(command: &'a str, name: &str) -> Option<&'a str> {
    first_command(command).split([' ', '=']).skip_while(|it| *it != name).nth(1)
}

/// The program of the hook's `command`, and the place at which it expects the `socket` of supervise.
fn needed_files(command: &str, socket: &Path) -> Vec<String> {
    let moved = option(command, "--run-directory").zip(socket.file_name());
    let socket =
        moved.map_or(socket.to_owned(), |(directory, name)| Path::new(directory).join(name));
    let program = command.split_whitespace().next().map(str::to_owned);
    let all = program.into_iter().chain([socket.display().to_string()]);
    all.filter(|it| it.starts_with('/')).collect()
}

/// The member's Postgres has this `port`. `own` is the command in its own files.
fn missing(hook: &str, dynamic: &Dynamic, own: Option<&str>, port: Option<u16>) -> Option<Finding> {
    let ours = first_command(command(dynamic, own));
    let called =
        option(ours, "--port").map_or(Some(Postgres::default().port), |it| it.parse().ok());
    let acts =
        is_stop_hook(ours) && (port.is_none() || called == port || ours.contains("--own-port"));
    let words = "Patroni does not run pgcm's hook, so `patronictl switchover` and `restart` cause client errors";
    let remedy = match own {
        Some(own) => format!(
            "Patroni's configuration file on this node overrides pgcm's setting; write in that file: before_stop: {}",
            installed(hook, Some(own), port)
        ),
        None => "run: pgcm stop-hook install (it needs Patroni 3.0.3)".to_owned(),
    };
    (!acts).then(|| Check::Safeguards.warn(words, remedy))
}

/// The command with our `hook`. An existing one is kept. `port` is that of Postgres, if all members have the same.
pub(super) fn installed(hook: &str, old: Option<&str>, port: Option<u16>) -> String {
    // Where an image has no room for pgcm, the operator has written its place and that of its socket.
    let ours = old.filter(|it| is_stop_hook(it)).map(first_command);
    let (mut words, mut kept) = (ours.unwrap_or(hook).split_whitespace(), Vec::new());
    while let Some(word) = words.next() {
        if word == "--port" {
            words.next();
        } else if word != "--own-port" && !word.starts_with("--port=") {
            kept.push(word);
        }
    }
    let kept = kept.join(" ");
    let mut command = match port {
        Some(port) if port == Postgres::default().port => kept,
        Some(port) => format!("{kept} --port {port}"),
        None => format!("{kept} --own-port"),
    };
    if let Some(other) = removed(old) {
        command += &format!("{SEPARATOR}{other}");
    }
    command
}

/// The `command` without the one that it runs in turn.
pub(super) fn first_command(command: &str) -> &str {
    command.split(SEPARATOR).next().unwrap_or_default()
}

/// The command without ours.
fn removed(old: Option<&str>) -> Option<String> {
    let Some(ours) = old.filter(|it| is_stop_hook(it)) else { return old.map(str::to_owned) };
    ours.split_once(SEPARATOR).map(|(_, other)| other.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMAND: &str = "/usr/bin/pgcm before-stop";

    #[test]
    fn a_hook_that_is_set_but_would_not_act_is_missing() {
        let postgresql = serde_json::json!({"before_stop": format!("{COMMAND} -- /opt/drain")});
        let dynamic = Dynamic { postgresql, ..Dynamic::default() };
        assert_eq!(missing(COMMAND, &dynamic, None, Some(5432)), None);
        assert!(
            missing(COMMAND, &dynamic, None, Some(5433)).is_some(),
            "it would call the supervise of another port"
        );
        let hidden =
            missing(COMMAND, &dynamic, Some("/opt/own"), Some(5432)).expect("a suggestion");
        assert!(
            hidden.remedy.ends_with("before_stop: /usr/bin/pgcm before-stop -- /opt/own"),
            "{hidden}"
        );
    }

    #[test]
    fn a_hook_in_another_place_stays_there() {
        let hook = "/pgdata/pgcm/pgcm before-stop --run-directory /tmp/pgcm";
        assert_eq!(missing(COMMAND, &Dynamic::default(), Some(hook), Some(5432)), None);
        assert_eq!(installed(COMMAND, Some(&format!("{hook} --port=5433")), Some(5432)), hook);
        assert_eq!(removed(Some(hook)), None);
        assert_eq!(
            installed(hook, Some("/opt/drain"), Some(5432)),
            format!("{hook} -- /opt/drain")
        );
    }

    #[test]
    fn the_hook_needs_its_program_and_the_socket_where_it_looks_for_that() {
        let socket = Path::new("/run/pgcm/before-stop-5432");
        for (command, expected) in [
            (COMMAND, "/usr/bin/pgcm /run/pgcm/before-stop-5432"),
            ("pgcm before-stop -- /opt/own --run-directory /own", "/run/pgcm/before-stop-5432"),
            ("/a/pgcm before-stop --run-directory=/tmp/b", "/a/pgcm /tmp/b/before-stop-5432"),
        ] {
            assert_eq!(needed_files(command, socket).join(" "), expected);
        }
    }

    #[test]
    fn an_existing_command_survives() {
        assert_eq!(installed(COMMAND, None, Some(5432)), COMMAND);
        let both = installed(COMMAND, Some("/opt/drain -- fast"), Some(5432));
        assert_eq!(both, "/usr/bin/pgcm before-stop -- /opt/drain -- fast");
        assert_eq!(installed(COMMAND, Some(&both), Some(5432)), both);
        let other_port = installed(COMMAND, Some(&both), Some(5433));
        assert_eq!(other_port, "/usr/bin/pgcm before-stop --port 5433 -- /opt/drain -- fast");
        assert_eq!(installed(COMMAND, Some(&other_port), Some(5432)), both);
        for ours in [&both, &other_port] {
            assert_eq!(removed(Some(ours)).as_deref(), Some("/opt/drain -- fast"));
        }
        assert_eq!(removed(Some(&installed(COMMAND, None, Some(5433)))), None);
        assert_eq!(installed(COMMAND, None, None), "/usr/bin/pgcm before-stop --own-port");
        assert_eq!(removed(Some("/opt/drain")).as_deref(), Some("/opt/drain"));
    }
}
