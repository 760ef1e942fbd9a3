//! Verifies certificates with webpki and Go's rules.
//!
//! If webpki finds a path to a root, and if [`chain`] accepts it too, the certificate is
//! accepted. webpki looks for another path as long as [`chain`] rejects. So an expired root does no
//! harm beside a valid one.
//!
//! If there is no such path, [`chain`] looks for one itself, because many certificates work with
//! etcd but not with webpki, for example:
//! - a leaf that is in the CA file itself;
//! - a leaf that is marked as a CA;
//! - a client certificate of X.509 version 1, which `openssl x509 -req` makes by default;
//! - critical extensions about policies, and name constraints on mailboxes or URIs.
//!
//! If [`chain`] finds none either, the error is webpki's.
//!
//! NB: rustls's functions for a certificate's key and names parse it with webpki, and so they would
//! reject these certificates again.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use super::chain::{self, NoChain, Usage};
use super::identity::PeerIdentity;
use super::load::Roots;
use super::server_name;

/// The limit for the names of the CAs that a client is told, because clients limit the size of a
/// handshake message.
const HINT_BYTES_MAX: usize = 32 << 10;

/// Returns the verifier for client certificates. They must chain to one of the `roots`.
pub(super) fn clients(roots: Arc<Roots>, provider: &CryptoProvider) -> Clients {
    let algorithms = provider.signature_verification_algorithms;
    Clients { roots, algorithms, hints: Vec::new(), is_name_masked: false }
}

/// Returns the verifier for server certificates. They must chain to one of the `roots`.
pub(super) fn servers(roots: Arc<Roots>, provider: &CryptoProvider) -> Arc<dyn ServerCertVerifier> {
    Arc::new(Servers { roots, algorithms: provider.signature_verification_algorithms })
}

/// Returns a verifier that accepts any server (`--insecure-skip-tls-verify`, generated
/// certificates).
pub(super) fn anybody(provider: &CryptoProvider) -> Arc<dyn ServerCertVerifier> {
    Arc::new(Anybody { algorithms: provider.signature_verification_algorithms })
}

/// Looks for a chain from `leaf` to one of the roots, first with webpki and then with the
/// Go-compatible `chain::verify`. If both fail, returns webpki's error.
pub(super) fn check_chain(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &Roots,
    now: UnixTime,
    usage: Usage,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<(), Error> {
    let Err(error) = verify_with_webpki(leaf, intermediates, roots, now, usage, algorithms) else {
        return Ok(());
    };
    chain::verify(leaf, intermediates, &roots.certificates, now, usage, algorithms.all)
        .map_err(|NoChain| Error::InvalidCertificate(reason(error)))
}

/// Lets webpki look for a path that also satisfies Go's rules.
fn verify_with_webpki(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &Roots,
    now: UnixTime,
    usage: Usage,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<(), webpki::Error> {
    let parsed = EndEntityCert::try_from(leaf)?;
    let key_usage = match usage {
        Usage::Client => KeyUsage::client_auth(),
        Usage::Server => KeyUsage::server_auth(),
    };
    let check_path = |path: &VerifiedPath<'_>| {
        let index = roots.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
        let root = &roots.certificates[index.expect("webpki got these anchors")];
        let mut certificates = vec![CertificateDer::from(leaf.as_ref())];
        certificates.extend(path.intermediate_certificates().map(|signer| signer.der()));
        certificates.push(CertificateDer::from(root.as_ref()));
        chain::check_path(&certificates, now, usage)
    };
    parsed.verify_for_usage(
        algorithms.all,
        &roots.anchors,
        intermediates,
        now,
        key_usage,
        /* revocation */ None,
        Some(&check_path),
    )?;
    Ok(())
}

/// Converts an error of webpki, so that rustls sends the right alert.
fn reason(error: webpki::Error) -> CertificateError {
    match error {
        webpki::Error::BadDer => CertificateError::BadEncoding,
        webpki::Error::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        webpki::Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
        error => CertificateError::Other(OtherError(Arc::new(error))),
    }
}

#[derive(Clone, Debug)]
pub(super) struct Clients {
    roots: Arc<Roots>,
    algorithms: WebPkiSupportedAlgorithms,
    hints: Vec<DistinguishedName>,
    is_name_masked: bool,
}

impl Clients {
    /// Tells clients the names of the CAs, by which one with several certificates chooses. It names
    /// all or none, because a client may withhold a certificate whose CA is missing from the list.
    pub(super) fn naming_roots(self) -> Self {
        let subjects: Vec<_> = self.roots.certificates.iter().filter_map(chain::subject).collect();
        let is_complete = subjects.len() == self.roots.certificates.len();
        let bytes: usize = subjects.iter().map(Vec::len).sum();
        if !is_complete || bytes > HINT_BYTES_MAX {
            return self;
        }
        Self { hints: subjects.into_iter().map(DistinguishedName::from).collect(), ..self }
    }

    /// Returns the verifier for handshakes whose [`server_name`] is masked.
    pub(super) fn unmasking(self) -> Self {
        Self { is_name_masked: true, ..self }
    }
}

impl ClientCertVerifier for Clients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check_chain(leaf, intermediates, &self.roots, now, Usage::Client, &self.algorithms)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let message =
            if self.is_name_masked { server_name::unmasked(message) } else { message.into() };
        signature_12(&message, cert, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature_13(message, cert, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[derive(Debug)]
struct Servers {
    roots: Arc<Roots>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check_chain(leaf, intermediates, &self.roots, now, Usage::Server, &self.algorithms)?;
        check_name(leaf, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature_12(message, cert, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature_13(message, cert, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[derive(Debug)]
struct Anybody {
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Anybody {
    fn verify_server_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature_12(message, cert, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature_13(message, cert, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn check_name(leaf: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), CertificateError> {
    let identity = PeerIdentity::read(leaf).map_err(|_| CertificateError::BadEncoding)?;
    if identity.certifies(&name.to_str()) {
        return Ok(());
    }
    let names = identity.dns_names().iter().map(|name| format!("DnsName({name:?})"));
    let addresses = identity.ip_addresses().iter().map(|address| format!("IpAddress({address})"));
    let presented = names.chain(addresses).collect();
    Err(CertificateError::NotValidForNameContext { expected: name.to_owned(), presented })
}

/// Verifies a TLS 1.2 handshake signature. rustls can do that with a bare key only for TLS 1.3.
fn signature_12(
    message: &[u8],
    cert: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let tried = algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
    let tried = tried.map(|(_, algorithms)| *algorithms).unwrap_or_default();
    if chain::signed_by_key_of(cert, message, signed.signature(), tried) {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(Error::InvalidCertificate(CertificateError::BadSignature))
    }
}

fn signature_13(
    message: &[u8],
    cert: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let bad = Error::InvalidCertificate(CertificateError::BadEncoding);
    let key = chain::public_key_info(cert).ok_or(bad)?;
    rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
}
