//! Recognizes a server by its public key, for a machine that has no CA yet.

use std::sync::Arc;

use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{config::source::sha256, cryptography::provider, model::invitation::DIGITS};

/// The pin of a public `key` in DER.
pub fn of_key(key: &[u8]) -> String {
    sha256(key)[..DIGITS].to_owned()
}

/// The pin of the key in `certificate`.
pub(super) fn of_certificate(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    Some(of_key(parsed.public_key().raw))
}

/// Accepts only the server that has the key with this `pin`. Another machine of its cluster is refused too.
pub fn verifier(pin: &str) -> Arc<dyn ServerCertVerifier> {
    Arc::new(Pinned {
        pin: Some(pin.to_owned()),
        algorithms: provider().signature_verification_algorithms,
    })
}

/// A client that accepts every server that has the key of its certificate, as libpq does by default.
pub fn any_server() -> ClientConfig {
    let verifier = Pinned { pin: None, algorithms: provider().signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(provider());
    #[expect(clippy::expect_used, reason = "ring has the default versions")]
    let builder = builder.with_safe_default_protocol_versions().expect("versions of TLS");
    builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth()
}

#[derive(Debug)]
struct Pinned {
    pin: Option<String>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.pin.is_none() || of_certificate(certificate) == self.pin {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        text: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(text, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        text: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(text, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
