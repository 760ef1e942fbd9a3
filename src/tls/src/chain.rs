//! The rules for certificate chains that Go has and webpki lacks.
//!
//! These are the rules of Go's `Certificate.Verify`. They hold for the root too, although an
//! operator has chosen it:
//! - Every certificate of the chain is within its validity period.
//! - Each signer is a CA by its basic constraints, its key usage allows signing certificates, and
//!   its path length is sufficient. A root of version 1 has no constraints, but it may sign. An
//!   intermediate certificate of version 1 may not, because `openssl x509 -req` makes such
//!   certificates for clients.
//! - If a certificate lists extended key usages, the use is among them.
//! - No certificate has a critical extension that Go does not know.
//! - The chain satisfies its constraints on [`names`] and on [`policies`].
//!
//! webpki reads only the name, the key and the name constraints of a root, and it ignores the key
//! usage of all signers, and policies. [`check_path`] applies the missing rules to each path that
//! webpki finds.
//!
//! [`verify`] is a second way to find a path, for chains that webpki rejects but Go accepts. A leaf
//! is accepted if it is byte for byte one of the roots, or if a root has signed it, directly or
//! through the received intermediate certificates. Its X.509 version does not matter, and neither
//! does a CA flag.

mod names;
mod policies;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use rustls_pki_types::{
    CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::oid_registry::{
    OID_X509_EXT_INHIBIT_ANY_POLICY, OID_X509_EXT_POLICY_CONSTRAINTS, OID_X509_EXT_POLICY_MAPPINGS,
};
use x509_parser::prelude::FromDer;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

/// Whether a certificate authenticates a client or a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    Client,
    Server,
}

/// There is no acceptable chain. It carries no details, because the caller reports webpki's error
/// instead.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NoChain;

/// The maximum number of signatures that one search verifies. Without it, a client could send many
/// intermediate certificates that have signed each other, and keep a thread busy for hours.
const SIGNATURES_MAX: usize = 100;

type Algorithms<'a> = &'a [&'a dyn SignatureVerificationAlgorithm];

/// Looks for a chain from `leaf` to one of `roots`.
pub(super) fn verify(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    now: UnixTime,
    usage: Usage,
    algorithms: Algorithms<'_>,
) -> Result<(), NoChain> {
    let usable = |der| Link::read(der).filter(|link| link.is_usable(now, usage));
    let leaf = usable(leaf).ok_or(NoChain)?;
    let search = Search {
        roots: roots.iter().filter_map(usable).collect(),
        intermediates: intermediates.iter().filter_map(usable).collect(),
        algorithms,
        signatures_left: Cell::new(SIGNATURES_MAX),
    };
    let is_root = search.roots.iter().any(|root| root.der == leaf.der);
    if is_root || search.reaches_root(&[&leaf]) { Ok(()) } else { Err(NoChain) }
}

/// Applies Go's additional rules to a certificate path that webpki has accepted. `path` begins with
/// the leaf, and ends with the root.
pub(super) fn check_path(
    path: &[CertificateDer<'_>],
    now: UnixTime,
    usage: Usage,
) -> Result<(), webpki::Error> {
    let parsed: Option<Vec<_>> = path.iter().map(|der| certificate(der)).collect();
    let parsed = parsed.ok_or(webpki::Error::BadDer)?;
    let [_leaf, intermediates @ .., root] = &parsed[..] else {
        return Err(webpki::Error::UnknownIssuer);
    };
    if !intermediates.iter().enumerate().all(|(below, signer)| may_sign(signer, below)) {
        return Err(webpki::Error::EndEntityUsedAsCa);
    }
    check_dates(root, now)?;
    if !parsed.iter().all(has_known_extensions) {
        return Err(webpki::Error::UnsupportedCriticalExtension);
    }
    if !root_may_sign(root, intermediates.len()) || !allows(root, usage) {
        return Err(webpki::Error::EndEntityUsedAsCa);
    }
    check_constraints(&parsed.iter().collect::<Vec<_>>())
}

fn check_constraints(path: &[&X509Certificate<'_>]) -> Result<(), webpki::Error> {
    if !names::are_permitted(path) {
        return Err(webpki::Error::NameConstraintViolation);
    }
    if !policies::are_satisfied(path) {
        // webpki has no error for policies.
        return Err(webpki::Error::ExtensionValueInvalid);
    }
    Ok(())
}

struct Link<'a> {
    der: &'a [u8],
    certificate: X509Certificate<'a>,
}

impl<'a> Link<'a> {
    fn read(der: &'a CertificateDer<'_>) -> Option<Self> {
        let der = der.as_ref();
        Some(Self { der, certificate: certificate(der)? })
    }

    /// Tells whether the search may use this certificate, as a leaf or as a signer.
    fn is_usable(&self, now: UnixTime, usage: Usage) -> bool {
        check_dates(&self.certificate, now).is_ok()
            && has_known_extensions(&self.certificate)
            && allows(&self.certificate, usage)
    }
}

struct Search<'a> {
    roots: Vec<Link<'a>>,
    intermediates: Vec<Link<'a>>,
    algorithms: Algorithms<'a>,
    signatures_left: Cell<usize>,
}

impl Search<'_> {
    /// Returns `true` if `path`, which begins with the leaf, can be continued to a root.
    fn reaches_root(&self, path: &[&Link<'_>]) -> bool {
        let child = path.last().expect("a path has a leaf");
        let below = path.len() - 1;
        let ends_path = |root: &Link<'_>| {
            root_may_sign(&root.certificate, below)
                && self.is_signed_by(child, root)
                && Self::satisfies_constraints(path, root)
        };
        let continues_path = |signer: &Link<'_>| {
            path.iter().all(|link| link.der != signer.der)
                && may_sign(&signer.certificate, below)
                && self.is_signed_by(child, signer)
                && self.reaches_root(&[path, &[signer]].concat())
        };
        self.roots.iter().any(ends_path) || self.intermediates.iter().any(continues_path)
    }

    fn satisfies_constraints(path: &[&Link<'_>], root: &Link<'_>) -> bool {
        let mut certificates: Vec<_> = path.iter().map(|link| &link.certificate).collect();
        certificates.push(&root.certificate);
        check_constraints(&certificates).is_ok()
    }

    fn is_signed_by(&self, child: &Link<'_>, signer: &Link<'_>) -> bool {
        child.certificate.issuer().as_raw() == signer.certificate.subject().as_raw()
            && self.is_signature_of(child.der, &signer.certificate)
    }

    /// Tells whether the key of `signer` signed the certificate `der`. Always returns `false` once
    /// the search has checked `SIGNATURES_MAX` signatures.
    fn is_signature_of(&self, der: &[u8], signer: &X509Certificate<'_>) -> bool {
        let Some(left) = self.signatures_left.get().checked_sub(1) else { return false };
        self.signatures_left.set(left);
        let Some(signed) = Signed::read(der) else { return false };
        let Some(key) = Key::read(signer.public_key().raw) else { return false };
        self.algorithms
            .iter()
            .filter(|algorithm| {
                algorithm.signature_alg_id().as_ref() == signed.algorithm
                    && algorithm.public_key_alg_id().as_ref() == key.algorithm
            })
            .any(|algorithm| {
                algorithm.verify_signature(key.bits, signed.message, signed.signature).is_ok()
            })
    }
}

