//! The cryptography of all TLS connections.

use std::sync::Arc;

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but aws-lc is a large library in C to build"
)]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Lets other crates use the same cryptography. Their clients need that even without TLS.
pub(crate) fn install_provider() {
    // It is not an error if it is installed already.
    let _ = Arc::unwrap_or_clone(provider()).install_default();
}
