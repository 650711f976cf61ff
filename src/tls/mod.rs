//! The certificates of the gRPC API: the cluster's CA, and this machine's certificate.

pub mod issue;
pub mod keeper;
pub mod pin;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio_rustls::rustls::{
    self, CertificateError as Verdict, RootCertStore, ServerConfig,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::{NoServerSessionStorage, WebPkiClientVerifier},
};
use tonic::transport::{Certificate, ClientTlsConfig, Identity};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::cryptography::provider;
pub use crate::tls::keeper::Certificates;
use pgcm_system::{
    clock,
    files::{self, FileError},
};

/// The certificate files of this machine, all as PEM.
#[derive(Debug, Clone)]
pub struct CertificateFiles {
    /// The CAs that we trust.
    pub ca: PathBuf,
    /// This machine's certificate, followed by intermediate certificates if there are any.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// What is wrong with the certificates, and what to do.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error(
        "there is no {path}; the API needs certificates: run `pgcm init` on the first node and `pgcm join` on each other \
         machine, or create them by hand with `pgcm create-ca` and `pgcm create-certificate {host}`"
    )]
    Missing { path: PathBuf, host: String },
    #[error(transparent)]
    File(FileError),
    #[error("{path} contains no complete certificate; expected PEM")]
    NoCertificate { path: PathBuf },
    #[error(
        "{path} contains no private key; expected PKCS#8, SEC1 or RSA as PEM, without a passphrase"
    )]
    NoKey { path: PathBuf },
    #[error("{key} is not the key of {certificate}; copy both again from where they were created")]
    OtherKey { certificate: PathBuf, key: PathBuf, source: rustls::Error },
    #[error("the certificates in {path} cannot be used")]
    Unusable { path: PathBuf, source: Box<dyn std::error::Error + Send + Sync> },
    #[error("{path} expired on {date}; create a new one: pgcm create-certificate {host}")]
    Expired { path: PathBuf, date: String, host: String },
    #[error(
        "{path} is not for `{host}`, the name of this machine; create a new one: pgcm create-certificate {host} \
         (or set node.name)"
    )]
    OtherHost { path: PathBuf, host: String },
    #[error(
        "{path} was not signed by the CA in {ca}; copy both again from where they were created"
    )]
    OtherCa { path: PathBuf, ca: PathBuf },
    #[error(
        "the certificate of this machine was created with --server-only, so it cannot call agents; run this on a \
         Postgres node, or create one without --server-only: pgcm create-certificate {host}"
    )]
    ServerOnly { host: String },
}

/// When the certificates expire, in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expiry {
    pub certificate_unix_s: u64,
    /// Expiry of the CA. If there are several, the latest one.
    pub ca_unix_s: u64,
}

impl Expiry {
    /// The time when the first of them expires.
    pub fn first_unix_s(self) -> u64 {
        self.certificate_unix_s.min(self.ca_unix_s)
    }
}

/// Certificates that were read and match each other.
#[derive(Clone)]
pub struct Loaded {
    pub expiry: Expiry,
    /// Whether agents accept calls with this certificate. With `--server-only` it can only answer calls.
    pub may_call: bool,
    server: Arc<ServerConfig>,
    client: ClientTlsConfig,
    files: CertificateFiles,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
}

/// Leaves out the key.
impl fmt::Debug for Loaded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Loaded").field("files", &self.files).field("expiry", &self.expiry).finish()
    }
}

