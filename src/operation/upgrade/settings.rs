//! Which settings of the old cluster the new one begins with. No IO.

use std::collections::BTreeMap;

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

/// The settings for Postgres `to`, from those that are `set` in Postgres `from`. Later ones replace earlier ones.
pub(super) fn carried(set: Vec<[String; 2]>, (from, to): (u32, u32)) -> BTreeMap<String, String> {
    let mut all = BTreeMap::from_iter(set.into_iter().map(<(String, String)>::from));
    all.retain(|name, _| is_carried(name));
    // Each database needs an origin. Postgres 18 has split their limit from that of slots.
    if let Some(slots) = all.get("max_replication_slots").filter(|_| from < 18 && to >= 18) {
        all.insert("max_active_replication_origins".to_owned(), slots.clone());
    }
    all
}

fn is_carried(name: &str) -> bool {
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
    fn postgres_18_has_room_for_as_many_origins_as_the_old_cluster() {
        let origins = |versions| {
            carried(vec![["max_replication_slots".into(), "30".into()]], versions)
                .remove("max_active_replication_origins")
        };
        assert_eq!([(15, 17), (17, 18), (18, 19)].map(origins), [None, Some("30".into()), None]);
    }

    #[test]
    fn the_new_cluster_neither_archives_nor_follows_like_the_old_one() {
        let names = ["archive_command", "primary_conninfo", "port", "portal.size", "wal_level"];
        assert_eq!(names.map(is_carried), [false, false, false, true, true]);
        assert_eq!(line("a", "it's \\ so"), "a = 'it''s \\\\ so'\n");
    }
}
