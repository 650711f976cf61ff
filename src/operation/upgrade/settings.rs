//! Which settings of the old cluster the new one begins with. No IO.

/// Names, or their beginnings, that belong to one server or its cluster manager. WAL of two clusters must not meet in one
/// archive.
const OWN: [&str; 16] = [
    "archive_",
    "cluster_name",
    "config_file",
    "data_directory",
    "external_pid_file",
    "hba_file",
    "ident_file",
    "port",
    "primary_",
    "promote_trigger_file",
    "recovery_",
    "restore_command",
    "stats_temp_directory",
    "sync_replication_slots",
    "synchronized_standby_slots",
    "synchronous_standby_names",
];

pub(super) fn is_carried(name: &str) -> bool {
    !OWN.iter().any(|own| name == *own || (own.ends_with('_') && name.starts_with(own)))
}

/// One line of `postgresql.conf`.
pub(super) fn line(name: &str, value: &str) -> String {
    format!("{name} = '{}'\n", value.replace('\\', "\\\\").replace('\'', "''").replace('\n', "\\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_new_cluster_neither_archives_nor_follows_like_the_old_one() {
        let names = ["archive_command", "primary_conninfo", "port", "portal.size", "wal_level"];
        assert_eq!(names.map(is_carried), [false, false, false, true, true]);
        assert_eq!(line("a", "it's \\ so"), "a = 'it''s \\\\ so'\n");
    }
}
