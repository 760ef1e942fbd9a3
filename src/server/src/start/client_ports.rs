//! The ports for clients. This module determines which traffic each port serves, and whether it
//! uses TLS.
//!
//! Normally, a port serves gRPC and HTTP. With `--listen-client-http-urls`, HTTP has separate
//! ports, and the other ports serve only gRPC. Two URLs can have the same address, one with `http`
//! and one with `https`. Then one port serves both, and it recognises TLS by the first byte of a
//! connection.

use std::collections::BTreeMap;

use mainstay_config::{Config, Url};
use mainstay_net::{Endpoint, Options, Protocols, Security};
use mainstay_runtime::Address;
use tracing::info;

use super::certificates::Certificates;

/// The traffic that a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Traffic {
    Grpc,
    Http,
    Both,
}

impl Traffic {
    /// Returns etcd's name for the traffic.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Traffic::Grpc => "grpc",
            Traffic::Http => "http",
            Traffic::Both => "grpc+http",
        }
    }
}

pub(super) struct ClientPort {
    pub(super) url: Url,
    pub(super) traffic: Traffic,
    pub(super) security: Security,
}

pub(super) fn client_ports(config: &Config, tls: &Certificates) -> Vec<ClientPort> {
    let grpc = &config.listen_client_urls;
    let http = &config.listen_client_http_urls;
    let traffic = if http.is_empty() { Traffic::Both } else { Traffic::Grpc };
    let mut ports = Vec::new();
    for (urls, traffic) in [(grpc, traffic), (http, Traffic::Http)] {
        for urls in by_address(urls) {
            let security = tls.client_security(&urls);
            ports.push(ClientPort { url: urls[0].clone(), traffic, security });
        }
    }
    ports
}

fn by_address(urls: &[Url]) -> Vec<Vec<&Url>> {
    let mut groups: Vec<Vec<&Url>> = Vec::new();
    let mut places = BTreeMap::new();
    for url in urls {
        let address = url.socket_path().unwrap_or_else(|| url.address().to_owned());
        let place = *places.entry(address).or_insert(groups.len());
        match groups.get_mut(place) {
            Some(group) => group.push(url),
            None => groups.push(vec![url]),
        }
    }
    groups
}

impl ClientPort {
    pub(super) fn log(&self, bound: &Address) {
        let traffic = self.traffic.as_str();
        let bound = bound.to_string();
        // With port 0, only the log can tell which port the system has chosen.
        let address = if self.url.port() == Some(0) { &bound } else { self.url.address() };
        if matches!(self.security, Security::Plain | Security::Either(_)) {
            info!(
                traffic,
                address, "serving client traffic insecurely; this is strongly discouraged!"
            );
        }
        if matches!(self.security, Security::Tls(_) | Security::Either(_)) {
            info!(traffic, address, "serving client traffic securely");
        }
    }

    pub(super) fn options(&self, config: &Config) -> Options {
        let mut options = Options::new(Endpoint::Client, self.security.clone());
        options.ping_interval_min = config.grpc_keepalive_min_time;
        options.http2.streams_max = config.max_concurrent_streams;
        options.http2.keepalive_interval = config.grpc_keepalive_interval;
        options.http2.keepalive_timeout = config.grpc_keepalive_timeout;
        options.protocols = match (self.traffic, &self.security) {
            (Traffic::Grpc, _) => Protocols::Http2,
            // Restrict an HTTP-only port to HTTP/1 only if it has no TLS. With TLS, clients may
            // negotiate HTTP/2.
            (Traffic::Http, Security::Plain) => Protocols::Http1,
            (Traffic::Http | Traffic::Both, _) => Protocols::Both,
        };
        options
    }
}
