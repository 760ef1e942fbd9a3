//! Reads the names in a verified certificate, and decides whether a connection with its holder is
//! allowed.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, StreamExt};
use mainstay_runtime::Resolver;
use rustls_pki_types::CertificateDer;
use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;
use x509_parser::x509::AttributeTypeAndValue;

use super::withdrawal::Trust;
use super::{TlsError, fingerprint, rejected};

/// The names in a verified client certificate. It is cheap to clone, because every request has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIdentity(Arc<Listed>);

#[derive(Debug, Default, PartialEq, Eq)]
struct Listed {
    common_name: String,
    serial: String,
    id: String,
    dns_names: Vec<String>,
    ip_addresses: Vec<IpAddr>,
}

impl PeerIdentity {
    /// Returns the common name of the subject, or an empty string if there is none.
    pub fn common_name(&self) -> &str {
        &self.0.common_name
    }

    /// Returns the serial number in hexadecimal.
    pub fn serial(&self) -> &str {
        &self.0.serial
    }

    /// See [`certificate_id`].
    pub fn id(&self) -> &str {
        &self.0.id
    }

    /// Returns `true` if one of the subject alternative names matches this host name or address.
    pub fn is_valid_for(&self, host: &str) -> bool {
        match host.parse() {
            Ok(address) => self.ip_addresses().contains(&address),
            Err(_) => self.dns_names().iter().any(|name| covers(name, host)),
        }
    }

    /// Like [`Self::is_valid_for`], with the rules of Go's `VerifyHostname`, in which a wildcard
    /// stands for exactly one label.
    pub(super) fn certifies(&self, host: &str) -> bool {
        let bare = host.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(host);
        if let Ok(address) = bare.parse::<IpAddr>() {
            return self
                .ip_addresses()
                .iter()
                .any(|it| it.to_canonical() == address.to_canonical());
        }
        let host = host.strip_suffix('.').unwrap_or(host);
        let (label, parent) = host.split_once('.').unwrap_or((host, ""));
        let matches = |name: &String| match name.strip_prefix("*.") {
            Some(domain) => !parent.is_empty() && domain.eq_ignore_ascii_case(parent),
            None => name.eq_ignore_ascii_case(host),
        };
        !label.is_empty() && self.dns_names().iter().any(matches)
    }

    /// Returns the host names in the subject alternative names.
    pub(crate) fn dns_names(&self) -> &[String] {
        &self.0.dns_names
    }

    /// Returns the addresses in the subject alternative names.
    pub(crate) fn ip_addresses(&self) -> &[IpAddr] {
        &self.0.ip_addresses
    }

    /// Reads a certificate, without verifying it.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn read(der: &CertificateDer<'_>) -> Result<Self, &'static str> {
        let malformed = "x509: malformed certificate";
        let (_, certificate) = X509Certificate::from_der(der).map_err(|_| malformed)?;
        let serial = format!("{:x}", certificate.serial);
        let id = certificate_id(certificate.issuer().as_raw(), &serial);
        let mut names = Listed { serial, id, ..Listed::default() };
        let subject = certificate.subject();
        // If there are several common names, keep the last one, as Go does.
        for name in subject.iter_common_name() {
            names.common_name = text(name).unwrap_or_default();
        }
        let alternatives = certificate.subject_alternative_name().map_err(|_| malformed)?;
        for name in alternatives.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::DNSName(name) => names.dns_names.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => names.ip_addresses.extend(address(bytes)),
                _ => {}
            }
        }
        Ok(Self(Arc::new(names)))
    }
}

/// Names a certificate by its issuer and its serial number, which identify it (RFC 5280, 4.1.2.2).
/// `issuer` is a name in DER, and `serial` is in lower-case hexadecimal without leading zeros.
pub fn certificate_id(issuer: &[u8], serial: &str) -> String {
    format!("{}:{serial}", fingerprint(issuer))
}

