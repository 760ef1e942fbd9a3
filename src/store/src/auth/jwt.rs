//! Signed tokens (RFC 7519). They have the form `header.claims.signature`, and each part is in
//! base64.
//!
//! A signed token contains its user and the auth revision at which the user authenticated. Members
//! with the same keys accept each other's tokens, so an authentication needs no log entry.
//!
//! The TLS provider signs and verifies. So all kinds of keys that certificates can have work here,
//! too. Only ECDSA signatures need a conversion. TLS encodes them in ASN.1, but a token contains
//! two numbers of fixed length.
//!
//! Invariant: a token is accepted only if it names the configured method. Otherwise, a client could
//! use a public key as if it were a shared secret, and sign its own tokens with it.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use hmac::{Hmac, KeyInit, Mac};
use rustls::SignatureScheme as Scheme;
use rustls::crypto::CryptoProvider;
use rustls::sign::SigningKey;
use serde::Deserialize;
use sha2::{Sha256, Sha384, Sha512};
use x509_parser::asn1_rs::{FromDer, Integer, Sequence};
use x509_parser::x509::SubjectPublicKeyInfo;

use super::Requester;

/// The reasons why tokens cannot be signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    /// There is no such signature method.
    #[error("auth: invalid auth signature method")]
    Method,
    /// The configuration has no key for this method.
    #[error("auth: missing key data")]
    MissingKey,
    /// A key cannot be read, or it does not fit the method.
    #[error("auth: a key cannot be read, or does not fit the signature method")]
    BadKey,
    #[error("auth: {option}: {error}")]
    File { option: &'static str, error: mainstay_pem::Error },
    /// The public key does not belong to the private key.
    #[error("auth: public and private keys don't match")]
    KeyMismatch,
    /// A token must be signed, but this member only has the public key.
    #[error("auth: token signing attempted with verify-only key")]
    VerifyOnly,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    Hmac256,
    Hmac384,
    Hmac512,
    /// A public-key method.
    Pair(Scheme),
}

impl Method {
    fn named(name: &str) -> Option<Self> {
        Some(match name {
            "HS256" => Self::Hmac256,
            "HS384" => Self::Hmac384,
            "HS512" => Self::Hmac512,
            "RS256" => Self::Pair(Scheme::RSA_PKCS1_SHA256),
            "RS384" => Self::Pair(Scheme::RSA_PKCS1_SHA384),
            "RS512" => Self::Pair(Scheme::RSA_PKCS1_SHA512),
            "PS256" => Self::Pair(Scheme::RSA_PSS_SHA256),
            "PS384" => Self::Pair(Scheme::RSA_PSS_SHA384),
            "PS512" => Self::Pair(Scheme::RSA_PSS_SHA512),
            "ES256" => Self::Pair(Scheme::ECDSA_NISTP256_SHA256),
            "ES384" => Self::Pair(Scheme::ECDSA_NISTP384_SHA384),
            "ES512" => Self::Pair(Scheme::ECDSA_NISTP521_SHA512),
            "EdDSA" => Self::Pair(Scheme::ED25519),
            _ => return None,
        })
    }
}

/// Returns the length of each half of an ECDSA signature in a token, the integers `r` and `s`.
/// Returns `None` for other schemes.
fn ecdsa_half_bytes(scheme: Scheme) -> Option<usize> {
    match scheme {
        Scheme::ECDSA_NISTP256_SHA256 => Some(32),
        Scheme::ECDSA_NISTP384_SHA384 => Some(48),
        Scheme::ECDSA_NISTP521_SHA512 => Some(66),
        _ => None,
    }
}

/// What a valid token says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    pub who: Requester,
    /// The fingerprint of the password ([`Auth::credential`](super::Auth::credential)). Tokens that
    /// other programs have signed have none.
    pub credential: Option<u32>,
}

pub struct Jwt {
    name: String,
    method: Method,
    ttl: Duration,
    provider: Arc<CryptoProvider>,
    key: Key,
}

enum Key {
    Shared(Vec<u8>),
    Pair { private: Option<Arc<dyn SigningKey>>, public: Vec<u8> },
}

#[derive(Deserialize)]
struct Header {
    alg: String,
}

#[derive(Deserialize)]
struct Claims {
    username: String,
    revision: f64,
    exp: Option<f64>,
    nbf: Option<f64>,
    credential: Option<u32>,
}

impl Claims {
    /// Converts the JSON number to an auth revision. A number that is too large saturates.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    fn revision(&self) -> u64 {
        self.revision as u64
    }
}

impl Jwt {
    /// Returns what members must share to accept each other's tokens. It may be a secret.
    pub fn identity(&self) -> [&[u8]; 2] {
        let (Key::Shared(key) | Key::Pair { public: key, .. }) = &self.key;
        [self.name.as_bytes(), key]
    }

