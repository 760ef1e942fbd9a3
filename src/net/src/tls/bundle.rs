//! Follows a file of trusted CAs, so that a CA can be added, renewed or removed without a restart.
//!
//! Each handshake reads the file, and parses it if a byte has changed. If the file is missing or
//! cannot be parsed, the last usable CAs stay, because a slip with one file must not cut off all
//! clients and members. The log gets one warning for that.
//!
//! Left out:
//! - Open connections are not checked again.
//! - A file that is cut off between two certificates looks complete. Only an atomic rename rules
//!   that out.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tracing::{info, warn};

use super::TlsError;
use super::load::{self, Roots};

/// The CAs of one file, or of the system.
#[derive(Debug)]
pub(super) struct Bundle {
    /// The file to reload. It is `None` for the system's CAs, and for a pipe, from which a second
    /// read would get nothing or block forever.
    path: Option<PathBuf>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The bytes of the last read, usable or not. `None` if that read failed.
    seen: Option<Vec<u8>>,
    /// The CAs of the last usable content.
    roots: Arc<Roots>,
}

impl Bundle {
    /// Returns the CAs to trust now. The result is the same `Arc` as long as they do not change.
    pub(super) fn roots(&self) -> Arc<Roots> {
        // NB: Read the file under the lock. Otherwise, a slow thread could overwrite newer CAs with
        // the older ones that it has read.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(path) = &self.path else { return state.roots.clone() };
        let read = load::read(path);
        if read.as_ref().ok() == state.seen.as_ref() {
            return state.roots.clone();
        }

        state.seen = read.as_ref().ok().cloned();
        let file = path.display();
        match read.and_then(|pem| Self::parse(path, &pem)) {
            Ok(roots) => {
                info!(%file, certificates = roots.certificates.len(), "CA file was reloaded");
                if roots.certificates != state.roots.certificates {
                    state.roots = Arc::new(roots);
                }
            }
            Err(error) => {
                warn!(%file, %error, "CA file is unusable; the previous CAs stay trusted")
            }
        }
        state.roots.clone()
    }

    /// Parses the file on a reload. Startup skips malformed certificates, but a reload rejects
    /// them, because they may be damaged copies of CAs that are trusted now.
    fn parse(path: &Path, pem: &[u8]) -> Result<Roots, TlsError> {
        let roots = Roots::new(load::certificates(path, pem)?);
        let unknown_to_webpki = &roots.certificates[roots.anchors.len()..];
        if unknown_to_webpki.iter().any(|der| x509_parser::parse_x509_certificate(der).is_err()) {
            return Err(load::contents(path, "x509: malformed certificate"));
        }
        // The PEM parser silently skips a block with a damaged BEGIN line. Count the END lines to
        // detect that.
        let text = String::from_utf8_lossy(pem);
        let end_lines = text.lines().filter(|it| it.starts_with("-----END CERTIFICATE-----"));
        if end_lines.count() > roots.certificates.len() {
            return Err(load::contents(path, "a certificate has no valid BEGIN line"));
        }
        Ok(roots)
    }
}

/// The CA bundles in use, by path. All users of a file share one bundle, so that they all fall back
/// to the same CAs if the file becomes invalid.
#[derive(Default)]
pub(super) struct Bundles(Mutex<BTreeMap<Option<PathBuf>, Weak<Bundle>>>);

impl Bundles {
    /// Returns the shared bundle for the CA file at `path`, or for the system's CAs if `path` is
    /// `None`. Fails on an invalid file, unless its bundle is already open.
    pub(super) fn open(&self, path: Option<&Path>) -> Result<Arc<Bundle>, TlsError> {
        let key = path.map(PathBuf::from);
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(bundle) = open.get(&key).and_then(Weak::upgrade) {
            return Ok(bundle);
        }

        let mut seen = None;
        let certificates = match path {
            Some(path) => {
                let pem = load::read(path)?;
                let certificates = load::certificates(path, &pem)?;
                seen = Some(pem);
                certificates
            }
            None => load::system_certificates(),
        };
        if certificates.is_empty() {
            // As in etcd, only handshakes fail. A single member never verifies a peer.
            warn!("no CA file was given and the system has none, so no certificate is trusted");
        }

        let state = Mutex::new(State { seen, roots: Arc::new(Roots::new(certificates)) });
        let bundle = Arc::new(Bundle { path: key.clone().filter(|it| it.is_file()), state });
        open.insert(key, Arc::downgrade(&bundle));
        Ok(bundle)
    }
}
