//! The spare slot, by which an upgrade survives a failover.
//!
//! Each node has one, and it is never ahead of any subscriber. A new primary copies it for each database. The subscribers
//! say where they go on, so it does no harm that the copies are older than the slots that were lost.
//!
//! Postgres' own failover slots would need physical slots, `hot_standby_feedback`, and a normal login for the user of
//! replication. Many clusters lack one of these.

use crate::{
    history::History,
    lsn::Lsn,
    upgrade::{
        Answer, Sql, server_files,
        slots::{IS_LOST, OF_DATABASE, PREFIX, advance_some, drop_some},
    },
};

/// The first version of Postgres whose standbys can have logical slots.
pub const SINCE: u32 = 16;
const USABLE: &str = "spare";
const UNRIPE: &str = "seed";
/// Through feedback without a physical slot, the slot of a standby keeps the primary from cleaning up any table. So it must
/// not grow old.
const IS_HARMFUL: &str = "(pg_is_in_recovery() AND current_setting('hot_standby_feedback')::bool
                           AND current_setting('primary_slot_name') = '' AND age(catalog_xmin) > 200000)";

/// Whether the slot with this `name` can replace those of an upgrade.
pub fn is_usable(name: &str) -> bool {
    name.starts_with(PREFIX) && name.ends_with(USABLE)
}

/// Whether the slot with this `name` is yet to become a spare one.
pub fn is_seed(name: &str) -> bool {
    name.starts_with(PREFIX) && name.ends_with(UNRIPE)
}

/// Whether the standby of `sql` can make one. In earlier minor releases nothing can end a session that waits for a new slot,
/// so it could keep the standby from stopping, or from being promoted.
pub async fn is_possible(sql: &Sql) -> Answer<bool> {
    let version: u32 = sql.value("SHOW server_version_num").await?;
    Ok(matches!(version, 160_010..170_000 | 170_006..))
}

/// The spare slot of one upgrade.
#[derive(Debug, Clone)]
pub struct Spare {
    name: String,
    /// A new slot is ahead of the subscribers. It has this name until they have passed it.
    seed: String,
}

impl Spare {
    /// That of the upgrade whose slots have this `tag`.
    pub fn of(tag: &str) -> Self {
        Self { name: format!("{PREFIX}{tag}{USABLE}"), seed: format!("{PREFIX}{tag}{UNRIPE}") }
    }

    pub fn names(self) -> [String; 2] {
        [self.name, self.seed]
    }

    /// Whether the server of `sql` has it.
    pub async fn exists(&self, sql: &Sql) -> Answer<bool> {
        let name = &self.name;
        sql.finds(&format!(
            "SELECT FROM pg_replication_slots s WHERE slot_name = '{name}' AND NOT {IS_LOST}"
        ))
        .await
    }

    /// Makes it on a standby, or advances it to the `safe` position, before which no subscriber needs a commit.
    ///
    /// A new slot waits for the primary's open transactions. Meanwhile its snapshot would keep the standby from replaying the
    /// clean-up of tables, so the database of `sql` should have none.
    pub async fn keep_on_standby(&self, sql: &Sql, safe: Lsn) -> Answer<()> {
        let Self { name, seed } = self;
        self.drop_useless(sql).await?;
        let any =
            format!("SELECT FROM pg_replication_slots WHERE slot_name IN ('{name}', '{seed}')");
        if !sql.finds(&any).await? && is_possible(sql).await? {
            sql.run(&format!("SELECT pg_create_logical_replication_slot('{seed}', 'pgoutput')"))
                .await?;
        }
        sql.run(&format!(
            "SELECT pg_copy_logical_replication_slot(slot_name, '{name}') FROM pg_replication_slots
              WHERE slot_name = '{seed}' AND confirmed_flush_lsn <= '{safe}'"
        ))
        .await?;
        self.drop_useless(sql).await?;
        self.advance(sql, &format!("least('{safe}', pg_last_wal_replay_lsn())")).await
    }

    /// Makes it on a primary, or advances it to the `safe` position. It never takes the last free slot, which a base backup
    /// needs.
    ///
    /// This one keeps old rows of the catalog. If the primary removed them, the slots of its standbys would be lost.
    pub async fn keep_on_primary(&self, sql: &Sql, safe: Lsn) -> Answer<()> {
        let Self { name, seed } = self;
        drop_some(sql, &format!("slot_name = '{seed}'")).await?;
        self.drop_useless(sql).await?;
        if !self.exists(sql).await? {
            // The slowest subscriber can overtake another one just before the copy.
            sql.run(&format!(
                "SELECT pg_copy_logical_replication_slot(slot_name, '{name}')
                   FROM (SELECT slot_name FROM pg_replication_slots WHERE {OF_DATABASE} ORDER BY confirmed_flush_lsn LIMIT 1) AS s
                  WHERE (SELECT count(*) + 2 FROM pg_replication_slots) <= current_setting('max_replication_slots')::int;
                 SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{name}'
                    AND confirmed_flush_lsn > (SELECT min(confirmed_flush_lsn) FROM pg_replication_slots WHERE {OF_DATABASE})"
            ))
            .await?;
        }
        self.advance(sql, &format!("'{safe}'")).await
    }

    /// Makes the `slot` for the database of `sql` from it, in place of one that is lost.
    pub async fn restore(&self, sql: &Sql, slot: &str) -> Answer<()> {
        drop_some(sql, &format!("slot_name = '{slot}' AND {IS_LOST}")).await?;
        sql.run(&format!("SELECT pg_copy_logical_replication_slot('{}', '{slot}')", self.name))
            .await
    }

    /// The database to which it belongs on the server of `sql`, if it has been begun.
    pub async fn database(&self, sql: &Sql) -> Answer<Option<String>> {
        let Self { name, seed } = self;
        Ok(sql
            .column(&format!(
                "SELECT database FROM pg_replication_slots WHERE slot_name IN ('{name}', '{seed}')"
            ))
            .await?
            .pop())
    }

    /// Drops those that are lost or harmful, those of earlier upgrades, and a seed that has been copied.
    async fn drop_useless(&self, sql: &Sql) -> Answer<()> {
        let Self { name, seed } = self;
        let is_copied = if self.exists(sql).await? {
            format!("slot_name = '{seed}'")
        } else {
            "false".to_owned()
        };
        let is_useless = format!(
            "slot_name NOT IN ('{name}', '{seed}') OR {IS_LOST} OR {IS_HARMFUL} OR {is_copied}"
        );
        drop_some(sql, &format!("NOT {OF_DATABASE} AND ({is_useless})")).await
    }

    async fn advance(&self, sql: &Sql, to: &str) -> Answer<()> {
        advance_some(sql, &format!("slot_name = '{}'", self.name), to).await
    }
}

/// Drops the spare slots of all upgrades.
pub async fn drop_all(sql: &Sql) -> Answer<()> {
    drop_some(sql, &format!("NOT {OF_DATABASE}")).await
}

/// The position up to which the primary of `sql`, which is on the timeline `own`, has the WAL of an `earlier` one. `None`
/// if it does not descend from that.
pub async fn inherited(sql: &Sql, own: u32, earlier: u32) -> Answer<Option<Lsn>> {
    let text =
        server_files::read(sql, &format!("pg_wal/{own:08X}.history"), i32::MAX.into()).await?;
    Ok(text.and_then(|it| History::parse(&it)?.left(earlier)))
}

/// Lets the primary of `sql` log its open transactions. A new slot on a standby waits for that, also if nobody writes.
pub async fn help_standbys(sql: &Sql) -> Answer<()> {
    sql.run("SELECT pg_log_standby_snapshot()").await
}