/// Returns `true` if [`certificate_id`] could have returned `text`.
pub fn is_certificate_id(text: &str) -> bool {
    let is_hex = |text: &str| text.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    let Some((issuer, serial)) = text.split_once(':') else { return false };
    let is_serial =
        (1..=128).contains(&serial.len()) && (serial == "0" || !serial.starts_with('0'));
    issuer.len() == 32 && is_hex(issuer) && is_serial && is_hex(serial)
}

/// Decodes a part of a subject. As in Go, a `T61String` is Latin-1, and a `BMPString` is UCS-2 with
/// an optional terminator.
fn text(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let bytes = attribute.as_slice();
    match attribute.attr_value().tag() {
        Tag::T61String => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let units = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes).chunks(2);
            let decode =
                |unit: &[u8]| char::from_u32(u16::from_be_bytes(unit.try_into().ok()?).into());
            units.map(decode).collect()
        }
        _ => attribute.as_str().ok().map(str::to_owned),
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(octets) = <[u8; 4]>::try_from(bytes) {
        return Some(IpAddr::V4(Ipv4Addr::from(octets)));
    }
    let octets = <[u8; 16]>::try_from(bytes).ok()?;
    Some(IpAddr::V6(Ipv6Addr::from(octets)))
}

/// Restricts whose certificates are accepted. The rules are the same for both directions of
/// connections.
#[derive(Clone, Debug, Default)]
pub struct Allowed {
    /// Revocation lists in DER or PEM format. Connections with a listed certificate are closed.
    pub crl_file: Option<PathBuf>,
    /// If not empty, the common name of the other side must be one of these.
    pub cns: Vec<String>,
    /// If not empty, the certificate of the other side must be valid for one of these host names.
    pub hostnames: Vec<String>,
}

impl Allowed {
    /// Rejects options that contradict each other.
    pub(super) fn check_options(&self) -> Result<(), TlsError> {
        let Self { cns, hostnames, .. } = self;
        if cns.is_empty() || hostnames.is_empty() {
            return Ok(());
        }
        Err(TlsError::Options(format!(
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns={cns:?}, \
             hostnames={hostnames:?})"
        )))
    }

    /// Checks the remote side's certificate chain (`shown`, leaf first) against the CRL and the
    /// allowed names. Returns the leaf's identity, or `None` if the chain is empty.
    ///
    /// As in etcd, a certificate that no CA has verified never matches the allowed names.
    pub(super) fn check(
        &self,
        shown: &[CertificateDer<'_>],
        trust: &Trust,
    ) -> io::Result<Option<PeerIdentity>> {
        let Some(leaf) = shown.first() else { return Ok(None) };
        let identity = PeerIdentity::read(leaf).map_err(rejected)?;
        if let Some(list) = &trust.list {
            list.check(shown)?;
        }
        let allows_any_name = self.cns.is_empty() && self.hostnames.is_empty();
        if allows_any_name || (trust.bundle.is_some() && self.lists(&identity)) {
            return Ok(Some(identity));
        }
        Err(rejected("client certificate authentication failed"))
    }

    /// Returns `true` if the certificate has one of the allowed names.
    fn lists(&self, identity: &PeerIdentity) -> bool {
        self.cns.iter().any(|cn| cn == identity.common_name())
            || self.hostnames.iter().any(|host| identity.certifies(host))
    }
}

/// Checks that one of the IP addresses or DNS names in a certificate belongs to `remote`, the
/// address that the peer connects from. A certificate that lists neither is accepted.
///
/// As in etcd, a name belongs to the address if a reverse lookup of the address returns the name,
/// or if the name resolves to the address. A wildcard matches any name with its suffix, so
/// `*.example.com` also covers `a.b.example.com`. Both lookups run at the same time. So a DNS
/// server that does not respond to one of them does not delay a peer that the other one confirms.
pub(super) async fn check_address(
    dns: &dyn Resolver,
    identity: &PeerIdentity,
    remote: IpAddr,
) -> io::Result<()> {
    let remote = remote.to_canonical();
    let addresses = identity.ip_addresses();
    let names = identity.dns_names();
    let lists_nothing = addresses.is_empty() && names.is_empty();
    if lists_nothing || addresses.contains(&remote) {
        return Ok(());
    }
    if names.is_empty() {
        let valid: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        let valid = valid.join(", ");
        return Err(rejected(format!("x509: certificate is valid for {valid}, not {remote}")));
    }

    let why = match look_up(dns, names, remote).await {
        Lookup::Match => return Ok(()),
        Lookup::NoMatch => String::new(),
        Lookup::Failed(error) => format!(" ({error})"),
    };
    let names: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
    let names = names.join(" ");
    Err(rejected(format!("tls: \"{remote}\" does not match any of DNSNames [{names}]{why}")))
}

