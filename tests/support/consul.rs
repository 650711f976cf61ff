//! A real Consul of one server, with TLS and ACLs.

use std::{fs, os::unix::fs::PermissionsExt};

use pgcm::{
    config::{self, Config, section::Span},
    model::StoreKind,
};
use pgcm_testing::hang_limit;
use serde_json::json;

use super::{
    certificates::Authority,
    eventually, free_port,
    process::{Process, downloaded, output},
};

const ADMIN_TOKEN: &str = "4a1d0c52-0000-4000-8000-000000000001";

pub struct ConsulServer {
    process: Option<Process>,
    dir: tempfile::TempDir,
    certificates: Authority,
    /// For the administrator's commands.
    plain_port: u16,
    tls_port: u16,
}

impl ConsulServer {
    /// Starts it. pgcm's token may only write below `pgcm/`.
    pub async fn new() -> Self {
        let (dir, certificates) = (tempfile::tempdir().unwrap(), Authority::new());
        certificates.sign("own");
        let (plain_port, tls_port) = (free_port(), free_port());
        let settings = json!({
            "server": true, "bootstrap": true, "bind_addr": "127.0.0.1", "data_dir": dir.path().join("data"),
            "disable_update_check": true, "performance": {"raft_multiplier": 1},
            "ports": {
                "http": plain_port, "https": tls_port, "server": free_port(), "serf_lan": free_port(),
                "serf_wan": -1, "dns": -1,
            },
            "ca_file": certificates.certificate("ca"), "cert_file": certificates.certificate("own"),
            "key_file": certificates.key("own"), "verify_incoming_https": true,
            "acl": {"enabled": true, "default_policy": "deny", "tokens": {"master": ADMIN_TOKEN}},
        });
        fs::write(dir.path().join("consul.json"), settings.to_string()).unwrap();
        let mut server = Self { process: None, dir, certificates, plain_port, tls_port };
        server.start().await;
        server.new_token("write");
        server
    }

    /// Stops it if it runs, and starts it with its data.
    pub async fn start(&mut self) {
        self.process = None;
        let file = format!("-config-file={}/consul.json", self.dir.path().display());
        let log = self.dir.path().join("log");
        self.process = Some(Process::start(&downloaded("consul"), &["agent", &file], &log, false));
        eventually("Consul has its ACLs", async || self.command(&["acl", "policy", "list"])).await;
    }

    /// Runs `consul` as its administrator.
    pub fn command(&self, args: &[&str]) -> Result<String, String> {
        let address = format!("127.0.0.1:{}", self.plain_port);
        let variables = [("CONSUL_HTTP_ADDR", &*address), ("CONSUL_HTTP_TOKEN", ADMIN_TOKEN)];
        output(&downloaded("consul"), args, &variables)
    }

    /// Writes a token with this `right` into pgcm's file.
    pub fn new_token(&self, right: &str) {
        let rule = format!("key_prefix \"pgcm/\" {{ policy = \"{right}\" }}");
        // It may exist.
        let _ = self.command(&["acl", "policy", "create", "-name", right, "-rules", &rule]);
        let said = self.command(&["acl", "token", "create", "-policy-name", right]).unwrap();
        let file = self.dir.path().join("token");
        fs::write(&file, said.lines().find_map(|it| it.strip_prefix("SecretID:")).unwrap())
            .unwrap();
        fs::set_permissions(file, fs::Permissions::from_mode(0o600)).unwrap();
    }

    /// The settings of the store with this `name`. Nobody listens at its first endpoint.
    pub fn config(&self, name: &str) -> Config {
        let consul = config::Consul {
            endpoints: [free_port(), self.tls_port]
                .map(|it| format!("https://127.0.0.1:{it}"))
                .into(),
            namespace: format!("pgcm/{name}"),
            datacenter: "dc1".to_owned(),
            call_timeout: Span(hang_limit()),
            token_file: self.dir.path().join("token"),
            ca_file: self.certificates.certificate("ca"),
            cert_file: self.certificates.certificate("own"),
            key_file: self.certificates.key("own"),
        };
        Config { store: StoreKind::Consul, consul, ..Config::default() }
    }
}
