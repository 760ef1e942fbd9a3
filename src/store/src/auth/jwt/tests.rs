//! Checks that every method signs and verifies, and that no other token is accepted.

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};

use super::*;

/// An RSA key for tests. Making one takes seconds.
const RSA: &[u8] = include_bytes!("../fixtures/rsa.pem");

/// A key from `openssl ecparam -name secp521r1 -genkey -noout`.
const P521: &[u8] = include_bytes!("../fixtures/p521.pem");

const METHODS: [&str; 13] = [
    "HS256", "HS384", "HS512", "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256",
    "ES384", "ES512", "EdDSA",
];

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Returns the private and the public key, each in a PEM file.
fn keys(method: &str) -> (Vec<u8>, Vec<u8>) {
    let made = match method {
        "ES256" => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256),
        "ES384" => KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384),
        "EdDSA" => KeyPair::generate_for(&PKCS_ED25519),
        "ES512" => return (P521.to_vec(), include_bytes!("../fixtures/p521.pub").to_vec()),
        _ => return (RSA.to_vec(), include_bytes!("../fixtures/rsa.pub").to_vec()),
    };
    let made = made.expect("a key");
    (made.serialize_pem().into_bytes(), made.public_key_pem().into_bytes())
}

const TTL: Duration = Duration::from_secs(300);
const NOW: Duration = Duration::from_secs(1_800_000_000);

fn who() -> Requester {
    Requester { user: "alice".to_owned(), revision: 17 }
}

#[test]
fn a_private_key_that_cannot_sign_is_rejected() {
    // A few bytes of this key are wrong, and it can still be read.
    let damaged = include_bytes!("../fixtures/rsa-damaged.pem");
    let rejected = Jwt::new("RS256", None, Some(damaged), TTL, provider());
    assert_eq!(rejected.err(), Some(JwtError::BadKey));
}

#[test]
fn every_method_accepts_its_own_tokens_and_no_others() {
    let provider = provider();
    let all: Vec<Jwt> = METHODS
        .iter()
        .map(|method| {
            let (private, public) = keys(method);
            let public = (!method.starts_with("HS")).then_some(&public[..]);
            Jwt::new(method, public, Some(&private), TTL, provider.clone()).expect(method)
        })
        .collect();
    for signer in &all {
        let token = signer.sign(&who(), 0, NOW).expect("there is a private key");
        for verifier in &all {
            let known = verifier.verify(&token, NOW);
            let wanted = (signer.name == verifier.name)
                .then(|| Verified { who: who(), credential: Some(0) });
            assert_eq!(known, wanted, "{} by {}", signer.name, verifier.name);
        }
        let (signed, signature) = token.rsplit_once('.').expect("three parts");
        let other =
            signer.sign(&Requester { user: "root".to_owned(), revision: 17 }, 0, NOW).unwrap();
        let (forged, _) = other.rsplit_once('.').expect("three parts");
        assert_eq!(signer.verify(&format!("{forged}.{signature}"), NOW), None, "{}", signer.name);
        assert_eq!(signer.verify(&format!("{signed}."), NOW), None, "{}", signer.name);
    }
}

/// Makes a token with any header and claims.
fn forge(header: &str, claims: &str, signer: Option<&Jwt>) -> String {
    let signed = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
    let signature = signer.map(|jwt| jwt.signature(signed.as_bytes()).expect("a private key"));
    format!("{signed}.{}", BASE64.encode(signature.unwrap_or_default()))
}