impl Loaded {
    /// Reads `files`. The certificate must be for `host`. Expired certificates are read too: see [`Self::verify`].
    ///
    /// # Errors
    /// If a file is missing or unreadable, or if the key does not belong to the certificate.
    pub fn read(files: &CertificateFiles, host: &str) -> Result<Self, CertificateError> {
        let (ca_pem, cas) = certificates(&files.ca, host)?;
        let (certificate_pem, chain) = certificates(&files.certificate, host)?;
        let key_pem = files::read_secret(&files.key).map_err(|e| unreadable(e, host))?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes())
            .map_err(|_| CertificateError::NoKey { path: files.key.clone() })?;
        let unusable =
            |path: &Path, source| CertificateError::Unusable { path: path.to_owned(), source };
        let mut roots = RootCertStore::empty();
        for ca in &cas {
            roots.add(ca.clone()).map_err(|error| unusable(&files.ca, error.into()))?;
        }
        let roots = Arc::new(roots);
        let own = facts(&chain[0])
            .ok_or_else(|| CertificateError::NoCertificate { path: files.certificate.clone() })?;
        let ca_unix_s = cas.iter().filter_map(facts).map(|ca| ca.ends_unix_s).max().unwrap_or(0);
        let server =
            server(&roots, chain.clone(), key).map_err(|source| CertificateError::OtherKey {
                certificate: files.certificate.clone(),
                key: files.key.clone(),
                source,
            })?;
        let client = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(ca_pem))
            .identity(Identity::from_pem(certificate_pem, key_pem));
        Ok(Self {
            expiry: Expiry { certificate_unix_s: own.ends_unix_s, ca_unix_s },
            may_call: own.may_call && !issue::is_for(&chain[0], issue::SERVER_ONLY),
            server: Arc::new(server),
            client,
            files: files.clone(),
            roots,
            chain,
        })
    }

    /// Whether callers would accept the certificate for `host` now.
    ///
    /// # Errors
    /// If it has expired, is for another host, or is from another CA.
    pub fn verify(&self, host: &str) -> Result<(), CertificateError> {
        let path = self.files.certificate.clone();
        let other_host =
            || CertificateError::OtherHost { path: path.clone(), host: host.to_owned() };
        let name = ServerName::try_from(self.certified(host)).map_err(|_| other_host())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(self.roots.clone(), provider())
            .build()
            .map_err(|error| CertificateError::Unusable {
                path: self.files.ca.clone(),
                source: error.into(),
            })?;
        let now = UnixTime::since_unix_epoch(Duration::from_millis(clock::unix_ms()));
        let verified =
            verifier.verify_server_cert(&self.chain[0], &self.chain[1..], &name, &[], now);
        let Err(error) = verified else { return Ok(()) };
        Err(match error {
            rustls::Error::InvalidCertificate(
                Verdict::Expired | Verdict::ExpiredContext { .. },
            ) => {
                let date = clock::date(self.expiry.certificate_unix_s);
                CertificateError::Expired { path, date, host: host.to_owned() }
            }
            rustls::Error::InvalidCertificate(
                Verdict::NotValidForName | Verdict::NotValidForNameContext { .. },
            ) => other_host(),
            rustls::Error::InvalidCertificate(Verdict::UnknownIssuer | Verdict::BadSignature) => {
                CertificateError::OtherCa { path, ca: self.files.ca.clone() }
            }
            error => CertificateError::Unusable { path, source: error.into() },
        })
    }

    /// The name that the certificate of `host` must have.
    fn certified(&self, host: &str) -> String {
        // Only a wildcard has both names. A machine that joins cannot get one.
        let [any, other] = ["a", "b"].map(|it| format!("{it}.{}", issue::ANY_DOMAIN));
        let is_shared = [&any, &other].iter().all(|it| issue::is_for(&self.chain[0], it));
        if is_shared { any } else { issue::certified(host) }
    }

    /// The [`pin`] of this machine's key.
    pub fn pin(&self) -> String {
        pin::of_certificate(&self.chain[0]).unwrap_or_default()
    }

    /// The configuration of a server. It accepts clients without a certificate, and those with one from the cluster's
    /// CA.
    pub fn server(&self) -> Arc<ServerConfig> {
        self.server.clone()
    }

    /// The configuration of a client that connects only to `host`.
    pub fn client(&self, host: &str) -> ClientTlsConfig {
        self.client.clone().domain_name(self.certified(host))
    }
}

/// The certificates in the PEM file at `path`, for another machine. The file may also contain a key.
pub fn only_certificates(path: &Path) -> Result<String, FileError> {
    const END: &str = "-----END CERTIFICATE-----";
    let text = files::read(path)?;
    let blocks = text.split_inclusive(END).filter(|it| it.ends_with(END));
    let blocks = blocks.filter_map(|it| it.get(it.rfind("-----BEGIN CERTIFICATE-----")?..));
    Ok(blocks.flat_map(|block| [block, "\n"]).collect())
}

/// Random hexadecimal digits for a secret. `None` if the system has no source of them.
pub fn random_digits() -> Option<String> {
    let mut bytes = [0; 32];
    provider().secure_random.fill(&mut bytes).ok()?;
    Some(pin::of_key(&bytes))
}

fn server(
    roots: &Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ServerConfig, rustls::Error> {
    let callers = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
        .allow_unauthenticated()
        .build()
        .map_err(|error| rustls::Error::General(error.to_string()))?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(callers)
        .with_single_cert(chain, key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    // Do not resume sessions. A resumed session would accept a certificate that has expired since then.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

struct Facts {
    ends_unix_s: u64,
    may_call: bool,
}

fn facts(certificate: &CertificateDer<'_>) -> Option<Facts> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let usage = parsed.extended_key_usage().ok()?;
    Some(Facts {
        ends_unix_s: u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0),
        may_call: usage.is_none_or(|usage| usage.value.any || usage.value.client_auth),
    })
}

/// When the first certificate in the PEM text `pem` begins and when it expires, in seconds since 1970. `None` if there is
/// none, or if clients do not verify it: Debian creates one that is signed by itself.
pub(crate) fn validity(pem: &[u8]) -> Option<(u64, u64)> {
    let certificate = CertificateDer::from_pem_slice(pem).ok()?;
    let (_, parsed) = X509Certificate::from_der(&certificate).ok()?;
    let is_verified = parsed.is_ca() || parsed.issuer() != parsed.subject();
    let [begins, ends] = [parsed.validity().not_before, parsed.validity().not_after]
        .map(|time| u64::try_from(time.timestamp()).unwrap_or(0));
    is_verified.then_some((begins, ends))
}

/// The text of the file at `path`, and the certificates in it. There is at least one.
fn certificates(
    path: &Path,
    host: &str,
) -> Result<(String, Vec<CertificateDer<'static>>), CertificateError> {
    let text = files::read(path).map_err(|error| unreadable(error, host))?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok((text, found)),
        _ => Err(CertificateError::NoCertificate { path: path.to_owned() }),
    }
}

fn unreadable(error: FileError, host: &str) -> CertificateError {
    match error {
        FileError::Read { path, source } if source.kind() == io::ErrorKind::NotFound => {
            CertificateError::Missing { path, host: host.to_owned() }
        }
        other => CertificateError::File(other),
    }
}
