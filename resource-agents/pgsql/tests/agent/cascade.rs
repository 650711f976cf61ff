//! A standby may stream from another standby. It is then never synchronous, and never promoted.

use pgcm_testing::{blocking::eventually, equal};

use crate::{
    cluster::{Cluster, address},
    slots::{cluster_of, grow, slots},
    states::attributes,
};

const UPSTREAM: &str = "Postgresql-upstream";
const SLOTS: (&str, &str) = ("replication_slots", "true");

/// Whether `source` is the first server in the settings of pg03.
fn is_sent_to(cluster: &Cluster, source: &str) -> bool {
    let conninfo = cluster.sql("pg03", "show primary_conninfo").replace('\'', "");
    conninfo.starts_with(&format!("host={}", address(source)))
}

/// Runs the monitors of the `primary` and of pg03, until pg03 says that it streams from `source`.
#[track_caller]
fn streams_from(cluster: &Cluster, primary: &str, source: &str) {
    eventually(&format!("pg03 streams from {source}"), || {
        cluster.act(primary, "monitor").with(8);
        cluster.act("pg03", "monitor").with(0);
        // The next monitor would give up an upstream that is only slow to send.
        if is_sent_to(cluster, source) {
            cluster.streams(source, "pg03");
        }
        equal(cluster.value("pg03", "Postgresql-streams-from"), source)
    });
    cluster.streams(source, "pg03");
    attributes(cluster, "pg03", "HS:async", "DISCONNECT", "-INFINITY");
}

/// pg01 is the primary, and pg03 streams from pg02.
fn chain(mode: &str) -> Cluster {
    let cluster = cluster_of(&["pg02", "pg03"], &[SLOTS, ("rep_mode", mode)], "");
    cluster.set_permanent("pg03", UPSTREAM, "pg02");
    streams_from(&cluster, "pg01", "pg02");
    cluster
}

#[test]
fn a_standby_whose_upstream_dies_streams_from_the_primary_and_no_commit_waits_for_it() {
    for mode in ["sync", "quorum", "async"] {
        let cluster = chain(mode);
        cluster.sql("pg01", "create table before ()");
        cluster.gets_table("pg03", "before");
        cluster.lose_standby("pg02");
        cluster.lets_go();
        streams_from(&cluster, "pg01", "pg01");
        cluster.act("pg01", "monitor").with(8);
        assert_eq!(cluster.sql("pg01", "show synchronous_standby_names"), "", "{mode}");
        attributes(&cluster, "pg03", "HS:async", "DISCONNECT", "-INFINITY");
        cluster.sql("pg01", "create table after ()");
        cluster.gets_table("pg03", "after");

        cluster.crash_and_stop("pg01");
        cluster.act("pg03", "monitor").with(0);
        cluster.act("pg03", "promote").with(1);
    }
}

#[test]
fn the_primary_keeps_the_wal_that_such_a_standby_lacks_and_no_more() {
    let cluster = chain("sync");
    grow(&cluster, "pg01", 3);
    let end = cluster.sql("pg01", "select pg_current_wal_flush_lsn()");
    let has_moved = format!("'{end}'::pg_lsn - restart_lsn <= 16 * 1024 * 1024");
    eventually("the slot of pg03 has moved", || {
        cluster.act("pg01", "monitor").with(8);
        equal(slots(&cluster, "pg01", &has_moved), "pgcm_pg02 pgcm_pg03")
    });
    cluster.disconnect_standbys("pg02");
    for _ in 0..2 {
        grow(&cluster, "pg01", 3);
        cluster.act("pg01", "monitor").with(8);
    }
    streams_from(&cluster, "pg01", "pg01");
    cluster.sql("pg01", "create table late ()");
    cluster.gets_table("pg03", "late");
    // pg02 looks healthy, but has just refused it.
    cluster.act("pg03", "monitor").with(0);
    assert!(is_sent_to(&cluster, "pg01"));
}

#[test]
fn the_synchronous_standby_leaves_the_primary_only_after_its_claim_has_ended() {
    let cluster = cluster_of(&["pg02", "pg03"], &[SLOTS], "");
    cluster.prefer("pg03");
    cluster.ban("pg02");
    cluster.settle("pg01", "pg03");
    cluster.set_permanent("pg03", UPSTREAM, "pg02");
    cluster.act("pg03", "monitor").with(0);
    cluster.streams("pg01", "pg03");
    streams_from(&cluster, "pg01", "pg02");
    cluster.settle("pg01", "pg02");

    cluster.set_permanent("pg03", UPSTREAM, "");
    cluster.follows_in_sync("pg01", "pg03");
    cluster.act("pg03", "monitor").with(0);
    assert_eq!(cluster.attribute("pg03", "Postgresql-streams-from"), None);
}

#[test]
fn a_standby_stays_with_an_upstream_that_is_promoted() {
    let cluster = chain("sync");
    cluster.crash_and_stop("pg01");
    cluster.act("pg02", "promote").with(0);
    streams_from(&cluster, "pg02", "pg02");
    cluster.sql("pg02", "create table later ()");
    cluster.gets_table("pg03", "later");
}