/// Whether DNS links an address to one of a certificate's names.
enum Lookup {
    Match,
    NoMatch,
    /// The reverse lookup has failed.
    Failed(io::Error),
}

/// Runs the forward and the reverse lookups concurrently, until one of them finds a match.
async fn look_up(dns: &dyn Resolver, names: &[String], address: IpAddr) -> Lookup {
    let mut forward = pin!(has_address(dns, names, address));
    let mut reverse = pin!(look_up_reverse(dns, names, address));
    tokio::select! {
        biased;
        is_match = &mut forward => {
            if is_match { Lookup::Match } else { reverse.await }
        }
        lookup = &mut reverse => {
            let is_match = matches!(lookup, Lookup::Match) || forward.await;
            if is_match { Lookup::Match } else { lookup }
        }
    }
}

/// Tells whether any of `names` resolves to `address`. Wildcard names are skipped.
async fn has_address(dns: &dyn Resolver, names: &[String], address: IpAddr) -> bool {
    // Run the lookups concurrently, so that slow ones do not add up beyond the handshake's time
    // limit.
    let names = names.iter().filter(|name| !name.starts_with("*."));
    let mut lookups: FuturesUnordered<_> = names.map(|name| dns.resolve(name)).collect();
    while let Some(found) = lookups.next().await {
        // Treat a failed lookup as no match.
        let found = found.unwrap_or_default();
        if found.iter().any(|found| found.to_canonical() == address) {
            return true;
        }
    }
    false
}

async fn look_up_reverse(dns: &dyn Resolver, names: &[String], address: IpAddr) -> Lookup {
    let found = match dns.names_of(address).await {
        Ok(found) => found,
        Err(error) => return Lookup::Failed(error),
    };
    let matches = |name: &String| found.iter().any(|found| covers(name, found));
    if names.iter().any(matches) { Lookup::Match } else { Lookup::NoMatch }
}

