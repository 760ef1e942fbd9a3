//! Tests of the verification of certificates.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::chain::{self, NoChain, Usage};
use super::generate::Generated;
use super::*;

mod rotation;

use crate::testing::{Ask, Authority, fixture, platform, version_1};

fn der(path: &Path) -> CertificateDer<'static> {
    mainstay_pem::chain(&std::fs::read(path).expect("read")).expect("PEM").remove(0)
}

fn verify(leaf: &Path, between: &[&Path], root: &Path, usage: Usage) -> Result<(), NoChain> {
    let now = platform().unix_time();
    verify_at(leaf, between, root, usage, now)
}

fn verify_at(
    leaf: &Path,
    between: &[&Path],
    root: &Path,
    usage: Usage,
    now: UnixTime,
) -> Result<(), NoChain> {
    let algorithms = crate::cryptography::current().signature_verification_algorithms;
    let between: Vec<_> = between.iter().map(|path| der(path)).collect();
    chain::verify(&der(leaf), &between, &[der(root)], now, usage, algorithms.all)
}

#[test]
fn a_chain_is_found_directly_and_through_an_intermediate() {
    let root = Authority::new("root");
    let (leaf, _) = root.sign("leaf", &Ask { cn: "leaf", ..Ask::default() });
    assert_eq!(verify(&leaf, &[], &root.ca_file(), Usage::Client), Ok(()));
    // A leaf that is marked as a CA can also sign.
    let (middle, middle_key) =
        root.sign("middle", &Ask { cn: "middle", is_ca: true, ..Ask::default() });
    assert_eq!(verify(&middle, &[], &root.ca_file(), Usage::Client), Ok(()));
    let mut below = Authority::new("middle");
    below.key =
        KeyPair::from_pem(&std::fs::read_to_string(middle_key).expect("read")).expect("key");
    let (deep, _) = below.sign("deep", &Ask { cn: "deep", ..Ask::default() });
    assert_eq!(verify(&deep, &[&middle], &root.ca_file(), Usage::Client), Ok(()));
    assert_eq!(verify(&deep, &[], &root.ca_file(), Usage::Client), Err(NoChain));
}

#[test]
fn a_leaf_that_is_no_ca_signs_nothing() {
    let root = Authority::new("root");
    let (middle, middle_key) = root.sign("middle", &Ask { cn: "middle", ..Ask::default() });
    let mut below = Authority::new("middle");
    below.key =
        KeyPair::from_pem(&std::fs::read_to_string(middle_key).expect("read")).expect("key");
    let (deep, _) = below.sign("deep", &Ask { cn: "deep", ..Ask::default() });
    assert_eq!(verify(&deep, &[&middle], &root.ca_file(), Usage::Client), Err(NoChain));
}

#[test]
fn a_foreign_ca_of_the_same_name_signs_nothing() {
    let ours = Authority::new("root");
    let foreign = Authority::new("root");
    let (leaf, _) = foreign.sign("leaf", &Ask { cn: "leaf", ..Ask::default() });
    assert_eq!(verify(&leaf, &[], &ours.ca_file(), Usage::Client), Err(NoChain));
    assert_eq!(verify(&leaf, &[&foreign.ca_file()], &ours.ca_file(), Usage::Client), Err(NoChain));
}

#[test]
fn a_leaf_in_the_ca_file_is_its_own_chain_for_its_own_uses_only() {
    let root = Authority::new("root");
    let usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let (leaf, _) = root.sign("leaf", &Ask { cn: "leaf", usages, ..Ask::default() });
    assert_eq!(verify(&leaf, &[], &leaf, Usage::Server), Ok(()));
    assert_eq!(verify(&leaf, &[], &leaf, Usage::Client), Err(NoChain));
}

#[test]
fn a_version_1_certificate_is_accepted_within_its_dates() {
    let leaf = version_1("v1-client.pem");
    let root = version_1("v1-ca.pem");
    assert_eq!(verify(&leaf, &[], &root, Usage::Client), Ok(()));
    let early = UnixTime::since_unix_epoch(Duration::from_secs(1_000_000_000));
    assert_eq!(verify_at(&leaf, &[], &root, Usage::Client, early), Err(NoChain));
    let late = UnixTime::since_unix_epoch(Duration::from_secs(5_000_000_000));
    assert_eq!(verify_at(&leaf, &[], &root, Usage::Client, late), Err(NoChain));
    let other = Authority::new("old CA");
    assert_eq!(verify(&leaf, &[], &other.ca_file(), Usage::Client), Err(NoChain));
}

