//! Finds the servers of a cluster in the SRV records of a DNS domain.

use mainstay_runtime::{Resolver, Service};

/// Looks up the client SRV records of `domain`. Returns `(uses_tls, server)` pairs. A non-empty
/// `suffix` extends the service name, as in `_etcd-client-SUFFIX._tcp`.
///
/// # Errors
/// If there are neither records for servers with TLS nor for servers without it.
pub async fn servers(
    dns: &dyn Resolver,
    domain: &str,
    suffix: &str,
) -> Result<Vec<(bool, Service)>, String> {
    let suffix = if suffix.is_empty() { String::new() } else { format!("-{suffix}") };
    let mut servers = Vec::new();
    let mut failures = Vec::new();
    for (has_tls, service) in [(true, "etcd-client-ssl"), (false, "etcd-client")] {
        match dns.services(&format!("_{service}{suffix}._tcp.{domain}")).await {
            Ok(found) => servers.extend(found.into_iter().map(|server| (has_tls, server))),
            Err(error) => failures.push(error.to_string()),
        }
    }
    if failures.len() > 1 {
        return Err(format!("dns lookup errors: {}", failures.join(" and ")));
    }
    Ok(servers)
}
