//! ECDSA on the curve P-521, and with SHA-512 on any curve. Go accepts both, and ring neither.
//!
//! etcd's `--auto-tls` makes keys on this curve, and some certificate authorities do too. This
//! module adds the curve to the provider of rustls for certificate chains, for the keys of the
//! other side and for our own keys. The signatures need no random numbers (RFC 6979), so simulated
//! runs stay deterministic.
//!
//! Left out: key exchange on this curve. Both sides always support a better one.

use std::sync::{Arc, LazyLock};

use p521::SecretKey;
use p521::ecdsa::DerSignature;
use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use p521::pkcs8::DecodePrivateKey as _;
use rustls::crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};
use rustls_pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer, alg_id,
};
use sha2::{Digest, Sha256, Sha384, Sha512};

/// The only scheme of TLS 1.3 for this curve.
const SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

/// Adds support for ECDSA on P-521 to a ring-based crypto provider.
pub fn added_to(provider: CryptoProvider) -> CryptoProvider {
    let signature_verification_algorithms = *ALGORITHMS;
    CryptoProvider { signature_verification_algorithms, key_provider: &Keys, ..provider }
}

/// The signature algorithms of ring, plus P-521. The lists are leaked, because rustls needs
/// `'static` slices.
static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let ring = crate::ring_provider().signature_verification_algorithms;
    let mut mapping = ring.mapping.to_vec();
    for (scheme, algorithms) in &mut mapping {
        // In TLS 1.2, these schemes fix only the hash, so a peer may use them with a P-521 key.
        // Append P-521 to their algorithms. TLS 1.3 also fixes the curve, and is unaffected because
        // rustls then tries only the first algorithm.
        let own = match *scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => &OWN[..1],
            SignatureScheme::ECDSA_NISTP384_SHA384 => &OWN[1..2],
            _ => continue,
        };
        *algorithms = [*algorithms, own].concat().leak();
    }
    // This scheme comes last, as the least preferred, because ring is much faster.
    mapping.push((SCHEME, &OWN[2..]));
    WebPkiSupportedAlgorithms { all: [ring.all, &OWN].concat().leak(), mapping: mapping.leak() }
});

static OWN: [&dyn SignatureVerificationAlgorithm; 5] = [
    &Verification { curve: alg_id::ECDSA_P521, hash: alg_id::ECDSA_SHA256 },
    &Verification { curve: alg_id::ECDSA_P521, hash: alg_id::ECDSA_SHA384 },
    &Verification { curve: alg_id::ECDSA_P521, hash: alg_id::ECDSA_SHA512 },
    &Verification { curve: alg_id::ECDSA_P256, hash: alg_id::ECDSA_SHA512 },
    &Verification { curve: alg_id::ECDSA_P384, hash: alg_id::ECDSA_SHA512 },
];

#[derive(Debug)]
struct Verification {
    curve: AlgorithmIdentifier,
    hash: AlgorithmIdentifier,
}

impl SignatureVerificationAlgorithm for Verification {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let hash = match self.hash {
            alg_id::ECDSA_SHA256 => Sha256::digest(message).to_vec(),
            alg_id::ECDSA_SHA384 => Sha384::digest(message).to_vec(),
            _ => Sha512::digest(message).to_vec(),
        };
        macro_rules! verify_on {
            ($curve:ident) => {
                $curve::ecdsa::VerifyingKey::from_sec1_bytes(public_key).and_then(|key| {
                    key.verify_prehash(&hash, &$curve::ecdsa::Signature::from_der(signature)?)
                })
            };
        }
        let verified = match self.curve {
            alg_id::ECDSA_P256 => verify_on!(p256),
            alg_id::ECDSA_P384 => verify_on!(p384),
            _ => verify_on!(p521),
        };
        verified.map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.curve
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.hash
    }
}

/// Loads private keys. Tries the key types that ring supports, and then P-521.
#[derive(Debug)]
struct Keys;

impl KeyProvider for Keys {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        rustls::crypto::ring::sign::any_supported_type(&der).or_else(|error| {
            let key = match &der {
                PrivateKeyDer::Pkcs8(der) => SecretKey::from_pkcs8_der(der.secret_pkcs8_der()).ok(),
                PrivateKeyDer::Sec1(der) => SecretKey::from_sec1_der(der.secret_sec1_der()).ok(),
                _ => None,
            };
            let key = key.ok_or(error)?;
            Ok(Arc::new(Key(Arc::new(key.into()))) as Arc<dyn SigningKey>)
        })
    }
}

/// A private key of this member or client.
#[derive(Clone, Debug)]
struct Key(Arc<p521::ecdsa::SigningKey>);

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&SCHEME).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let point = self.0.verifying_key().to_sec1_point(false);
        Some(public_key_to_spki(&alg_id::ECDSA_P521, point))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: DerSignature =
            self.0.try_sign(message).map_err(|_| Error::General("signing failed".into()))?;
        Ok(signature.as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SCHEME
    }
}
