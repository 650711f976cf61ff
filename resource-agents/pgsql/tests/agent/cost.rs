//! The agent costs a working cluster nothing, and leaves the operator's settings alone.

use pgcm_testing::{blocking::eventually, equal};

use super::{
    cluster::Cluster,
    follows,
    window::{Missed, until_in_time},
};

#[test]
fn monitors_of_an_idle_cluster_use_no_transaction_id_and_write_no_wal() {
    let cluster = Cluster::pair();
    let monitors = || {
        cluster.act("pg01", "monitor").with(8);
        cluster.act("pg02", "monitor").with(0);
    };
    monitors();
    let next_id = || cluster.sql("pg01", "select pg_snapshot_xmax(pg_current_snapshot())");
    let end = || cluster.sql("pg01", "select pg_current_wal_insert_lsn()");
    until_in_time(|| {
        let before = (next_id(), end());
        (0..3).for_each(|_| monitors());
        assert_eq!(next_id(), before.0);
        (end() == before.1)
            .then_some(())
            .ok_or(Missed("Postgres itself writes a record now and then"))
    });
}

/// The launcher of logical replication uses this setting on a primary too.
#[test]
fn the_operators_retry_interval_counts_on_a_primary_and_stays_in_alter_system() {
    let cluster = Cluster::pair();
    cluster.add("pg03");
    let shown = |node| cluster.sql(node, "show wal_retrieve_retry_interval");
    cluster.sql("pg03", "alter system set wal_retrieve_retry_interval = '70ms'");
    eventually("both know two other nodes", || {
        cluster.act("pg01", "monitor").with(8);
        cluster.act("pg03", "monitor").with(0);
        ["pg01", "pg03"].iter().all(|node| cluster.sql(node, "show primary_conninfo").contains(','))
    });
    assert_eq!([shown("pg01"), shown("pg03")], ["200ms", "70ms"]);
    follows(&cluster, "pg01", "pg03");
    eventually("pg03 streams", || equal(cluster.streaming("pg01", "pg03"), 1));
}
