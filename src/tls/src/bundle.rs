//! Follows a file of trusted CAs, so that a CA can be added, renewed or removed without a restart.
//!
//! Each handshake reads the file, and parses it if a byte has changed. If the file is missing or
//! cannot be parsed, the last usable CAs stay, because a slip with one file must not cut off all
//! clients and members. The log gets one warning for that.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tracing::{info, warn};

use super::TlsError;
use super::followed::Followed;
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
    file: Followed,
    /// Whether the last content was usable.
    is_usable: bool,
    /// The CAs of the last usable content.
    roots: Arc<Roots>,
}

/// A usable content of a CA file.
pub(super) struct Content {
    /// Changes with each byte of the file.
    pub(super) version: u64,
    pub(super) roots: Arc<Roots>,
}

impl Bundle {
    /// Returns the CAs to trust now. The result is the same `Arc` as long as they do not change.
    pub(super) fn roots(&self) -> Arc<Roots> {
        self.reloaded().roots.clone()
    }

    /// Returns what the file has now, unless that is unusable.
    pub(super) fn usable_content(&self) -> Option<Content> {
        let state = self.reloaded();
        let content = Content { version: state.file.version(), roots: state.roots.clone() };
        (self.has_file() && state.is_usable).then_some(content)
    }

    /// Returns `true` if the CAs can change.
    pub(super) fn has_file(&self) -> bool {
        self.path.is_some()
    }

    fn reloaded(&self) -> MutexGuard<'_, State> {
        // NB: Read the file under the lock. Otherwise, a slow thread could overwrite newer CAs with
        // the older ones that it has read.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(path) = &self.path else { return state };
        let Some(read) = state.file.read_if_changed(path) else { return state };
        let parsed = read.and_then(|bytes| parse(path, bytes));
        state.is_usable = parsed.is_ok();

        let file = path.display();
        match parsed {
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
        state
    }
}

fn parse(path: &Path, file: &[u8]) -> Result<Roots, TlsError> {
    mainstay_pem::authorities(file).map(Roots::new).map_err(|error| load::contents(path, error))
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

        let mut file = Followed::default();
        let roots = match path {
            Some(path) => parse(path, file.read_if_changed(path).expect("it is the first read")?)?,
            None => Roots::new(load::system_certificates()),
        };
        if roots.certificates.is_empty() {
            // As in etcd, only handshakes fail. A single member never verifies a peer.
            warn!("no CA file was given and the system has none, so no certificate is trusted");
        }

        let state = Mutex::new(State { file, is_usable: true, roots: Arc::new(roots) });
        let bundle = Arc::new(Bundle { path: key.clone().filter(|it| it.is_file()), state });
        open.insert(key, Arc::downgrade(&bundle));
        Ok(bundle)
    }
}
