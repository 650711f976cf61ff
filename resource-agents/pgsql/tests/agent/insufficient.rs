//! A standby needs at least as many connections, workers and locks as its primary has.

use pgcm_testing::{blocking::eventually, equal};

use super::cluster::Cluster;

/// CrunchyData/postgres-operator#2952 and #2615: the copy of a primary with more connections did not start.
/// patroni/patroni#2569: a running standby pauses instead, and cannot be promoted.
#[test]
fn a_standby_gets_as_many_connections_as_its_primary() {
    let cluster = Cluster::pair();
    // The server reads this after all other files.
    cluster.sql("pg02", "alter system set max_connections = 12");
    cluster.configure("pg01", "max_connections = 30\nmax_worker_processes = 9");
    cluster.act("pg01", "stop").with(0);
    cluster.start_primary();
    cluster.sql("pg01", "create table later as select 1");

    // Pacemaker recovers a standby whose monitor fails.
    eventually("pg02 has what pg01 wrote", || {
        if cluster.act("pg02", "monitor").code != 0 {
            cluster.restart("pg02");
        }
        equal(cluster.answer("pg02", "select to_regclass('later') is not null"), "t")
    });
    assert_eq!(cluster.sql("pg02", "show max_connections"), "30");
    cluster.follows_in_sync("pg01", "pg02");
    cluster.act("pg01", "demote").with(0);
    cluster.act("pg02", "promote").with(0);

    // Once its own configuration is sufficient, that counts again.
    cluster.configure("pg02", "max_connections = 31\nmax_worker_processes = 9");
    cluster.restart("pg02");
    assert_eq!(cluster.sql("pg02", "show max_connections"), "31");
}