    /// Reads keys from the contents of PEM files. For an HMAC method, the whole file of the private
    /// key is the shared secret.
    ///
    /// # Errors
    /// If the keys do not fit the method or each other.
    pub fn new(
        method: &str,
        public: Option<&[u8]>,
        private: Option<&[u8]>,
        ttl: Duration,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, JwtError> {
        let name = method.to_owned();
        let method = Method::named(method).ok_or(JwtError::Method)?;
        let private = private.filter(|key| !key.is_empty());
        let public = public.filter(|key| !key.is_empty());
        let key = match method {
            Method::Pair(scheme) => pair(&provider, scheme, public, private)?,
            _ => Key::Shared(private.ok_or(JwtError::MissingKey)?.to_vec()),
        };
        let jwt = Self { name, method, ttl, provider, key };
        // Sign and verify a test message, because a damaged private key may parse but fail to sign.
        // That should fail the start, rather than the first authentication.
        match jwt.signature(b"") {
            Ok(signature) if jwt.is_signature(b"", &signature) => Ok(jwt),
            Err(JwtError::VerifyOnly) => Ok(jwt),
            _ => Err(JwtError::BadKey),
        }
    }

    /// Issues a token for `who`. `credential` is the fingerprint of the user's current password, so
    /// a password change invalidates the token. `wall` is the time since the Unix epoch.
    ///
    /// # Errors
    /// If there is only a public key.
    pub fn sign(
        &self,
        who: &Requester,
        credential: u32,
        wall: Duration,
    ) -> Result<String, JwtError> {
        let header = serde_json::json!({ "alg": self.name, "typ": "JWT" });
        let claims = serde_json::json!({
            "exp": (wall + self.ttl).as_secs(), "revision": who.revision, "username": who.user,
            "credential": credential,
        });
        let encode = |part: serde_json::Value| BASE64.encode(part.to_string());
        let signed = format!("{}.{}", encode(header), encode(claims));
        let signature = self.signature(signed.as_bytes())?;
        Ok(format!("{signed}.{}", BASE64.encode(signature)))
    }

    /// Returns the auth revision at which a token was issued, without verifying the token. Returns
    /// `None` if Mainstay did not issue it, which shows in a missing `credential` claim.
    pub fn issued_at(token: &[u8]) -> Option<u64> {
        let claims = BASE64.decode(token.split(|byte| *byte == b'.').nth(1)?).ok()?;
        let claims: Claims = serde_json::from_slice(&claims).ok()?;
        claims.credential.map(|_| claims.revision())
    }

    /// Verifies a token at the wall time `wall`, and returns `None` if it is invalid or expired.
    pub fn verify(&self, token: &str, wall: Duration) -> Option<Verified> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let header: Header = serde_json::from_slice(&BASE64.decode(header).ok()?).ok()?;
        let signature = BASE64.decode(signature).ok()?;
        if header.alg != self.name || !self.is_signature(signed.as_bytes(), &signature) {
            return None;
        }
        let claims: Claims = serde_json::from_slice(&BASE64.decode(claims).ok()?).ok()?;
        let now = wall.as_secs_f64();
        let is_valid = claims.exp.is_none_or(|end| now < end)
            && claims.nbf.is_none_or(|start| now >= start)
            && claims.revision >= 0.0;
        let who = Requester { revision: claims.revision(), user: claims.username };
        is_valid.then_some(Verified { who, credential: claims.credential })
    }

    /// Signs `message`. An ECDSA signature is converted to JWT's fixed-length form.
    fn signature(&self, message: &[u8]) -> Result<Vec<u8>, JwtError> {
        let scheme = match (self.method, &self.key) {
            (Method::Pair(scheme), _) => scheme,
            (Method::Hmac256, Key::Shared(key)) => return Ok(mac::<Hmac<Sha256>>(key, message)),
            (Method::Hmac384, Key::Shared(key)) => return Ok(mac::<Hmac<Sha384>>(key, message)),
            (_, Key::Shared(key)) => return Ok(mac::<Hmac<Sha512>>(key, message)),
            (_, Key::Pair { .. }) => return Err(JwtError::BadKey),
        };
        let Key::Pair { private: Some(key), .. } = &self.key else {
            return Err(JwtError::VerifyOnly);
        };
        let signer = key.choose_scheme(&[scheme]).ok_or(JwtError::BadKey)?;
        let signature = signer.sign(message).map_err(|_| JwtError::BadKey)?;
        match ecdsa_half_bytes(scheme) {
            Some(half) => to_fixed(&signature, half).ok_or(JwtError::BadKey),
            None => Ok(signature),
        }
    }

    /// Verifies the `signature` of `message` with the configured method and key.
    fn is_signature(&self, message: &[u8], signature: &[u8]) -> bool {
        match (self.method, &self.key) {
            (Method::Pair(scheme), Key::Pair { public, .. }) => {
                let Some(half) = ecdsa_half_bytes(scheme) else {
                    return is_signed(&self.provider, scheme, public, message, signature);
                };
                if signature.len() != 2 * half {
                    return false;
                }
                let (r, s) = signature.split_at(half);
                is_signed(&self.provider, scheme, public, message, &to_asn1(r, s))
            }
            (Method::Hmac256, Key::Shared(key)) => is_mac::<Hmac<Sha256>>(key, message, signature),
            (Method::Hmac384, Key::Shared(key)) => is_mac::<Hmac<Sha384>>(key, message, signature),
            (Method::Hmac512, Key::Shared(key)) => is_mac::<Hmac<Sha512>>(key, message, signature),
            _ => false,
        }
    }
}

