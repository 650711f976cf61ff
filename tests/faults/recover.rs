//! Waits until the cluster is healthy again, and repairs it if necessary.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use pgcm_testing::hang_limit;

use crate::{
    docker::{
        cluster::{Cluster, MACHINES, NODES, RECOVERY, has_patroni},
        patroni::names_successor,
        pods::has_pods,
        state::retry,
    },
    inject,
    report::Recovery,
};

const POLL: Duration = Duration::from_millis(500);
const COMMAND: Duration = Duration::from_secs(30);

/// Waits until the cluster is healthy, and starts machines that were fenced, as a data centre would. Does
/// nothing else until the limit is over. Before a repair can bury the cause, it saves the logs in `logs`.
pub(crate) async fn whole(cluster: &Cluster, logs: &Path) -> Recovery {
    let begun = Instant::now();
    let Some(mut broken) = whole_within(cluster, RECOVERY * hang_limit()).await else {
        return Recovery::ByItself(begun.elapsed());
    };
    let (view, cleanup) = match has_patroni() {
        true => ("patronictl list", "systemctl restart patroni"),
        false => ("crm_mon -1Afr", "crm_resource --cleanup"),
    };
    broken.push_str(&cluster.exec_within("pg01", &["sh", "-c", view], COMMAND).await.text());
    keep_logs(cluster, logs).await;
    // Patroni cannot be restarted without its container.
    for repair in [cleanup, "a power cycle of all nodes"].into_iter().skip(has_pods().into()) {
        if repair == cleanup {
            for node in NODES {
                cluster.exec_within(node, &["sh", "-c", cleanup], COMMAND).await;
            }
        } else {
            // All machines are off. They are started below.
            for node in NODES {
                cluster.docker("kill", node).await;
            }
        }
        if whole_within(cluster, RECOVERY * hang_limit()).await.is_none() {
            return Recovery::ByHand { broken, repair: Some(repair) };
        }
    }
    // One cause is lost commits: the resource agent does not rewind the node that has them.
    Recovery::ByHand { broken, repair: None }
}

/// Returns what is missing when `limit` is over. Returns `None` as soon as nothing is missing.
pub(crate) async fn whole_within(cluster: &Cluster, limit: Duration) -> Option<String> {
    let look = || async {
        for node in NODES {
            inject::start_if_off(cluster, node).await;
        }
        let missing = match cluster.missing().await {
            None if has_patroni() => patroni_misses(cluster).await,
            None => pacemaker_misses(cluster).await,
            missing => missing,
        };
        missing.map_or(Ok(()), Err)
    };
    retry(limit, POLL, look).await.err()
}

/// Says why Pacemaker has not settled. It has settled when every node reaches the DC, and the DC is idle.
///
/// `pgcm status` cannot tell that, because it shows the primary's view. A primary that was frozen looks healthy to itself,
/// although the other nodes are about to fence it.
async fn pacemaker_misses(cluster: &Cluster) -> Option<String> {
    let ask = "crmadmin --quiet --timeout 3s --status $(crmadmin --quiet --timeout 3s --dc_lookup)";
    for node in NODES {
        let said = cluster.exec_within(node, &["sh", "-c", ask], COMMAND).await;
        if !said.text().contains("S_IDLE") {
            return Some(format!("Pacemaker's DC, asked by {node}: {said}"));
        }
    }
    None
}

/// What Patroni itself lacks: three members on one timeline, of which it would promote a standby.
async fn patroni_misses(cluster: &Cluster) -> Option<String> {
    let members = cluster.patroni_members().await;
    let is_whole = members.as_ref().is_ok_and(|members| {
        members.len() == NODES.len()
            && members.iter().all(|member| member["timeline"] == members[0]["timeline"])
            && names_successor(members)
    });
    (!is_whole).then(|| format!("Patroni: {members:?}"))
}

/// Saves the logs of every node for the last minutes.
pub(crate) async fn keep_logs(cluster: &Cluster, directory: &Path) {
    let script = "journalctl --quiet --no-pager --output=short-iso-precise --since=-10min; \
        echo; echo '==== pacemaker.log'; tail -n 4000 /var/log/pacemaker/pacemaker.log; \
        echo; tail -v -n 20000 /var/log/postgresql/*.log; \
        df -m /var/lib/postgresql; ls -l /var/lib/postgresql/*/main /var/lib/postgresql/*/main/pg_wal";
    if let Err(error) = fs::create_dir_all(directory) {
        println!("  no logs: cannot make {}: {error}", directory.display());
        return;
    }
    for machine in MACHINES {
        let said = match has_pods() {
            true => cluster.docker("logs", &machine.replace("app01", "writers")).await,
            false => cluster.exec_within(machine, &["sh", "-c", script], COMMAND).await,
        };
        if let Err(error) = fs::write(directory.join(machine), said.text()) {
            println!("  no logs of {machine}: {error}");
        }
    }
    println!("  logs: {}", directory.display());
}
