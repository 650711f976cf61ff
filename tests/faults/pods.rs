//! What each fault is in Kubernetes, where the store is the API server and pods have no systemd.

use crate::{
    docker::{cluster::Ended, pods::on_node},
    plan::Fault,
};

/// Applies `fault` to the pod of `node`. `None` if it is the same as on a machine.
pub(crate) async fn strike(fault: Fault, node: &str) -> Option<Ended> {
    let script = match fault {
        Fault::KillContainer => "pod kill NODE",
        Fault::KillPostmaster => "pod signal NODE KILL postmaster",
        Fault::KillBackend => "pod signal NODE KILL backend",
        Fault::KillWalreceiver => "pod signal NODE KILL walreceiver",
        Fault::StopPostgres => "pod signal NODE STOP postgres",
        Fault::KillPatroni => "pod signal NODE KILL patroni",
        Fault::StopPatroni => "pod signal NODE STOP patroni",
        Fault::KillPgcm => "pod signal NODE KILL pgcm; pod signal writers KILL pgcm",
        Fault::StopPgcm => "pod signal NODE STOP pgcm; pod signal writers STOP pgcm",
        Fault::KillEtcd => "component kube-apiserver KILL",
        Fault::StopEtcd => "component kube-apiserver STOP",
        Fault::Partition => "pod drop NODE both",
        Fault::DropIncoming => "pod drop NODE incoming",
        Fault::DropOutgoing => "pod drop NODE outgoing",
        Fault::CutEtcd => "pod drop NODE api",
        Fault::CutReplication => "pod drop NODE replication",
        _ => return None,
    };
    Some(on_node(&script.replace("NODE", node)).await)
}

/// Removes what `fault` has left, except a full disk. That is the same as on a machine.
pub(crate) async fn heal(fault: Fault, node: &str) -> Option<Ended> {
    let script = match fault {
        Fault::DiskFull => return None,
        Fault::KillEtcd => "component kube-apiserver".to_owned(),
        Fault::StopEtcd => "component kube-apiserver CONT".to_owned(),
        _ => format!("pod mend {node}; pod mend writers"),
    };
    Some(on_node(&script).await)
}
