//! Lookups that `getaddrinfo` cannot do: the names of an address, and SRV records.
//!
//! Each lookup reads `/etc/resolv.conf` and `/etc/hosts` again, and it has a resolver of its own.
//! So no lookup gets an old result, and a change of the files needs no restart.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{Name, RData};
use hickory_resolver::{Hosts, TokioResolver};

use super::Service;

/// Returns the names of an address from the hosts file. If there are none, it returns those from
/// DNS.
pub(super) async fn names_of(address: IpAddr) -> io::Result<Vec<String>> {
    let answer = resolver().await?.reverse_lookup(address).await;
    let answer = answer.map_err(|error| failed(&address.to_string(), &error))?;
    let names = answer.answers().iter().filter_map(|record| match &record.data {
        RData::PTR(name) => Some(text(name)),
        _ => None,
    });
    Ok(names.collect())
}

/// Returns the SRV records of a name.
pub(super) async fn services(name: &str) -> io::Result<Vec<Service>> {
    // NB: Use `from_ascii`, because the default conversion from a string rejects some valid DNS
    // names.
    let asked = Name::from_ascii(name)
        .map_err(|error| io::Error::other(format!("lookup {name}: {error}")))?;
    let answer = resolver().await?.srv_lookup(asked).await;
    let answer = answer.map_err(|error| failed(name, &error))?;
    let services = answer.answers().iter().filter_map(|record| match &record.data {
        RData::SRV(found) => {
            let priority = found.priority;
            let weight = found.weight;
            let port = found.port;
            Some(Service { priority, weight, host: text(&found.target), port })
        }
        _ => None,
    });
    let mut services: Vec<Service> = services.collect();
    services.sort();
    Ok(services)
}

/// Reads the system's configuration. The files can be on a slow disk, so another thread reads them.
async fn resolver() -> io::Result<TokioResolver> {
    ::tokio::task::spawn_blocking(read_files).await.map_err(io::Error::other)?
}

fn read_files() -> io::Result<TokioResolver> {
    // If `/etc/resolv.conf` is missing or names no server, resolv.conf(5) means this machine.
    let mut builder = TokioResolver::builder_tokio().unwrap_or_else(|_| {
        let local = NameServerConfig::udp_and_tcp(Ipv4Addr::LOCALHOST.into());
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![local]);
        TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
    });
    // hickory would drop the whole hosts file for one byte that is not UTF-8, even in a comment.
    builder.options_mut().use_hosts_file = ResolveHosts::Never;
    let mut hosts = Hosts::default();
    let bytes = std::fs::read("/etc/hosts").unwrap_or_default();
    hosts.read_hosts_conf(String::from_utf8_lossy(&bytes).as_bytes())?;

    let mut resolver = builder.build().map_err(io::Error::other)?;
    resolver.set_hosts(Arc::new(hosts));
    Ok(resolver)
}

fn text(name: &Name) -> String {
    let mut text = name.to_ascii();
    if text.ends_with('.') {
        text.pop();
    }
    text
}

/// Converts the error of a lookup of `what`. A name that does not exist gets Go's message.
fn failed(what: &str, error: &NetError) -> io::Error {
    if error.is_no_records_found() {
        let text = format!("lookup {what}: no such host");
        return io::Error::new(io::ErrorKind::NotFound, text);
    }
    io::Error::other(format!("lookup {what}: {error}"))
}
