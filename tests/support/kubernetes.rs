//! A real API server of Kubernetes, with RBAC. It has no nodes and no controllers.

use std::{fs, path::PathBuf};

use pgcm::{
    config::{self, Config, section::Span},
    model::StoreKind,
};
use pgcm_testing::hang_limit;
use serde_json::json;

use super::{
    certificates::Authority,
    etcd::{EtcdServer, start_etcd},
    eventually, free_port,
    process::{Process, downloaded, output},
};

pub struct ApiServer {
    process: Option<Process>,
    etcd: EtcdServer,
    dir: tempfile::TempDir,
    certificates: Authority,
    port: u16,
}

impl ApiServer {
    /// Starts it with the users `admin`, `pgcm` and `nobody`. The last two have no rights yet.
    pub async fn new() -> Self {
        let (dir, certificates) = (tempfile::tempdir().unwrap(), Authority::new());
        certificates.sign("own");
        let tokens = "admin,admin,1,system:masters\npgcm,pgcm,2\nnobody,nobody,3\n";
        fs::write(dir.path().join("tokens"), tokens).unwrap();
        let mut server =
            Self { process: None, etcd: start_etcd().await, dir, certificates, port: free_port() };
        for user in ["admin", "pgcm", "nobody"] {
            let url = format!("https://127.0.0.1:{}", server.port);
            let cluster = json!({"server": url, "certificate-authority": server.certificates.certificate("ca")});
            let file = json!({
                "apiVersion": "v1", "kind": "Config", "current-context": "test",
                "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
                "clusters": [{"name": "test", "cluster": cluster}],
                "users": [{"name": "test", "user": {"token": user}}],
            });
            fs::write(server.kubeconfig(user), file.to_string()).unwrap();
        }
        server.start().await;
        server
    }

    /// Stops it if it runs, and starts it with its data.
    pub async fn start(&mut self) {
        self.process = None;
        let (certificate, key) =
            (self.certificates.certificate("own"), self.certificates.key("own"));
        let args = format!(
            "--etcd-servers={} --bind-address=127.0.0.1 --secure-port={} --advertise-address=127.0.0.1 \
             --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/24 --authorization-mode=RBAC \
             --token-auth-file={}/tokens --tls-cert-file={certificate} --tls-private-key-file={key} \
             --service-account-key-file={certificate} --service-account-signing-key-file={key} \
             --service-account-issuer=test",
            self.etcd.url(),
            self.port,
            self.dir.path().display(),
            certificate = certificate.display(),
            key = key.display(),
        );
        let (args, log) = (Vec::from_iter(args.split(' ')), self.dir.path().join("log"));
        self.process = Some(Process::start(&downloaded("kube-apiserver"), &args, &log, false));
        eventually("the API server is ready", async || {
            self.process.as_ref().unwrap().assert_runs();
            // Each start of kubectl takes the processors from the server.
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            self.command("kubectl get --raw /readyz")
        })
        .await;
    }

    fn kubeconfig(&self, user: &str) -> PathBuf {
        self.dir.path().join(user)
    }

    /// Runs the words of `line` as the administrator. The first is `kubectl` or `helm`.
    pub fn command(&self, line: &str) -> Result<String, String> {
        let (words, file) = (Vec::from_iter(line.split_whitespace()), self.kubeconfig("admin"));
        let variables =
            [("KUBECONFIG", file.to_str().unwrap()), ("HOME", self.dir.path().to_str().unwrap())];
        output(&downloaded(words[0]), &words[1..], &variables)
    }

    /// The settings of `user` for the store with this `name`.
    pub fn config(&self, name: &str, user: &str) -> Config {
        let kubernetes = config::Kubernetes {
            name: name.to_owned(),
            namespace: "default".to_owned(),
            kubeconfig: self.kubeconfig(user),
            call_timeout: Span(hang_limit()),
        };
        Config { store: StoreKind::Kubernetes, kubernetes, ..Config::default() }
    }
}
