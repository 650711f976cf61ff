//! Prepared statements. PgBouncer keeps them since version 1.21, and Debian 12 has 1.18.

use pgcm_testing::{Says, eventually};

use crate::{CLIENTS, docker::cluster::Cluster};

const LOGIN: &str = "export PGHOST=127.0.0.1 PGPORT=6432 PGUSER=app PGPASSWORD=app";
const PGBENCH: &str = "$(ls -v /usr/lib/postgresql/*/bin/pgbench | tail -n 1)";
/// With this signal pgbench takes its time for over, and prints its results.
const END: &str = "kill -ALRM $(cat /tmp/pgbench.pid)";

async fn shell(cluster: &Cluster, script: &str) -> String {
    cluster.shell("app01", &format!("{LOGIN}; {script}")).await
}

/// Waits until pgbench has committed more transactions.
async fn commits(cluster: &Cluster) {
    let count = async || {
        let rows = shell(cluster, "psql -XAtc 'select count(*) from pgbench_history'").await;
        rows.trim().parse::<usize>().unwrap()
    };
    let before = count().await;
    eventually("pgbench commits", || async { count().await > before + 10 * CLIENTS }).await;
}

#[tokio::test]
async fn pgbench_with_prepared_statements_fails_no_transaction() {
    let cluster = Cluster::whole().await;
    shell(&cluster, &format!("{PGBENCH} -i -q")).await;
    let full_speed =
        format!("echo $$ > /tmp/pgbench.pid; exec {PGBENCH} -n -M prepared -c {CLIENTS} -T 600");
    for _ in 0..3 {
        cluster.becomes_whole().await;
        cluster.may_fail_over().await;
        let failover = async {
            let _running = cluster.afterwards("app01", END);
            commits(&cluster).await;
            cluster.fails_over(&[]).await;
            commits(&cluster).await;
        };
        let (said, ()) = tokio::join!(shell(&cluster, &full_speed), failover);
        println!("{said}");
        assert!(said.says("failed transactions: 0 "), "{said}");
    }
}
