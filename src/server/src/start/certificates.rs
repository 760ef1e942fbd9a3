//! The TLS settings of each side of a member: the client ports, the peer ports, and its own calls
//! to peers.
//!
//! A side gets TLS if one of its URLs begins with `https`. Its certificate comes from files, or
//! this member signs one itself when the configuration asks for that.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_config::{Config, TlsSettings, TlsVersion, Url};
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::Periodic;
use mainstay_net::Security;
use mainstay_repair::StartError;
use mainstay_runtime::{Executor, Runtime, latest};
use mainstay_store::cluster::Membership;
use mainstay_tls::{
    self as tls, Allowed, ClientTls, ClientTlsOptions, Platform, Protocol, RevokedIds, ServerTls,
    ServerTlsOptions,
};

/// How soon the open connections of a revoked certificate are closed.
const REVOCATION_INTERVAL: Duration = Duration::from_secs(1);

/// The TLS settings for the client ports, the peer ports and outgoing calls. `None` means no TLS.
#[derive(Clone)]
pub struct Certificates {
    pub(super) client: Option<Arc<ServerTls>>,
    pub(super) peer: Option<Arc<ServerTls>>,
    /// TLS for calls to peers.
    pub dial: Option<Arc<ClientTls>>,
}

impl Certificates {
    pub fn load(config: &Config, runtime: &Runtime) -> Result<Self, StartError> {
        Self::load_for(config, runtime, None)
    }

    /// Like `load`, but with a `domain`, the certificates of peers are verified against that domain
    /// instead of their host names.
    pub(super) fn load_for(
        config: &Config,
        runtime: &Runtime,
        domain: Option<String>,
    ) -> Result<Self, StartError> {
        let platform = Platform::of(runtime);
        let wall = runtime.wall();
        let fixtures = config.data_dir.join("fixtures");
        // The metrics ports use the certificate of the client ports, even if the client ports have
        // no TLS.
        let client_urls = [
            &config.listen_client_urls[..],
            &config.listen_client_http_urls[..],
            &config.listen_metrics_urls[..],
        ]
        .concat();
        let client = server_tls(
            &config.client_tls,
            &client_urls,
            &fixtures.join("client"),
            wall,
            /* check_address */ false,
            &platform,
        )?;
        if config.require_auth && !(client.is_some() && config.client_tls.client_cert_auth) {
            let text = "--require-auth needs a client URL with https and --client-cert-auth, or \
                        not even root could get in";
            return Err(StartError::Bootstrap(text.to_owned()));
        }
        let peer = server_tls(
            &config.peer_tls,
            &config.listen_peer_urls,
            &fixtures.join("peer"),
            wall,
            /* check_address */ true,
            &platform,
        )?;
        let settings = &config.peer_tls;
        let files = peer.as_ref().map(|(_, files)| files.clone());
        // The peers may use TLS even if this member listens without it.
        let mut peers = config.initial_cluster.iter().flat_map(|(_, urls)| urls);
        let dial = if files.is_some() || settings.has_files() || peers.any(Url::is_tls) {
            let given = || settings.cert_file.clone().zip(settings.key_file.clone());
            let options = ClientTlsOptions {
                trusted_ca_file: settings.trusted_ca_file.clone(),
                cert_and_key_files: settings
                    .dial_cert_and_key_files
                    .clone()
                    .or(files)
                    .or_else(given),
                server_name: domain,
                insecure_skip_verify: settings.makes_certificate(),
                allowed: allowed(settings),
                protocol: protocol(settings),
            };
            Some(Arc::new(ClientTls::load(options, platform)?))
        } else {
            None
        };
        Ok(Self { client: client.map(|(tls, _)| tls), peer: peer.map(|(tls, _)| tls), dial })
    }

    /// Returns whether a client port speaks TLS, plaintext or both. `urls` are that port's URLs.
    pub(super) fn client_security(&self, urls: &[&Url]) -> Security {
        match &self.client {
            Some(tls) if urls.iter().all(|url| url.is_tls()) => Security::Tls(tls.clone()),
            Some(tls) if urls.iter().any(|url| url.is_tls()) => Security::Either(tls.clone()),
            _ => Security::Plain,
        }
    }

    /// Makes the ports for clients reject the certificates that the cluster has revoked.
    pub(super) fn apply_revocations_of(&self, local: &LocalMember) {
        let Some(tls) = &self.client else { return };
        let member = Periodic::new(local);
        let (changed, changes) = latest::channel(());
        let contains = move |id: &str| member.now().is_some_and(|it| it.reader().is_revoked(id));
        tls.also_revoke(RevokedIds { contains: Box::new(contains), changes });

        let mut member = Periodic::new(local);
        let mut known = Arc::<Membership>::default();
        drop(local.runtime().spawn(Executor::Serve, "revocations", async move {
            while let Some(local) = member.after(REVOCATION_INTERVAL).await {
                let newest = local.reader().members();
                if !Arc::ptr_eq(&newest, &known) && newest.revocations != known.revocations {
                    changed.send_modify(|()| {});
                }
                known = newest;
            }
        }));
    }

