//! Which settings of the old cluster the new one begins with. No IO.

use std::net::IpAddr;

use pgcm_postgres::upgrade::settings::Settings;

use crate::model::{Check, Finding};

/// The settings, or their prefixes, that the new cluster does not inherit, because they belong to one server or its
/// cluster manager. WAL of two clusters must not meet in one archive.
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

/// The settings to write for Postgres `to`, of `all` those of Postgres `from`.
pub(super) fn carried(mut all: Settings, (from, to): (u32, u32)) -> Settings {
    all.retain(|name, it| it.written.is_some() && is_carried(name));
    // Each database needs an origin. Postgres 18 has split their limit from that of slots.
    if let Some(slots) = all.get("max_replication_slots").filter(|_| from < 18 && to >= 18) {
        all.insert("max_active_replication_origins".to_owned(), slots.clone());
    }
    all
}

/// Whether the new cluster gets the setting `name` from the old one.
fn is_carried(name: &str) -> bool {
    !OWN.iter().any(|own| name == *own || (own.ends_with('_') && name.starts_with(own)))
}

/// A warning if `listen_addresses` has what only one machine has. A standby that cannot bind it still streams, so nobody
/// would notice before it is promoted.
pub(super) fn bound_to_one_machine(settings: &Settings) -> Option<Finding> {
    let fits_all = |host: &&str| match host.parse::<IpAddr>() {
        Ok(address) => address.is_loopback() || address.is_unspecified(),
        Err(_) => ["", "*", "localhost"].contains(host),
    };
    let hosts = settings.get("listen_addresses")?.value.split(',');
    let own = hosts.map(|it| it.trim().trim_matches('"')).find(|it| !fits_all(it))?;
    Some(Check::UpgradeSettings.warn(
        format!("the new cluster has {own} of the old primary in listen_addresses"),
        "unless the cluster manager sets it, write '*' into postgresql.conf of the new cluster before you start it",
    ))
}

/// One line of `postgresql.conf`.
pub(super) fn line(name: &str, value: &str) -> String {
    format!("{name} = '{}'\n", value.replace('\\', "\\\\").replace('\'', "''").replace('\n', "\\n"))
}

#[cfg(test)]
mod tests {
    use pgcm_postgres::upgrade::settings::Setting;

    use super::*;

    fn set(name: &str, value: &str) -> Settings {
        let written = Some(value.to_owned());
        [(name.to_owned(), Setting { value: value.into(), written, ..Setting::default() })].into()
    }

    #[test]
    fn postgres_18_has_room_for_as_many_origins_as_the_old_cluster() {
        let origins = |versions| {
            carried(set("max_replication_slots", "30"), versions)
                .remove("max_active_replication_origins")?
                .written
        };
        assert_eq!([(15, 17), (17, 18), (18, 19)].map(origins), [None, Some("30".into()), None]);
    }

    #[test]
    fn an_address_of_the_old_primary_is_named() {
        for (value, named) in [
            ("*", None),
            ("", None),
            ("localhost, 127.0.0.1,::1,0.0.0.0,::", None),
            ("localhost, 10.0.0.1", Some("has 10.0.0.1 of")),
            ("\"pg01\"", Some("has pg01 of")),
        ] {
            let settings = set("listen_addresses", value);
            let said =
                crate::model::finding::joined(Vec::from_iter(bound_to_one_machine(&settings)));
            assert_eq!(said.is_some(), named.is_some(), "{value}");
            assert!(said.unwrap_or_default().contains(named.unwrap_or_default()), "{value}");
        }
    }

    #[test]
    fn the_new_cluster_neither_archives_nor_follows_like_the_old_one() {
        let names = ["archive_command", "primary_conninfo", "port", "portal.size", "wal_level"];
        assert_eq!(names.map(is_carried), [false, false, false, true, true]);
        assert_eq!(line("a", "it's \\ so"), "a = 'it''s \\\\ so'\n");
    }
}
