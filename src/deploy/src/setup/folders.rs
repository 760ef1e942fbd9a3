//! Writes the files of the CAs, the members and the clients.

use std::collections::BTreeMap;

use mainstay_runtime::Runtime;
use mainstay_shell::failure::Outcome;

use super::authority::{Authority, Usage, write};
use super::config::{Change, Files};

/// New certificates are valid for `days`. With `renews`, all are issued again.
pub(super) fn write_all(
    runtime: &Runtime,
    change: &Change<'_>,
    files: &Files,
    days: u32,
    renews: bool,
) -> Outcome {
    let Change { dir, old, new, .. } = *change;
    let is_first = old.members.is_empty();
    let ca = Authority::open(runtime, dir, "ca", new, days, is_first)?;
    let peer_ca = Authority::open(runtime, dir, "peer-ca", new, days, is_first)?;
    let ca_file = ca.certificate(renews)?;
    let peer_ca_file = peer_ca.certificate(renews)?;

    for (name, address) in &new.members {
        let folder = dir.join(name);
        let reissues = renews
            || change.is_new(name, address)
            || new.alternative_names != old.alternative_names;
        let mut hosts = new.alternative_names.clone();
        hosts.extend([&address.host, "localhost", "127.0.0.1"].map(str::to_owned));
        ca.issue(&folder, "server", name, Usage::Server(hosts), reissues)?;
        peer_ca.issue(&folder, "peer", name, Usage::Peer(address.host.clone()), reissues)?;

        write(&folder.join("ca.crt"), &ca_file)?;
        write(&folder.join("peer-ca.crt"), &peer_ca_file)?;
        write(&folder.join("ca.crl"), ca.revocation_list()?)?;
        write(&folder.join("peer-ca.crl"), peer_ca.revocation_list()?)?;
        write(&folder.join("mainstay.yaml"), &files[name].text)?;
    }

    for name in &new.clients {
        ca.issue(dir, name, name, Usage::Client, renews)?;
        write(&dir.join(format!("{name}.env")), exports(&new.client_variables(dir, name)))?;
    }
    for name in &new.gateway_clients {
        ca.issue(dir, name, name, Usage::Gateway, renews)?;
    }
    Ok(())
}

/// Returns a shell script that exports `variables`.
fn exports(variables: &BTreeMap<String, String>) -> String {
    let line =
        |(name, value): (_, &String)| format!("export {name}='{}'\n", value.replace('\'', r"'\''"));
    variables.iter().map(line).collect()
}
