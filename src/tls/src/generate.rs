//! Self-signed certificates (`--auto-tls`, `--peer-auto-tls`). They encrypt connections but do not
//! prove an identity.

use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};

use super::TlsError;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Generated {
    /// The certificate in PEM format.
    pub cert_file: PathBuf,
    /// The private key in PEM format.
    pub key_file: PathBuf,
}

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Makes a self-signed certificate for `hosts` under `dir` (`<data-dir>/fixtures/client` or
/// `…/peer`). It is valid for `years` from `wall` on. If the files exist, they are used without a
/// change.
///
/// # Errors
/// If `years` is 0, or if the files cannot be written.
pub fn generate(
    dir: &Path,
    hosts: &[String],
    years: u32,
    wall: Duration,
) -> Result<Generated, TlsError> {
    let files = Generated { cert_file: dir.join("cert.pem"), key_file: dir.join("key.pem") };
    // Treat an empty file as missing, because a crash during the first start can leave one.
    let is_written = |path: &Path| path.metadata().is_ok_and(|file| file.len() > 0);
    if is_written(&files.cert_file) && is_written(&files.key_file) {
        return Ok(files);
    }
    if years == 0 {
        return Err(TlsError::Options(
            "selfSignedCertValidity is invalid,it should be greater than 0".into(),
        ));
    }

    let failed = |error: rcgen::Error| TlsError::Options(error.to_string());
    let params = parameters(hosts, years, wall).map_err(failed)?;
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let certificate = params.self_signed(&key).map_err(failed)?;

    // This may create the data directory itself, so make it accessible only to its owner.
    let mut private = std::fs::DirBuilder::new();
    private.recursive(true).mode(0o700);
    private.create(dir).map_err(|error| TlsError::Read { path: dir.to_path_buf(), error })?;
    // If we crash between these writes, the key is missing, so the next start generates both files
    // again.
    write(&files.cert_file, certificate.pem().as_bytes(), 0o644)?;
    write(&files.key_file, key.serialize_pem().as_bytes(), 0o600)?;
    Ok(files)
}

fn parameters(
    hosts: &[String],
    years: u32,
    wall: Duration,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
        KeyUsagePurpose::CrlSign,
    ];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.not_before = rcgen::date_time_ymd(1970, 1, 1) + wall;
    params.not_after = params.not_before + DAY * 365 * years;
    Ok(params)
}

fn write(path: &Path, bytes: &[u8], mode: u32) -> Result<(), TlsError> {
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(mode);
    let written =
        options.open(path).and_then(|mut file| file.write_all(bytes).and(file.sync_all()));
    written.map_err(|error| TlsError::Read { path: path.to_path_buf(), error })
}
