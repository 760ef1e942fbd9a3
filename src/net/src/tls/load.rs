//! Reads certificates, keys and CAs from PEM files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;
use rustls_native_certs::{load_certs_from_paths, load_native_certs};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, TrustAnchor};

use super::{TlsError, chain};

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

    /// Parses both files and checks that certificate and key match.
    pub(super) fn certified(
        &self,
        provider: &CryptoProvider,
        cert_file: &Path,
        key_file: &Path,
    ) -> Result<CertifiedKey, TlsError> {
        let chain = certificates(cert_file, &self.certificate)?;
        let key = PrivateKeyDer::from_pem_slice(&self.key)
            .map_err(|_| contents(key_file, "tls: failed to find any PEM data in key input"))?;
        let key = provider.key_provider.load_private_key(key).map_err(|_| {
            contents(
                key_file,
                "tls: failed to parse private key (RSA, ECDSA on P-256, P-384 and P-521, and \
                 Ed25519 are supported)",
            )
        })?;
        // `CertifiedKey::keys_match` would fail for each certificate that webpki cannot parse.
        if let Some(certified) = chain::public_key_info(&chain[0])
            && key.public_key().is_some_and(|own| own != certified)
        {
            return Err(contents(cert_file, "tls: private key does not match public key"));
        }
        Ok(CertifiedKey::new(chain, key))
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

/// Parses the certificates of a PEM file. There must be at least one.
pub(super) fn certificates(
    path: &Path,
    pem: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let found = found.map_err(|error| contents(path, &error.to_string()))?;
    if found.is_empty() {
        return Err(contents(path, "tls: failed to find any PEM data in certificate input"));
    }
    Ok(found)
}

// NB: This bypasses the runtime's `Disk` on purpose. TLS files are the operator's configuration,
// not member data, so even a simulation reads them from the real file system.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| TlsError::Read { path: path.into(), error })
}

/// Builds the error for a file with invalid contents.
pub(super) fn contents(path: &Path, what: &str) -> TlsError {
    TlsError::Contents { path: PathBuf::from(path), what: what.into() }
}
