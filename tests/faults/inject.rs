//! Applies a fault to a node, and removes it again.

use std::time::Duration;

use crate::{
    docker::{
        cluster::{Cluster, Ended, MACHINES, NODES, has_consul},
        pods::has_pods,
        state::retry,
    },
    plan::Fault,
    pods,
};

/// Limit for one command in a container. A paused container does not answer at all.
const LIMIT: Duration = Duration::from_secs(20);
/// If a node returns before the others have finished fencing it, it is told that it was fenced, and its
/// Pacemaker stays down. Machines take longer to boot than containers.
const BOOT: Duration = Duration::from_secs(12);

/// Sets `$postmaster` to the PID of the node's Postgres.
const POSTMASTER: &str = "postmaster=$(head -n 1 /var/lib/postgresql/*/main/postmaster.pid); ";
/// Leaves no free space on the disk. Then writes until WAL must grow, because the playground's load would
/// take minutes for that.
const FILL: &str = "cd /var/lib/postgresql
    if [ $(df --block-size=1M --output=size . | tail -n 1) -gt 8000 ]; then
        echo 'too large a disk to fill: boot the cluster with PGCM_DISK_MB=2000' >&2; exit 1
    fi
    free=$(df --block-size=1M --output=avail . | tail -n 1)
    fallocate --length \"$((free - 2))M\" ballast
    dd if=/dev/zero of=ballast bs=64k oflag=append conv=notrunc status=none 2> /dev/null
    for _ in 1 2 3 4 5 6 7 8 9 10 11 12; do
        runuser -u postgres -- timeout 3 psql -X -q -c \"SELECT pg_logical_emit_message(false, \
            'fill', repeat('x', 16000000))\" postgres || break
    done > /dev/null 2>&1
    true";

/// Applies `fault` to `node`.
///
/// # Errors
/// The reason why the fault was not applied.
pub(crate) async fn strike(cluster: &Cluster, fault: Fault, node: &str) -> Result<(), String> {
    let of_pod = if has_pods() { pods::strike(fault, node).await } else { None };
    let ended = match of_pod {
        Some(ended) => ended,
        None => strike_machine(cluster, fault, node).await,
    };
    ended.result().map(drop).map_err(|why| format!("{} on {node}: {why}", fault.name()))
}

async fn strike_machine(cluster: &Cluster, fault: Fault, node: &str) -> Ended {
    match fault {
        Fault::KillContainer => cluster.kill(node).await,
        Fault::PauseContainer => cluster.docker("pause", node).await,
        Fault::KillPostmaster => {
            shell(cluster, node, &format!("{POSTMASTER}kill -KILL $postmaster")).await
        }
        // During a switchover this node may already be a standby, without clients.
        Fault::KillBackend => kill_child(cluster, node, "app app|walreceiver").await,
        Fault::KillWalreceiver => kill_child(cluster, node, "walreceiver").await,
        Fault::KillPacemakerd => shell(cluster, node, "kill -KILL $(pgrep -x pacemakerd)").await,
        Fault::KillCorosync => shell(cluster, node, "kill -KILL $(pgrep -x corosync)").await,
        Fault::StopPostgres => shell(cluster, node, "kill -STOP $(pgrep -x postgres)").await,
        Fault::StopCorosync => shell(cluster, node, "kill -STOP $(pgrep -x corosync)").await,
        Fault::KillPatroni | Fault::KillEtcd | Fault::KillPgcm => {
            shell(cluster, node, &signal(fault, "KILL")).await
        }
        Fault::StopPatroni | Fault::StopEtcd | Fault::StopPgcm => {
            shell(cluster, node, &signal(fault, "STOP")).await
        }
        Fault::DiskFull => cluster.exec_within(node, &["sh", "-c", FILL], 3 * LIMIT).await,
        Fault::Partition
        | Fault::DropIncoming
        | Fault::DropOutgoing
        | Fault::CutEtcd
        | Fault::CutCorosync
        | Fault::CutReplication => {
            let rules = rules(cluster, fault, node).await;
            shell(cluster, node, &format!("set -e; {rules}")).await
        }
    }
}

