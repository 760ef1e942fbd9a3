//! Certificates for the tests of this crate and of those above it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use tempfile::TempDir;

use crate::{Platform, ServerTlsOptions};

/// A certificate authority and the directory for its certificates.
pub struct Authority {
    pub dir: TempDir,
    pub params: CertificateParams,
    pub key: KeyPair,
}

/// The properties of a requested certificate.
#[derive(Clone, Default)]
pub struct Ask {
    pub cn: &'static str,
    pub hosts: Vec<String>,
    pub usages: Vec<ExtendedKeyUsagePurpose>,
    pub is_ca: bool,
    pub serial: Option<u64>,
}

impl Authority {
    pub fn new(cn: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, cn);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().expect("key");
        let dir = tempfile::tempdir().expect("dir");
        let certificate = params.self_signed(&key).expect("ca");
        std::fs::write(dir.path().join("ca.pem"), certificate.pem()).expect("write");
        Self { dir, params, key }
    }

    pub fn ca_file(&self) -> PathBuf {
        self.dir.path().join("ca.pem")
    }

    /// Signs a certificate and writes `<name>.pem` and `<name>.key`.
    pub fn sign(&self, name: &str, ask: &Ask) -> (PathBuf, PathBuf) {
        let mut params = CertificateParams::new(ask.hosts.clone()).expect("hosts");
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, ask.cn);
        params.extended_key_usages = ask.usages.clone();
        params.serial_number = ask.serial.map(Into::into);
        if ask.is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let key = KeyPair::generate().expect("key");
        let certificate =
            params.signed_by(&key, &Issuer::from_params(&self.params, &self.key)).expect("sign");
        let cert_file = self.dir.path().join(format!("{name}.pem"));
        let key_file = self.dir.path().join(format!("{name}.key"));
        std::fs::write(&cert_file, certificate.pem()).expect("write");
        std::fs::write(&key_file, key.serialize_pem()).expect("write");
        (cert_file, key_file)
    }

    /// Signs a revocation list with one serial number.
    pub fn revoke(&self, serial: u64) -> PathBuf {
        let list = rcgen::CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2029, 1, 1),
            next_update: rcgen::date_time_ymd(2031, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![rcgen::RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: rcgen::date_time_ymd(2029, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&Issuer::from_params(&self.params, &self.key)).expect("crl");
        let path = self.dir.path().join("list.crl");
        std::fs::write(&path, list.der()).expect("write");
        path
    }

    /// Signs a server certificate for loopback addresses.
    pub fn server(&self) -> ServerTlsOptions {
        let hosts = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
        let (cert_file, key_file) =
            self.sign("server", &Ask { cn: "server", hosts, ..Ask::default() });
        ServerTlsOptions { cert_file, key_file, ..ServerTlsOptions::default() }
    }
}

/// A platform whose clock shows January 1, 2030.
pub fn platform() -> Platform {
    Platform {
        wall: Arc::new(|| Duration::from_secs(1_893_456_000)),
        bundles: Arc::default(),
        cryptography: crate::cryptography::current(),
    }
}

/// Returns the path of a client certificate with X.509 version 1, of its key or of its CA. OpenSSL
/// 3.0 made these files.
pub fn version_1(file: &str) -> PathBuf {
    fixture(file)
}

/// Returns the path of a file that OpenSSL 3.0 made.
pub(crate) fn fixture(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/fixtures").join(file)
}