    /// Returns `true` if a port with TLS admits only clients with a certificate.
    pub(super) fn clients_need_certificates(&self) -> bool {
        self.client.as_ref().is_some_and(|tls| tls.asks_for_certificates())
    }

    pub(super) fn peer_security(&self, url: &Url) -> Security {
        match &self.peer {
            Some(tls) if url.is_tls() => Security::Tls(tls.clone()),
            _ => Security::Plain,
        }
    }
}

/// Checks that the revocation lists of clients and peers are usable.
pub(super) fn check_revocation_lists(config: &Config) -> Result<(), tls::TlsError> {
    let files = [&config.client_tls.crl_file, &config.peer_tls.crl_file];
    files.into_iter().flatten().try_for_each(|path| tls::revoked_serials(path).map(drop))
}

/// Returns a message for each file of CAs or certificates in which etcd misses a block. A switch
/// would then change who gets in, and its trial would not notice.
pub fn files_that_etcd_reads_differently(config: &Config) -> Vec<String> {
    let mut files = BTreeSet::new();
    for side in [&config.client_tls, &config.peer_tls] {
        files.extend(side.trusted_ca_file.iter().chain(&side.cert_file));
        files.extend(side.dial_cert_and_key_files.as_ref().map(|(cert, _)| cert));
    }
    files.retain(|path| tls::has_block_that_go_skips(path));
    let advice = "Give each BEGIN and END marker a line of its own, without anything before it";
    files.iter().map(|it| format!("etcd skips a block of {}. {advice}", it.display())).collect()
}

/// Returns the restrictions on the other side's certificate. As in etcd, they apply to both
/// incoming and outgoing connections.
fn allowed(settings: &TlsSettings) -> Allowed {
    Allowed {
        crl_file: settings.crl_file.clone(),
        cns: settings.allowed_cns.clone(),
        hostnames: settings.allowed_hostnames.clone(),
    }
}

fn protocol(settings: &TlsSettings) -> Protocol {
    let version = |version: TlsVersion| match version {
        TlsVersion::Tls12 => tls::Version::Tls12,
        TlsVersion::Tls13 => tls::Version::Tls13,
    };
    Protocol {
        version_min: settings.min_version.map_or(tls::Version::Tls12, version),
        version_max: settings.max_version.map(version),
        cipher_suites: settings.cipher_suites.clone(),
    }
}

/// The paths of a certificate and of its private key.
type Files = (PathBuf, PathBuf);

/// Loads the TLS settings for listening at `urls`, or returns `None` if none of them uses TLS. Also
/// returns the certificate and key files.
///
/// With auto-TLS, a self-signed pair is generated in the directory `fixtures`, dated by the current
/// time `wall`. With `check_address`, a client's certificate must match the client's address.
fn server_tls(
    settings: &TlsSettings,
    urls: &[Url],
    fixtures: &Path,
    wall: Duration,
    check_address: bool,
    platform: &Platform,
) -> Result<Option<(Arc<ServerTls>, Files)>, StartError> {
    if !urls.iter().any(Url::is_tls) {
        return Ok(None);
    }
    let files = match (&settings.cert_file, &settings.key_file) {
        (Some(cert), Some(key)) => (cert.clone(), key.clone()),
        _ if settings.makes_certificate() => {
            let hosts: Vec<String> = urls.iter().map(|url| url.host().to_owned()).collect();
            let years = u32::try_from(settings.self_signed_cert_validity_years).unwrap_or(u32::MAX);
            let made = tls::generate(fixtures, &hosts, years, wall)?;
            (made.cert_file, made.key_file)
        }
        _ => {
            let url = urls.iter().find(|url| url.is_tls()).map_or("", Url::address);
            return Err(StartError::Bootstrap(format!(
                "cannot listen on TLS for {url}: KeyFile and CertFile are not presented"
            )));
        }
    };
    let options = ServerTlsOptions {
        cert_file: files.0.clone(),
        key_file: files.1.clone(),
        trusted_ca_file: settings.trusted_ca_file.clone(),
        client_cert_auth: settings.client_cert_auth,
        allowed: allowed(settings),
        check_address: check_address && !settings.skip_client_san_verification,
        protocol: protocol(settings),
    };
    Ok(Some((Arc::new(ServerTls::load(options, platform.clone())?), files)))
}
