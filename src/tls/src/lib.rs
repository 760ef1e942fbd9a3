//! TLS for clients and peers. It uses rustls with aws-lc-rs.
//!
//! Certificates that work with etcd must work here, so the rules are those of Go and etcd:
//! - If a server has a CA file, or if it has to authenticate clients, every client needs a
//!   certificate. Without a CA file, the CAs of the system are trusted.
//! - Both sides read certificate and key at each handshake, so that the files can be renewed
//!   without a restart. If they are invalid at this moment, the handshake fails, and the old ones
//!   are not used. The same holds for the revocation list.
//! - Unlike etcd, both sides also read the CA file at each handshake. If it is invalid, the old CAs
//!   stay ([`bundle`]). A connection whose CA has left the file is closed ([`withdrawal`]).
//!   One task follows this file and the revocation list for all connections of a side.
//! - ALPN only offers `h2`. If a client only offers `http/1.1`, it is served as if it did not use
//!   ALPN.
//! - Certificates that webpki rejects but Go accepts are accepted ([`verify`]).
//! - The server name that a client sends decides nothing, so we mask one that rustls would reject
//!   ([`server_name`]).
//! - Revocation and names are checked after the handshake, with the same code for both sides
//!   ([`Allowed`]). A server also checks addresses ([`ServerTls::check_peer`]). So for a rejected
//!   peer, the handshake succeeds, and then the connection is closed.
//! - A client that resumes a session is checked as if it had presented its certificate again. A
//!   change of the CAs or of the server's certificate ends all sessions. Clients here resume none.
//!
//! Left out:
//! - Cipher suites with CBC or without forward secrecy, because rustls has none. The server logs a
//!   warning if a flag asks for one.
//! - Generated certificates with P-521 keys, as etcd makes them. Ours have P-256 keys.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod bundle;
mod chain;
mod crl;
pub mod cryptography;
mod followed;
mod generate;
mod identity;
mod load;
mod revocation;
mod server_name;
mod validity;
mod verify;
mod withdrawal;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use bundle::Bundles;
use chain::Usage;
use crl::RevocationList;
pub use crl::{Serials, is_der_list, revoked_serials};
pub use generate::{Generated, generate};
pub use identity::{Allowed, PeerIdentity, certificate_id, is_certificate_id};
pub use load::has_block_that_go_skips;
use load::{Pair, Roots};
use mainstay_runtime::Runtime;
pub use revocation::Revocable;
pub use revocation::RevokedIds;
use revocation::{Revocation, Shown};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::server::ClientHello;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::SingleCertAndKey;
use rustls::time_provider::TimeProvider;
use rustls::{
    AlertDescription, ClientConfig, HandshakeKind, ProtocolVersion, ServerConfig, ServerConnection,
    SupportedCipherSuite, SupportedProtocolVersion,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
pub use server_name::Masking;
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};
pub use validity::Validity;
use withdrawal::Trust;

/// Why a TLS configuration cannot be used, with messages for operators.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("open {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    /// The content of a file is wrong.
    #[error("{}: {what}", path.display())]
    Contents { path: PathBuf, what: String },
    #[error("{0}")]
    Options(String),
}

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// A failed handshake of a server.
pub struct HandshakeError<S> {
    pub error: io::Error,
    /// The stream if it is still usable, so that it can be closed without losing the TLS alert.
    pub stream: Option<S>,
}

/// What TLS needs of its process: the cryptography, and the wall clock for the validity
/// periods of certificates. The clones of a platform also share the CA files that they have read.
#[derive(Clone)]
pub struct Platform {
    wall: Arc<dyn Fn() -> Duration + Send + Sync>,
    cryptography: Arc<CryptoProvider>,
    bundles: Arc<Bundles>,
}

impl Platform {
    /// Takes the wall clock from a runtime.
    pub fn of(runtime: &Runtime) -> Self {
        let cryptography = cryptography::current();
        let runtime = runtime.clone();
        Self { wall: Arc::new(move || runtime.wall()), cryptography, bundles: Arc::default() }
    }

    /// Returns the crypto provider, for signatures outside TLS.
    pub fn cryptography(&self) -> Arc<CryptoProvider> {
        self.cryptography.clone()
    }

