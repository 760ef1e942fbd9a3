//! The one reader for files with certificates, CAs, keys and revocation lists. It does no I/O.
//!
//! A file is any sequence of PEM blocks, DER objects and comments, as `cat` and editors make it.
//! The usual readers skip what they do not understand, and so a stray byte order mark can hide a
//! revocation list. This one has two guarantees:
//! - It returns every object of the wanted kind, or it refuses the file. It passes over another
//!   kind only where that cannot have been meant to act, such as a key beside its certificate.
//! - An error has a line number, but nothing of the file's content, which may be a private key.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod blocks;
mod kind;
#[cfg(test)]
mod tests;

use kind::Kind;
use rustls_pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, PrivatePkcs1KeyDer,
    PrivatePkcs8KeyDer, PrivateSec1KeyDer,
};
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo, X509Certificate};

/// Why a file is refused. The messages for a missing object begin like Go's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("line {line}: {what}")]
    Malformed { line: usize, what: &'static str },
    #[error("line {line}: {found} would have no effect in this file")]
    Misplaced { line: usize, found: &'static str },
    #[error("tls: failed to find any PEM data in certificate input")]
    NoCertificate,
    #[error("tls: failed to find any PEM data in key input")]
    NoKey,
    #[error("the file has several keys, and only one could be used")]
    SeveralKeys,
    #[error("the private key is encrypted. Decrypt it, for example with `openssl pkey`")]
    EncryptedKey,
    #[error("x509: malformed crl: the file has no revocation list")]
    NoList,
}

/// Reads the chain that a server or a client presents, leaf first. It has at least one certificate.
pub fn chain(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    certificates(file, |kind| kind != Kind::Unknown)
}

/// Reads trusted CAs, at least one. Unlike in a [`chain`], a revocation list among them is an
/// error, because other servers would apply it.
pub fn authorities(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    certificates(file, |kind| !matches!(kind, Kind::Unknown | Kind::RevocationList))
}

fn certificates(
    file: &[u8],
    is_allowed: fn(Kind) -> bool,
) -> Result<Vec<CertificateDer<'static>>, Error> {
    let mut found = Vec::new();
    for block in read(file, is_allowed)?.into_iter().filter(|it| it.kind == Kind::Certificate) {
        if X509Certificate::from_der(&block.der).is_err() {
            return Err(Error::Malformed { line: block.line, what: "x509: malformed certificate" });
        }
        found.push(block.der.into());
    }
    if found.is_empty() { Err(Error::NoCertificate) } else { Ok(found) }
}

/// Reads the private keys of a file, at least one.
pub fn private_keys(file: &[u8]) -> Result<Vec<PrivateKeyDer<'static>>, Error> {
    let blocks = read(file, |kind| kind != Kind::Unknown)?;
    let has_encrypted = blocks.iter().any(|it| it.kind == Kind::EncryptedKey);
    let keys = Vec::from_iter(blocks.into_iter().filter_map(|block| match block.kind {
        Kind::Pkcs1Key => Some(PrivatePkcs1KeyDer::from(block.der).into()),
        Kind::Pkcs8Key => Some(PrivatePkcs8KeyDer::from(block.der).into()),
        Kind::Sec1Key => Some(PrivateSec1KeyDer::from(block.der).into()),
        _ => None,
    }));
    match (keys.is_empty(), has_encrypted) {
        (false, _) => Ok(keys),
        (true, true) => Err(Error::EncryptedKey),
        (true, false) => Err(Error::NoKey),
    }
}

/// Reads the only private key of a file.
pub fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    let [key] = <[_; 1]>::try_from(private_keys(file)?).map_err(|_| Error::SeveralKeys)?;
    Ok(key)
}

/// Reads the only public key of a file, which may be that of a chain's leaf. Returns the bits of
/// its `SubjectPublicKeyInfo`.
pub fn public_key(file: &[u8]) -> Result<Vec<u8>, Error> {
    let mut keys = Vec::new();
    let mut has_leaf = false;
    for block in read(file, |kind| kind != Kind::Unknown)? {
        let bits = |info: &SubjectPublicKeyInfo<'_>| info.subject_public_key.data.to_vec();
        let key = match block.kind {
            Kind::RsaPublicKey => Ok(block.der),
            Kind::PublicKey => SubjectPublicKeyInfo::from_der(&block.der).map(|(_, it)| bits(&it)),
            Kind::Certificate if !has_leaf => {
                has_leaf = true;
                X509Certificate::from_der(&block.der).map(|(_, it)| bits(it.public_key()))
            }
            _ => continue,
        };
        keys.push(key.map_err(|_| Error::Malformed { line: block.line, what: "a malformed key" })?);
    }
    keys.dedup();
    if keys.len() > 1 { Err(Error::SeveralKeys) } else { keys.pop().ok_or(Error::NoKey) }
}

/// Reads revocation lists, at least one. A certificate among them is an error, because whoever has
/// put it there may think that it is revoked.
pub fn revocation_lists(file: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, Error> {
    let blocks = read(file, |kind| kind == Kind::RevocationList)?;
    let lists = Vec::from_iter(blocks.into_iter().map(|it| it.der.into()));
    if lists.is_empty() { Err(Error::NoList) } else { Ok(lists) }
}

/// Returns `true` if Go, and so etcd, finds the same blocks in `file` as we do.
pub fn is_read_alike_by_go(file: &[u8]) -> bool {
    let lines = Vec::from_iter(file.split(|it| *it == b'\n').map(<[u8]>::trim_ascii_end));
    let count = |marker: &[u8]| {
        let is_alone = |line: &[u8]| memchr::memmem::find_iter(line, b"-----").count() == 2;
        lines
            .iter()
            .filter(|it| it.starts_with(marker) && it.ends_with(b"-") && is_alone(it))
            .count()
    };
    let Ok(blocks) = blocks::split(file) else { return false };
    count(blocks::BEGIN) == blocks.len() && count(blocks::END) == blocks.len()
}

/// One object of a file.
struct Block {
    /// Where it begins, counted from 1.
    line: usize,
    kind: Kind,
    der: Vec<u8>,
}

fn read(file: &[u8], is_allowed: fn(Kind) -> bool) -> Result<Vec<Block>, Error> {
    let blocks = blocks::split(file)?;
    match blocks.iter().find(|it| !is_allowed(it.kind)) {
        Some(block) => Err(Error::Misplaced { line: block.line, found: block.kind.description() }),
        None => Ok(blocks),
    }
}
