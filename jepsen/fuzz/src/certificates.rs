//! Fuzzes the TLS files that an operator configures, and the certificate chains that clients
//! present.

use std::path::Path;
use std::sync::LazyLock;

use mainstay_tls::{Allowed, ServerTls, ServerTlsOptions};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::tokens::PLATFORM;

const AUTHORITY: &[u8] = include_bytes!("corpus/ca.pem");
const KEY: &[u8] = include_bytes!("corpus/alice.key");
const REVOKED: &[u8] = include_bytes!("corpus/revoked.der");
const OLD_AUTHORITY: &[u8] = include_bytes!("../../../src/tls/src/fixtures/v1-ca.pem");
const P521_AUTHORITY: &[u8] = include_bytes!("../../../src/tls/src/fixtures/p521-ca.pem");
const ALICE: &[u8] = include_bytes!("corpus/alice.pem");
const DEEP: &[u8] = include_bytes!("corpus/deep.pem");
const MIDDLE: &[u8] = include_bytes!("corpus/middle.pem");

/// Valid client chains: a leaf, followed by its intermediates.
const CHAINS: [&[&[u8]]; 6] = [
    &[ALICE],
    &[DEEP, MIDDLE],
    &[include_bytes!("corpus/ed.pem")],
    &[include_bytes!("corpus/rsa.pem")],
    &[include_bytes!("../../../src/tls/src/fixtures/v1-client.pem")],
    &[include_bytes!("../../../src/tls/src/fixtures/p521.pem")],
];

fn der(pem: &[u8]) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem).expect("a certificate")
}

/// Writes a server's TLS files to `directory` and loads them. An empty `revoked` means no CRL. With
/// a CRL, `directory` must outlive the result, which rereads the file for every client.
fn load(directory: &Path, [certificate, key, authority, revoked]: [&[u8]; 4]) -> Option<ServerTls> {
    let write = |name: &str, content: &[u8]| {
        let path = directory.join(name);
        std::fs::write(&path, content).expect("the directory takes files");
        path
    };
    let options = ServerTlsOptions {
        cert_file: write("cert", certificate),
        key_file: write("key", key),
        trusted_ca_file: Some(write("ca", authority)),
        allowed: Allowed {
            crl_file: (!revoked.is_empty()).then(|| write("crl", revoked)),
            ..Allowed::default()
        },
        ..ServerTlsOptions::default()
    };
    ServerTls::load(options, PLATFORM.clone()).ok()
}

/// Seed inputs for [`read_file`]. The first byte selects the file to replace: certificate, key, CA
/// or CRL.
pub(crate) fn files() -> Vec<Vec<u8>> {
    let files = [(0, ALICE), (1, KEY), (2, AUTHORITY), (2, OLD_AUTHORITY), (3, REVOKED)];
    files.map(|(which, content): (u8, &[u8])| [&[which][..], content].concat()).into()
}

/// Loads the TLS configuration with one file replaced by the input, and verifies a client with it.
pub(crate) fn read_file(input: &[u8]) -> Result<(), String> {
    thread_local! {
        static DIRECTORY: tempfile::TempDir = tempfile::tempdir().expect("a directory");
    }
    let Some((which, content)) = input.split_first() else { return Ok(()) };
    let mut files = [ALICE, KEY, AUTHORITY, REVOKED];
    files[usize::from(*which) % files.len()] = content;
    let server = DIRECTORY.with(|directory| load(directory.path(), files));
    if let Some(server) = server {
        // Either result is fine, since the input may have replaced the client's CA.
        let _ = server.judge(&[der(ALICE)]);
    }
    Ok(())
}

/// Seed inputs for [`read_chain`]: DER certificates, each prefixed with its length as a big-endian
/// `u16`.
pub(crate) fn chains() -> Vec<Vec<u8>> {
    let encode = |chain: &[&[u8]]| {
        let each = chain.iter().flat_map(|pem| {
            let der = der(pem);
            let length = u16::try_from(der.len()).expect("a short certificate").to_be_bytes();
            [&length[..], &der].concat()
        });
        each.collect()
    };
    CHAINS.iter().map(|chain| encode(chain)).collect()
}

/// Verifies a client's chain. Fails if it is accepted with a leaf that isn't one of [`CHAINS`].
pub(crate) fn read_chain(input: &[u8]) -> Result<(), String> {
    static SERVER: LazyLock<ServerTls> = LazyLock::new(|| {
        let directory = tempfile::tempdir().expect("a directory");
        let authorities = [AUTHORITY, OLD_AUTHORITY, P521_AUTHORITY].concat();
        load(directory.path(), [ALICE, KEY, &authorities, b""]).expect("the files fit")
    });
    let mut shown = Vec::new();
    let mut rest = input;
    while let Some((length, after)) = rest.split_first_chunk::<2>() {
        let length = usize::from(u16::from_be_bytes(*length)).min(after.len());
        let (certificate, after) = after.split_at(length);
        shown.push(CertificateDer::from(certificate));
        rest = after;
    }
    let Ok(Some(identity)) = SERVER.judge(&shown) else { return Ok(()) };
    if CHAINS.iter().any(|chain| der(chain[0]) == shown[0]) {
        Ok(())
    } else {
        Err(format!("a changed certificate authenticates {:?}", identity.common_name()))
    }
}
