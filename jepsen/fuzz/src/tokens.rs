//! Fuzzes the parsers for auth tokens and for JWT signing keys.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use mainstay_runtime::tokio::{Settings, Tokio};
use mainstay_store::auth::jwt::Jwt;
use mainstay_store::auth::{Requester, token_index};
use mainstay_tls::Platform;

const RSA: &[u8] = include_bytes!("../../../src/store/src/auth/fixtures/rsa.pem");
const RSA_PUBLIC: &[u8] = include_bytes!("../../../src/store/src/auth/fixtures/rsa.pub");
const P521: &[u8] = include_bytes!("../../../src/store/src/auth/fixtures/p521.pem");
const P521_PUBLIC: &[u8] = include_bytes!("../../../src/store/src/auth/fixtures/p521.pub");
const P256: &[u8] = include_bytes!("corpus/alice.key");
const P256_PUBLIC: &[u8] = include_bytes!("corpus/alice.pem");

/// The fixed time (since the Unix epoch) at which tokens are signed and verified.
const NOW: Duration = Duration::from_secs(1_800_000_000);
const TTL: Duration = Duration::from_secs(300);

/// The parts of the production runtime that TLS needs.
pub(crate) static PLATFORM: LazyLock<Platform> = LazyLock::new(|| {
    let platform =
        Tokio::start(Settings::default(), |runtime| async move { Platform::of(&runtime) });
    platform.expect("the system starts a runtime")
});

fn jwt(method: &str, public: Option<&[u8]>, private: Option<&[u8]>) -> Option<Jwt> {
    Jwt::new(method, public, private, TTL, PLATFORM.cryptography()).ok()
}

/// A signer for each of the HMAC, RSA, RSA-PSS and ECDSA families.
static SIGNERS: LazyLock<Vec<Jwt>> = LazyLock::new(|| {
    let kinds =
        [("HS256", RSA_PUBLIC), ("RS256", RSA), ("PS384", RSA), ("ES256", P256), ("ES512", P521)];
    kinds.map(|(method, key)| jwt(method, None, Some(key)).expect("the key fits")).into()
});

/// Every token that [`SIGNERS`] have issued, with the identity that it stands for.
static VALID: LazyLock<BTreeMap<String, Requester>> = LazyLock::new(|| {
    let users = (1..).zip(["root", "a\"b\\", ""]);
    let users = users.map(|(revision, user)| Requester { user: user.to_owned(), revision });
    let signed = users.flat_map(|who| {
        SIGNERS.iter().map(move |jwt| (jwt.sign(&who, 0, NOW).expect("a private key"), who.clone()))
    });
    signed.collect()
});

/// Seed inputs for [`read`]: the valid JWTs, and two simple tokens.
pub(crate) fn corpus() -> Vec<Vec<u8>> {
    let simple = ["abcdefghijklmnop.17", "x.18446744073709551615"].map(str::to_owned);
    VALID.keys().cloned().chain(simple).map(String::into_bytes).collect()
}

/// Parses the input as a simple token and as a JWT. Fails if the simple token's index is misread,
/// or if a forged or expired JWT is accepted.
pub(crate) fn read(input: &[u8]) -> Result<(), String> {
    if let Some(index) = token_index(input) {
        let digits = String::from_utf8_lossy(input).rsplit('.').next().map(str::parse::<u64>);
        if digits != Some(Ok(index.get())) {
            return Err(format!("it reads index {index:?}"));
        }
    }
    let Ok(text) = std::str::from_utf8(input) else { return Ok(()) };
    let known = VALID.get(text);
    for jwt in SIGNERS.iter() {
        let who = jwt.verify(text, NOW).map(|it| it.who);
        if who.is_some() && who.as_ref() != known {
            return Err(format!("a forged token authenticates {who:?}"));
        }
        if jwt.verify(text, NOW + TTL).is_some() {
            return Err("an expired token is accepted".to_owned());
        }
    }
    Ok(())
}

/// Seed inputs for [`read_key`]: private and public keys in PEM format.
pub(crate) fn keys() -> Vec<Vec<u8>> {
    [RSA, RSA_PUBLIC, P521, P521_PUBLIC, P256, P256_PUBLIC].map(<[u8]>::to_vec).into()
}

/// Loads the input as a key for several signing methods. If it is accepted as a private key, the
/// tokens that it signs must verify.
pub(crate) fn read_key(input: &[u8]) -> Result<(), String> {
    let who = Requester { user: "root".to_owned(), revision: 3 };
    for method in ["HS384", "RS256", "PS512", "ES256", "ES384", "ES512", "EdDSA"] {
        // A public key can't sign, so we only check that loading it doesn't panic.
        drop(jwt(method, Some(input), None));
        let Some(jwt) = jwt(method, None, Some(input)) else { continue };
        let token =
            jwt.sign(&who, 0, NOW).map_err(|error| format!("{method} does not sign: {error}"))?;
        if jwt.verify(&token, NOW).is_none_or(|known| known.who != who) {
            return Err(format!("{method} rejects its own token"));
        }
    }
    Ok(())
}
