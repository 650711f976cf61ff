//! The server settings that the agent needs, and messages for those that are wrong.

/// The oldest major version that the agent supports.
pub(crate) const OLDEST_VERSION: u32 = 13;

/// The settings that are checked. [`Server`] has their values in this order.
pub(crate) const SETTINGS: [&str; 6] = [
    "wal_level",
    "hot_standby",
    "max_wal_senders",
    "wal_log_hints",
    "full_page_writes",
    "max_replication_slots",
];

/// What is known about a server. It need not be running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Server<'a> {
    /// Path of the main configuration file, for messages.
    pub(crate) config: &'a str,
    /// The values of [`SETTINGS`].
    pub(crate) settings: [&'a str; 6],
    /// Whether data pages have checksums.
    pub(crate) checksums: bool,
    /// How many nodes run the resource, or ran it.
    pub(crate) nodes: usize,
    /// The agent's parameter `rewind`.
    pub(crate) rewind: bool,
    /// The agent's parameter `replication_slots`.
    pub(crate) slots: bool,
}

/// One message for each setting that would break replication: the current value, the expected value, and what to do.
pub(crate) fn faults(server: &Server) -> Vec<String> {
    let [wal_level, hot_standby, wal_senders, hints, full_page_writes, slots] = server.settings;
    let mut faults = Vec::new();
    let mut expect = |holds: bool, name: &str, found: &str, expected: &str| {
        if !holds {
            faults.push(format!(
                "{name} is {found}, expected {expected}: change it in {} or a file that it \
                 includes, and restart Postgres",
                server.config
            ));
        }
    };
    let replicates = matches!(wal_level, "replica" | "logical");
    expect(replicates, "wal_level", wal_level, "replica or logical");
    expect(hot_standby == "on", "hot_standby", hot_standby, "on");
    // One for each standby, and one more for a base backup.
    let wanted = server.nodes.max(2);
    let enough = wal_senders.parse().is_ok_and(|found: usize| found >= wanted);
    expect(enough, "max_wal_senders", wal_senders, &format!("{wanted} or more"));
    if server.slots {
        let others = wanted - 1;
        let enough = slots.parse().is_ok_and(|found: usize| found >= others);
        expect(enough, "max_replication_slots", slots, &format!("{others} or more"));
    }
    if server.rewind {
        let traced = server.checksums || hints == "on";
        let name = "rewind=true, but the data has no checksums and wal_log_hints";
        expect(traced, name, hints, "on (or run pg_checksums --enable on the stopped server)");
        let name = "rewind=true, but full_page_writes";
        expect(full_page_writes == "on", name, full_page_writes, "on");
    }
    faults
}

/// What is wrong if programs of major version `programs` are used for a data directory of version `data`.
pub(crate) fn version_fault(
    data: Option<u32>,
    programs: Option<u32>,
    bindir: &str,
) -> Option<String> {
    let Some(data) = data else {
        return Some("PG_VERSION does not contain a version of Postgres 10 or later".to_owned());
    };
    let Some(programs) = programs else {
        return Some(format!("the postgres in {bindir} does not report its version"));
    };
    if data < OLDEST_VERSION {
        return Some(format!(
            "the data directory is of Postgres {data}, expected {OLDEST_VERSION} or later: upgrade it"
        ));
    }
    (data != programs).then(|| {
        format!(
            "the programs in {bindir} are of Postgres {programs}, the data directory is of {data}: \
             set the parameter `bindir`"
        )
    })
}

#[cfg(test)]
mod tests {
    use pgcm_testing::Says;

    use super::*;

    const GOOD: Server = Server {
        config: "/etc/postgresql.conf",
        settings: ["replica", "on", "10", "off", "on", "10"],
        checksums: true,
        nodes: 3,
        rewind: true,
        slots: true,
    };

    #[test]
    fn a_server_as_debian_makes_it_has_no_fault() {
        assert_eq!(faults(&GOOD), Vec::<String>::new());
        let logical = Server { settings: ["logical", "on", "3", "off", "on", "2"], ..GOOD };
        assert_eq!(faults(&logical), Vec::<String>::new());
        let hints =
            Server { settings: ["replica", "on", "3", "on", "on", "10"], checksums: false, ..GOOD };
        assert_eq!(faults(&hints), Vec::<String>::new());
    }

    #[test]
    fn each_unfit_setting_is_named_with_what_is_expected_and_where() {
        for (settings, name, expected) in [
            (
                ["minimal", "on", "10", "on", "on", "10"],
                "wal_level is minimal",
                "replica or logical",
            ),
            (["replica", "off", "10", "on", "on", "10"], "hot_standby is off", "on"),
            (["replica", "on", "2", "on", "on", "10"], "max_wal_senders is 2", "3 or more"),
            (
                ["replica", "on", "10", "off", "on", "10"],
                "wal_log_hints is off",
                "pg_checksums --enable",
            ),
            (["replica", "on", "10", "on", "off", "10"], "full_page_writes is off", "on"),
            (["replica", "on", "10", "on", "on", "1"], "max_replication_slots is 1", "2 or more"),
        ] {
            let found = faults(&Server { settings, checksums: false, ..GOOD });
            let [fault] = found.as_slice() else { panic!("{name}: {found:?}") };
            for part in [name, expected, GOOD.config] {
                assert!(fault.contains(part), "{part}: {fault}");
            }
        }
    }

    #[test]
    fn without_rewind_and_slots_nothing_is_asked_for_them() {
        let settings = ["replica", "on", "10", "off", "off", "0"];
        let found =
            faults(&Server { settings, checksums: false, rewind: false, slots: false, ..GOOD });
        assert_eq!(found, Vec::<String>::new());
    }

    #[test]
    fn programs_must_be_of_the_version_of_the_data() {
        let fault = |data, programs| version_fault(data, programs, "/bin").unwrap_or_default();
        assert_eq!(fault(Some(17), Some(17)), "");
        assert!(fault(Some(17), Some(18)).contains("`bindir`"));
        assert!(fault(Some(12), Some(12)).says("13 or later"));
        assert!(fault(None, Some(17)).contains("PG_VERSION"));
        assert!(fault(Some(17), None).contains("/bin"));
    }
}
