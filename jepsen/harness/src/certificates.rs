//! Issues a cluster's certificates. They are valid for centuries, so clock faults can't expire
//! them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
};

use crate::channel::mutual_tls;
use crate::flags::flags;

/// A certificate authority and the directory with its files. `ca.pem` is its own certificate.
pub struct Authority {
    directory: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub fn create(directory: &Path) -> Result<Self> {
        std::fs::create_dir_all(directory)?;
        let mut own = parameters(Some("ca"), &[])?;
        let key = KeyPair::generate()?;
        own.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        std::fs::write(directory.join("ca.pem"), own.self_signed(&key)?.pem())?;
        Ok(Self { directory: directory.to_owned(), issuer: Issuer::new(own, key) })
    }

    /// Returns the path of the PEM file `name`. An issued certificate shares its file with its key.
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.pem"))
    }

    /// Issues a new key and certificate, and returns the certificate in DER. Both are in one file
    /// that is replaced atomically, so a server never loads a mismatched pair.
    pub fn issue(&self, name: &str, user: Option<&str>, addresses: &[&str]) -> Result<Vec<u8>> {
        let key = KeyPair::generate()?;
        let certificate = parameters(user, addresses)?.signed_by(&key, &self.issuer)?;
        std::fs::write(self.file("next"), certificate.pem() + &key.serialize_pem())?;
        std::fs::rename(self.file("next"), self.file(name))?;
        Ok(certificate.der().to_vec())
    }

    /// Returns the flags that make a server present the certificate `name` and require client
    /// certificates from this authority. `prefix` is empty for the client port and `peer-` for the
    /// peer port.
    pub fn server_flags(&self, prefix: &str, name: &str) -> Vec<String> {
        let [own, ca] = [name, "ca"].map(|name| self.file(name).display().to_string());
        flags(&[
            (&format!("{prefix}cert-file"), &own),
            (&format!("{prefix}key-file"), &own),
            (&format!("{prefix}trusted-ca-file"), &ca),
            (&format!("{prefix}client-cert-auth"), "true"),
        ])
    }

    /// Issues a certificate for a client, and returns the client's TLS settings.
    pub fn client(&self, name: &str, user: Option<&str>) -> Result<Arc<rustls::ClientConfig>> {
        self.issue(name, user, &[])?;
        mutual_tls(&self.file("ca"), &self.file(name), &self.file(name))
    }
}

fn parameters(common_name: Option<&str>, addresses: &[&str]) -> Result<CertificateParams> {
    let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    let mut parameters = CertificateParams::new(addresses)?;
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::OrganizationName, "tests");
    if let Some(name) = common_name {
        parameters.distinguished_name.push(DnType::CommonName, name);
    }
    Ok(parameters)
}