    fn unix_time(&self) -> UnixTime {
        UnixTime::since_unix_epoch((self.wall)())
    }
}

impl fmt::Debug for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Platform")
    }
}

impl TimeProvider for Platform {
    fn current_time(&self) -> Option<UnixTime> {
        Some(self.unix_time())
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// TLS 1.2, the default minimum.
    #[default]
    Tls12,
    Tls13,
}

/// The protocol settings of both sides.
#[derive(Clone, Debug, Default)]
pub struct Protocol {
    pub version_min: Version,
    /// The maximum version, or `None` for no limit.
    pub version_max: Option<Version>,
    /// The names of the allowed TLS 1.2 suites, best first. Empty for all. As in Go, the suites of
    /// TLS 1.3 cannot be chosen.
    pub cipher_suites: Vec<String>,
}

#[derive(Clone, Debug, Default)]
pub struct ServerTlsOptions {
    /// The certificate chain.
    pub cert_file: PathBuf,
    /// Its private key (PKCS #8, PKCS #1 or SEC 1).
    pub key_file: PathBuf,
    /// The trusted CAs for client certificates.
    pub trusted_ca_file: Option<PathBuf>,
    /// Whether every client needs a certificate, even without a CA file.
    pub client_cert_auth: bool,
    pub allowed: Allowed,
    /// Whether a client certificate with addresses or names must be valid for the address of the
    /// client.
    pub check_address: bool,
    pub protocol: Protocol,
}

impl ServerTlsOptions {
    fn asks_for_certificates(&self) -> bool {
        self.client_cert_auth || self.trusted_ca_file.is_some()
    }
}

/// The TLS state of a listener. Its files are validated on creation, and read again at each
/// handshake.
pub struct ServerTls {
    options: ServerTlsOptions,
    platform: Platform,
    provider: Arc<CryptoProvider>,
    trust: Arc<Trust>,
    revoked_ids: OnceLock<Arc<RevokedIds>>,
    current: Mutex<ServerConfigs>,
}

/// The rustls configurations for one certificate and one set of CAs. They hold the cache of
/// resumable sessions, so they are reused until one of the files changes.
#[derive(Clone)]
struct ServerConfigs {
    pair: Pair,
    roots: Option<Arc<Roots>>,
    usual: AlpnConfigs,
    /// For handshakes whose [`server_name`] is masked.
    unmasking: AlpnConfigs,
}

/// Two configurations that differ only in ALPN, and share their sessions.
#[derive(Clone)]
struct AlpnConfigs {
    /// Offers `h2`.
    http2: Arc<ServerConfig>,
    /// Does not use ALPN.
    silent: Arc<ServerConfig>,
}

impl ServerTls {
    /// Reads and checks all files.
    ///
    /// # Errors
    /// If a file is missing or has a wrong content, or if key and certificate do not match.
    pub fn load(options: ServerTlsOptions, platform: Platform) -> Result<Self, TlsError> {
        options.allowed.check_options()?;
        let provider = Arc::new(provider(&platform.cryptography, &options.protocol)?);
        let open = || platform.bundles.open(options.trusted_ca_file.as_deref());
        let bundle = options.asks_for_certificates().then(open).transpose()?;
        let trust = Trust::new(bundle, options.allowed.crl_file.clone().map(RevocationList::new));
        let roots = trust.roots();
        let pair = Pair::read(&options.cert_file, &options.key_file)?;
        let current = server_configs(&options, &platform, &provider, roots, pair)?;
        let revoked_ids = OnceLock::new();
        let current = Mutex::new(current);
        Ok(Self { options, platform, provider, trust, revoked_ids, current })
    }

    /// Also rejects the certificates with these `ids`. Only the first call counts.
    pub fn also_revoke(&self, ids: RevokedIds) {
        self.revoked_ids.get_or_init(|| Arc::new(ids));
    }

    /// Watches for the revocation of a new connection's client certificate.
    pub fn revocation(&self, runtime: &Runtime, state: &rustls::CommonState) -> Revocation {
        let ids = self.revoked_ids.get();
        Shown::new(state, Usage::Client, &self.platform)?.watch(&self.trust, ids, runtime)
    }

    pub fn asks_for_certificates(&self) -> bool {
        self.options.asks_for_certificates()
    }

