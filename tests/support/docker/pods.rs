//! The machines of a cluster in Kubernetes. The tests then run on its node, because only that reaches the pods.
//!
//! `docker/kubernetes-node/pod` knows which pod stands for which machine.

use std::env;

use super::cluster::{Ended, NODES, command_limit, run};

/// Names the StatefulSet with Postgres.
const SET: &str = "PGCM_STATEFULSET";

pub(crate) fn has_pods() -> bool {
    env::var_os(SET).is_some()
}

/// Runs a `script` of bash on the node of Kubernetes.
pub(crate) async fn on_node(script: &str) -> Ended {
    run("bash", vec!["-ec".to_owned(), script.to_owned()], 3 * command_limit()).await
}

/// The name under which the pod of `node` is found, also when it is back with another address.
pub(crate) fn host_name(node: &str) -> Option<String> {
    let (set, at) = (env::var(SET).ok()?, NODES.iter().position(|it| *it == node)?);
    Some(format!("{set}-{at}.{set}.default.svc.cluster.local"))
}

/// Replaces the names of pods in `text` by those of their machines.
pub(super) fn as_machines(text: String) -> String {
    let Ok(set) = env::var(SET) else { return text };
    NODES.iter().zip(0..).fold(text, |text, (node, at)| text.replace(&format!("{set}-{at}"), node))
}
