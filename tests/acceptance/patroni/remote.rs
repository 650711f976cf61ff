//! Supervise on the application's machine, so that nothing of pgcm is needed where Postgres runs.

use super::failovers;
use crate::docker::cluster::{Cluster, NODES};

/// Lets supervise log in over the network, as an operator would, and leaves this machine to Patroni alone.
const LET_IN: &str = "set -e
    systemctl stop pgcm-supervise
    sed -i 's/^  pg_hba:$/&\\n    - host postgres pgcm samenet scram-sha-256/' /etc/patroni/config.yml
    systemctl reload patroni";

const CREATE_ROLE: &str =
    "runuser -u postgres -- psql -Xqc \"create role pgcm superuser login password 'pgcm'\"";

const CERTIFICATES: &str = "tar -C /etc/pgsql-cluster-manager -cz tls | base64 -w0";

/// Starts the supervise of `node` on app01. Agents on one machine need different ports.
async fn watch_from_app01(cluster: &Cluster, node: &str, ports: [u16; 2]) {
    let certificates = cluster.shell(node, CERTIFICATES).await;
    let (address, [api, web]) = (cluster.address(node).await, ports);
    let script = format!(
        r#"set -e
        cd /etc/pgsql-cluster-manager
        mkdir -p {node}
        echo {certificates} | base64 -d | tar -C {node} -xz
        echo pgcm > {node}/password
        chmod 0600 {node}/password
        chown -R postgres: {node}
        cat > {node}.toml <<END
manager = "patroni"
[node]
name = "{node}"
[etcd]
$(grep ^endpoints config.toml)
[patroni]
api = "http://{address}:8008"
[postgres]
host = "{address}"
user = "pgcm"
password-file = "$PWD/{node}/password"
[pgbouncer]
admin-sockets = []
[api]
supervise-listen = "0.0.0.0:{api}"
ca-file = "$PWD/{node}/tls/ca.pem"
certificate-file = "$PWD/{node}/tls/host.pem"
key-file = "$PWD/{node}/tls/host.key"
[web]
supervise-listen = "0.0.0.0:{web}"
END
        systemctl start pgcm-supervise@{node}"#
    );
    cluster.shell("app01", &script).await;
}

#[tokio::test]
async fn supervise_works_without_anything_on_the_machines_of_postgres() {
    let cluster = Cluster::whole().await;
    let primary = cluster.primary().await;
    cluster.shell(primary, CREATE_ROLE).await;
    let unit = "pgcm-supervise@.service";
    cluster
        .install("app01", &format!("config/{unit}"), &format!("/etc/systemd/system/{unit}"))
        .await;
    cluster.exec("app01", &["systemctl", "daemon-reload"]).await.done();
    for (node, port) in NODES.into_iter().zip([8110, 8120, 8130]) {
        cluster.shell(node, LET_IN).await;
        watch_from_app01(&cluster, node, [port, port + 1]).await;
    }
    let longest = failovers(&cluster, "supervise on app01").await;
    println!("with supervise on app01 the longest wait is {longest:?} (median)");

    cluster.shell("app01", "systemctl stop 'pgcm-supervise@*'").await;
    cluster.shell_on_nodes("systemctl start pgcm-supervise").await;
    cluster.becomes_whole().await;
}
