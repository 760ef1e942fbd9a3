//! Where a member runs.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use mainstay_config::Url;
use serde::{Deserialize, Serialize};

/// A member's host and its client port. The next two ports are for peers and for metrics.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Address {
    pub(super) host: String,
    pub(super) port: u16,
}

pub(super) enum Port {
    Client,
    Peer,
    Metrics,
}

impl Address {
    /// Parses `HOST` or `HOST:PORT`. The port must leave room for the peer and metrics ports above
    /// it.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let bare = text.trim_matches(['[', ']']);
        if is_host(bare) {
            return Some(Self { host: bare.to_owned(), port: 2379 });
        }
        let url = Url::parse(&format!("https://{text}")).ok().filter(|url| is_host(url.host()))?;
        let port = url.port().filter(|port| (1..=u16::MAX - 2).contains(port))?;
        Some(Self { host: url.host().to_owned(), port })
    }

    pub(super) fn url(&self, port: Port) -> String {
        let host = &self.host;
        let port = match port {
            Port::Client => self.port,
            Port::Peer => self.port + 1,
            Port::Metrics => self.port + 2,
        };
        if host.contains(':') {
            format!("https://[{host}]:{port}")
        } else {
            format!("https://{host}:{port}")
        }
    }

    /// Returns where the member `name` finds its certificates.
    pub(super) fn folder(&self, dir: &Path, name: &str) -> PathBuf {
        if self.is_loopback() { dir.join(name) } else { "/etc/mainstay".into() }
    }

    pub(super) fn has_host_of(&self, other: &Self) -> bool {
        let plain = |host: &str| match host.parse::<IpAddr>() {
            Ok(ip) => ip.to_canonical().to_string(),
            Err(_) if host == "localhost" => "127.0.0.1".to_owned(),
            Err(_) => host.to_lowercase(),
        };
        plain(&self.host) == plain(&other.host)
    }

    pub(super) fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }
}

pub(super) fn is_host(text: &str) -> bool {
    match text.parse::<IpAddr>() {
        Ok(ip) => !ip.is_unspecified(),
        Err(_) => rustls::pki_types::DnsName::try_from(text).is_ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_host_and_perhaps_a_port() {
        let peer_url = |text| Address::parse(text).map(|at| at.url(Port::Peer));
        assert_eq!(peer_url("a.example").as_deref(), Some("https://a.example:2380"));
        assert_eq!(peer_url("2001:db8::1").as_deref(), Some("https://[2001:db8::1]:2380"));
        assert_eq!(peer_url("[::1]:7").as_deref(), Some("https://[::1]:8"));
        for bad in ["", "0.0.0.0", "192.0.2.300", "a:65535", "a:0", "https://a:1", "a b", "a,b=c"] {
            assert_eq!(peer_url(bad), None, "{bad}");
        }
    }
}
