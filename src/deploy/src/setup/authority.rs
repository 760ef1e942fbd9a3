//! A certificate authority (CA) whose keys and certificates are PEM files.
//!
//! A renewal keeps the key, so it changes only one file, and a running member never reads a
//! certificate that does not match its key.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mainstay_runtime::Runtime;
use mainstay_shell::failure::{Failure, Outcome, failed};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::pki_types::CertificateDer;
use x509_parser::parse_x509_certificate;

use super::cluster::Cluster;

const DAY: Duration = Duration::from_secs(86_400);

pub(super) struct Authority<'a> {
    runtime: &'a Runtime,
    /// The file with the CA's own certificate.
    path: PathBuf,
    params: CertificateParams,
    key: KeyPair,
    /// The validity of the certificates that the CA issues.
    days: u32,
    cluster: &'a Cluster,
}

/// What a certificate is for, and the hosts for which it is valid.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub(crate) enum Usage {
    Server(BTreeSet<String>),
    Peer(String),
    Client,
    /// A client of the JSON gateway, which rejects a common name while authentication is on.
    Gateway,
}

impl<'a> Authority<'a> {
    /// Opens the CA whose private key is `NAME.key` in `dir`. A missing key is generated only if
    /// the cluster `is_new`. The certificates that the CA issues are valid for `days`, and its own
    /// for ten years longer.
    pub(crate) fn open(
        runtime: &'a Runtime,
        dir: &Path,
        name: &str,
        cluster: &'a Cluster,
        days: u32,
        is_new: bool,
    ) -> Outcome<Self> {
        let key_path = dir.join(format!("{name}.key"));
        if !is_new && !key_path.exists() {
            return Err(failed(format!("{} is missing: put it back", key_path.display())));
        }
        let params = ca_params(runtime, &format!("{} {name}", cluster.token), days)?;
        Ok(Self {
            runtime,
            path: key_path.with_extension("crt"),
            params,
            key: key(&key_path)?,
            days,
            cluster,
        })
    }

    /// Returns the CA's own certificate. Writes a new one if there is none, or if `renews` is set.
    pub(crate) fn certificate(&self, renews: bool) -> Outcome<String> {
        if let Some(pem) = read(&self.path)?
            && !renews
        {
            return Ok(pem);
        }
        let pem = self.params.self_signed(&self.key).map_err(failed)?.pem();
        write(&self.path, &pem).map(|()| pem)
    }

