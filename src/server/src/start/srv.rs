//! Finds the first members of a cluster in the SRV records of a DNS domain (`--discovery-srv`).
//!
//! The records of `_etcd-server-ssl._tcp` list members with TLS, and those of `_etcd-server._tcp`
//! list members without it. The member recognises its own record by its address. DNS does not know
//! the names of the other members, so they are numbered here, as in etcd.
//!
//! NB: All initial members must find the same members. Otherwise, they would bootstrap different
//! clusters. etcd leaves out a host whose address is not known yet. Here, the start waits for the
//! address, and fails if it does not appear.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use mainstay_config::{Config, Url};
use mainstay_repair::addresses::{LOOKUP_TIMEOUT, address_of};
use mainstay_runtime::{Runtime, Service};
use tracing::{info, warn};

/// Fills in `config.initial_cluster` from the SRV records. Returns `Some(domain)` if the peers'
/// certificates must be verified against the SRV domain instead of their host names. That is the
/// case for TLS without a trusted CA file.
pub(super) async fn find_members(
    config: &mut Config,
    runtime: &Runtime,
) -> Result<Option<String>, String> {
    let deadline = runtime.now() + LOOKUP_TIMEOUT;
    let mut own = BTreeMap::new();
    for url in &config.initial_advertise_peer_urls {
        if let Some(port) = url.port() {
            let address = address_of(runtime, url.host(), deadline).await?;
            own.insert(SocketAddr::new(address, port), url.clone());
        }
    }
    let suffix = match config.discovery_srv_name.as_str() {
        "" => String::new(),
        name => format!("-{name}"),
    };
    let mut members = Members::new();
    let mut failures = Vec::new();
    for (scheme, service) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        let service = format!("{service}{suffix}");
        let name = format!("_{service}._tcp.{}", config.discovery_srv);
        let found = runtime.services(&name).await.unwrap_or_else(|error| {
            failures.push(format!("error querying DNS SRV records for _{service} {error}"));
            Vec::new()
        });
        let mut hosts = Vec::new();
        for Service { host, port, .. } in &found {
            let address = SocketAddr::new(address_of(runtime, host, deadline).await?, *port);
            hosts.push((Url::parse(&format!("{scheme}://{host}:{port}"))?, address));
        }
        add(&mut members, &hosts, &config.name, &own);
    }
    if members.is_empty() && !failures.is_empty() {
        return Err(failures.join("\n"));
    }
    if !members.contains_key(&config.name) {
        return Err(format!("cannot find local etcd member {:?} in SRV records", config.name));
    }
    let has_tls = members.values().flatten().any(Url::is_tls);
    config.initial_cluster = members.into_iter().collect();
    let by_domain = has_tls && config.peer_tls.trusted_ca_file.is_none();
    Ok(by_domain.then(|| config.discovery_srv.clone()))
}

/// The names and the sorted peer URLs of the members.
type Members = BTreeMap<String, Vec<Url>>;

/// Adds the `hosts` of one SRV lookup to `members`. `own` maps this member's resolved addresses to
/// its advertised URLs. A host at one of those addresses is named `own_name`, and the others are
/// numbered from 0.
fn add(
    members: &mut Members,
    hosts: &[(Url, SocketAddr)],
    own_name: &str,
    own: &BTreeMap<SocketAddr, Url>,
) {
    for (url, address) in hosts {
        let name = match own.get(address) {
            Some(own) if own.is_tls() != url.is_tls() => {
                warn!(%url, expected = %own, "a DNS record of this member has another scheme");
                continue;
            }
            Some(_) => own_name.to_owned(),
            None => (members.len() - usize::from(members.contains_key(own_name))).to_string(),
        };
        info!(node = format!("{name}={url}"), "got bootstrap from DNS for etcd-server");
        let urls = members.entry(name).or_default();
        urls.push(url.clone());
        urls.sort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(urls: &[&str]) -> Vec<(Url, SocketAddr)> {
        let host = |text: &&str| {
            let url = Url::parse(text).expect("a URL");
            let number = url.host().trim_start_matches("m").parse().expect("m and a number");
            (url.clone(), SocketAddr::from(([10, 0, 0, number], url.port().expect("a port"))))
        };
        urls.iter().map(host).collect()
    }

    /// Returns the members that `m1` finds. It advertises the first URL.
    fn found(services: &[&[&str]], own: &str) -> Vec<String> {
        let own = hosts(&[own]).into_iter().map(|(url, address)| (address, url)).collect();
        let mut members = Members::new();
        for urls in services {
            add(&mut members, &hosts(urls), "m1", &own);
        }
        let text = |(name, urls): (String, Vec<Url>)| {
            format!("{name}={}", mainstay_config::texts(&urls).join("+"))
        };
        members.into_iter().map(text).collect()
    }

    #[test]
    fn a_member_knows_itself_by_its_address_and_numbers_the_others() {
        let three = ["https://m2:2380", "https://m1:2380", "https://m3:2380"];
        let expected = ["0=https://m2:2380", "1=https://m3:2380", "m1=https://m1:2380"];
        assert_eq!(found(&[&three, &[]], "https://m1:2380"), expected);
        // Another port is another member.
        let ports = ["http://m1:1", "http://m1:2"];
        assert_eq!(found(&[&[], &ports], "http://m1:2"), ["0=http://m1:1", "m1=http://m1:2"]);
    }

    #[test]
    fn the_records_of_both_services_share_one_numbering() {
        let tls = ["https://m1:1", "https://m2:1"];
        let plain = ["http://m1:2", "http://m2:2"];
        let expected = ["0=https://m2:1", "1=http://m2:2", "2=http://m1:2", "m1=https://m1:1"];
        // The second record of this member belongs to a URL that it does not advertise, as in etcd.
        assert_eq!(found(&[&tls, &["http://m2:2", "http://m1:2"]], "https://m1:1"), expected);
        assert_eq!(found(&[&[], &plain], "https://m1:2"), ["0=http://m2:2"]);
    }
}