fn check_dates(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), webpki::Error> {
    let time = |time: ASN1Time| {
        UnixTime::since_unix_epoch(Duration::from_secs(time.timestamp().try_into().unwrap_or(0)))
    };
    let validity = certificate.validity();
    let not_before = time(validity.not_before);
    let not_after = time(validity.not_after);
    if now < not_before {
        return Err(webpki::Error::CertNotValidYet { time: now, not_before });
    }
    if now > not_after {
        return Err(webpki::Error::CertExpired { time: now, not_after });
    }
    Ok(())
}

/// Returns `true` if no extension occurs twice, and if Go understands all that it must not ignore.
fn has_known_extensions(certificate: &X509Certificate<'_>) -> bool {
    let extensions = certificate.extensions();
    let kinds: BTreeSet<_> = extensions.iter().map(|it| it.oid.as_bytes()).collect();
    let is_acceptable = |it: &X509Extension<'_>| may_be_ignored(it) || is_known(it);
    kinds.len() == extensions.len() && extensions.iter().all(is_acceptable)
}

/// Go enforces the constraints on policies even if they are not critical.
fn may_be_ignored(extension: &X509Extension<'_>) -> bool {
    let constraints = [
        OID_X509_EXT_POLICY_CONSTRAINTS,
        OID_X509_EXT_POLICY_MAPPINGS,
        OID_X509_EXT_INHIBIT_ANY_POLICY,
    ];
    !extension.critical && !constraints.contains(&extension.oid)
}

fn is_known(extension: &X509Extension<'_>) -> bool {
    use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
    match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(names) => {
            let mut names = names.general_names.iter();
            names.any(|name| matches!(name, DNSName(_) | IPAddress(_) | RFC822Name(_) | URI(_)))
        }
        ParsedExtension::AuthorityKeyIdentifier(_)
        | ParsedExtension::SubjectKeyIdentifier(_)
        | ParsedExtension::KeyUsage(_)
        | ParsedExtension::CertificatePolicies(_)
        | ParsedExtension::PolicyMappings(_)
        | ParsedExtension::BasicConstraints(_)
        | ParsedExtension::NameConstraints(_)
        | ParsedExtension::PolicyConstraints(_)
        | ParsedExtension::ExtendedKeyUsage(_)
        | ParsedExtension::CRLDistributionPoints(_)
        | ParsedExtension::InhibitAnyPolicy(_) => true,
        _ => false,
    }
}

/// Like `may_sign`, but also accepts an X.509 v1 root, which cannot have CA extensions.
fn root_may_sign(root: &X509Certificate<'_>, below: usize) -> bool {
    root.version() == X509Version::V1 || may_sign(root, below)
}

