//! Certificates for tests, made as `pgcm create-ca` and `pgcm create-certificate` make them.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
};

use pgcm::tls::{
    CertificateFiles, Certificates,
    issue::{self, Pair, Validity, Wish},
};
use pgcm_system::{clock, log::discard};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

pub const DAY_S: u64 = 24 * 3600;

/// The CA of every cluster that this test process starts.
static CLUSTER: LazyLock<Pair> = LazyLock::new(authority);

/// A CA that nobody knows yet.
pub fn authority() -> Pair {
    issue::authority(days(90)).expect("a CA")
}

pub fn cluster_ca() -> &'static Pair {
    &CLUSTER
}

/// From the day before yesterday on, until in so many days; a negative number lies in the past.
pub fn days(count: i64) -> Validity {
    let now = clock::unix_ms() / 1000;
    let ends_unix_s = now.saturating_add_signed(count * DAY_S.cast_signed());
    Validity { begins_unix_s: now - 2 * DAY_S, ends_unix_s }
}

/// What the machine `host` shows. Tests reach all machines at 127.0.0.1.
pub fn wish(host: &str) -> Wish {
    let addresses = vec!["127.0.0.1".parse().expect("an address")];
    Wish { host: host.to_owned(), addresses, may_call: true, validity: days(60) }
}

pub fn signed(ca: &Pair, wish: &Wish) -> Pair {
    issue::certificate(ca, wish).expect("a certificate")
}

/// Writes the files of one machine into `dir`.
pub fn write(dir: &Path, ca: &Pair, own: &Pair) -> CertificateFiles {
    let [ca_file, certificate, key] = ["ca.pem", "host.pem", "host.key"].map(|name| dir.join(name));
    for (path, text) in
        [(&ca_file, &ca.certificate), (&certificate, &own.certificate), (&key, &own.key)]
    {
        let new = path.with_extension("new");
        fs::write(&new, text).expect("writable");
        fs::set_permissions(&new, fs::Permissions::from_mode(0o600)).expect("chmod");
        fs::rename(&new, path).expect("renamed");
    }
    CertificateFiles { ca: ca_file, certificate, key }
}

/// Writes what `host` needs into `dir`; returns the lines for `[api]` in its configuration.
pub fn settings(dir: &Path, host: &str) -> String {
    let CertificateFiles { ca, certificate, key } =
        write(dir, &CLUSTER, &signed(&CLUSTER, &wish(host)));
    format!("ca-file = {ca:?}\ncertificate-file = {certificate:?}\nkey-file = {key:?}\n")
}

/// The certificates of `host`. Their files are gone; what was read stays in use.
pub fn of(host: &str) -> Arc<Certificates> {
    let dir = tempfile::tempdir().expect("a directory");
    let files = write(dir.path(), &CLUSTER, &signed(&CLUSTER, &wish(host)));
    Arc::new(Certificates::new(files, host, discard()))
}

/// To an agent on 127.0.0.1:`port`, showing it `own` or nothing. Connects with the first call.
pub fn channel(port: u16, ca: &Pair, own: Option<&Pair>) -> Channel {
    let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(&ca.certificate));
    if let Some(own) = own {
        tls = tls.identity(Identity::from_pem(&own.certificate, &own.key));
    }
    let endpoint = Endpoint::from_shared(format!("https://127.0.0.1:{port}")).expect("a URL");
    endpoint.tls_config(tls).expect("usable").connect_lazy()
}

/// A CA and what it signed, as files.
pub struct Authority {
    dir: tempfile::TempDir,
    ca: Pair,
}

impl Authority {
    /// Makes the CA.
    pub fn new() -> Self {
        let authority = Self { dir: tempfile::tempdir().expect("a directory"), ca: authority() };
        authority.write("ca", &authority.ca);
        authority
    }

    /// Signs a certificate for `name` at 127.0.0.1, for a server and for a client.
    pub fn sign(&self, name: &str) {
        self.write(name, &signed(&self.ca, &wish(name)));
    }

    pub fn certificate(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.pem"))
    }

    pub fn key(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.key"))
    }

    fn write(&self, name: &str, pair: &Pair) {
        let key = self.key(name);
        fs::write(self.certificate(name), &pair.certificate).expect("writable");
        fs::write(&key, &pair.key).expect("writable");
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).expect("chmod");
    }
}
