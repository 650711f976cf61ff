//! Decides which sessions a waiting replay waits for. No IO.

use crate::{lsn::Lsn, terminated::Terminated};

/// What the process that replays WAL waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    /// A lock, for example because a table was altered on the primary.
    Lock,
    /// The end of a snapshot that still needs rows which were removed on the primary.
    Snapshot,
    /// A page that a session is using.
    BufferPin,
    /// All transactions, because any of them may have files in a tablespace that was dropped.
    Tablespace,
}

impl Wait {
    pub(super) fn of(wait_event: &str) -> Self {
        match wait_event {
            "RecoveryConflictSnapshot" => Self::Snapshot,
            "RecoveryConflictTablespace" => Self::Tablespace,
            // The second name is that of Postgres 19.
            "BufferPin" | "BufferCleanup" => Self::BufferPin,
            _ => Self::Lock,
        }
    }

    /// Whether only the WAL record shows which sessions are in the way.
    pub(super) fn needs_record(self) -> bool {
        matches!(self, Self::Snapshot | Self::BufferPin)
    }
}

/// A session with an open transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Session {
    pub(super) who: Terminated,
    /// The virtual ID of the transaction.
    pub(super) transaction: String,
    /// Whether Postgres shows when the transaction began. If not, its age is only a guess.
    pub(super) has_start: bool,
    /// OID of its database.
    pub(super) database: u32,
    /// The oldest transaction that its snapshot sees as running.
    pub(super) xmin: Option<u32>,
    /// Whether it holds the lock that the replay waits for.
    pub(super) holds_lock: bool,
    /// OIDs of the relations that it has locked.
    pub(super) relations: Vec<u32>,
}

/// What a WAL record changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Record {
    /// OID of the database. 0 for a catalog that all databases share.
    database: u32,
    /// File number of the relation. It is the relation's OID unless the relation was rewritten.
    relation: u32,
    /// Snapshots that see this transaction as running are in the way.
    horizon: Option<u32>,
}

impl Record {
    /// Reads a line that `pg_waldump` of Postgres 13 or later printed.
    pub(super) fn parse(line: &str) -> Option<Self> {
        /// The names of the horizon, from the newest version to the oldest.
        const HORIZON: [&str; 4] =
            ["snapshotConflictHorizon", "latestRemovedXid", "remxid", "cutoff xid"];
        let (_, relation) = line.split_once("rel ")?;
        let mut numbers = relation.split(|c: char| !c.is_ascii_digit()).skip(1);
        let mut next = || numbers.next()?.parse().ok();
        let horizon = HORIZON.iter().find_map(|name| {
            let (_, after) = line.split_once(name)?;
            // Some records show the epoch before the transaction, as `0:745`.
            let value = after.trim_start_matches([':', ' ']).split([',', ' ', ';']).next()?;
            value.rsplit(':').next()?.parse().ok()
        });
        Some(Self { database: next()?, relation: next()?, horizon })
    }
}

/// One wait of the replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Standstill {
    /// Process ID of the replay.
    pub(super) startup: i32,
    pub(super) wait: Wait,
    /// How far the replay has come.
    pub(super) at: Lsn,
}

/// What one look at a waiting replay shows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Conflict {
    pub(super) standstill: Standstill,
    /// All sessions with an open transaction, oldest first.
    pub(super) sessions: Vec<Session>,
    pub(super) record: Option<Record>,
}

impl Conflict {
    /// The sessions that the replay waits for. If nothing shows which these are, the one that is most likely in the way.
    pub(super) fn blockers(&self) -> Vec<Terminated> {
        let mut blockers: Vec<_> = self.proven().collect();
        // With a horizon, probably nobody is in the way any more, but the replay has not looked again.
        if blockers.is_empty() && !self.has_horizon() {
            blockers.extend(self.suspects().first());
        }
        blockers.into_iter().map(|session| session.who.clone()).collect()
    }

    /// The sessions that are in the way. If the replay waits for a page, these are all whose queries may use its relation.
    pub(super) fn proven(&self) -> impl Iterator<Item = &Session> {
        self.concerned().filter(|session| self.blocks(session))
    }

    /// The sessions that may be in the way if none is [proven](Self::proven) to be, the most likely one first.
    pub(super) fn suspects(&self) -> Vec<&Session> {
        let mut suspects: Vec<_> = self.concerned().collect();
        match self.standstill.wait {
            // The replay waits for the whole transaction, also after the statement that had the snapshot.
            Wait::Snapshot => suspects.sort_by_key(|it| it.xmin.is_some() == self.has_horizon()),
            // A query or a cursor that uses a page has a snapshot.
            Wait::BufferPin => suspects.retain(|it| it.xmin.is_some()),
            Wait::Lock | Wait::Tablespace => suspects.clear(),
        }
        suspects
    }

    fn has_horizon(&self) -> bool {
        self.standstill.wait == Wait::Snapshot
            && self.record.as_ref().is_some_and(|record| record.horizon.is_some())
    }

    /// The sessions that can use the record's relation.
    fn concerned(&self) -> impl Iterator<Item = &Session> {
        let database = self.record.as_ref().map_or(0, |record| record.database);
        self.sessions.iter().filter(move |session| database == 0 || session.database == database)
    }

    fn blocks(&self, session: &Session) -> bool {
        match (self.standstill.wait, &self.record) {
            (Wait::Lock, _) => session.holds_lock,
            (Wait::Tablespace, _) => true,
            (Wait::Snapshot, Some(Record { horizon: Some(horizon), .. })) => {
                session.xmin.is_some_and(|xmin| !follows(xmin, *horizon))
            }
            (Wait::BufferPin, Some(record)) => {
                session.xmin.is_some() && session.relations.contains(&record.relation)
            }
            _ => false,
        }
    }
}