    /// Returns the revocation list in DER format, which etcd reads too.
    pub(crate) fn revocation_list(&self) -> Outcome<Vec<u8>> {
        let entry = |serial: &u64| rcgen::RevokedCertParams {
            serial_number: (*serial).into(),
            revocation_time: self.params.not_before,
            reason_code: None,
            invalidity_date: None,
        };
        let list = rcgen::CertificateRevocationListParams {
            this_update: self.params.not_before,
            next_update: self.params.not_after,
            crl_number: self.runtime.wall().as_secs().into(),
            issuing_distribution_point: None,
            revoked_certs: self.cluster.revoked.iter().map(entry).collect(),
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        let signed = list.signed_by(&Issuer::from_params(&self.params, &self.key));
        Ok(signed.map_err(failed)?.der().to_vec())
    }

    /// Writes `STEM.crt` and `STEM.key` unless they exist. With `renews`, it replaces the
    /// certificate and keeps the key. A revoked certificate is replaced together with its key.
    pub(crate) fn issue(
        &self,
        dir: &Path,
        stem: &str,
        subject: &str,
        usage: Usage,
        renews: bool,
    ) -> Outcome {
        let [path, key_path] = ["crt", "key"].map(|suffix| dir.join(format!("{stem}.{suffix}")));
        let Cluster { token, revoked, .. } = self.cluster;
        if serial(&path, token)?.is_some_and(|it| revoked.contains(&it)) {
            write(&key_path, KeyPair::generate().map_err(failed)?.serialize_pem())?;
        } else if path.exists() && key_path.exists() && !renews {
            return Ok(());
        }
        let params = leaf_params(self.runtime, subject, usage, self.days)?;
        let issuer = Issuer::from_params(&self.params, &self.key);
        write(&path, params.signed_by(&key(&key_path)?, &issuer).map_err(failed)?.pem())
    }
}

/// Returns the parameters of a CA that outlives certificates of `days` by ten years.
pub(crate) fn ca_params(runtime: &Runtime, subject: &str, days: u32) -> Outcome<CertificateParams> {
    let mut params = params(runtime, subject, Vec::new(), days + 3650)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

pub(crate) fn leaf_params(
    runtime: &Runtime,
    subject: &str,
    usage: Usage,
    days: u32,
) -> Outcome<CertificateParams> {
    let is_nameless = matches!(usage, Usage::Gateway);
    let (hosts, purposes) = match usage {
        Usage::Server(hosts) => (Vec::from_iter(hosts), vec![ServerAuth]),
        Usage::Peer(host) => (vec![host], vec![ServerAuth, ClientAuth]),
        Usage::Client | Usage::Gateway => (Vec::new(), vec![ClientAuth]),
    };
    let mut params = params(runtime, subject, hosts, days)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    if is_nameless {
        params.distinguished_name.remove(DnType::CommonName);
        params.distinguished_name.push(DnType::OrganizationName, subject);
    }
    params.extended_key_usages = purposes;
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Returns the parameters for a certificate with the common name `subject`, valid for `hosts` and
/// for `days` from now.
fn params(
    runtime: &Runtime,
    subject: &str,
    hosts: Vec<String>,
    days: u32,
) -> Outcome<CertificateParams> {
    let mut params = CertificateParams::new(hosts).map_err(failed)?;
    params.distinguished_name.push(DnType::CommonName, subject);
    params.serial_number = Some(runtime.random_u64().into());
    let now = rcgen::date_time_ymd(1970, 1, 1) + runtime.wall();
    // Backdate the certificate by a day, in case a member's clock is behind.
    params.not_before = now - DAY;
    params.not_after = now + DAY * days;
    Ok(params)
}

/// Returns the serial number of the certificate at `path`, if a CA of the cluster with this `token`
/// has issued it. Our lists say nothing about the numbers of another CA.
pub(super) fn serial(path: &Path, token: &str) -> Outcome<Option<u64>> {
    let Some(der) = leaf(path)? else { return Ok(None) };
    let (_, certificate) = parse_x509_certificate(&der).map_err(|it| in_file(path, it))?;
    let issuer = certificate.issuer().iter_common_name().next().and_then(|it| it.as_str().ok());
    let is_ours = issuer.is_some_and(|it| it.starts_with(token));
    Ok(if is_ours { u64::try_from(&certificate.serial).ok() } else { None })
}

/// Returns the issuer of the certificate at `path`, in DER.
pub(super) fn issuer(path: &Path) -> Outcome<Vec<u8>> {
    let der = leaf(path)?.ok_or_else(|| in_file(path, "it is missing"))?;
    let (_, certificate) = parse_x509_certificate(&der).map_err(|it| in_file(path, it))?;
    Ok(certificate.issuer().as_raw().to_vec())
}

/// Returns the first certificate of the file at `path`, if that exists.
fn leaf(path: &Path) -> Outcome<Option<CertificateDer<'static>>> {
    let Some(text) = read(path)? else { return Ok(None) };
    let chain = mainstay_pem::chain(text.as_bytes()).map_err(|it| in_file(path, it))?;
    Ok(chain.into_iter().next())
}

/// Reads the private key at `path`. If the file is missing, generates a key and saves it there.
fn key(path: &Path) -> Outcome<KeyPair> {
    if let Some(text) = read(path)? {
        let der = mainstay_pem::private_key(text.as_bytes()).map_err(|it| in_file(path, it))?;
        return KeyPair::try_from(&der).map_err(|it| in_file(path, it));
    }
    let key = KeyPair::generate().map_err(failed)?;
    write(path, key.serialize_pem()).map(|()| key)
}

fn in_file(path: &Path, error: impl Display) -> Failure {
    failed(format!("{}: {error}", path.display()))
}

/// Reads a file, if it exists.
pub(crate) fn read(path: &Path) -> Outcome<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(in_file(path, error)),
        // A byte order mark would hide the first setting of a file from `shared`.
        Ok(text) => Ok(Some(text.trim_start_matches('\u{feff}').to_owned())),
    }
}

/// Replaces a file atomically and durably. A `.key` file is made readable only by its owner.
pub(crate) fn write(path: &Path, content: impl AsRef<[u8]>) -> Outcome {
    let dir = path.parent().expect("the path is absolute");
    let mode = if path.extension().is_some_and(|it| it == "key") { 0o600 } else { 0o644 };
    let replace = || {
        fs::create_dir_all(dir)?;
        let mut file =
            tempfile::Builder::new().permissions(Permissions::from_mode(mode)).tempfile_in(dir)?;
        file.write_all(content.as_ref())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        File::open(dir)?.sync_all()
    };
    replace().map_err(|it| in_file(path, it))
}