    /// Reads the CA file again, and returns the trusted certificates. Empty without such a file.
    pub fn authorities(&self) -> Vec<CertificateDer<'static>> {
        let bundle = self.trust.bundle.as_ref().filter(|_| self.options.trusted_ca_file.is_some());
        bundle.map(|it| it.roots().certificates.clone()).unwrap_or_default()
    }

    /// Reads the CRL again, if there is one. The result is the same `Arc` until the file changes.
    pub fn revoked_serials(&self) -> Option<Result<Arc<Serials>, String>> {
        self.trust.list.as_deref().map(RevocationList::serials)
    }

    /// Does the handshake.
    ///
    /// If the handshake fails, the TLS alert has already been sent.
    pub async fn accept<S>(
        &self,
        stream: S,
        prefers_http1: bool,
    ) -> Result<tokio_rustls::server::TlsStream<Masking<S>>, HandshakeError<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let failed = |error, stream: Option<Masking<S>>| HandshakeError {
            error,
            stream: stream.map(Masking::into_inner),
        };
        let acceptor = rustls::server::Acceptor::default();
        let mut hello = LazyConfigAcceptor::new(acceptor, Masking::new(stream));
        let mut hello = match (&mut hello).await {
            Ok(hello) => hello,
            Err(error) => return Err(failed(error, hello.take_io())),
        };
        match self.config(&hello.client_hello(), hello.io.has_masked(), prefers_http1) {
            Ok(config) => {
                let accepted = hello.into_stream(config).into_fallible().await;
                accepted.map_err(|(error, stream)| failed(error, Some(stream)))
            }
            Err(error) => {
                // Our own TLS files are unusable, so send an `internal_error` alert, on a
                // best-effort basis.
                let _ = hello.io.write_all(&ALERT_INTERNAL_ERROR).await;
                Err(failed(error.into(), Some(hello.io)))
            }
        }
    }

    /// Returns the rustls configuration for a client, based on the current files. It negotiates
    /// `h2` by default. It skips ALPN if the client offers `http/1.1`, and either lacks `h2` or
    /// `prefers_http1` is set.
    fn config(
        &self,
        hello: &ClientHello<'_>,
        is_name_masked: bool,
        prefers_http1: bool,
    ) -> Result<Arc<ServerConfig>, TlsError> {
        let configs = self.configs()?;
        let configs = if is_name_masked { configs.unmasking } else { configs.usual };
        let offers = |protocol: &[u8]| hello.alpn().into_iter().flatten().any(|it| it == protocol);
        let uses_http1 = offers(b"http/1.1") && (prefers_http1 || !offers(b"h2"));
        Ok(if uses_http1 { configs.silent } else { configs.http2 })
    }

    /// Reads the files again, and rebuilds the cached configurations if anything has changed.
    fn configs(&self) -> Result<ServerConfigs, TlsError> {
        let pair = Pair::read(&self.options.cert_file, &self.options.key_file)?;
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        // If the files differ from the cache, read them again under the lock. Another thread may
        // have cached a newer certificate since our first read, and we must not revert it.
        let pair = if current.pair == pair {
            pair
        } else {
            Pair::read(&self.options.cert_file, &self.options.key_file)?
        };

        let roots = self.trust.roots();
        let is_renewed = current.pair != pair;
        if is_renewed || !are_same(roots.as_ref(), current.roots.as_ref()) {
            *current = server_configs(&self.options, &self.platform, &self.provider, roots, pair)?;
        }
        if is_renewed {
            tracing::info!(file = %self.options.cert_file.display(), "certificate was replaced");
        }
        Ok(current.clone())
    }

    /// Checks revocation, names and address of a client after the handshake. Returns `None` for a
    /// client without a certificate, if none is required.
    ///
    /// Fails with etcd's message if the peer may not connect.
    pub async fn check_peer(
        &self,
        runtime: &Runtime,
        connection: &ServerConnection,
        remote: Option<IpAddr>,
    ) -> io::Result<Option<PeerIdentity>> {
        let shown = connection.peer_certificates().unwrap_or_default();
        let identity = match connection.handshake_kind() {
            // NB: rustls does not verify the certificate of a resumed session. Do it here, because
            // the certificate may have expired since.
            Some(HandshakeKind::Resumed) => self.judge(shown)?,
            _ => self.options.allowed.check(shown, &self.trust)?,
        };
        if let Some(identity) = &identity
            && self.revoked_ids.get().is_some_and(|ids| (ids.contains)(identity.id()))
        {
            let name = identity.common_name();
            return Err(rejected(format!("certificate {} of {name:?} is revoked", identity.id())));
        }
        if self.options.check_address
            && let Some(identity) = &identity
            && let Some(remote) = remote
        {
            identity::check_address(runtime.names(), identity, remote).await?;
        }
        Ok(identity)
    }

    /// Verifies a client's certificate chain (`shown`, leaf first) outside of a handshake, and
    /// returns its identity. Does not check the client's address. It is used for resumed sessions,
    /// and by tests with hostile input.
    ///
    /// # Errors
    /// If the client may not connect.
    pub fn judge(&self, shown: &[CertificateDer<'_>]) -> io::Result<Option<PeerIdentity>> {
        if let Some(roots) = self.trust.roots()
            && let Some((leaf, between)) = shown.split_first()
        {
            let verifier = verify::clients(roots, &self.provider);
            let verified = verifier.verify_client_cert(leaf, between, self.platform.unix_time());
            verified.map_err(|error| rejected(error.to_string()))?;
        }
        self.options.allowed.check(shown, &self.trust)
    }
}