/// Whether transaction `one` began after `other`. The numbers wrap around.
fn follows(one: u32, other: u32) -> bool {
    other != one && one.wrapping_sub(other) < 1 << 31
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::replay) fn session(
        pid: i32,
        database: u32,
        xmin: u32,
        holds_lock: bool,
        relation: u32,
    ) -> Session {
        let who = Terminated {
            client: String::new(),
            pid,
            user: "report".to_owned(),
            database: "app".to_owned(),
            application: "psql".to_owned(),
            state: "active".to_owned(),
            age_ms: 60_000,
        };
        Session {
            who,
            transaction: format!("{pid}/1"),
            has_start: true,
            database,
            xmin: Some(xmin),
            holds_lock,
            relations: vec![relation],
        }
    }

    pub(in crate::replay) fn conflict(
        wait: Wait,
        record: Option<&str>,
        sessions: Vec<Session>,
    ) -> Conflict {
        let record = record.map(|line| Record::parse(line).expect("a record"));
        Conflict { standstill: Standstill { startup: 9, wait, at: Lsn(1) }, sessions, record }
    }

    fn blockers(wait: Wait, record: Option<&str>) -> Vec<i32> {
        let sessions = vec![
            session(1, 7, 700, false, 16_000),
            session(2, 5, 738, true, 16_384),
            session(3, 5, 741, false, 16_390),
        ];
        conflict(wait, record, sessions).blockers().into_iter().map(|session| session.pid).collect()
    }

    pub(in crate::replay) const PRUNE: &str = "rmgr: Heap2  len (rec/tot): 90/ 90, tx: 0, lsn: 0/0303D500, \
        prev 0/0303D4D8, desc: PRUNE_VACUUM_SCAN snapshotConflictHorizon: 740, isCatalogRel: F, \
        blkref #0: rel 1663/5/16384 blk 0";

    #[test]
    fn only_the_sessions_that_postgres_itself_would_end_are_in_the_way() {
        assert_eq!(blockers(Wait::Lock, None), [2]);
        assert_eq!(blockers(Wait::Snapshot, Some(PRUNE)), [2]);
        assert_eq!(blockers(Wait::BufferPin, Some(PRUNE)), [2]);
        assert_eq!(blockers(Wait::Tablespace, None), [1, 2, 3]);
    }

    #[test]
    fn a_shared_catalog_concerns_the_sessions_of_all_databases() {
        let shared = PRUNE.replace("1663/5/16384", "1664/0/1260");
        assert_eq!(blockers(Wait::Snapshot, Some(&shared)), [1, 2]);
    }

    #[test]
    fn a_transaction_without_a_query_or_cursor_uses_no_page() {
        let idle = Session { xmin: None, ..session(1, 5, 0, false, 16_384) };
        for record in [None, Some(PRUNE)] {
            let sessions = vec![idle.clone(), session(2, 5, 738, false, 16_384)];
            let blockers = conflict(Wait::BufferPin, record, sessions).blockers();
            assert_eq!(Vec::from_iter(blockers.iter().map(|it| it.pid)), [2]);
        }
    }

    #[test]
    fn a_wait_for_a_page_has_two_names() {
        assert_eq!(["BufferPin", "BufferCleanup"].map(Wait::of), [Wait::BufferPin; 2]);
    }

    #[test]
    fn without_certainty_the_oldest_session_comes_first() {
        assert_eq!(blockers(Wait::Snapshot, None), [1]);
        assert_eq!(blockers(Wait::BufferPin, None), [1]);
        let rewritten = PRUNE.replace("/16384", "/17000");
        assert_eq!(blockers(Wait::BufferPin, Some(&rewritten)), [2]);
        assert_eq!(blockers(Wait::Lock, Some(&rewritten)), [2]);
    }

    #[test]
    fn after_the_last_session_in_the_way_has_ended_nobody_else_is() {
        let all_newer = PRUNE.replace("740", "730");
        assert_eq!(blockers(Wait::Snapshot, Some(&all_newer)), [0; 0]);
        let no_horizon = PRUNE.replace("snapshotConflictHorizon: 740", "");
        assert_eq!(blockers(Wait::Snapshot, Some(&no_horizon)), [2]);
    }

    #[test]
    fn records_of_all_versions_are_read() {
        for (desc, horizon) in [
            ("CLEAN remxid 487, blkref #0: rel 1663/5/16384 blk 0", Some(487)),
            (
                "PRUNE latestRemovedXid 487 nredirected 0, blkref #0: rel 1663/5/16384 blk 0",
                Some(487),
            ),
            ("FREEZE_PAGE cutoff xid 487 ntuples 3, blkref #0: rel 1663/5/16384 blk 0", Some(487)),
            ("REUSE_PAGE rel 1663/5/16384; latestRemovedXid 0:487", Some(487)),
            ("PRUNE_VACUUM_SCAN , isCatalogRel: F, blkref #0: rel 1663/5/16384 blk 0", None),
        ] {
            let record = Record { database: 5, relation: 16_384, horizon };
            assert_eq!(Record::parse(&format!("rmgr: Heap2 desc: {desc}")), Some(record), "{desc}");
        }
        assert_eq!(Record::parse(""), None);
    }

    #[test]
    fn transactions_are_compared_across_the_wraparound() {
        assert!(follows(741, 740) && !follows(740, 740) && !follows(700, 740));
        assert!(follows(5, u32::MAX - 5) && !follows(u32::MAX - 5, 5));
    }
}
