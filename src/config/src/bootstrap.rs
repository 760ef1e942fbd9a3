//! The initial members of a cluster. This module parses `--initial-cluster` and checks this
//! member's entry in it.
//!
//! The entry may contain a host name where the member advertises an address. The check then needs
//! DNS. This module does no I/O, so [`Config::addresses_to_resolve`] lists the lookups, and the
//! caller passes the results to [`Config::check_bootstrap`].

use std::collections::{BTreeMap, BTreeSet};

use super::goflag::{quote, quote_list};
use super::settings::{ClusterState, Config};
use super::url::{self, Url};

/// Parses `name=url,name=url`. A name may occur several times. The URLs of each name are sorted.
pub fn parse_initial_cluster(text: &str) -> Result<Vec<(String, Vec<Url>)>, String> {
    let mut members: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let (name, url) = part.split_once('=').unwrap_or((part, ""));
        members.entry(name).or_default().push(url);
    }
    members.into_iter().map(|(name, urls)| Ok((name.to_owned(), Url::parse_list(urls)?))).collect()
}

impl Config {
    /// Returns this member's entry in the initial cluster.
    pub fn initial_self(&self) -> Option<&[Url]> {
        let own = self.initial_cluster.iter().find(|(name, _)| *name == self.name);
        own.map(|(_, urls)| urls.as_slice())
    }

    /// Returns the addresses (`host:port`) that [`Config::check_bootstrap`] needs resolved to IP
    /// addresses. The list is empty if this member's entry already has the same URLs as the member
    /// advertises.
    pub fn addresses_to_resolve(&self) -> Vec<String> {
        let listed = self.initial_self().unwrap_or_default();
        let own = &self.initial_advertise_peer_urls;
        if self.initial_cluster_state == ClusterState::Existing
            || listed.len() != own.len()
            || same_places(listed, own)
        {
            return Vec::new();
        }
        let needs = |url: &&Url| !url.is_unix() && url.host() != "localhost";
        let addresses: BTreeSet<String> =
            listed.iter().chain(own).filter(needs).map(|url| url.address().to_owned()).collect();
        addresses.into_iter().collect()
    }

    /// Checks the bootstrap flags of a new member (one without a WAL), with etcd's error messages.
    /// `resolved` has the DNS result for each address from [`Config::addresses_to_resolve`]: either
    /// `ip:port`, or the reason why the lookup failed.
    pub fn check_bootstrap(
        &self,
        resolved: &BTreeMap<String, Result<String, String>>,
    ) -> Result<(), String> {
        if let Some(why) = &self.initial_cluster_error {
            return Err(why.clone());
        }
        let name = &self.name;
        let Some(listed) = self.initial_self() else {
            let place = "in the initial cluster configuration";
            return Err(format!("couldn't find local name {} {place}", quote(name)));
        };
        if self.initial_cluster_state != ClusterState::Existing {
            self.check_advertised(listed, resolved)?;
        }
        let mut seen = BTreeSet::new();
        for url in self.initial_cluster.iter().flat_map(|(_, urls)| urls) {
            let is_new = seen.insert(url);
            if !is_new {
                return Err(format!("initial cluster {} has duplicate url", self.cluster_text()));
            }
        }
        if self.discovery.is_some() && self.initial_cluster_state == ClusterState::Existing {
            let text = "discovery URL should not be set when joining existing initial cluster";
            return Err(text.to_owned());
        }
        Ok(())
    }

    /// Checks that `listed`, this member's URLs in `--initial-cluster`, match its advertised peer
    /// URLs.
    fn check_advertised(
        &self,
        listed: &[Url],
        resolved: &BTreeMap<String, Result<String, String>>,
    ) -> Result<(), String> {
        let own = self.initial_advertise_peer_urls.as_slice();
        let Err(why) = same_after_lookup(own, listed, resolved) else { return Ok(()) };
        let name = &self.name;
        let missing = |from: &[Url], of: &[Url]| -> Vec<String> {
            let missing: BTreeSet<&Url> = of.iter().filter(|url| !from.contains(url)).collect();
            missing.into_iter().map(Url::to_string).collect()
        };
        let advertised = url::texts(own).join(",");
        let not_advertised = missing(own, listed);
        if !not_advertised.is_empty() {
            let named: Vec<String> =
                not_advertised.iter().map(|url| format!("{name}={url}")).collect();
            return Err(format!(
                "--initial-cluster has {} but missing from \
                 --initial-advertise-peer-urls={advertised} ({why})",
                named.join(",")
            ));
        }
        let cluster: Vec<String> = own.iter().map(|url| format!("{name}={url}")).collect();
        let cluster = cluster.join(",");
        let not_listed = missing(listed, own);
        if !not_listed.is_empty() {
            return Err(format!(
                "--initial-advertise-peer-urls has {} but missing from \
                 --initial-cluster={cluster}",
                not_listed.join(",")
            ));
        }
        Err(format!("failed to resolve {advertised} to match --initial-cluster={cluster} ({why})"))
    }

    /// Formats the sorted initial cluster like the value of its flag.
    pub fn cluster_text(&self) -> String {
        let mut pairs: Vec<String> = self
            .initial_cluster
            .iter()
            .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")))
            .collect();
        pairs.sort_unstable();
        pairs.join(",")
    }
}

/// Returns `true` if two sorted lists contain the same addresses, without DNS.
fn same_places(a: &[Url], b: &[Url]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.names_same_place(b))
}

/// Checks that two sorted URL lists have the same addresses. If they differ as written, it compares
/// them again with the DNS results in `resolved`. The error describes the difference.
fn same_after_lookup(
    a: &[Url],
    b: &[Url],
    resolved: &BTreeMap<String, Result<String, String>>,
) -> Result<(), String> {
    if a.len() != b.len() {
        return Err(format!("len({}) != len({})", quote_list(a), quote_list(b)));
    }
    if same_places(a, b) {
        return Ok(());
    }
    let look_up = |urls: &[Url]| -> Result<Vec<Url>, String> {
        let mut found = Vec::new();
        for url in urls {
            found.push(match resolved.get(url.address()) {
                Some(Ok(address)) => url.with_address(address),
                Some(Err(why)) => {
                    return Err(format!("failed to resolve {} ({why})", quote(url.as_str())));
                }
                None => url.clone(),
            });
        }
        found.sort();
        Ok(found)
    };
    let a = look_up(a)?;
    let b = look_up(b)?;
    match a.iter().zip(&b).find(|(a, b)| !a.names_same_place(b)) {
        Some((a, b)) => {
            let a = quote(a.as_str());
            let b = quote(b.as_str());
            Err(format!("resolved urls: {a} != {b}"))
        }
        None => Ok(()),
    }
}
