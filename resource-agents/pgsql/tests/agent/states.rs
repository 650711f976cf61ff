//! States of a cluster that tests assert, or wait for.

use pgcm_testing::{blocking::eventually, equal};

use super::cluster::Cluster;

#[track_caller]
pub(crate) fn attributes(cluster: &Cluster, node: &str, status: &str, data: &str, score: &str) {
    let value = |name| cluster.value(node, name);
    assert_eq!(
        [value("Postgresql-status"), value("Postgresql-data-status"), value("master-Postgresql")],
        [status, data, score],
        "{node}"
    );
}

/// Runs the monitor of `node` until it streams from a server that is not in recovery.
#[track_caller]
pub(crate) fn follows(cluster: &Cluster, primary: &str, node: &str) {
    // Pacemaker runs it at once after a promotion.
    cluster.act(primary, "monitor").with(8);
    eventually(&format!("{node} streams from {primary}"), || {
        cluster.act(node, "monitor").with(0);
        cluster.connection(primary, node)
    });
}

/// Whether the walreceiver has the addresses and the slot of the present settings.
const AS_CONFIGURED: &str = "
select count(*) from pg_stat_wal_receiver where status = 'streaming'
and coalesce(slot_name, '') = current_setting('primary_slot_name')
and substring(conninfo from '(?:^| )host=([^ ]+)')
  = replace(substring(current_setting('primary_conninfo') from '(?:^| )host=([^ ]+)'), '''', '')";

impl Cluster {
    /// Runs the primary's monitor until `standby` may be promoted.
    #[track_caller]
    pub(crate) fn settle(&self, primary: &str, standby: &str) {
        eventually(&format!("{standby} is in sync"), || {
            self.act(primary, "monitor").with(8);
            equal(self.value(standby, "master-Postgresql"), "100")
        });
    }

    /// Runs the monitors until `standby` streams from `primary`, and then until it may be promoted.
    #[track_caller]
    pub(crate) fn follows_in_sync(&self, primary: &str, standby: &str) {
        follows(self, primary, standby);
        self.settle(primary, standby);
    }

    /// Runs the monitor of `node` until it has this score. A member that has just started may not answer in time.
    #[track_caller]
    pub(crate) fn scores(&self, node: &str, score: &str) {
        eventually(&format!("{node} has the score {score}"), || {
            self.act(node, "monitor").with(0);
            equal(self.value(node, "master-Postgresql"), score)
        });
    }

    /// Waits until `node` has `table`, and runs no monitor.
    #[track_caller]
    pub(crate) fn gets_table(&self, node: &str, table: &str) {
        let query = format!("select to_regclass('{table}') is not null");
        eventually(&format!("{node} has {table}"), || equal(self.answer(node, &query), "t"));
    }

    /// How many servers stream from `upstream` under the name of `standby`.
    pub(crate) fn streaming(&self, upstream: &str, standby: &str) -> usize {
        let query = format!(
            "select count(*) from pg_stat_replication where application_name = '{standby}' and state = 'streaming'"
        );
        self.sql(upstream, &query).parse().expect("a number")
    }

    /// Whether `standby` streams from `upstream`, and will continue. After a monitor has changed its settings, it still
    /// streams for a moment, and then connects again.
    pub(crate) fn connection(&self, upstream: &str, standby: &str) -> Result<(), String> {
        equal(self.answer(standby, AS_CONFIGURED), "1")
            .map_err(|count| format!("walreceivers with the settings of {standby}: {count}"))?;
        // The agent counts a standby once that has confirmed a position. Before Postgres 16, a standby that gets no WAL
        // does so only 100 ms after it has connected.
        let states = format!(
            "select string_agg(case when flush_lsn is null then 'silent' else state end, ', ')
               from pg_stat_replication where application_name = '{standby}'"
        );
        equal(self.answer(upstream, &states), "streaming")
            .map_err(|states| format!("walsenders of {upstream} for {standby}: {states}"))
    }

    /// Waits for that connection, and runs no monitor.
    #[track_caller]
    pub(crate) fn streams(&self, upstream: &str, standby: &str) {
        let what = format!("{standby} streams from {upstream}");
        eventually(&what, || self.connection(upstream, standby));
    }

    /// Runs the monitor of pg01 until its commits wait for no standby.
    #[track_caller]
    pub(crate) fn lets_go(&self) {
        eventually("commits wait for no standby", || {
            self.act("pg01", "monitor").with(8);
            equal(self.sql("pg01", "show synchronous_standby_names"), "")
        });
    }

    /// Kills a standby of pg01, and waits until the server of pg01 has noticed that.
    #[track_caller]
    pub(crate) fn lose_standby(&self, standby: &str) {
        self.crash(standby);
        let senders =
            format!("select count(*) from pg_stat_activity where application_name = '{standby}'");
        eventually(&format!("pg01 has lost {standby}"), || {
            equal(self.answer("pg01", &senders), "0")
        });
    }
}