/// Returns the first half of the SHA-256 of `bytes`, in hexadecimal.
pub fn fingerprint(bytes: &[u8]) -> String {
    Sha256::digest(bytes)[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A plaintext TLS record with the fatal alert `internal_error`.
const ALERT_INTERNAL_ERROR: [u8; 7] = [21, 3, 3, 0, 2, 2, 80];

fn rejected(words: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, words.into())
}

/// Tells whether two sets of CAs are the same. Comparing pointers is enough, because a
/// [`bundle::Bundle`] returns the same `Arc` until its CAs change.
fn are_same(one: Option<&Arc<Roots>>, other: Option<&Arc<Roots>>) -> bool {
    one.map(Arc::as_ptr) == other.map(Arc::as_ptr)
}

fn server_configs(
    options: &ServerTlsOptions,
    platform: &Platform,
    provider: &Arc<CryptoProvider>,
    roots: Option<Arc<Roots>>,
    pair: Pair,
) -> Result<ServerConfigs, TlsError> {
    let key = pair.certified(provider, &options.cert_file, &options.key_file)?;
    let key = Arc::new(SingleCertAndKey::from(key));
    let build = |provider, verifier: Option<verify::Clients>| -> Result<_, TlsError> {
        let builder = ServerConfig::builder_with_details(provider, Arc::new(platform.clone()))
            .with_protocol_versions(&versions(&options.protocol))
            .map_err(|error| TlsError::Options(error.to_string()))?;
        let builder = match verifier {
            Some(verifier) => builder.with_client_cert_verifier(Arc::new(verifier)),
            None => builder.with_no_client_auth(),
        };
        let silent = builder.with_cert_resolver(key.clone());
        let mut http2 = silent.clone();
        http2.alpn_protocols = vec![b"h2".to_vec()];
        Ok(AlpnConfigs { http2: Arc::new(http2), silent: Arc::new(silent) })
    };

    let mut verifier = roots.clone().map(|roots| verify::clients(roots, provider));
    // Like etcd, do not name the CAs of the system.
    if options.trusted_ca_file.is_some() {
        verifier = verifier.map(verify::Clients::naming_roots);
    }
    let usual = build(provider.clone(), verifier.clone())?;
    let unmasking_provider = Arc::new(server_name::provider(provider));
    let unmasking = build(unmasking_provider, verifier.map(verify::Clients::unmasking))?;
    Ok(ServerConfigs { pair, roots, usual, unmasking })
}

#[derive(Clone, Debug, Default)]
pub struct ClientTlsOptions {
    /// The trusted CAs for the server's certificate, or `None` for those of the system.
    pub trusted_ca_file: Option<PathBuf>,
    /// The client's own certificate and key.
    pub cert_and_key_files: Option<(PathBuf, PathBuf)>,
    /// The name that the server's certificate must have, or `None` for the host of the connection.
    pub server_name: Option<String>,
    /// Whether any certificate is accepted.
    pub insecure_skip_verify: bool,
    pub allowed: Allowed,
    pub protocol: Protocol,
}

/// The TLS state of a client. Its files are validated on creation, and read again at each
/// handshake.
#[derive(Debug)]
pub struct ClientTls {
    options: ClientTlsOptions,
    platform: Platform,
    provider: Arc<CryptoProvider>,
    trust: Arc<Trust>,
    current: Mutex<CurrentClient>,
}

/// The configuration of a client, and what it was made from.
#[derive(Debug)]
struct CurrentClient {
    pair: Option<Pair>,
    roots: Option<Arc<Roots>>,
    config: Arc<ClientConfig>,
}

impl ClientTls {
    /// Reads and checks all files.
    ///
    /// # Errors
    /// If a file is missing or has a wrong content, or if key and certificate do not match.
    pub fn load(options: ClientTlsOptions, platform: Platform) -> Result<Self, TlsError> {
        options.allowed.check_options()?;
        let provider = Arc::new(provider(&platform.cryptography, &options.protocol)?);
        let open = || platform.bundles.open(options.trusted_ca_file.as_deref());
        let bundle = (!options.insecure_skip_verify).then(open).transpose()?;
        let trust = Trust::new(bundle, options.allowed.crl_file.clone().map(RevocationList::new));
        let roots = trust.roots();
        let pair = read_own_pair(&options)?;
        let config = client_config(&options, &platform, &provider, roots.as_ref(), pair.as_ref())?;
        let current = Mutex::new(CurrentClient { pair, roots, config });
        Ok(Self { options, platform, provider, trust, current })
    }

    /// Does the handshake with a server. `host` is the host of the connection.
    ///
    /// # Errors
    /// If the handshake fails, if the server is not allowed, or if it does not choose HTTP/2.
    pub async fn connect<S>(
        &self,
        host: &str,
        stream: S,
    ) -> io::Result<tokio_rustls::client::TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = self.handshake(self.config()?, host, stream).await?;
        let (_, session) = stream.get_ref();
        if session.alpn_protocol() != Some(b"h2") {
            let text = "the server does not support HTTP/2";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(stream)
    }

    /// Like [`Self::connect`], without offering HTTP/2.
    pub async fn connect_http1<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        stream: S,
    ) -> io::Result<tokio_rustls::client::TlsStream<S>> {
        let mut config = (*self.config()?).clone();
        config.alpn_protocols.clear();
        self.handshake(Arc::new(config), host, stream).await
    }

    async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        config: Arc<rustls::ClientConfig>,
        host: &str,
        stream: S,
    ) -> io::Result<tokio_rustls::client::TlsStream<S>> {
        // Strip the trailing dot of a fully qualified DNS name, because certificates omit it.
        let name = self.options.server_name.as_deref().unwrap_or(host).trim_end_matches('.');
        let name = ServerName::try_from(name.to_owned())
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "not a server name"))?;
        let connector = TlsConnector::from(config);
        let stream = connector.connect(name, stream).await.map_err(|error| {
            rejection(&error)
                .map_or(error, |text| io::Error::new(io::ErrorKind::PermissionDenied, text))
        })?;
        // Checking after the handshake is safe: no request has been sent to the server yet.
        let (_, session) = stream.get_ref();
        let shown = session.peer_certificates().unwrap_or_default();
        self.options.allowed.check(shown, &self.trust)?;
        Ok(stream)
    }

    /// Watches for the revocation of a new connection's server certificate.
    pub fn revocation(&self, runtime: &Runtime, state: &rustls::CommonState) -> Revocation {
        Shown::new(state, Usage::Server, &self.platform)?.watch(&self.trust, None, runtime)
    }

    pub fn presents_certificate(&self) -> bool {
        self.options.cert_and_key_files.is_some()
    }

    /// Reads the files again, and returns the rustls configuration. Rebuilds it if they have
    /// changed.
    fn config(&self) -> Result<Arc<ClientConfig>, TlsError> {
        let pair = read_own_pair(&self.options)?;
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let roots = self.trust.roots();
        if current.pair != pair || !are_same(roots.as_ref(), current.roots.as_ref()) {
            let config = client_config(
                &self.options,
                &self.platform,
                &self.provider,
                roots.as_ref(),
                pair.as_ref(),
            )?;
            *current = CurrentClient { pair, roots, config };
        }
        Ok(current.config.clone())
    }
}

