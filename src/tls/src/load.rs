//! Reads certificates, keys and CAs from their files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SigningKey};
use rustls_native_certs::{load_certs_from_paths, load_native_certs};
use rustls_pki_types::{CertificateDer, TrustAnchor};

use super::{TlsError, chain};

const UNSUPPORTED_KEY: &str = "tls: failed to parse private key: it is damaged, or is not RSA with \
    two primes and 2,048 to 8,192 bits, ECDSA on P-256, P-384 or P-521, or Ed25519";

/// The content of a certificate file and its key file. Two values are equal if no byte has changed.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Pair {
    certificate: Arc<[u8]>,
    key: Arc<[u8]>,
}

impl std::fmt::Debug for Pair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pair") // Never print the private key.
    }
}

impl Pair {
    /// Reads both files.
    pub(super) fn read(cert_file: &Path, key_file: &Path) -> Result<Self, TlsError> {
        Ok(Self { certificate: read(cert_file)?.into(), key: read(key_file)?.into() })
    }

    /// Parses both files, and takes the key that matches the certificate.
    pub(super) fn certified(
        &self,
        provider: &CryptoProvider,
        cert_file: &Path,
        key_file: &Path,
    ) -> Result<CertifiedKey, TlsError> {
        let chain = mainstay_pem::chain(&self.certificate).map_err(|it| contents(cert_file, it))?;
        let keys = mainstay_pem::private_keys(&self.key).map_err(|it| contents(key_file, it))?;
        let loaded = keys.into_iter().map(|key| provider.key_provider.load_private_key(key));
        let loaded = Vec::from_iter(loaded.flatten());
        if loaded.is_empty() {
            return Err(contents(key_file, UNSUPPORTED_KEY));
        }
        // `CertifiedKey::keys_match` would fail for each certificate that webpki cannot parse.
        let certified = chain::public_key_info(&chain[0]);
        let fits = |key: &Arc<dyn SigningKey>| certified.is_none() || key.public_key() == certified;
        match loaded.into_iter().find(fits) {
            Some(key) => Ok(CertifiedKey::new(chain, key)),
            None => Err(contents(cert_file, "tls: private key does not match public key")),
        }
    }
}

#[derive(Debug)]
pub(super) struct Roots {
    /// The CAs as webpki's trust anchors. `anchors[i]` belongs to `certificates[i]`.
    pub(super) anchors: Vec<TrustAnchor<'static>>,
    /// The certificates of the file. Those that webpki cannot read are at the end.
    pub(super) certificates: Vec<CertificateDer<'static>>,
}

impl Roots {
    pub(super) fn new(mut certificates: Vec<CertificateDer<'static>>) -> Self {
        certificates.sort_by_cached_key(|root| webpki::anchor_from_trusted_cert(root).is_err());
        let anchors = certificates.iter().map_while(|root| {
            webpki::anchor_from_trusted_cert(root).ok().map(|anchor| anchor.to_owned())
        });
        Self { anchors: anchors.collect(), certificates }
    }
}

/// Returns the CAs of the system, which may be none. Unreadable files are skipped.
///
/// As in Go's `crypto/x509`, `SSL_CERT_FILE` and `SSL_CERT_DIR` name further CAs. The default CAs
/// are left out only if both variables are set.
pub(super) fn system_certificates() -> Vec<CertificateDer<'static>> {
    let mut found = load_native_certs().certs;
    let is_set = |name| std::env::var_os(name).is_some();
    if is_set("SSL_CERT_FILE") != is_set("SSL_CERT_DIR") {
        found.extend(load_certs_from_paths(None, Some(Path::new("/etc/ssl/certs"))).certs);
    }
    found
}

/// Returns `true` if we read certificates from a file that etcd would not. A pipe is not read
/// again.
pub fn has_block_that_go_skips(path: &Path) -> bool {
    let differs =
        |file: &[u8]| mainstay_pem::chain(file).is_ok() && !mainstay_pem::is_read_alike_by_go(file);
    path.is_file() && read(path).is_ok_and(|file| differs(&file))
}

// NB: This bypasses the runtime's `Disk` on purpose. TLS files are the operator's configuration,
// not member data, so even a simulation reads them from the real file system.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| TlsError::Read { path: path.into(), error })
}

/// Builds the error for a file with invalid contents.
pub(super) fn contents(path: &Path, what: impl ToString) -> TlsError {
    TlsError::Contents { path: PathBuf::from(path), what: what.to_string() }
}
