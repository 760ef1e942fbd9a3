//! Follows a file of certificate revocation lists (CRLs).
//!
//! As in etcd, the signature, the issuer and the dates of a list are not checked, because the file
//! comes from the operator. An unusable file rejects new connections.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use rustls_pki_types::CertificateDer;
use x509_parser::num_bigint::BigUint;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use super::followed::Followed;
use super::{TlsError, load, rejected};

/// For Helm, which cannot sign a list, the file may be this word and then hexadecimal numbers.
const PLAIN_LIST: &[u8] = b"revoked:";

/// Serial numbers in hexadecimal, without leading zeros.
pub type Serials = BTreeSet<String>;

#[derive(Debug)]
pub(super) struct RevocationList {
    path: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    file: Followed,
    /// The result for the last content.
    parsed: Result<Arc<Serials>, String>,
}

impl RevocationList {
    pub(super) fn new(path: PathBuf) -> Arc<Self> {
        let state = State { file: Followed::default(), parsed: Err(String::new()) };
        Arc::new(Self { path, state: Mutex::new(state) })
    }

    /// Returns what the file lists now. The result is the same `Arc` until the file changes.
    pub(super) fn serials(&self) -> Result<Arc<Serials>, String> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(read) = state.file.read_if_changed(&self.path) {
            let parsed = read.and_then(|bytes| parse(&self.path, bytes));
            state.parsed = parsed.map(Arc::new).map_err(|error| error.to_string());
        }
        state.parsed.clone()
    }

    /// Fails if the file lists any certificate of `chain`, or is unusable.
    pub(super) fn check(&self, chain: &[CertificateDer<'_>]) -> io::Result<()> {
        let listed =
            self.serials().map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?;
        match serials_of(chain)?.intersection(&listed).next() {
            Some(serial) => {
                Err(rejected(format!("transport: certificate serial {serial} revoked")))
            }
            None => Ok(()),
        }
    }
}

/// Returns the serial numbers in a file of revocation lists.
///
/// # Errors
/// If the file cannot be read, or does not consist of complete lists.
pub fn revoked_serials(path: &Path) -> Result<Serials, TlsError> {
    parse(path, &load::read(path)?)
}

/// Returns `true` if all releases of etcd read the whole file: it is one list in DER format, and
/// not of version 1, which has no field for its version.
pub fn is_der_list(path: &Path) -> bool {
    let Ok(file) = load::read(path) else { return false };
    let lists = mainstay_pem::revocation_lists(&file);
    let has_version = parse_x509_crl(&file).is_ok_and(|(_, list)| list.version().is_some());
    has_version && lists.is_ok_and(|lists| lists.len() == 1)
}

fn parse(path: &Path, file: &[u8]) -> Result<Serials, TlsError> {
    let malformed = || load::contents(path, "x509: malformed crl");
    if let Some(plain) = file.strip_prefix(PLAIN_LIST) {
        let words = plain.split(u8::is_ascii_whitespace).filter(|it| !it.is_empty());
        let serials = words.map(|it| BigUint::parse_bytes(it, 16).ok_or_else(malformed));
        return serials.map(|serial| Ok(hex(&serial?))).collect();
    }
    let mut revoked = Serials::new();
    for der in mainstay_pem::revocation_lists(file).map_err(|it| load::contents(path, it))? {
        let (_, list) = parse_x509_crl(&der).map_err(|_| malformed())?;
        revoked.extend(list.iter_revoked_certificates().map(|it| hex(it.serial())));
    }
    Ok(revoked)
}

pub(super) fn serials_of(chain: &[CertificateDer<'_>]) -> io::Result<Serials> {
    let mut serials = Serials::new();
    for der in chain {
        let (_, certificate) =
            parse_x509_certificate(der).map_err(|_| rejected("x509: malformed certificate"))?;
        serials.insert(hex(&certificate.serial));
    }
    Ok(serials)
}

fn hex(serial: &BigUint) -> String {
    format!("{serial:x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_parsed_again_only_when_its_bytes_change() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let list = RevocationList::new(file.path().into());
        let read = |text: &str| {
            std::fs::write(file.path(), text).expect("write");
            list.serials()
        };
        let first = read("revoked: 0a").expect("it is valid");
        assert!(Arc::ptr_eq(&first, &read("revoked: 0a").expect("it is valid")));
        assert_eq!(*read("revoked: 0b").expect("it is valid"), ["b".to_owned()].into());
        read("revoked: 0x").expect_err("it is malformed");
    }
}
