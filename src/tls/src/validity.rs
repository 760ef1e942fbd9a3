//! The validity periods of certificates, for warnings before they expire.

use std::io;
use std::path::Path;
use std::time::Duration;

use mainstay_runtime::{Address, Runtime};
use rustls::ClientConnection;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use x509_parser::time::ASN1Time;

use super::{ClientTls, ClientTlsOptions, Pair, Platform, ServerTls, TlsError, load};

/// Warnings start at most this long before a certificate expires.
const NOTICE_MAX: Duration = Duration::from_secs(30 * 86_400);

/// The period in which a certificate is valid, as times since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Validity {
    /// The first moment.
    pub not_before: Duration,
    /// The last moment.
    pub not_after: Duration,
}

impl Validity {
    fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let since_epoch =
            |time: ASN1Time| Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0));
        let not_before = since_epoch(parsed.validity().not_before);
        let not_after = since_epoch(parsed.validity().not_after);
        Some(Self { not_before, not_after })
    }

    /// Returns the validity of the certificate in the chain that expires first.
    fn of_chain(chain: &[CertificateDer<'_>]) -> Option<Self> {
        chain.iter().filter_map(Self::of).min_by_key(|validity| validity.not_after)
    }

    /// Returns the validity of the CA that expires last, because an old CA often stays in the file
    /// after a rotation.
    fn of_roots(roots: &[CertificateDer<'_>]) -> Option<Self> {
        roots.iter().filter_map(Self::of).max_by_key(|validity| validity.not_after)
    }

    /// Reads a PEM file with a chain. Returns `None` if the file has no readable certificate.
    pub fn of_chain_file(path: &Path) -> Option<Self> {
        Self::of_chain(&mainstay_pem::chain(&load::read(path).ok()?).ok()?)
    }

    /// Reads a PEM file with CAs. Returns `None` if the file has no readable certificate.
    pub fn of_ca_file(path: &Path) -> Option<Self> {
        Self::of_roots(&mainstay_pem::authorities(&load::read(path).ok()?).ok()?)
    }

    /// Loads a certificate and its key with the same checks as a handshake, and returns the
    /// validity of the chain.
    pub fn of_pair(
        platform: &Platform,
        cert_file: &Path,
        key_file: &Path,
    ) -> Result<Self, TlsError> {
        let pair = Pair::read(cert_file, key_file)?;
        let certified = pair.certified(&platform.cryptography, cert_file, key_file)?;
        Self::of_chain(&certified.cert)
            .ok_or_else(|| load::contents(cert_file, "the certificate is malformed"))
    }

    /// Asks a server for its chain, and ends the handshake there. So this works with an expired
    /// certificate, and without a certificate of the client. It has no time limit, and it proves
    /// nothing about the server's identity.
    ///
    /// # Errors
    /// If there is no connection, or the server presents no certificate.
    pub async fn of_server(runtime: &Runtime, address: &Address) -> io::Result<Self> {
        let options = ClientTlsOptions { insecure_skip_verify: true, ..Default::default() };
        let client = ClientTls::load(options, Platform::of(runtime))?;
        let mut config = (*client.config()?).clone();
        // Do not offer `h2` in ALPN, because etcd's peer ports do not support HTTP/2.
        config.alpn_protocols.clear();
        let host = match address {
            Address::Tcp { host, .. } => host.trim_end_matches('.'),
            Address::Unix(_) => "localhost",
        };
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let mut tls = ClientConnection::new(config.into(), name).map_err(io::Error::other)?;

        let mut stream = runtime.connect(address).await?;
        loop {
            if let Some(chain) = tls.peer_certificates() {
                return Self::of_chain(chain).ok_or_else(|| io::ErrorKind::InvalidData.into());
            }

            let mut outgoing = Vec::new();
            tls.write_tls(&mut outgoing)?;
            stream.write_all(&outgoing).await?;

            let mut incoming = [0; 1024];
            let length = stream.read(&mut incoming).await?;
            let taken = tls.read_tls(&mut &incoming[..length])?;
            if taken == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            tls.process_new_packets().map_err(io::Error::other)?;
        }
    }

    /// Tells whether the certificate is valid at `now`, a time since the Unix epoch.
    pub fn contains(&self, now: Duration) -> bool {
        (self.not_before..=self.not_after).contains(&now)
    }

    /// Tells whether it is time to warn about expiry: less than 30 days and less than a fifth of
    /// the lifetime are left. The second condition avoids warnings for short-lived certificates,
    /// which tools renew before that point.
    pub fn ends_soon(&self, now: Duration) -> bool {
        let notice = (self.not_after.saturating_sub(self.not_before) / 5).min(NOTICE_MAX);
        now + notice > self.not_after
    }
}

impl ServerTls {
    pub fn cert_file(&self) -> &Path {
        &self.options.cert_file
    }

    pub fn key_file(&self) -> &Path {
        &self.options.key_file
    }

    /// Reloads the CA file, and returns the validity of the trusted CA that expires last. Returns
    /// `None` if no CA file is configured.
    pub fn ca_validity(&self) -> Option<Validity> {
        self.options.trusted_ca_file.as_ref()?;
        Validity::of_roots(&self.trust.roots()?.certificates)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_lived_certificate_gets_a_short_notice() {
        let hours = |n: u64| Duration::from_secs(n * 3600);
        let lasting = |n| Validity { not_before: Duration::ZERO, not_after: hours(n) };
        assert!(!lasting(24).ends_soon(hours(19)) && lasting(24).ends_soon(hours(20)));
        let year = lasting(365 * 24);
        assert!(!year.ends_soon(hours(334 * 24)) && year.ends_soon(hours(336 * 24)));
    }
}
