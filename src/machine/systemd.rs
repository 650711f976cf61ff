//! Controls units of systemd, and writes what they need for the paths of this machine.

use std::{
    fmt::Write as _,
    path::{Path, PathBuf},
    time::Duration,
};

use pgcm_system::{
    command::{Call, Processes, Run},
    printable::one_line,
};
use serde_json::Value;

use crate::machine::MachineError;

/// A daemon may take 30 s to stop.
pub(crate) const LIMIT: Duration = Duration::from_secs(120);

pub(crate) async fn systemctl(args: &[&str]) -> Result<(), MachineError> {
    run(Call::new("systemctl", args, LIMIT), args.join(" ")).await
}

/// Runs a tool of systemd. If it fails, the error calls that `systemctl {command}`.
pub(crate) async fn run(call: Call, command: String) -> Result<(), MachineError> {
    let ended = Processes.run(call).await?;
    ended.or_error(|_, reason| MachineError::Systemd { command, reason }).map(drop)
}

/// Lets systemd run a `command` in a unit that has no file, with these `options` of `systemd-run`. It outlasts this process.
pub(crate) async fn detach(
    options: &[&str],
    command: &[&str],
    limit: Duration,
) -> Result<(), MachineError> {
    let args = [&["--quiet"], options, &["--"], command].concat();
    run(Call::new("systemd-run", &args, limit), format!("start {}", command.first().unwrap_or(&"")))
        .await
}

/// Whether `unit` starts at boot.
pub(crate) async fn is_enabled(unit: &str) -> Result<bool, MachineError> {
    Ok(property(unit, "UnitFileState").await? == "enabled")
}

/// Stops `unit`, also for the next boot.
pub(crate) async fn disable(unit: &str) -> Result<(), MachineError> {
    systemctl(&["disable", "--no-reload", "--now", unit]).await
}

/// The lines `NAME=VALUE` for these `properties` of `unit`.
pub(crate) async fn show(unit: &str, properties: &[&str]) -> Result<String, MachineError> {
    let (wanted, unit) =
        (format!("--property={}", properties.join(",")), format!("{unit}.service"));
    let ended =
        Processes.run(Call::new("systemctl", &["show", &wanted, "--", &unit], LIMIT)).await?;
    let failed = |_, reason| MachineError::Systemd { command: format!("show {unit}"), reason };
    Ok(ended.or_error(failed)?.stdout)
}

/// The value of one `property` of `unit`.
pub(crate) async fn property(unit: &str, property: &str) -> Result<String, MachineError> {
    let shown = show(unit, &[property]).await?;
    Ok(shown.split_once('=').map_or("", |(_, value)| value.trim()).to_owned())
}

/// The last line that a program of `unit` has printed.
pub(crate) async fn last_words(unit: &str) -> String {
    let of = format!("_SYSTEMD_UNIT={unit}.service");
    let ended =
        Processes.run(Call::new("journalctl", &[&of, "--output=cat", "--lines=1"], LIMIT)).await;
    ended.map(|it| one_line(it.stdout.trim()).into_owned()).unwrap_or_default()
}

/// The last warning or error that the daemon of `unit` has logged `within` this time.
pub(crate) async fn last_warning(unit: &str, within: Duration) -> Option<String> {
    let since = format!("--since=-{}s", within.as_secs() + 5);
    let args = ["--unit", unit, &since, "--output=cat", "--lines=200"];
    warning_in(&Processes.run(Call::new("journalctl", &args, LIMIT)).await.ok()?.stdout)
}

fn warning_in(log: &str) -> Option<String> {
    let mut records = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let last =
        records.rfind(|it| matches!(it["level"].as_str(), Some("WARN" | "ERRO" | "CRIT")))?;
    let parts = ["msg", "error"].into_iter().filter_map(|key| last[key].as_str());
    Some(one_line(&Vec::from_iter(parts).join(": ")).into_owned())
}

/// The file that changes `unit` for this machine.
pub(crate) fn drop_in(unit: &str) -> PathBuf {
    format!("/etc/systemd/system/{unit}.service.d/50-joined.conf").into()
}

/// The lines that let a daemon, which has a narrow view of the files, `read` and `write` these paths.
pub(crate) fn access(read: &[&Path], write: &[&Path]) -> String {
    let mut text = String::new();
    let has = |tops: &[&str]| {
        read.iter().chain(write).any(|path| tops.iter().any(|top| path.starts_with(top)))
    };
    if has(&["/tmp", "/var/tmp"]) {
        text += "PrivateTmp=no\nReadWritePaths=/tmp\n";
    }
    if has(&["/home", "/root"]) {
        text += "ProtectHome=read-only\n";
    }
    for path in write {
        let _ = writeln!(
            text,
            "ReadWritePaths={:?}",
            format!("-{}", path.display()).replace('%', "%%")
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_view_of_the_files_grows_only_as_far_as_needed() {
        let of = |read: &str, write: &str| access(&[Path::new(read)], &[Path::new(write)]);
        assert_eq!(of("/tmpfs/socket", "/etc/a 5%"), "ReadWritePaths=\"-/etc/a 5%%\"\n");
        assert!(of("/tmp/.s.PGSQL.6432", "/etc").starts_with("PrivateTmp=no\n"));
        assert!(of("/run", "/home/pool").starts_with("ProtectHome=read-only\n"));
    }
}
