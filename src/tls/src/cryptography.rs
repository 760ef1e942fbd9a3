//! The one provider of cryptography for TLS and for signed tokens.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, aws_lc_rs};

/// Returns the provider of this process. That is aws-lc with random numbers from the kernel, except
/// in the simulator, which installs a seeded one.
pub fn current() -> Arc<CryptoProvider> {
    CryptoProvider::get_default()
        .cloned()
        .unwrap_or_else(|| Arc::new(aws_lc_rs::default_provider()))
}

/// Offers the provider to libraries that build their own TLS settings.
pub fn install() {
    // An error means that it is installed already.
    let _ = aws_lc_rs::default_provider().install_default();
}
