//! An agent's certificates, and connections that ask nothing. Real daemons, etcd and Postgres.

use std::{
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::support::{
    certificates::{self, authority, cluster_ca, signed, wish},
    daemon::{supervise, tools},
    etcd::start_etcd,
    eventually,
    postgres::start_postgres,
    process::Process,
};
use pgcm::{
    model::cluster::MASTER,
    rpc::{Peer, PeerOptions},
    store::Expect,
    tls::{CertificateFiles, Certificates, Loaded},
};
use pgcm_system::log::discard;
use pgcm_testing::hang_limit;
use tokio::net::TcpStream;

/// Anybody can open connections. Without a limit they would use up the file descriptors that the agent needs to
/// publish.
#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_to_the_api_do_not_stop_publishing() {
    let (server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    let agent = supervise(&server, &postgres, &tools).await;
    let descriptors =
        || fs::read_dir(format!("/proc/{}/fd", agent.pid())).expect("readable").count();
    let before = descriptors();
    let mut idle = Vec::new();
    for _ in 0..100 {
        idle.push(TcpStream::connect(("127.0.0.1", agent.api)).await.expect("a connection"));
    }
    let (mut most, end) = (0, Instant::now() + Duration::from_secs(1));
    while Instant::now() < end {
        most = most.max(descriptors());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(most < before + 64, "{most} descriptors, {before} before");
    let etcd = server.client();
    let master = async || etcd.get(MASTER).await.expect("etcd answers");
    let old = eventually("the primary is published", master).await.create_revision;
    etcd.delete_if(MASTER, Expect::CreateRevision(old)).await.expect("deleted");
    eventually("the primary is published again", async || master().await.is_some()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_replaced_while_an_agent_serves() {
    let (server, postgres, tools) = (start_etcd().await, start_postgres().await, tools());
    let agent = supervise(&server, &postgres, &tools).await;
    let dir = tempfile::tempdir().expect("a directory");
    let files = certificates::write(dir.path(), cluster_ca(), &signed(cluster_ca(), &wish("ops")));
    let ours = Arc::new(Certificates::new(files, "ops", discard()));
    let health = async || {
        let options = PeerOptions { connect_limit: hang_limit(), certificates: ours.clone() };
        let peer = Peer::new("pg01", &format!("127.0.0.1:{}", agent.api), "pg01", &options);
        peer.expect("a peer").health(hang_limit()).await
    };
    health().await.expect("the first certificates");

    let new = authority();
    certificates::write(agent.dir(), &new, &signed(&new, &wish("pg01")));
    eventually("the agent shows its new one", async || health().await.is_err()).await;
    certificates::write(dir.path(), &new, &signed(&new, &wish("ops")));
    eventually("the caller shows its new one", async || health().await.is_ok()).await;

    // One that is not for this machine: the agent goes on with what it has.
    certificates::write(agent.dir(), &new, &signed(&new, &wish("pg02")));
    let told = async || {
        let components = health().await.expect("it answers all the while").components;
        let found = components.into_iter().find(|component| component.name == "certificate");
        found.expect("a component").message.contains("host.pem is not for `pg01`")
    };
    eventually("it is told", told).await;
    let words = "the new certificates cannot be used, the old ones stay in use";
    eventually("it is in the log", async || agent.log().contains(words)).await;
    let key = fs::read_to_string(agent.dir().join("host.key")).expect("a key");
    let secret = key.lines().nth(1).expect("a line of the key");
    assert!(!agent.log().contains(secret), "{}", agent.log());
}

#[tokio::test]
async fn a_ca_of_your_own_and_any_kind_of_key_will_do() {
    let dir = tempfile::tempdir().expect("a directory");
    let openssl = |args: &str| {
        let log = dir.path().join("log");
        let place = |word: &str| match word.strip_prefix('@') {
            Some(name) => dir.path().join(name).display().to_string(),
            None => word.to_owned(),
        };
        let args: Vec<String> = args.split_whitespace().map(place).collect();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        Process::start(Path::new("/usr/bin/openssl"), &args, &log, false).finish(&args.join(" "));
    };
    openssl("genrsa -out @root.key 2048");
    openssl("req -x509 -days 2 -subj /CN=root -key @root.key -out @root.pem");
    openssl("ecparam -name prime256v1 -genkey -noout -out @between.key");
    openssl(
        "req -x509 -days 2 -subj /CN=between -key @between.key -CA @root.pem -CAkey @root.key \
         -addext basicConstraints=critical,CA:TRUE -out @between.pem",
    );
    for (kind, make, begins) in [
        ("SEC1", "ecparam -name secp384r1 -genkey -noout -out @host.key", "BEGIN EC PRIVATE"),
        ("RSA", "genrsa -traditional -out @host.key 2048", "BEGIN RSA PRIVATE"),
        ("PKCS#8", "genpkey -algorithm ed25519 -out @host.key", "BEGIN PRIVATE"),
    ] {
        openssl(make);
        openssl(
            "req -x509 -days 2 -subj /CN=pg01 -key @host.key -CA @between.pem -CAkey @between.key \
             -addext subjectAltName=DNS:pg01 -addext basicConstraints=critical,CA:FALSE -out @own.pem",
        );
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).expect("readable");
        assert!(read("host.key").contains(begins), "{kind}");
        fs::write(dir.path().join("host.pem"), read("own.pem") + &read("between.pem"))
            .expect("writable");
        let [ca, certificate, key] =
            ["root.pem", "host.pem", "host.key"].map(|name| dir.path().join(name));
        let files = CertificateFiles { ca, certificate, key };
        let loaded = Loaded::read(&files, "pg01").unwrap_or_else(|error| panic!("{kind}: {error}"));
        loaded.verify("pg01").unwrap_or_else(|error| panic!("{kind}: {error}"));
        let certificates = Arc::new(Certificates::new(files, "pg01", discard()));
        let options = PeerOptions { connect_limit: hang_limit(), certificates };
        Peer::new("pg01", "127.0.0.1:1", "pg01", &options)
            .unwrap_or_else(|error| panic!("{kind}: {error}"));
    }
}
