//! The sections of Consul and Kubernetes, and what the sections of all stores have in common.

use std::path::{Path, PathBuf};

use crate::{
    config::{
        Config, Etcd,
        section::{Span, secs, section},
    },
    model::StoreKind,
};

section! {
    /// Consul as the store. Only for `store = "consul"`.
    pub struct Consul {
        /// URLs of Consul's agents: all `http://` or all `https://`. pgcm tries them in turn.
        "endpoints" endpoints: Vec<String> = vec!["http://127.0.0.1:8500".to_owned()],
        /// Prefix of all keys of pgcm. Each cluster needs its own.
        "namespace" namespace: String = "pgcm/postgres".to_owned(),
        /// The datacenter that has the keys. Empty: that of the agent.
        "datacenter" datacenter: String = String::new(),
        /// Maximum time for each request to one agent, including the connection.
        "call-timeout" call_timeout: Span = secs(2),
        /// File with an ACL token that may write below the namespace. Only its owner may read it. pgcm reads it again when
        /// Consul refuses the token. Empty: no token.
        "token-file" token_file: PathBuf = PathBuf::new(),
        /// PEM file with the CA certificates that signed the agents' certificates. Required for `https://` URLs.
        "ca-file" ca_file: PathBuf = PathBuf::new(),
        /// PEM file with pgcm's own certificate for Consul. Empty: none.
        "cert-file" cert_file: PathBuf = PathBuf::new(),
        /// PEM file with the key of that certificate, without a passphrase. Only its owner may read it.
        "key-file" key_file: PathBuf = PathBuf::new(),
    }
}

section! {
    /// The Kubernetes API as the store. Only for `store = "kubernetes"`.
    pub struct Kubernetes {
        /// Name of pgcm's ConfigMap. The names of its other objects begin with it. Each cluster needs its own.
        "name" name: String = "pgcm".to_owned(),
        /// Namespace of these objects. Empty: that of the pod, or of the kubeconfig's context.
        "namespace" namespace: String = String::new(),
        /// A kubeconfig, for pgcm outside a pod. Its current context counts. Empty: the pod's service account.
        "kubeconfig" kubeconfig: PathBuf = PathBuf::new(),
        /// Maximum time for each request to the API server, including the connection.
        "call-timeout" call_timeout: Span = secs(3),
    }
}

/// The settings of etcd or of Consul. What a store does not have is empty.
#[derive(Debug, Clone, Default)]
pub struct Servers {
    pub kind: StoreKind,
    pub endpoints: Vec<String>,
    pub namespace: String,
    pub primary_key: String,
    pub datacenter: String,
    pub username: String,
    /// The file with the password or the token.
    pub secret_file: PathBuf,
    pub ca_file: PathBuf,
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
}

impl Servers {
    /// The defaults of that store.
    pub fn usual(store: StoreKind) -> Self {
        Config::default().servers_of(store)
    }

    /// Whether pgcm sends a password or a token.
    pub fn has_secret(&self) -> bool {
        match self.kind {
            StoreKind::Etcd => !self.username.is_empty(),
            _ => !self.secret_file.as_os_str().is_empty(),
        }
    }

    pub fn files(&self) -> [&Path; 4] {
        [&self.secret_file, &self.ca_file, &self.cert_file, &self.key_file]
    }

    /// Such as `etcd at http://pg01:2379`.
    pub fn describe(&self) -> String {
        format!("{} at {}", self.kind.title(), self.endpoints.join(", "))
    }
}

impl Config {
    /// The limit for each request to the store.
    pub fn call_timeout(&self) -> Span {
        match self.store {
            StoreKind::Etcd => self.etcd.call_timeout,
            StoreKind::Consul => self.consul.call_timeout,
            StoreKind::Kubernetes => self.kubernetes.call_timeout,
        }
    }

    /// The settings of the store that is in use.
    pub fn servers(&self) -> Servers {
        self.servers_of(self.store)
    }

    pub fn servers_of(&self, kind: StoreKind) -> Servers {
        let (etcd, consul) = (self.etcd.clone(), self.consul.clone());
        let none = Servers { kind, ..Servers::default() };
        match kind {
            StoreKind::Etcd => Servers {
                endpoints: etcd.endpoints,
                namespace: etcd.namespace,
                primary_key: etcd.primary_key,
                username: etcd.username,
                secret_file: etcd.password_file,
                ca_file: etcd.ca_file,
                cert_file: etcd.cert_file,
                key_file: etcd.key_file,
                ..none
            },
            StoreKind::Consul => Servers {
                endpoints: consul.endpoints,
                namespace: consul.namespace,
                datacenter: consul.datacenter,
                secret_file: consul.token_file,
                ca_file: consul.ca_file,
                cert_file: consul.cert_file,
                key_file: consul.key_file,
                ..none
            },
            StoreKind::Kubernetes => none,
        }
    }

    /// Makes `servers` the store. The section of the other store gets its defaults.
    pub fn set_servers(&mut self, servers: Servers) {
        let Servers { kind, endpoints, namespace, ca_file, cert_file, key_file, .. } = servers;
        let (etcd, consul) = (std::mem::take(&mut self.etcd), std::mem::take(&mut self.consul));
        self.store = kind;
        match kind {
            StoreKind::Etcd => {
                let Servers { primary_key, username, secret_file: password_file, .. } = servers;
                let etcd = Etcd { primary_key, username, password_file, ..etcd };
                self.etcd = Etcd { endpoints, namespace, ca_file, cert_file, key_file, ..etcd };
            }
            StoreKind::Consul => {
                let Servers { datacenter, secret_file: token_file, .. } = servers;
                let consul = Consul { datacenter, token_file, ..consul };
                self.consul =
                    Consul { endpoints, namespace, ca_file, cert_file, key_file, ..consul };
            }
            StoreKind::Kubernetes => {}
        }
    }
}
