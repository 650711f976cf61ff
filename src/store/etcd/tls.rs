//! TLS for etcd members whose URLs begin with `https://`: the trusted CA, and our client certificate.

use std::{
    error::Error,
    path::{Path, PathBuf},
};

use etcd_client::{Certificate, Identity, TlsOptions};
use pgcm_system::files::{self, FileError};
use tonic::{Code, transport::Endpoint};

const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{path} contains no certificate; expected `{CERTIFICATE}` in it")]
    NoCertificate { path: PathBuf },
    #[error("a certificate in {path} cannot be read; expected complete PEM certificates")]
    BrokenCertificate { path: PathBuf, source: tonic::transport::Error },
    #[error(
        "{certificate} and {key} are not a certificate and its key, both as PEM, the key without a passphrase"
    )]
    NoIdentity { certificate: PathBuf, key: PathBuf, source: tonic::transport::Error },
}

/// The certificates of a client. Cheap to clone for each connection.
#[derive(Debug, Clone)]
pub struct Tls {
    options: TlsOptions,
    ca: PathBuf,
    shows: bool,
}

impl Tls {
    /// Trusts members whose certificates were signed by the CAs in the file `ca`.
    pub fn trusting(ca: &Path) -> Result<Self, TlsError> {
        let certificates = Certificate::from_pem(certificates(ca)?);
        let path = ca.to_owned();
        match usable(TlsOptions::new().ca_certificate(certificates)) {
            Ok(options) => Ok(Self { options, ca: path, shows: false }),
            Err(source) => Err(TlsError::BrokenCertificate { path, source }),
        }
    }

    /// Also uses a client certificate. Only the owner may be able to read the file `key`.
    pub fn showing(self, certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let identity = Identity::from_pem(certificates(certificate)?, files::read_secret(key)?);
        match usable(self.options.identity(identity)) {
            Ok(options) => Ok(Self { options, shows: true, ca: self.ca }),
            Err(source) => {
                let (certificate, key) = (certificate.to_owned(), key.to_owned());
                Err(TlsError::NoIdentity { certificate, key, source })
            }
        }
    }

    pub(super) fn options(&self) -> TlsOptions {
        self.options.clone()
    }

    /// A hint for the user, if `error` may be caused by certificates.
    pub(super) fn hint(&self, error: &etcd_client::Error) -> Option<String> {
        let etcd_client::Error::GRpcStatus(status) = error else { return None };
        if status.message().contains("invalid peer certificate") {
            return Some(format!("its certificate was checked with {}", self.ca.display()));
        }
        // A member that requires a client certificate accepts the connection first and then closes it.
        let hung_up = status.source().is_some() && status.code() != Code::Unavailable;
        (hung_up && !self.shows)
            .then(|| "it may require a client certificate: see etcd.cert-file".to_owned())
    }
}

/// Checks `options` now. Otherwise errors would appear only in later calls, when an endpoint is created.
fn usable(options: TlsOptions) -> Result<TlsOptions, tonic::transport::Error> {
    Endpoint::from_static("https://etcd").tls_config(options.clone()).map(|_| options)
}

fn certificates(path: &Path) -> Result<String, TlsError> {
    let text = files::read(path)?;
    if text.contains(CERTIFICATE) {
        Ok(text)
    } else {
        Err(TlsError::NoCertificate { path: path.to_owned() })
    }
}
