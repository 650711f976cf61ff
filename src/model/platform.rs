//! Which store a cluster uses, and the commands that hints name there.

use std::{fmt::Display, sync::OnceLock};

use serde::{Deserialize, Serialize};

static CONFIGURED: OnceLock<StoreKind> = OnceLock::new();

/// Where pgcm keeps what all machines share.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreKind {
    #[default]
    Etcd,
    Consul,
    Kubernetes,
}

impl StoreKind {
    /// Makes it the result of [`Self::for_hints`] in this process.
    pub fn use_for_hints(self) {
        CONFIGURED.get_or_init(|| self);
    }

    /// The configured store. Only texts may depend on this; decisions get the configuration as a value.
    pub fn for_hints() -> Self {
        CONFIGURED.get().copied().unwrap_or_default()
    }

    /// The name of its section in the configuration, and of its component in an agent's health.
    pub fn section(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Consul => "consul",
            Self::Kubernetes => "kubernetes",
        }
    }

    /// Its name in a sentence.
    pub fn title(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Consul => "Consul",
            Self::Kubernetes => "Kubernetes",
        }
    }

    /// The command that shows the state of its servers.
    pub fn status_command(self) -> &'static str {
        match self {
            Self::Etcd => "etcdctl endpoint status --cluster",
            Self::Consul => "consul operator raft list-peers",
            Self::Kubernetes => "kubectl get --raw '/readyz?verbose'",
        }
    }

    /// The command that deletes the whole `key`.
    pub fn delete_command(self, key: &str) -> String {
        let program = if self == Self::Etcd { "etcdctl del" } else { "pgcm store delete" };
        format!("{program} {key}")
    }
}

/// What sentences call the configured store.
pub fn store() -> &'static str {
    StoreKind::for_hints().title()
}

/// The remedy for an agent that does not work: the one `on_machines`, or how to find the cause in its `pod`.
pub fn agent_remedy(pod: Option<&str>, on_machines: impl Display) -> String {
    if StoreKind::for_hints() != StoreKind::Kubernetes {
        return on_machines.to_string();
    }
    let pod = pod.unwrap_or("POD");
    format!("look at `kubectl describe pod {pod}` and `kubectl logs {pod} --container pgcm`")
}
