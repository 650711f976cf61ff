//! Prepared statements. PgBouncer keeps them since version 1.21, and Debian 12 has 1.18.

use std::time::Duration;

use crate::{CLIENTS, docker::cluster::Cluster};

#[tokio::test]
async fn pgbench_with_prepared_statements_fails_no_transaction() {
    let pgbench = "PGPASSWORD=app $(ls -v /usr/lib/postgresql/*/bin/pgbench | tail -n 1) \
                   -h 127.0.0.1 -p 6432 -U app";
    let cluster = Cluster::whole().await;
    cluster.exec("app01", &["bash", "-c", &format!("{pgbench} -i -q app")]).await.done();
    let full_speed = format!("{pgbench} -n -M prepared -c {CLIENTS} -T 15 app");
    for _ in 0..3 {
        cluster.becomes_whole(Duration::from_secs(60)).await;
        let command: [&str; 3] = ["bash", "-c", &full_speed];
        let failover = async {
            tokio::time::sleep(Duration::from_secs(3)).await;
            cluster.exec("app01", &["pgcm", "failover"]).await.done()
        };
        let (bench, _) = tokio::join!(cluster.exec("app01", &command), failover);
        let said = bench.text();
        println!("{said}");
        assert!(bench.status == 0 && said.contains("failed transactions: 0 "), "{said}");
    }
}