#[test]
fn intermediates_that_sign_each_other_do_not_keep_a_thread_busy() {
    let root = Authority::new("root");
    let foreign = Authority::new("middle");
    let middle = |serial: u64| {
        let mut params = foreign.params.clone();
        params.serial_number = Some(serial.into());
        params.self_signed(&foreign.key).expect("sign").der().clone()
    };
    // Without a limit on signatures, the search would verify the fifth power of this number.
    let between: Vec<_> = (1..100).map(middle).collect();
    let (leaf, _) = foreign.sign("leaf", &Ask { cn: "leaf", ..Ask::default() });
    let algorithms = crate::cryptography::current().signature_verification_algorithms;
    let roots = [der(&root.ca_file())];
    let now = platform().unix_time();
    let verdict = chain::verify(&der(&leaf), &between, &roots, now, Usage::Client, algorithms.all);
    assert_eq!(verdict, Err(NoChain));
}

#[test]
fn a_changed_certificate_is_not_signed_any_more() {
    let root = Authority::new("root");
    let (leaf, _) = root.sign("leaf", &Ask { cn: "leaf", ..Ask::default() });
    let algorithms = crate::cryptography::current().signature_verification_algorithms;
    let good = der(&leaf).as_ref().to_vec();
    let roots = [der(&root.ca_file())];
    let now = platform().unix_time();
    for i in 0..good.len() {
        let mut bad = good.clone();
        bad[i] ^= 1;
        let bad = CertificateDer::from(bad);
        let verdict = chain::verify(&bad, &[], &roots, now, Usage::Client, algorithms.all);
        assert_eq!(verdict, Err(NoChain), "byte {i}");
    }
}

/// The holder of a key, by name.
type Holder<'a> = (&'a str, &'a KeyPair);

/// Signs a certificate with any properties, as a careless or hostile CA would.
fn signed(
    (cn, key): Holder<'_>,
    (issuer, signer): Holder<'_>,
    change: impl Fn(&mut CertificateParams),
) -> CertificateDer<'static> {
    let named = |cn: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, cn);
        params
    };
    let mut params = named(cn);
    change(&mut params);
    let certificate = params.signed_by(key, &Issuer::from_params(&named(issuer), signer));
    certificate.expect("signed").der().clone()
}

