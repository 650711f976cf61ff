//! PgBouncer 1.18 of Debian 12 cannot wait for its clients.

use std::time::Duration;

use super::*;

const SEVERAL: &str = "set -e
    mkdir -p /etc/systemd/system/pgbouncer.service.d
    sed 's/^Wants=.*/& pgbouncer@3.service/' /usr/share/doc/pgcm/examples/pgbouncer-several.conf \
        > /etc/systemd/system/pgbouncer.service.d/several.conf
    sed -i s/LEAVE=60s/LEAVE=4s/ /etc/systemd/system/pgbouncer@.service
    systemctl daemon-reload
    systemctl start pgbouncer";
const PIDS: &str = "systemctl show --value -p MainPID 'pgbouncer@*.service'";

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_connect_again_notice_no_restart_and_the_others_are_named() {
    let changed = Changed::processes(&PROCESSES).await;
    let cluster = &changed.cluster;
    cluster.shell("app01", SEVERAL).await;
    cluster.becomes_whole().await;
    let (address, before) = (cluster.address("app01").await, cluster.shell("app01", PIDS).await);
    let stays = connect_to_database(&address, 6432, "app").await.unwrap();
    stays.simple_query("SET application_name = stays").await.unwrap();
    let renews = async {
        loop {
            let client = connect_to_database(&address, 6432, "app").await.unwrap();
            for _ in 0..20 {
                client.simple_query("SELECT 1").await.unwrap();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    };
    tokio::select! {
        _ = cluster.shell("app01", "systemctl restart pgbouncer") => {}
        () = renews => {}
    }
    let after = cluster.shell("app01", PIDS).await;
    assert!(
        after.split_whitespace().all(|pid| !before.split_whitespace().any(|it| it == pid)),
        "{after}"
    );
    let named =
        "journalctl -u 'pgbouncer@*' --since=-2min -o cat | grep pgbouncer.retire.disconnect";
    let named = cluster.shell("app01", named).await;
    assert!(named.lines().count() == 1 && named.contains("stays") && stays.is_closed(), "{named}");
    cluster.becomes_whole().await;
}
