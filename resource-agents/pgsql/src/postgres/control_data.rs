//! Reads the output of `pg_controldata`.

use pgcm_postgres::lsn::Lsn;
use pgcm_system::named_enum;

named_enum! {
    /// The server state in the control file.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum DatabaseState {
        ShutDown = "shut down",
        ShutDownInRecovery = "shut down in recovery",
        ShuttingDown = "shutting down",
        InCrashRecovery = "in crash recovery",
        InArchiveRecovery = "in archive recovery",
        InProduction = "in production",
        StartingUp = "starting up",
    }
}

/// The fields of the control file that the resource agent needs for its decisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ControlData {
    pub(crate) system: String,
    pub(crate) state: DatabaseState,
    /// Start of the latest checkpoint record.
    pub(crate) checkpoint: Lsn,
    /// Where crash recovery would start.
    pub(crate) redo: Lsn,
    pub(crate) checkpoint_timeline: u32,
    /// Recovery must reach this position before the data is consistent. 0 outside recovery.
    pub(crate) minimum_recovery: Lsn,
    pub(crate) minimum_recovery_timeline: u32,
    /// Whether data pages have checksums.
    pub(crate) checksums: bool,
    /// The settings that a standby needs at least, with the values of the primary.
    pub(crate) minimums: Vec<(&'static str, u32)>,
}

/// Settings that must not be lower on a standby than on its primary, and their names in the control file.
const MINIMUMS: [(&str, &str); 5] = [
    ("max_connections", "max_connections setting"),
    ("max_worker_processes", "max_worker_processes setting"),
    ("max_wal_senders", "max_wal_senders setting"),
    ("max_prepared_transactions", "max_prepared_xacts setting"),
    ("max_locks_per_transaction", "max_locks_per_xact setting"),
];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("pg_controldata printed no usable value for `{0}`")]
pub(crate) struct Unreadable(pub &'static str);

impl ControlData {
    /// Reads the output of `pg_controldata` under `LC_ALL=C`.
    pub(crate) fn parse(text: &str) -> Result<Self, Unreadable> {
        let field = |name: &'static str| {
            text.lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
                .map(str::trim)
                .ok_or(Unreadable(name))
        };
        let lsn = |name| field(name)?.parse::<Lsn>().map_err(|_| Unreadable(name));
        let number = |name| field(name)?.parse::<u32>().map_err(|_| Unreadable(name));
        let state = |name| DatabaseState::named(field(name)?).ok_or(Unreadable(name));
        Ok(Self {
            system: field("Database system identifier")?.to_owned(),
            state: state("Database cluster state")?,
            checkpoint: lsn("Latest checkpoint location")?,
            redo: lsn("Latest checkpoint's REDO location")?,
            checkpoint_timeline: number("Latest checkpoint's TimeLineID")?,
            minimum_recovery: lsn("Minimum recovery ending location")?,
            minimum_recovery_timeline: number("Min recovery ending loc's timeline")?,
            checksums: number("Data page checksum version")? != 0,
            minimums: MINIMUMS
                .iter()
                .map(|(setting, label)| Ok((*setting, number(label)?)))
                .collect::<Result<_, _>>()?,
        })
    }

    /// The newest timeline that the control file mentions.
    pub(crate) fn timeline(&self) -> u32 {
        self.checkpoint_timeline.max(self.minimum_recovery_timeline)
    }

    /// Where to start reading local WAL on [`Self::timeline`] to find its end.
    pub(crate) fn read_from(&self) -> Lsn {
        if self.checkpoint_timeline == self.timeline() { self.redo } else { self.minimum_recovery }
    }

    /// Whether a primary wrote its shutdown checkpoint last.
    pub(crate) fn cleanly_stopped_primary(&self) -> bool {
        self.state == DatabaseState::ShutDown
    }

    /// Whether the server ended without a shutdown.
    pub(crate) fn crashed(&self) -> bool {
        !matches!(self.state, DatabaseState::ShutDown | DatabaseState::ShutDownInRecovery)
    }

    /// Whether a primary used these files last. A standby begins with a crash recovery too.
    pub(crate) fn was_primary(&self, has_standby_signal: bool) -> bool {
        match self.state {
            DatabaseState::InCrashRecovery | DatabaseState::StartingUp => !has_standby_signal,
            _ => !self.was_standby(),
        }
    }

    /// Whether a standby used these files last.
    pub(crate) fn was_standby(&self) -> bool {
        matches!(self.state, DatabaseState::ShutDownInRecovery | DatabaseState::InArchiveRecovery)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) const STOPPED_PRIMARY: &str = "\
pg_control version number:            1300
Catalog version number:               202209061
Database system identifier:           7432112233445566778
Database cluster state:               shut down
pg_control last modified:             Fri Nov 20 20:00:00 2026
Latest checkpoint location:           0/3000028
Latest checkpoint's REDO location:    0/3000028
Latest checkpoint's REDO WAL file:    000000010000000000000003
Latest checkpoint's TimeLineID:       1
Latest checkpoint's PrevTimeLineID:   1
Minimum recovery ending location:     0/0
Min recovery ending loc's timeline:   0
Backup start location:                0/0
Backup end location:                  0/0
max_connections setting:              100
max_worker_processes setting:         8
max_wal_senders setting:              10
max_prepared_xacts setting:           0
max_locks_per_xact setting:           64
Data page checksum version:           1
";

    #[test]
    fn a_stopped_primary_is_recognised() {
        let data = ControlData::parse(STOPPED_PRIMARY).expect("valid");
        assert_eq!(data.system, "7432112233445566778");
        assert!(data.cleanly_stopped_primary() && !data.crashed() && data.checksums);
        assert_eq!((data.timeline(), data.read_from()), (1, Lsn(0x300_0028)));
        assert!(data.minimums.contains(&("max_prepared_transactions", 0)));
    }

    #[test]
    fn every_state_is_known_and_others_are_refused() {
        for (text, crashed) in [
            ("shut down in recovery", false),
            ("shutting down", true),
            ("in crash recovery", true),
            ("in archive recovery", true),
            ("in production", true),
            ("starting up", true),
        ] {
            let output = STOPPED_PRIMARY.replace("shut down", text);
            assert_eq!(ControlData::parse(&output).expect(text).crashed(), crashed, "{text}");
        }
        let strange = STOPPED_PRIMARY.replace("shut down", "unrecognized status code");
        assert_eq!(ControlData::parse(&strange), Err(Unreadable("Database cluster state")));
        assert_eq!(ControlData::parse(""), Err(Unreadable("Database system identifier")));
    }

    #[test]
    fn a_standby_is_read_on_the_timeline_that_it_reached() {
        let text = STOPPED_PRIMARY
            .replace("timeline:   0", "timeline:   2")
            .replace("ending location:     0/0", "ending location:     0/4000000");
        let data = ControlData::parse(&text).expect("valid");
        assert_eq!((data.timeline(), data.read_from()), (2, Lsn(0x400_0000)));
    }
}
