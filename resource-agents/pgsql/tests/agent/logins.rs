//! A database that refuses sessions. The agent still reaches its server.

use pgcm_testing::blocking::eventually;

use super::cluster::{Cluster, run};

/// Waits until the database `postgres` of pg02 refuses sessions. Then restarts pg02 and moves the primary there.
pub(crate) fn takes_over_without_logins(cluster: &Cluster) {
    eventually("pg02 refuses sessions", || {
        !cluster.psql("pg02", "select 1").output().expect("psql").status.success()
    });
    cluster.halt("pg02");
    cluster.act("pg02", "start").with(0);
    cluster.settle("pg01", "pg02");
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(0);
    cluster.act("pg02", "monitor").with(8);
    assert_eq!(cluster.attribute("pg02", "master-Postgresql").as_deref(), Some("1000"));
}

#[test]
fn a_database_that_allows_no_connections_keeps_no_standby_from_taking_over() {
    let cluster = Cluster::pair();
    let mut close = cluster.psql("pg01", "alter database postgres allow_connections false");
    close.args(["-d", "template1"]);
    run(close);
    takes_over_without_logins(&cluster);
}