/// Tells whether a leaf is accepted as a client's and as a server's.
fn accepted(
    leaf: &CertificateDer<'_>,
    between: &[CertificateDer<'_>],
    roots: &[&CertificateDer<'static>],
) -> (bool, bool) {
    let platform = platform();
    let now = platform.unix_time();
    let roots = Arc::new(Roots::new(roots.iter().map(|&root| root.clone()).collect()));
    let client = verify::clients(roots.clone(), &platform.cryptography);
    let server = verify::servers(roots, &platform.cryptography);
    let name = ServerName::try_from("node.test").expect("a name");
    (
        client.verify_client_cert(leaf, between, now).is_ok(),
        server.verify_server_cert(leaf, between, &name, &[], now).is_ok(),
    )
}

fn ca(params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

/// A property of a signer, and whether Go accepts clients and servers below it.
type SignerRule = (&'static str, fn(&mut CertificateParams), (bool, bool));

/// The rules of Go's `Certificate.Verify` for each signer.
const SIGNER_RULES: &[SignerRule] = &[
    ("a CA", |_| {}, (true, true)),
    ("expired", |p| p.not_after = rcgen::date_time_ymd(2029, 12, 31), (false, false)),
    ("not yet valid", |p| p.not_before = rcgen::date_time_ymd(2030, 1, 2), (false, false)),
    ("no CA", |p| p.is_ca = IsCa::ExplicitNoCa, (false, false)),
    ("without basic constraints", |p| p.is_ca = IsCa::NoCa, (false, false)),
    ("for signing", |p| p.key_usages = vec![KeyUsagePurpose::KeyCertSign], (true, true)),
    ("for revocation", |p| p.key_usages = vec![KeyUsagePurpose::CrlSign], (false, false)),
    (
        "for clients",
        |p| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
        (true, false),
    ),
    (
        "for servers",
        |p| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
        (false, true),
    ),
    ("for these names", |p| p.name_constraints = only("test"), (true, true)),
    ("for other names", |p| p.name_constraints = only("example"), (false, false)),
    ("with an unknown rule", |p| p.custom_extensions = vec![unknown()], (false, false)),
];

fn only(domain: &str) -> Option<rcgen::NameConstraints> {
    let permitted_subtrees = vec![rcgen::GeneralSubtree::DnsName(domain.to_owned())];
    Some(rcgen::NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() })
}

fn unknown() -> rcgen::CustomExtension {
    let mut extension = rcgen::CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
    extension.set_criticality(true);
    extension
}

#[test]
fn every_signer_obeys_the_rules_of_go_and_so_does_the_root() {
    let keys: [KeyPair; 3] = std::array::from_fn(|_| KeyPair::generate().expect("key"));
    let [root, middle, leaf] = [("root", &keys[0]), ("middle", &keys[1]), ("leaf", &keys[2])];
    let host = |params: &mut CertificateParams| {
        params.subject_alt_names =
            vec![rcgen::SanType::DnsName("node.test".try_into().expect("a name"))];
    };
    // The second way to verify a chain is for leaves like this one.
    let odd = |params: &mut CertificateParams| {
        host(params);
        ca(params);
    };
    let good_root = signed(root, root, ca);
    let good_middle = signed(middle, root, ca);
    for (what, change, expected) in SIGNER_RULES {
        let change = |params: &mut CertificateParams| {
            ca(params);
            change(params);
        };
        let root_so = signed(root, root, change);
        let middle_so = signed(middle, root, change);
        let leaves = [signed(leaf, root, host), signed(leaf, root, odd)];
        let deep = [signed(leaf, middle, host), signed(leaf, middle, odd)];
        for i in 0..2 {
            let expected = *expected;
            let directly = accepted(&leaves[i], &[], &[&root_so]);
            assert_eq!(directly, expected, "the root is {what}, leaf {i}");
            let above = accepted(&deep[i], std::slice::from_ref(&good_middle), &[&root_so]);
            assert_eq!(above, expected, "the root above another signer is {what}, leaf {i}");
            let between = accepted(&deep[i], std::slice::from_ref(&middle_so), &[&good_root]);
            assert_eq!(between, expected, "the signer below the root is {what}, leaf {i}");
        }
    }
    let short = |params: &mut CertificateParams| {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    };
    let short = signed(root, root, short);
    assert_eq!(accepted(&signed(leaf, root, host), &[], &[&short]), (true, true));
    let deep = signed(leaf, middle, host);
    assert_eq!(accepted(&deep, &[good_middle], &[&short]), (false, false), "the path is too long");
}

/// Returns `certificatePolicies` with the policy 1.2.`number`.
fn policy(number: u8) -> rcgen::CustomExtension {
    let policies = vec![0x30, 6, 0x30, 4, 6, 2, 42, number];
    let mut extension = rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 32], policies);
    extension.set_criticality(true);
    extension
}

#[test]
fn policies_matter_only_below_a_ca_that_requires_one() {
    let keys: [KeyPair; 3] = std::array::from_fn(|_| KeyPair::generate().expect("key"));
    let root = ("root", &keys[0]);
    let middle = ("middle", &keys[1]);
    let passes = |of_middle: &[rcgen::CustomExtension], of_leaf: &[rcgen::CustomExtension]| {
        let signer = signed(middle, root, |params| {
            ca(params);
            params.custom_extensions = of_middle.to_vec();
        });
        let leaf = signed(("leaf", &keys[2]), middle, |params| {
            params.subject_alt_names =
                vec![rcgen::SanType::DnsName("node.test".try_into().expect("a name"))];
            params.custom_extensions = of_leaf.to_vec();
        });
        accepted(&leaf, &[signer], &[&signed(root, root, ca)])
    };
    let required =
        || rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 36], vec![0x30, 3, 0x80, 1, 0]);
    assert_eq!(passes(&[policy(1)], &[policy(2)]), (true, true));
    assert_eq!(passes(&[policy(1), required()], &[policy(1)]), (true, true));
    assert_eq!(passes(&[policy(1), required()], &[policy(2)]), (false, false));
    assert_eq!(passes(&[required()], &[]), (false, false));
}

#[test]
fn a_common_name_is_read_in_each_encoding() {
    let key = KeyPair::generate().expect("key");
    let encodings = [
        rcgen::DnValue::BmpString("alice".try_into().expect("UCS-2")),
        rcgen::DnValue::TeletexString("alice".try_into().expect("ASCII")),
        rcgen::DnValue::PrintableString("alice".try_into().expect("ASCII")),
    ];
    for name in encodings {
        let leaf = signed(("", &key), ("root", &key), |params| {
            params.distinguished_name.push(DnType::CommonName, name.clone());
        });
        assert_eq!(PeerIdentity::read(&leaf).expect("parsed").common_name(), "alice");
    }
}

