//! All agents and the failover run with a configuration of gocardless/pgsql-cluster-manager. Only with Pacemaker.

use pgcm_testing::Says;

use crate::{
    docker::cluster::{Cluster, MACHINES, NODES},
    planned::move_under_load,
};

const CONFIG: &str = "/etc/pgsql-cluster-manager/config.toml";

fn units(machine: &str) -> &'static str {
    if NODES.contains(&machine) { "pgcm-supervise pgcm-proxy" } else { "pgcm-proxy" }
}

#[tokio::test]
async fn its_configuration_with_certificates_is_enough_for_a_planned_failover() {
    let cluster = Cluster::whole().await;
    let mut put_back = Vec::new();
    for machine in MACHINES {
        let restart = format!("systemctl restart {}", units(machine));
        // If an earlier run was killed, the copy exists, and the file is not the original.
        let keep = format!("[ -e {CONFIG}.kept ] || cp -p {CONFIG} {CONFIG}.kept");
        cluster.shell(machine, &keep).await;
        let undo = format!("mv {CONFIG}.kept {CONFIG} && {restart}");
        put_back.push(cluster.afterwards(machine, &undo));
        cluster.install(machine, "tests/data/ancestor/config.toml", CONFIG).await;
        let start = format!("chmod 644 {CONFIG} && pgcm check-config && {restart}");
        let new_form = cluster.shell(machine, &start).await;
        assert!(new_form.says("in the new form"), "{machine}: {new_form}");
    }
    cluster.becomes_whole().await;
    for machine in MACHINES {
        for unit in units(machine).split(' ') {
            let run = format!("$(systemctl show --property InvocationID --value {unit})");
            let log = format!("journalctl --sync && journalctl _SYSTEMD_INVOCATION_ID={run}");
            let log = cluster.shell(machine, &log).await;
            assert!(log.says("etcd-dial-timeout is ignored"), "{unit} on {machine}: {log}");
        }
    }
    move_under_load(&cluster, "with the configuration of pgsql-cluster-manager").await;
    drop(put_back);
    cluster.becomes_whole().await;
    cluster.may_fail_over().await;
}