fn mac<M: Mac + KeyInit>(key: &[u8], message: &[u8]) -> Vec<u8> {
    let mac = <M as KeyInit>::new_from_slice(key).expect("any length is a key");
    mac.chain_update(message).finalize().into_bytes().to_vec()
}

fn is_mac<M: Mac + KeyInit>(key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    let mac = <M as KeyInit>::new_from_slice(key).expect("any length is a key");
    mac.chain_update(message).verify_slice(signature).is_ok()
}

/// Verifies a public-key signature, trying each of the provider's algorithms for `scheme`.
fn is_signed(
    provider: &CryptoProvider,
    scheme: Scheme,
    public: &[u8],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let known = provider.signature_verification_algorithms.mapping.iter();
    let mut algorithms =
        known.filter(|(known, _)| *known == scheme).flat_map(|(_, list)| list.iter());
    algorithms.any(|algorithm| algorithm.verify_signature(public, message, signature).is_ok())
}

/// Reads a key pair, or only the public key.
fn pair(
    provider: &CryptoProvider,
    scheme: Scheme,
    public: Option<&[u8]>,
    private: Option<&[u8]>,
) -> Result<Key, JwtError> {
    let unreadable = |option| move |error| JwtError::File { option, error };
    let public = public.map(mainstay_pem::public_key).transpose().map_err(unreadable("pub-key"))?;
    let Some(private) = private else {
        return Ok(Key::Pair { private: None, public: public.ok_or(JwtError::MissingKey)? });
    };
    let der = mainstay_pem::private_key(private).map_err(unreadable("priv-key"))?;
    let private = provider.key_provider.load_private_key(der).map_err(|_| JwtError::BadKey)?;
    private.choose_scheme(&[scheme]).ok_or(JwtError::BadKey)?;
    let own = private.public_key().ok_or(JwtError::BadKey)?;
    let own = bits(&own).ok_or(JwtError::BadKey)?;
    if public.is_some_and(|public| public != own) {
        return Err(JwtError::KeyMismatch);
    }
    Ok(Key::Pair { private: Some(private), public: own })
}

/// Extracts the raw public key from a DER-encoded SubjectPublicKeyInfo.
fn bits(info: &[u8]) -> Option<Vec<u8>> {
    let (_, info) = SubjectPublicKeyInfo::from_der(info).ok()?;
    Some(info.subject_public_key.data.to_vec())
}

/// Converts an ECDSA signature from ASN.1 DER to JWT's form: `r` and `s`, each padded to `half`
/// bytes.
fn to_fixed(signature: &[u8], half: usize) -> Option<Vec<u8>> {
    let (_, sequence) = Sequence::from_der(signature).ok()?;
    let (rest, r) = Integer::from_der(&sequence.content).ok()?;
    let (_, s) = Integer::from_der(rest).ok()?;
    let mut fixed = Vec::with_capacity(2 * half);
    for number in [r, s] {
        let digits = without_zeros(number.as_ref());
        fixed.resize(fixed.len() + half.checked_sub(digits.len())?, 0);
        fixed.extend_from_slice(digits);
    }
    Some(fixed)
}

/// Converts an ECDSA signature from JWT's fixed-length `r` and `s` to ASN.1 DER.
fn to_asn1(r: &[u8], s: &[u8]) -> Vec<u8> {
    const INTEGER: u8 = 0x02;
    const SEQUENCE: u8 = 0x30;
    // Lengths from 128 on follow this marker, in one byte.
    const LONG_LENGTH: u8 = 0x81;

    let mut numbers = Vec::new();
    for half in [r, s] {
        let digits = without_zeros(half);
        // DER integers are signed and never empty. So prepend a zero byte if the top bit is set, or
        // if the number is zero.
        let needs_zero = digits.first().is_none_or(|first| first & 0x80 != 0);
        let padding: &[u8] = if needs_zero { &[0] } else { &[] };
        let length =
            u8::try_from(padding.len() + digits.len()).expect("a half has 66 bytes at most");
        numbers.extend_from_slice(&[INTEGER, length]);
        numbers.extend_from_slice(padding);
        numbers.extend_from_slice(digits);
    }
    let length = u8::try_from(numbers.len()).expect("two numbers have 138 bytes at most");
    let mut sequence =
        if length < 0x80 { vec![SEQUENCE, length] } else { vec![SEQUENCE, LONG_LENGTH, length] };
    sequence.append(&mut numbers);
    sequence
}

fn without_zeros(digits: &[u8]) -> &[u8] {
    let first = digits.iter().position(|digit| *digit != 0).unwrap_or(digits.len());
    &digits[first..]
}

#[cfg(test)]
mod tests;