#[test]
fn an_expired_root_does_no_harm_beside_a_valid_one() {
    let keys: [KeyPair; 3] = std::array::from_fn(|_| KeyPair::generate().expect("key"));
    let [old, new, leaf] = [("old", &keys[0]), ("new", &keys[1]), ("leaf", &keys[2])];
    let expired = |params: &mut CertificateParams| {
        ca(params);
        params.not_after = rcgen::date_time_ymd(2029, 12, 31);
    };
    let host = |params: &mut CertificateParams| {
        params.subject_alt_names =
            vec![rcgen::SanType::DnsName("node.test".try_into().expect("a name"))];
    };
    let expired = signed(old, old, expired);
    let valid = signed(new, new, ca);
    let of_old = signed(leaf, old, host);
    let of_new = signed(leaf, new, host);
    for roots in [[&expired, &valid], [&valid, &expired]] {
        assert_eq!(accepted(&of_old, &[], &roots), (false, false));
        assert_eq!(accepted(&of_new, &[], &roots), (true, true));
        // The new root has signed the key of the old one.
        let cross_signed = [signed(old, new, ca)];
        assert_eq!(accepted(&of_old, &cross_signed, &roots), (true, true));
    }
    // The old root was renewed with the same key.
    let renewed = signed(old, old, ca);
    for roots in [[&expired, &renewed], [&renewed, &expired]] {
        assert_eq!(accepted(&of_old, &[], &roots), (true, true));
    }
}

#[test]
fn a_client_signs_nothing_whatever_its_certificate_looks_like() {
    let own = KeyPair::generate().expect("key");
    let key = std::fs::read_to_string(version_1("v1-client-pkcs8.key")).expect("read");
    let mut client = CertificateParams::default();
    client.distinguished_name = DistinguishedName::new();
    client.distinguished_name.push(DnType::OrganizationName, "ops");
    client.distinguished_name.push(DnType::CommonName, "old client");
    let client = Issuer::new(client, KeyPair::from_pem(&key).expect("key"));
    let forged = CertificateParams::default().signed_by(&own, &client).expect("signed");
    let between = [der(&version_1("v1-client.pem"))];
    let root = der(&version_1("v1-ca.pem"));
    assert!(accepted(&between[0], &[], &[&root]).0);
    assert!(!accepted(forged.der(), &between, &[&root]).0, "version 1 has no constraints");
    // An operator may trust a single client by its own certificate.
    let key = KeyPair::generate().expect("key");
    let single = signed(("single", &key), ("single", &key), |_| {});
    let forged = signed(("root", &own), ("single", &key), |_| {});
    assert!(accepted(&single, &[], &[&single]).0);
    assert!(!accepted(&forged, &[], &[&single]).0);
}

