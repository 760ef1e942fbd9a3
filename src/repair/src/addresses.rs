//! The addresses that a member determines by itself when it starts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use mainstay_config::Config;
use mainstay_runtime::{Instant, Runtime};
use tracing::{info, warn};

/// The time limit for all lookups together, as in etcd. In Kubernetes, the name of a member can
/// appear in DNS only after the member has started.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The pause after a failed lookup.
const LOOKUP_RETRY: Duration = Duration::from_secs(1);

/// Replaces the default advertised URLs if the member listens on all addresses. The default is
/// `localhost`, which other machines cannot use.
pub fn use_default_host(config: &mut Config, runtime: &Runtime) {
    if !config.needs_default_host() {
        return;
    }
    match runtime.default_address() {
        Some(address) => {
            let host = address.to_string();
            info!(host, "detected default host for advertise");
            config.use_default_host(&host);
        }
        None => info!(error = "there is no default route", "failed to detect default host"),
    }
}

/// Resolves the addresses that [`Config::check_bootstrap`] needs. Maps each `host:port` to its
/// `ip:port`, or to an error message.
pub(crate) async fn look_up(
    config: &Config,
    runtime: &Runtime,
) -> BTreeMap<String, Result<String, String>> {
    let deadline = runtime.now() + LOOKUP_TIMEOUT;
    let mut responses = BTreeMap::new();
    for address in config.addresses_to_resolve() {
        let (host, port) = address.rsplit_once(':').unwrap_or((&address, ""));
        let host = host.trim_matches(['[', ']']);
        let response = address_of(runtime, host, deadline).await.map(|ip| match ip {
            IpAddr::V6(ip) => format!("[{ip}]:{port}"),
            IpAddr::V4(ip) => format!("{ip}:{port}"),
        });
        responses.insert(address, response);
    }
    responses
}

/// Looks up the address of a host. It repeats failed lookups until the deadline.
pub async fn address_of(
    runtime: &Runtime,
    host: &str,
    deadline: Instant,
) -> Result<IpAddr, String> {
    loop {
        let why = match runtime.resolve(host).await {
            Ok(found) => match preferred(&found) {
                Some(ip) => return Ok(ip),
                None => "no such host".to_owned(),
            },
            Err(error) => error.to_string(),
        };
        if runtime.now() + LOOKUP_RETRY > deadline {
            return Err(why);
        }
        warn!(host, error = why, "failed to resolve URL Host");
        runtime.sleep(LOOKUP_RETRY).await;
    }
}

/// Prefers IPv4, as Go does.
fn preferred(found: &[IpAddr]) -> Option<IpAddr> {
    found.iter().find(|ip| ip.is_ipv4()).or(found.first()).copied()
}
