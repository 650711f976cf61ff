//! A role that Postgres refuses only after its password.

use pgcm_testing::eventually_within;

use crate::docker::cluster::{Cluster, RECOVERY};

const QUERY: &str = "PGPASSWORD=app psql -h 127.0.0.1 -p 6432 -U app -XAtc 'SELECT 1' app";
const RECONNECT: &str = "runuser -u postgres -- psql -p 6432 -U pgbouncer -Xc RECONNECT pgbouncer";
const BAR: &str = "runuser -u postgres -- psql -Xc 'ALTER ROLE app NOLOGIN'";
const ADMIT: &str = "runuser -u postgres -- psql -Xc 'ALTER ROLE app LOGIN'";

#[tokio::test]
async fn a_role_that_may_no_longer_log_in_stops_a_failover_and_is_a_problem() {
    let cluster = Cluster::whole().await;
    let primary = cluster.primary().await;
    cluster.shell("app01", QUERY).await;
    let admit = cluster.afterwards(primary, ADMIT);
    cluster.shell(primary, BAR).await;

    // Clients still work, on the connections that PgBouncer has.
    cluster.shell("app01", QUERY).await;
    let ended = cluster.try_shell("app01", "pgcm failover").await;
    assert!(ended.status == 4 && ended.text().contains("[pgbouncer-login]"), "{ended}");

    cluster.shell("app01", RECONNECT).await;
    assert_ne!(cluster.try_shell("app01", QUERY).await.status, 0);
    eventually_within(RECOVERY, "the status names the login", || async {
        let problems = cluster.status().await["problems"].to_string();
        problems.contains("PgBouncer on app01 cannot log in").then_some(()).ok_or(problems)
    })
    .await;
    drop(admit);
    cluster.becomes_whole().await;
}