#[test]
fn errors_name_the_file_and_what_is_wrong_with_it() {
    let ca = Authority::new("root");
    let fails = |change: &dyn Fn(&mut ServerTlsOptions)| {
        let mut options = ca.server();
        change(&mut options);
        ServerTls::load(options, platform()).err().expect("an error").to_string()
    };
    let missing = fails(&|o| o.cert_file = "/nowhere/cert.pem".into());
    assert_eq!(missing, "open /nowhere/cert.pem: No such file or directory (os error 2)");
    let empty = ca.dir.path().join("empty.pem");
    std::fs::write(&empty, "").expect("write");
    assert!(fails(&|o| o.cert_file = empty.clone()).ends_with("certificate input"));
    assert!(fails(&|o| o.key_file = empty.clone()).ends_with("key input"));
    assert!(fails(&|o| o.trusted_ca_file = Some(empty.clone())).contains("empty.pem"));
    let (_, other_key) = ca.sign("other", &Ask::default());
    assert!(fails(&|o| o.key_file = other_key.clone()).ends_with("does not match public key"));
    let old = version_1("v1-client.pem");
    assert!(fails(&|o| o.cert_file = old.clone()).ends_with("does not match public key"));
    assert_eq!(
        fails(&|o| {
            o.allowed.cns = vec!["a".into()];
            o.allowed.hostnames = vec!["b".into()];
        }),
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[\"a\"], hostnames=[\"b\"])"
    );
}

#[test]
fn cipher_suites_are_chosen_by_their_names_and_unsafe_ones_are_left_out() {
    let choose = |names: &[&str]| {
        let cipher_suites = names.iter().map(|&name| name.to_owned()).collect();
        let protocol =
            Protocol { cipher_suites, version_max: Some(Version::Tls12), ..Protocol::default() };
        let suites =
            provider(&platform().cryptography, &protocol).map(|provider| provider.cipher_suites);
        suites.map(|suites| suites.iter().map(|suite| format!("{:?}", suite.suite())).collect())
    };
    let chosen: Vec<String> =
        choose(&["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_RSA_WITH_AES_128_CBC_SHA"])
            .expect("one");
    assert!(
        chosen.contains(&"TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256".to_owned()),
        "{chosen:?}"
    );
    assert_eq!(chosen.iter().filter(|name| name.starts_with("TLS_ECDHE")).count(), 1);
    let none: Result<Vec<String>, _> = choose(&["TLS_RSA_WITH_AES_128_CBC_SHA"]);
    none.expect_err("no suite is left");
}

#[test]
fn generated_certificates_are_kept_and_load() {
    let dir = tempfile::tempdir().expect("dir");
    let fixtures = dir.path().join("fixtures/client");
    let hosts = ["127.0.0.1".to_owned(), "node.example".to_owned()];
    let wall = (platform().wall)();
    generate(&fixtures, &hosts, 0, wall).expect_err("no validity");
    let files = generate(&fixtures, &hosts, 1, wall).expect("generated");
    let first = std::fs::read(&files.cert_file).expect("read");
    assert_eq!(generate(&fixtures, &hosts, 1, wall).expect("kept"), files);
    assert_eq!(std::fs::read(&files.cert_file).expect("read"), first);
    std::fs::write(&files.key_file, "").expect("a power loss empties the key");
    generate(&fixtures, &hosts, 1, wall).expect("generated again");
    let mode = std::os::unix::fs::PermissionsExt::mode(
        &std::fs::metadata(&files.key_file).expect("key").permissions(),
    );
    assert_eq!(mode & 0o777, 0o600);
    let identity = PeerIdentity::read(&der(&files.cert_file)).expect("parsed");
    assert_eq!(identity.dns_names(), ["node.example"]);
    let Generated { cert_file, key_file } = files;
    let options = ServerTlsOptions { cert_file, key_file, ..ServerTlsOptions::default() };
    ServerTls::load(options, platform()).expect("usable");
}

#[test]
fn keys_on_p521_work_on_both_sides_and_in_both_versions() {
    let ca = fixture("p521-ca.pem");
    let cert_file = fixture("p521.pem");
    for version in [Version::Tls12, Version::Tls13] {
        let protocol =
            Protocol { version_min: version, version_max: Some(version), ..Protocol::default() };
        let server = ServerTlsOptions {
            cert_file: cert_file.clone(),
            key_file: fixture("p521.key"),
            trusted_ca_file: Some(ca.clone()),
            protocol: protocol.clone(),
            ..ServerTlsOptions::default()
        };
        let server = ServerTls::load(server, platform()).expect("a key in SEC1");
        let client = ClientTlsOptions {
            trusted_ca_file: Some(ca.clone()),
            cert_and_key_files: Some((cert_file.clone(), fixture("p521-pkcs8.key"))),
            protocol,
            ..ClientTlsOptions::default()
        };
        let client = ClientTls::load(client, platform()).expect("a key in PKCS#8");
        let (here, there) = tokio::io::duplex(64 << 10);
        let settings = mainstay_runtime::tokio::Settings::default();
        let client = &client;
        let server = &server;
        let both = mainstay_runtime::tokio::Tokio::start(settings, |_| async move {
            tokio::join!(client.connect("localhost", here), server.accept(there, false))
        });
        let (connected, accepted) = both.expect("a runtime");
        connected.expect("the client trusts the server");
        let accepted = accepted.map_err(|it| it.error).expect("the server trusts the client");
        let shown = accepted.get_ref().1.peer_certificates().expect("the client's certificate");
        assert_eq!(shown, [der(&cert_file)]);
    }
}

#[test]
fn signatures_that_ring_lacks_are_verified() {
    ["p521", "p256-sha512", "p384-sha512"].into_iter().for_each(only_the_real_signature_passes);
}

fn only_the_real_signature_passes(name: &str) {
    let [leaf, ca] = ["", "-ca"].map(|end| der(&fixture(&format!("{name}{end}.pem"))));
    let algorithms = platform().cryptography.signature_verification_algorithms;
    let now = platform();
    let verdict = |leaf: &CertificateDer<'_>| {
        let roots = [ca.clone()];
        chain::verify(leaf, &[], &roots, now.unix_time(), Usage::Client, algorithms.all)
    };
    assert_eq!(verdict(&leaf), Ok(()));
    // The signature is at the end of a certificate.
    let mut changed = leaf.as_ref().to_vec();
    *changed.last_mut().expect("not empty") ^= 1;
    assert_eq!(verdict(&changed.into()), Err(NoChain));
}