/// Tells whether `signer` is a CA that may sign certificates, with `below` intermediate
/// certificates between it and the leaf.
fn may_sign(signer: &X509Certificate<'_>, below: usize) -> bool {
    let Ok(Some(constraints)) = signer.basic_constraints() else { return false };
    let Ok(usage) = signer.key_usage() else { return false };
    let allows_depth = match constraints.value.path_len_constraint {
        Some(max) => usize::try_from(max).is_ok_and(|max| below <= max),
        None => true,
    };
    let signs_certificates = usage.is_none_or(|usage| usage.value.key_cert_sign());
    constraints.value.ca && allows_depth && signs_certificates
}

/// Tells whether a certificate's extended key usage permits `usage`. Without that extension, every
/// usage is permitted.
fn allows(certificate: &X509Certificate<'_>, usage: Usage) -> bool {
    match certificate.extended_key_usage() {
        Ok(None) => true,
        Ok(Some(extended)) => {
            extended.value.any
                || match usage {
                    Usage::Client => extended.value.client_auth,
                    Usage::Server => extended.value.server_auth,
                }
        }
        Err(_) => false,
    }
}

/// Returns the subject of a certificate in DER.
pub(super) fn subject(der: &CertificateDer<'_>) -> Option<Vec<u8>> {
    Some(certificate(der.as_ref())?.subject().as_raw().to_vec())
}

/// Returns the public key of a certificate in the structure that TLS uses.
pub(super) fn public_key_info(
    der: &CertificateDer<'_>,
) -> Option<SubjectPublicKeyInfoDer<'static>> {
    Some(certificate(der.as_ref())?.public_key().raw.to_vec().into())
}

/// Tells whether the certificate's key made `signature` on `message` with one of the `algorithms`.
pub(super) fn signed_by_key_of(
    der: &CertificateDer<'_>,
    message: &[u8],
    signature: &[u8],
    algorithms: Algorithms<'_>,
) -> bool {
    let Some(certificate) = certificate(der.as_ref()) else { return false };
    let Some(key) = Key::read(certificate.public_key().raw) else { return false };
    algorithms
        .iter()
        .filter(|algorithm| algorithm.public_key_alg_id().as_ref() == key.algorithm)
        .any(|algorithm| algorithm.verify_signature(key.bits, message, signature).is_ok())
}

/// Parses a certificate. There must be no bytes after it.
fn certificate(der: &[u8]) -> Option<X509Certificate<'_>> {
    let (rest, certificate) = X509Certificate::from_der(der).ok()?;
    rest.is_empty().then_some(certificate)
}

/// The three parts of a signed certificate, as raw DER, because a signature covers the exact bytes.
struct Signed<'a> {
    message: &'a [u8],
    algorithm: &'a [u8],
    signature: &'a [u8],
}

impl<'a> Signed<'a> {
    fn read(der: &'a [u8]) -> Option<Self> {
        let outer = Element::read(der)?.expect(SEQUENCE)?;
        let message = Element::read(outer.contents)?.expect(SEQUENCE)?;
        let algorithm = Element::read(message.rest)?.expect(SEQUENCE)?;
        let signature = Element::read(algorithm.rest)?.bit_string()?;
        Some(Self { message: message.whole, algorithm: algorithm.contents, signature })
    }
}

struct Key<'a> {
    algorithm: &'a [u8],
    bits: &'a [u8],
}

impl<'a> Key<'a> {
    fn read(der: &'a [u8]) -> Option<Self> {
        let outer = Element::read(der)?.expect(SEQUENCE)?;
        let algorithm = Element::read(outer.contents)?.expect(SEQUENCE)?;
        let bits = Element::read(algorithm.rest)?.bit_string()?;
        Some(Self { algorithm: algorithm.contents, bits })
    }
}

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;

/// A DER element and the bytes after it.
struct Element<'a> {
    tag: u8,
    whole: &'a [u8],
    contents: &'a [u8],
    rest: &'a [u8],
}

impl<'a> Element<'a> {
    /// Parses the tag, length and contents of the first element in `der`. A length byte of `0x80 +
    /// n` means that the length is in the next `n` bytes.
    fn read(der: &'a [u8]) -> Option<Self> {
        let (&tag, after) = der.split_first()?;
        let (&first, after) = after.split_first()?;
        let (len, after) = match first {
            0..=0x7f => (usize::from(first), after),
            0x81..=0x84 => {
                let (bytes, after) = after.split_at_checked(usize::from(first & 0x7f))?;
                (bytes.iter().fold(0, |len, byte| len << 8 | usize::from(*byte)), after)
            }
            _ => return None,
        };
        let (contents, rest) = after.split_at_checked(len)?;
        Some(Self { tag, whole: &der[..der.len() - rest.len()], contents, rest })
    }

    fn expect(self, tag: u8) -> Option<Self> {
        (self.tag == tag).then_some(self)
    }

    /// Returns the content of a bit string, which must consist of whole bytes.
    fn bit_string(self) -> Option<&'a [u8]> {
        match self.expect(BIT_STRING)?.contents.split_first()? {
            (0, bytes) => Some(bytes),
            _ => None,
        }
    }
}