/// Tells whether `name` from a certificate, which may be a wildcard, matches the DNS name `found`.
fn covers(name: &str, found: &str) -> bool {
    let found = found.to_ascii_lowercase();
    match name.to_ascii_lowercase().strip_prefix('*') {
        Some(end) if end.starts_with('.') => found.ends_with(end),
        _ => found.eq_ignore_ascii_case(name),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::future::Future;
    use std::task::{Context, Poll, Waker};

    use mainstay_runtime::BoxFuture;

    use super::*;

    /// The responses of a DNS server. A lookup that is not listed fails, and the lookup of `silent`
    /// never ends.
    #[derive(Default)]
    struct Dns {
        addresses: BTreeMap<&'static str, &'static str>,
        names: BTreeMap<&'static str, &'static [&'static str]>,
        silent: &'static str,
    }

    impl Resolver for Dns {
        fn resolve<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
            Box::pin(async move {
                if host == self.silent {
                    std::future::pending::<()>().await;
                }
                let found = self.addresses.get(host).ok_or(io::ErrorKind::NotFound)?;
                Ok(vec![found.parse().expect("an address")])
            })
        }

        fn names_of(&self, address: IpAddr) -> BoxFuture<'_, io::Result<Vec<String>>> {
            Box::pin(async move {
                let address = address.to_string();
                if address == self.silent {
                    std::future::pending::<()>().await;
                }
                let unknown = || io::Error::other(format!("lookup {address}: no such host"));
                let found = self.names.get(address.as_str()).ok_or_else(unknown)?;
                Ok(found.iter().map(|&name| name.to_owned()).collect())
            })
        }
    }

    /// Checks a certificate with these names. Returns `None` if a lookup does not end.
    fn check(dns: &Dns, names: &[&str], remote: &str) -> Option<Result<(), String>> {
        let names = Listed {
            dns_names: names.iter().map(|&name| name.to_owned()).collect(),
            ..Listed::default()
        };
        let identity = PeerIdentity(Arc::new(names));
        let remote = remote.parse().expect("an address");
        let checked = pin!(check_address(dns, &identity, remote));
        match checked.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(checked) => Some(checked.map_err(|error| error.to_string())),
            Poll::Pending => None,
        }
    }

    #[test]
    fn a_certified_wildcard_stands_for_one_label() {
        let identity = PeerIdentity(Arc::new(Listed {
            dns_names: vec!["*.Etcd".to_owned(), "node.test".to_owned(), "10.0.0.2".to_owned()],
            ip_addresses: vec![Ipv6Addr::LOCALHOST.into()],
            ..Listed::default()
        }));
        for host in ["a.etcd", "NODE.test.", "::1", "[::1]"] {
            assert!(identity.certifies(host), "{host}");
        }
        for host in ["etcd", ".etcd", "a.b.etcd", "a.node.test", "10.0.0.2", ""] {
            assert!(!identity.certifies(host), "{host}");
        }
    }

    #[test]
    fn a_wildcard_covers_the_names_that_dns_has_for_the_address() {
        let dns = Dns {
            names: BTreeMap::from([
                ("10.0.0.1", &["other.local", "etcd-0.etcd.ns.svc.cluster.local"][..]),
                ("10.0.0.2", &["etcd-0.etcd.other.svc.cluster.local", "etcd.ns.svc.cluster.local"]),
                ("10.0.0.3", &["evil-etcd.ns.svc.cluster.local"]),
                ("10.0.0.4", &["A.B.Etcd.ns.svc.cluster.local"]),
            ]),
            ..Dns::default()
        };
        let names = ["*.etcd.ns.svc.cluster.local"];
        assert_eq!(check(&dns, &names, "10.0.0.1"), Some(Ok(())));
        assert_eq!(check(&dns, &names, "::ffff:10.0.0.1"), Some(Ok(())));
        assert_eq!(check(&dns, &names, "10.0.0.4"), Some(Ok(())));
        let rejection = |address: &str, why: &str| {
            let names = "\"*.etcd.ns.svc.cluster.local\"";
            Some(Err(format!("tls: \"{address}\" does not match any of DNSNames [{names}]{why}")))
        };
        assert_eq!(check(&dns, &names, "10.0.0.2"), rejection("10.0.0.2", ""));
        assert_eq!(check(&dns, &names, "10.0.0.3"), rejection("10.0.0.3", ""));
        let why = " (lookup 10.0.0.5: no such host)";
        assert_eq!(check(&dns, &names, "10.0.0.5"), rejection("10.0.0.5", why));
    }

    #[test]
    fn one_of_the_two_lookups_is_enough_even_if_the_other_one_gets_no_response() {
        let base = || Dns {
            addresses: BTreeMap::from([("a.test", "10.0.0.1")]),
            names: BTreeMap::from([("10.0.0.2", &["a.test"][..]), ("10.0.0.3", &["b.test"])]),
            ..Dns::default()
        };
        let silent = |silent| Dns { silent, ..base() };
        assert_eq!(check(&base(), &["a.test"], "10.0.0.1"), Some(Ok(())));
        assert_eq!(check(&base(), &["a.test"], "10.0.0.2"), Some(Ok(())));
        assert!(check(&base(), &["a.test"], "10.0.0.3").is_some_and(|checked| checked.is_err()));
        assert_eq!(check(&silent("10.0.0.1"), &["a.test"], "10.0.0.1"), Some(Ok(())));
        assert_eq!(check(&silent("a.test"), &["a.test"], "10.0.0.2"), Some(Ok(())));
        assert_eq!(check(&silent("a.test"), &["a.test"], "10.0.0.3"), None);
        assert_eq!(check(&silent("b.test"), &["b.test", "a.test"], "10.0.0.1"), Some(Ok(())));
    }
}
