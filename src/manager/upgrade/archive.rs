//! Keeps the new cluster of an upgrade away from the archive of the old one. WAL of two clusters must not meet there.

use std::path::Path;

use pgcm_system::files;

use crate::manager::upgrade::Settings;

/// In the new data directory: the settings for its own archive, as JSON. They are commands, so no task has them.
pub const FILE: &str = "pgcm-archive.json";

/// The settings that say whether and where WAL is archived.
pub const NAMES: [&str; 6] = [
    "archive_cleanup_command",
    "archive_command",
    "archive_library",
    "archive_mode",
    "recovery_end_command",
    "restore_command",
];

/// A value that does nothing, if the setting `name` with this `value` could reach an archive. With an empty
/// `archive_command`, Postgres would keep all WAL.
pub fn inert(name: &str, value: &str) -> Option<&'static str> {
    match name {
        "archive_command" => (!is_idle(value)).then_some("true"),
        "archive_mode" => None,
        _ => (NAMES.contains(&name) && !value.is_empty()).then_some(""),
    }
}

/// Whether `command` is one that people write so that they can begin to archive without a restart.
fn is_idle(command: &str) -> bool {
    let first = command.split('#').next().unwrap_or_default().trim();
    ["", ":", "true", "/bin/true", "/usr/bin/true", "cd .", "exit 0"].contains(&first)
}

/// What `pgcm upgrade start` has left in [`FILE`] below `data`.
pub fn wanted(data: &Path) -> Settings {
    files::recall(&data.join(FILE)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_may_reach_an_archive_is_replaced() {
        for (name, value, expected) in [
            ("archive_command", "pgbackrest --stanza=a archive-push %p", Some("true")),
            ("archive_command", "/opt/push pg_wal/%f", Some("true")),
            ("archive_command", "cd . # later", None),
            ("archive_mode", "always", None),
            ("archive_library", "basic_archive", Some("")),
            ("restore_command", "", None),
            ("archive_timeout", "60", None),
        ] {
            assert_eq!(inert(name, value), expected, "{name} = {value}");
        }
    }
}
