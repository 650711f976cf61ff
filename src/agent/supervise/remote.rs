//! A Postgres on another machine than its supervise, so that nothing must be installed there. Only with Patroni.

use std::{fmt, future::Future, net::IpAddr, path::Path, pin::Pin, time::Duration};

use pgcm_postgres::session::{self, Begun, SessionError};
use pgcm_system::{
    address::{self, AddressError},
    files::{self, FileError},
};
use slog::{Logger, info};
use tokio::{sync::watch, time::sleep};
use tokio_postgres::{Config, NoTls, config::SslMode};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_rustls::rustls::{
    self, ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};

use crate::{config, cryptography};

/// How often the name of the other machine is resolved again.
const INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{path} contains no usable CA certificate; postgres.ca-file needs PEM certificates")]
    NoAuthority { path: String, source: rustls::Error },
    #[error("cannot find the address of postgres.host; give the IP address itself")]
    NoAddress(#[source] AddressError),
}

/// How to connect to a Postgres that runs on another machine than its supervise.
pub struct Remote {
    host: String,
    /// The present address of `host`, which is also the one that clients get.
    address: watch::Receiver<IpAddr>,
    port: u16,
    password: Option<String>,
    /// Verifies the certificate of the server. `None`: sessions are not encrypted.
    tls: Option<MakeRustlsConnect>,
}

/// Leaves out the password.
impl fmt::Debug for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl Remote {
    /// Reads the password and the CA certificates that the `section` names.
    ///
    /// # Errors
    /// If the file with the password, or that with the CA certificates, cannot be used.
    pub fn new(
        section: &config::Postgres,
        address: watch::Receiver<IpAddr>,
    ) -> Result<Self, RemoteError> {
        let config::Postgres { host, port, password_file, ca_file, .. } = section;
        let given = |path: &Path| !path.as_os_str().is_empty();
        let password = given(password_file).then(|| files::read_secret(password_file));
        let tls = given(ca_file).then(|| trusting(ca_file));
        Ok(Self {
            host: host.clone(),
            address,
            port: *port,
            password: password.transpose()?,
            tls: tls.transpose()?,
        })
    }
}

impl session::Remote for Remote {
    fn connect(&self, mut config: Config) -> Pin<Box<dyn Future<Output = Begun> + Send + '_>> {
        config.host(&self.host).hostaddr(*self.address.borrow()).port(self.port);
        config.ssl_mode(if self.tls.is_some() { SslMode::Require } else { SslMode::Disable });
        if let Some(password) = &self.password {
            config.password(password);
        }
        let failed = |source| SessionError::Remote { host: self.host.clone(), source };
        Box::pin(async move {
            Ok(match &self.tls {
                Some(tls) => session::begin(config.connect(tls.clone()).await.map_err(failed)?),
                None => session::begin(config.connect(NoTls).await.map_err(failed)?),
            })
        })
    }
}

/// A TLS connector that trusts the CAs in `ca_file`.
fn trusting(ca_file: &Path) -> Result<MakeRustlsConnect, RemoteError> {
    let text = files::read(ca_file)?;
    let unusable =
        |source| RemoteError::NoAuthority { path: ca_file.display().to_string(), source };
    let mut roots = RootCertStore::empty();
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes());
    roots.add_parsable_certificates(certificates.filter_map(Result::ok));
    if roots.is_empty() {
        return Err(unusable(rustls::Error::General("nothing was found in it".to_owned())));
    }
    let config = ClientConfig::builder_with_provider(cryptography::provider())
        .with_safe_default_protocol_versions()
        .map_err(unusable)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(MakeRustlsConnect::new(config))
}

/// The address of `host`, which is an address or a name.
///
/// # Errors
/// If the name resolves to no IPv4 address, or to several.
pub async fn address_of(host: &str) -> Result<IpAddr, RemoteError> {
    match host.parse() {
        Ok(address) => Ok(address),
        Err(_) => {
            let found = address::only_ipv4(host).await;
            found.map(IpAddr::V4).map_err(RemoteError::NoAddress)
        }
    }
}

/// Keeps `current`, the address of `host`, up to date. It never ends.
pub async fn follow(current: watch::Sender<IpAddr>, host: String, log: Logger) {
    loop {
        sleep(INTERVAL).await;
        let known = *current.borrow();
        if let Some(found) = address_of(&host).await.ok().filter(|found| *found != known) {
            info!(log, "Postgres has a new address"; "event" => "remote.address.change",
                "old" => %known, "new" => %found);
            current.send_replace(found);
        }
    }
}