/// Removes what `fault` left on `node`, if it is still there. Killed processes are restarted by the node
/// itself, or not at all. Machines that are off are started elsewhere.
pub(crate) async fn heal(cluster: &Cluster, fault: Fault, node: &str) -> Result<(), String> {
    if has_pods()
        && let Some(ended) = pods::heal(fault, node).await
    {
        return ended.result().map(drop);
    }
    let remedy = match fault {
        Fault::PauseContainer => {
            return match cluster.state(node).await.as_str() {
                "paused" => cluster.docker("unpause", node).await.result().map(drop),
                _ => Ok(()),
            };
        }
        Fault::StopPostgres => "kill -CONT $(pgrep -x postgres) 2> /dev/null || true",
        Fault::StopCorosync => "kill -CONT $(pgrep -x corosync) 2> /dev/null || true",
        // The watchdog may have ended the process.
        Fault::StopPatroni | Fault::StopEtcd | Fault::StopPgcm => {
            "systemctl kill --kill-whom=main --signal=CONT patroni etcd consul pgcm-supervise pgcm-proxy || true"
        }
        Fault::Partition
        | Fault::DropIncoming
        | Fault::DropOutgoing
        | Fault::CutEtcd
        | Fault::CutCorosync
        | Fault::CutReplication => "iptables -w 10 -F",
        Fault::DiskFull => return free_disk(cluster, node).await,
        _ => return Ok(()),
    };
    // The node may be about to be fenced. Docker still reports it as running for a moment.
    retry(LIMIT, BOOT / 10, || async {
        if cluster.state(node).await != "running" {
            // The node was fenced. A boot removes processes and rules.
            return Ok(());
        }
        shell(cluster, node, remedy).await.result().map(drop)
    })
    .await
}

/// Starts the machine of `node` if it has been off for as long as a machine needs to boot. Fenced nodes stay
/// off until somebody starts them.
pub(crate) async fn start_if_off(cluster: &Cluster, node: &str) {
    if cluster.off_for(node).await.is_some_and(|off| off >= BOOT) {
        // If Docker refuses now, the next turn may succeed.
        let _ = cluster.docker("start", node).await;
    }
}

/// Removes what fills the node's disk, which survives a reboot.
async fn free_disk(cluster: &Cluster, node: &str) -> Result<(), String> {
    retry(LIMIT + BOOT, BOOT / 10, || async {
        start_if_off(cluster, node).await;
        shell(cluster, node, "rm -f /var/lib/postgresql/ballast").await.result().map(drop)
    })
    .await
}

async fn shell(cluster: &Cluster, node: &str, script: &str) -> Ended {
    cluster.exec_within(node, &["sh", "-c", script], LIMIT).await
}

/// Returns the command that sends a signal to the services of `fault`, but not to their children. It fails if one does
/// not run.
fn signal(fault: Fault, name: &str) -> String {
    let units = match fault {
        Fault::KillPatroni | Fault::StopPatroni => "patroni",
        Fault::KillEtcd | Fault::StopEtcd => {
            if has_consul() {
                "consul"
            } else {
                "etcd"
            }
        }
        _ => "pgcm-supervise pgcm-proxy",
    };
    format!("systemctl kill --kill-whom=main --signal={name} {units}")
}

/// Kills a child of the node's Postgres whose title contains one of `titles`. Between two roles there is none for a moment.
async fn kill_child(cluster: &Cluster, node: &str, titles: &str) -> Ended {
    let kill = format!(
        "for _ in $(seq 50); do {POSTMASTER} pid=$(pgrep -P \"$postmaster\" -f '{titles}' | head -n 1)
            [ -z \"$pid\" ] || {{ kill -KILL \"$pid\"; exit; }}; sleep 0.1; done
        echo 'no process with this title: {titles}' >&2; exit 1"
    );
    shell(cluster, node, &kill).await
}

/// Returns commands that make `node` drop packets.
async fn rules(cluster: &Cluster, fault: Fault, node: &str) -> String {
    let mut rules = Vec::new();
    let mut drop = |chain: &str, what: &str| {
        rules.push(format!("iptables -w 10 -A {chain} {what} -j DROP"));
    };
    let both = |drop: &mut dyn FnMut(&str, &str), what: &str| {
        drop("INPUT", what);
        drop("OUTPUT", what);
    };
    match fault {
        Fault::CutCorosync => both(&mut drop, "-p udp --dport 5405"),
        Fault::CutEtcd => {
            let ports = if has_consul() { "8300:8500" } else { "2379:2380" };
            for way in ["--dport", "--sport"] {
                both(&mut drop, &format!("-p tcp {way} {ports}"));
            }
        }
        // Drops everything that goes to another machine. Tests from outside still reach this one.
        _ => {
            for machine in MACHINES.into_iter().filter(|&machine| machine != node) {
                let address = cluster.address(machine).await;
                let (from, to) = (format!("-s {address}"), format!("-d {address}"));
                match fault {
                    Fault::DropIncoming => drop("INPUT", &from),
                    Fault::DropOutgoing => drop("OUTPUT", &to),
                    Fault::CutReplication if NODES.contains(&machine) => {
                        for way in ["--dport", "--sport"] {
                            drop("INPUT", &format!("{from} -p tcp {way} 5432"));
                            drop("OUTPUT", &format!("{to} -p tcp {way} 5432"));
                        }
                    }
                    Fault::CutReplication => {}
                    _ => {
                        drop("INPUT", &from);
                        drop("OUTPUT", &to);
                    }
                }
            }
        }
    }
    rules.join("\n")
}