/// Explains an error if it means that the server has rejected the client's certificate. The alert
/// with the reason arrives during the handshake with TLS 1.2, and later with TLS 1.3.
pub fn rejection(error: &io::Error) -> Option<String> {
    let Some(rustls::Error::AlertReceived(alert)) = error.get_ref()?.downcast_ref() else {
        return None;
    };
    let reason = match alert {
        AlertDescription::CertificateRequired => {
            return Some("the server requires a client certificate".to_owned());
        }
        AlertDescription::UnknownCA => "it does not trust the CA",
        AlertDescription::DecryptError => {
            "its signature is wrong, perhaps because another CA has the same name"
        }
        AlertDescription::CertificateExpired => "it is expired or not valid yet",
        AlertDescription::CertificateRevoked => "it was revoked",
        AlertDescription::UnsupportedCertificate => "it is not meant for clients",
        AlertDescription::BadCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::AccessDenied => "the log of the server has the reason",
        _ => return None,
    };
    Some(format!("the server rejected the certificate of this client: {reason} ({alert:?})"))
}

fn read_own_pair(options: &ClientTlsOptions) -> Result<Option<Pair>, TlsError> {
    options.cert_and_key_files.as_ref().map(|(cert, key)| Pair::read(cert, key)).transpose()
}

fn client_config(
    options: &ClientTlsOptions,
    platform: &Platform,
    provider: &Arc<CryptoProvider>,
    roots: Option<&Arc<Roots>>,
    pair: Option<&Pair>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let verifier = match roots {
        Some(roots) => verify::servers(roots.clone(), provider),
        None => verify::anybody(provider),
    };
    let builder = ClientConfig::builder_with_details(provider.clone(), Arc::new(platform.clone()))
        .with_protocol_versions(&versions(&options.protocol))
        .map_err(|error| TlsError::Options(error.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match (pair, &options.cert_and_key_files) {
        (Some(pair), Some((cert_file, key_file))) => {
            let key = pair.certified(provider, cert_file, key_file)?;
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)))
        }
        _ => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

fn versions(protocol: &Protocol) -> Vec<&'static SupportedProtocolVersion> {
    let max = protocol.version_max.unwrap_or(Version::Tls13);
    let allowed = protocol.version_min..=max;
    let mut versions = Vec::new();
    if allowed.contains(&Version::Tls13) {
        versions.push(&rustls::version::TLS13);
    }
    if allowed.contains(&Version::Tls12) {
        versions.push(&rustls::version::TLS12);
    }
    versions
}

