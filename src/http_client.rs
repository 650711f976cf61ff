//! A client for the HTTP API of another program in the cluster.

use std::{path::Path, time::Duration};

use pgcm_system::files::{self, FileError};
use reqwest::{Certificate, Client, ClientBuilder, Identity, redirect::Policy};

use crate::cryptography::install_provider;

/// A long request to a machine that has died must fail soon.
const KEEPALIVE: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum HttpClientError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(
        "the certificates cannot be used; check {section}.ca-file, {section}.cert-file and {section}.key-file"
    )]
    Certificates { section: &'static str, source: reqwest::Error },
}

/// The files of one `section` of the configuration. An empty path means none.
pub(crate) struct TlsFiles<'a> {
    pub section: &'static str,
    pub ca: &'a Path,
    pub certificate: &'a Path,
    pub key: &'a Path,
}

pub(crate) fn build(client: ClientBuilder, tls: &TlsFiles<'_>) -> Result<Client, HttpClientError> {
    install_provider();
    let unusable = |source| HttpClientError::Certificates { section: tls.section, source };
    // A proxy for the Internet, or a redirect, would take secrets out of the cluster.
    let client = client.no_proxy().redirect(Policy::none()).tcp_nodelay(true);
    let mut client = client.tcp_keepalive(KEEPALIVE).tcp_keepalive_interval(KEEPALIVE);
    if !tls.ca.as_os_str().is_empty() {
        let trusted = Certificate::from_pem_bundle(files::read(tls.ca)?.as_bytes());
        client = client.tls_certs_only(trusted.map_err(unusable)?);
    }
    if !tls.certificate.as_os_str().is_empty() {
        // The certificate may have no line break at its end.
        let own = files::read(tls.certificate)? + "\n" + &files::read_secret(tls.key)?;
        client = client.identity(Identity::from_pem(own.as_bytes()).map_err(unusable)?);
    }
    client.build().map_err(unusable)
}