/// The attacks are those of RFC 8725, section 2, and of CVE-2015-9235, CVE-2018-0114 and
/// CVE-2022-21449.
#[test]
fn the_published_attacks_fail_with_every_method() {
    const CLAIMS: &str = r#"{"username":"alice","revision":17,"exp":1900000000}"#;
    let shared = |key: &[u8]| Jwt::new("HS256", None, Some(key), TTL, provider()).unwrap();
    let pair = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let pem = pair.serialize_pem();
    let attacker = Jwt::new("EdDSA", None, Some(pem.as_bytes()), TTL, provider()).unwrap();
    let x = BASE64.encode(pair.public_key_raw());
    for method in METHODS {
        let (private, public) = keys(method);
        let jwt = Jwt::new(method, None, Some(&private), TTL, provider()).unwrap();
        let header = |alg: &str, more: &str| format!(r#"{{"alg":"{alg}"{more}}}"#);
        let valid = forge(&header(method, ""), CLAIMS, Some(&jwt));
        assert_eq!(jwt.verify(&valid, NOW).map(|it| it.who), Some(who()), "{method}");
        let (signed, signature) = valid.rsplit_once('.').unwrap();
        let signature = BASE64.decode(signature).unwrap();
        let with = |signature: &[u8]| format!("{signed}.{}", BASE64.encode(signature));

        let mut forged = vec![signed.to_owned(), format!("{valid}."), format!("{valid}.{valid}")];
        for alg in ["none", "None", "NONE", "nOnE", ""] {
            forged.extend([None, Some(&jwt)].map(|by| forge(&header(alg, ""), CLAIMS, by)));
        }
        forged.push(forge("{}", CLAIMS, None));
        // The signature is cut off, extended, or consists of zeros.
        forged.extend(
            [0, 1, signature.len() / 2, signature.len() - 1].map(|n| with(&signature[..n])),
        );
        forged.extend([with(&[&signature[..], &[0]].concat()), with(&vec![0; signature.len()])]);
        for alg in ["HS256", method] {
            // The public key serves as a shared secret.
            forged.push(forge(&header(alg, ""), CLAIMS, Some(&shared(&public))));
            // HMAC pads its key with zeros, so this is the empty key.
            let empty = shared(&[0]);
            forged.push(forge(&header(alg, r#","kid":"../../dev/null""#), CLAIMS, Some(&empty)));
        }
        let jwk = format!(r#","jwk":{{"kty":"OKP","crv":"Ed25519","x":"{x}"}}"#);
        for more in [&jwk[..], r#","jku":"http://127.0.0.1:1/keys""#] {
            forged.push(forge(&header("EdDSA", more), CLAIMS, Some(&attacker)));
        }
        for claims in [
            r#"{"username":"alice","revision":17,"exp":1700000000}"#,
            r#"{"username":"alice","revision":17,"exp":0}"#,
            r#"{"username":"alice","revision":17,"exp":"1900000000"}"#,
            r#"{"username":"alice","revision":17,"nbf":1900000000}"#,
            r#"{"username":"alice","revision":-1}"#,
            r#"{"username":"alice","username":"root","revision":17}"#,
            r#"{"username":"alice"}"#,
            r#"{"revision":17}"#,
        ] {
            forged.push(forge(&header(method, ""), claims, Some(&jwt)));
        }
        // Only the owner of the key can leave out the expiry.
        let lasting =
            forge(&header(method, ""), r#"{"username":"alice","revision":17}"#, Some(&jwt));
        let verified = Verified { who: who(), credential: None };
        assert_eq!(jwt.verify(&lasting, NOW), Some(verified), "{method}");
        forged.push(format!(
            "{}.{}",
            lasting.rsplit_once('.').unwrap().0,
            BASE64.encode(&signature)
        ));
        for token in forged {
            assert_eq!(jwt.verify(&token, NOW), None, "{method}: {token}");
        }
    }
}

#[test]
fn a_token_ends_with_its_time() {
    let jwt = Jwt::new("HS256", None, Some(b"secret"), TTL, provider()).unwrap();
    let token = jwt.sign(&who(), 0, NOW).unwrap();
    assert!(jwt.verify(&token, NOW + TTL - Duration::from_secs(1)).is_some());
    assert_eq!(jwt.verify(&token, NOW + TTL), None);
}

#[test]
fn a_public_key_verifies_and_does_not_sign() {
    let provider = provider();
    let (private, public) = keys("ES256");
    let signer = Jwt::new("ES256", None, Some(&private), TTL, provider.clone()).unwrap();
    let verifier = Jwt::new("ES256", Some(&public), None, TTL, provider.clone()).unwrap();
    let token = signer.sign(&who(), 0, NOW).unwrap();
    assert_eq!(verifier.verify(&token, NOW).map(|it| it.who), Some(who()));
    assert_eq!(verifier.sign(&who(), 0, NOW), Err(JwtError::VerifyOnly));

    let rejected = |method: &str, public: Option<&[u8]>, private: Option<&[u8]>| {
        Jwt::new(method, public, private, TTL, provider.clone()).err()
    };
    let (other, _) = keys("ES256");
    assert_eq!(rejected("ES256", Some(&public), Some(&other)), Some(JwtError::KeyMismatch));
    assert_eq!(rejected("ES384", None, Some(&private)), Some(JwtError::BadKey));
    let no_key = JwtError::File { option: "priv-key", error: mainstay_pem::Error::NoKey };
    assert_eq!(rejected("ES256", None, Some(b"no key")), Some(no_key));
    assert_eq!(rejected("ES256", None, None), Some(JwtError::MissingKey));
    assert_eq!(rejected("HS256", Some(&public), None), Some(JwtError::MissingKey));
    assert_eq!(rejected("none", None, None), Some(JwtError::Method));
}

#[test]
fn halves_of_a_signature_survive_both_forms() {
    for half in [32, 48, 66] {
        for first in [0, 1, 0x7f, 0x80, 0xff] {
            let mut signature = vec![0x5a; 2 * half];
            signature[0] = first;
            signature[half] = 0;
            signature[half + 1] = first;
            let (r, s) = signature.split_at(half);
            let asn1 = to_asn1(r, s);
            assert_eq!(to_fixed(&asn1, half), Some(signature));
        }
    }
}

proptest::proptest! {
    #[test]
    fn hostile_tokens_do_not_panic(token in "[a-zA-Z0-9_.-]{0,80}", junk in ".{0,20}") {
        let jwt = Jwt::new("HS256", None, Some(b"secret"), TTL, provider()).unwrap();
        proptest::prop_assert_eq!(jwt.verify(&token, NOW), None);
        proptest::prop_assert_eq!(jwt.verify(&junk, NOW), None);
    }
}