/// Returns a copy of the crypto provider, restricted to the configured TLS 1.2 cipher suites.
fn provider(all: &CryptoProvider, protocol: &Protocol) -> Result<CryptoProvider, TlsError> {
    let mut provider = all.clone();
    if protocol.cipher_suites.is_empty() {
        return Ok(provider);
    }

    provider.cipher_suites.retain(is_tls13);
    for name in &protocol.cipher_suites {
        let Some(suite) = all.cipher_suites.iter().find(|suite| has_name(suite, name)) else {
            tracing::warn!(suite = %name, "an insecure cipher suite is ignored");
            continue;
        };
        if !provider.cipher_suites.contains(suite) {
            provider.cipher_suites.push(*suite);
        }
    }

    let has_only_tls13 = provider.cipher_suites.iter().all(is_tls13);
    if has_only_tls13 && protocol.version_max == Some(Version::Tls12) {
        return Err(TlsError::Options("none of the requested cipher suites is supported".into()));
    }
    Ok(provider)
}

fn is_tls13(suite: &SupportedCipherSuite) -> bool {
    suite.version().version == ProtocolVersion::TLSv1_3
}

/// Also accepts a suite's name without `_SHA256`, because Go has such legacy aliases.
fn has_name(suite: &SupportedCipherSuite, name: &str) -> bool {
    let iana = format!("{:?}", suite.suite());
    iana == name || iana.strip_suffix("_SHA256") == Some(name)
}
