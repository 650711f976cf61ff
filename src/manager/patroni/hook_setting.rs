//! Enters pgcm's [`hook`](super::hook) into the configuration that all members share.

use crate::{
    config::Postgres,
    manager::patroni::{
        answers::Dynamic,
        api::{Api, PatroniError},
    },
    model::{Check, Finding},
};

/// What Patroni runs. Options may follow, and then another command.
const COMMAND: &str = "/usr/bin/pgcm before-stop";
const SEPARATOR: &str = " -- ";

/// Installs the command on all members, or removes it. Returns what Patroni runs from now on.
pub(super) async fn change(api: &Api, port: u16, install: bool) -> Result<String, PatroniError> {
    let old = api.before_stop().await?;
    // All members run the same command.
    let differ = install
        && api.cluster().await?.members.iter().any(|it| it.port.is_some_and(|it| it != port));
    let port = (!differ).then_some(port);
    let new = if install { Some(installed(old.as_deref(), port)) } else { removed(old.as_deref()) };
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

/// A suggestion if the members do not share the command.
pub(super) fn missing(dynamic: &Dynamic) -> Option<Finding> {
    let words = "Patroni does not run pgcm's hook, so `patronictl switchover` and `restart` cause client errors";
    let remedy = "unless Patroni's own files set before_stop, run: pgcm stop-hook install (it needs Patroni 3.0.3)";
    let is_set =
        dynamic.postgresql["before_stop"].as_str().is_some_and(|it| it.starts_with(COMMAND));
    (!is_set).then(|| Check::Safeguards.warn(words, remedy))
}

/// The command with ours. An existing one is kept. `port` is that of Postgres, if all members have the same.
fn installed(old: Option<&str>, port: Option<u16>) -> String {
    let mut command = match port {
        Some(port) if port == Postgres::default().port => COMMAND.to_owned(),
        Some(port) => format!("{COMMAND} --port {port}"),
        None => format!("{COMMAND} --own-port"),
    };
    if let Some(other) = removed(old) {
        command += &format!("{SEPARATOR}{other}");
    }
    command
}

/// The command without ours.
fn removed(old: Option<&str>) -> Option<String> {
    let Some(rest) = old?.strip_prefix(COMMAND) else { return old.map(str::to_owned) };
    rest.split_once(SEPARATOR).map(|(_, other)| other.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_existing_command_survives() {
        assert_eq!(installed(None, Some(5432)), COMMAND);
        let both = installed(Some("/opt/drain -- fast"), Some(5432));
        assert_eq!(both, "/usr/bin/pgcm before-stop -- /opt/drain -- fast");
        assert_eq!(installed(Some(&both), Some(5432)), both);
        let other_port = installed(Some(&both), Some(5433));
        assert_eq!(other_port, "/usr/bin/pgcm before-stop --port 5433 -- /opt/drain -- fast");
        assert_eq!(installed(Some(&other_port), Some(5432)), both);
        for ours in [&both, &other_port] {
            assert_eq!(removed(Some(ours)).as_deref(), Some("/opt/drain -- fast"));
        }
        assert_eq!(removed(Some(&installed(None, Some(5433)))), None);
        assert_eq!(installed(None, None), "/usr/bin/pgcm before-stop --own-port");
        assert_eq!(removed(Some("/opt/drain")).as_deref(), Some("/opt/drain"));
    }
}
