//! Deterministic TLS: the seed decides every byte on the wire.
//!
//! aws-lc gets its randomness from the kernel and can't be seeded, so we replace the parts of the
//! rustls provider that need any. Random bytes come from a seeded stream, and the key exchange is a
//! fake without secrets. aws-lc still provides the cipher suites, hashes and signatures. All
//! certificates use Ed25519, because its signatures are deterministic.
//!
//! The stream is thread-local, and [`begin`] must seed it before the first handshake.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::Once;

use mainstay_tls::{ClientTlsOptions, PeerIdentity};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::crypto::{
    ActiveKeyExchange, CryptoProvider, GetRandomFailed, SecureRandom, SharedSecret,
    SupportedKxGroup,
};
use rustls::{Error, NamedGroup, PeerMisbehaved};

use crate::runtime::rng::Rng;

thread_local! {
    static STREAM: RefCell<Option<Rng>> = const { RefCell::new(None) };
}

/// Seeds this thread's TLS randomness for a new run. The first call makes the seeded provider that
/// of the whole process.
pub fn begin(seed: u64) {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| provider().install_default().expect("nothing has used TLS before"));
    STREAM.set(Some(Rng::new(seed, "cryptography")));
}

fn fill(bytes: &mut [u8]) {
    STREAM.with_borrow_mut(|stream| {
        let stream = stream.as_mut().expect("a run has begun");
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&stream.next_u64().to_le_bytes()[..chunk.len()]);
        }
    });
}

fn provider() -> CryptoProvider {
    CryptoProvider {
        kx_groups: vec![&XorKeyExchange],
        secure_random: &Seeded,
        ..rustls::crypto::aws_lc_rs::default_provider()
    }
}

/// Random bytes from the run's stream.
#[derive(Debug)]
struct Seeded;

impl SecureRandom for Seeded {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        fill(bytes);
        Ok(())
    }
}

/// Poses as X25519, but the shared secret is just the XOR of the two public values.
#[derive(Debug)]
struct XorKeyExchange;

const SHARE: usize = 32;

impl SupportedKxGroup for XorKeyExchange {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut share = [0; SHARE];
        fill(&mut share);
        Ok(Box::new(PublicShare(share)))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

struct PublicShare([u8; SHARE]);

impl ActiveKeyExchange for PublicShare {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        if peer.len() != SHARE {
            return Err(PeerMisbehaved::InvalidKeyShare.into());
        }
        let mixed: Vec<u8> = self.0.iter().zip(peer).map(|(own, other)| own ^ other).collect();
        Ok(SharedSecret::from(mixed))
    }

    fn pub_key(&self) -> &[u8] {
        &self.0
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

/// The paths of a run's PEM files.
#[derive(Clone, Debug)]
pub struct Files {
    /// The CA certificate.
    pub authority: PathBuf,
    /// The one certificate that all members and clients share.
    pub certificate: PathBuf,
    /// The private key of `certificate`.
    pub key: PathBuf,
    /// A second certificate for the same key, which a scenario may revoke, and its id.
    pub stolen: PathBuf,
    pub stolen_id: String,
}

impl Files {
    /// Writes a CA, and a certificate that is valid for all `hosts`, into `dir`.
    pub fn make(dir: &Path, hosts: Vec<String>) -> Self {
        let authority_key = key(1);
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        authority.distinguished_name.push(DnType::CommonName, "the run's authority");
        let root = authority.self_signed(&authority_key).expect("an authority is no trouble");
        let issuer = Issuer::from_params(&authority, &authority_key);
        let own_key = key(2);
        let mut own = CertificateParams::new(hosts).expect("hosts have plain names");
        own.distinguished_name.push(DnType::CommonName, "everybody");
        own.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let mut stolen = own.clone();
        stolen.serial_number = Some(7.into());
        let stolen = stolen.signed_by(&own_key, &issuer).expect("an authority signs");
        let own = own.signed_by(&own_key, &issuer).expect("an authority signs");
        let write = |name: &str, text: String| {
            let path = dir.join(name);
            std::fs::write(&path, text).expect("a fresh temporary directory takes files");
            path
        };
        Self {
            authority: write("authority.pem", root.pem()),
            certificate: write("certificate.pem", own.pem()),
            key: write("key.pem", own_key.serialize_pem()),
            stolen: write("stolen.pem", stolen.pem()),
            stolen_id: PeerIdentity::read(stolen.der()).expect("it is valid").id().to_owned(),
        }
    }

    pub fn client(&self) -> ClientTlsOptions {
        ClientTlsOptions {
            trusted_ca_file: Some(self.authority.clone()),
            cert_and_key_files: Some((self.certificate.clone(), self.key.clone())),
            ..ClientTlsOptions::default()
        }
    }
}

/// Builds a fixed Ed25519 key whose 32 bytes all equal `byte` (PKCS #8, RFC 8410).
fn key(byte: u8) -> KeyPair {
    let mut der = vec![0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
    der.extend([byte; 32]);
    let der = rustls::pki_types::PrivatePkcs8KeyDer::from(der);
    KeyPair::from_pkcs8_der_and_sign_algo(&der, &rcgen::PKCS_ED25519).expect("a key is 32 bytes")
}
