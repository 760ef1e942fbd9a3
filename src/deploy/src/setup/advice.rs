//! Tells the operator what a run has done, and what is left to do.
//!
//! The names of members and clients have only characters that a shell takes as they are. Everything
//! else in a command must be quoted.

use std::collections::BTreeSet;
use std::path::Path;

use clap::ArgMatches;
use mainstay_ctl::auth::ROOT;
use mainstay_types::text::{printable, quoted};

use super::address::{Address, Port};
use super::cluster::Cluster;
use super::config::{Change, File, Files};
use super::request::{is_given, values};

/// Returns the instructions for getting the members from the old cluster to the new one.
pub(super) fn next_steps(change: &Change<'_>, files: &Files) -> String {
    let Change { dir, old, new, edits } = *change;
    let mut lines =
        vec![format!("Wrote {}. Keep it safe, because it has the keys of the CAs.", dir.display())];
    for (name, at) in &new.members {
        if change.is_new(name, at) {
            lines.extend(inheritance(name, &files[name]));
            lines.extend(start(change, name, at));
        } else if files[name].has_new_list {
            lines.push(format!("Restart {name} once, or it ignores the revocation lists."));
        }
    }

    for name in new.arbiters.difference(&old.arbiters) {
        if old.members.contains_key(name) {
            lines.push(format!("Restart {name} with its new file, and update the clients."));
        }
    }
    for name in old.members.keys().filter(|it| !new.members.contains_key(*it)) {
        lines.push(format!("If {name} is still a member: mainstayctl member remove {name}"));
    }
    let count = new.revoked.len() - old.revoked.len();
    if count > 0 {
        lines.push(format!(
            "Certificates added to the revocation lists in the members' folders: {count}. Only \
             Mainstay reads these lists, and etcd does not."
        ));
    }
    for (name, file) in files {
        if !new.revoked.is_empty() && !file.has_our_lists() {
            lines.push(format!(
                "{name}/mainstay.yaml must name ca.crl and peer-ca.crl as `crl-file`."
            ));
        }
    }
    if old.members.values().any(|at| !at.is_loopback()) {
        let rest = if edits.is_empty() { " They need no restart." } else { "" };
        lines.push(format!("Copy the folders of the running members again.{rest}"));
    }
    if !edits.is_empty() && !old.members.is_empty() {
        let keys = listed(edits.keys());
        lines.push(format!("Restart one member after the other, to change: {keys}"));
    }
    if edits.get("require-auth").is_some_and(Option::is_some) && !old.members.is_empty() {
        lines.push(format!("With require-auth, clients other than root need: {ENABLE}"));
    }
    text(&lines)
}

pub(super) const ENABLE: &str = "mainstayctl auth enable --create-root";

/// Returns the beginning of a further `setup` for the cluster in `dir`.
pub(super) fn setup_command(dir: &Path) -> String {
    format!("mainstayctl setup --dir {}", quoted(&dir.to_string_lossy()))
}

fn inheritance(name: &str, file: &File) -> Vec<String> {
    let mut lines = Vec::new();
    if !file.inheritance.changes.is_empty() {
        let keys = listed(file.inheritance.changes.keys());
        lines.push(format!("{name}/mainstay.yaml has your edits of: {keys}"));
    }
    if !file.inheritance.unclear.is_empty() {
        let keys = listed(&file.inheritance.unclear);
        lines.push(format!("Edit {name}/mainstay.yaml as you have the others: {keys}"));
    }
    lines
}

/// Returns the steps for a member that is added or has moved.
fn start(change: &Change<'_>, name: &str, at: &Address) -> Vec<String> {
    let mut lines = Vec::new();
    let url = format!("--peer-urls={}", quoted(&at.url(Port::Peer)));
    if change.old.members.contains_key(name) {
        let setup = setup_command(change.dir);
        lines.push(format!("If its old machine is not in your hands: {setup} --revoke {name}"));
        lines.push(format!("If the cluster has run: mainstayctl member replace {name} {url}"));
    } else if !change.old.members.is_empty() {
        lines
            .push(format!("If the cluster has run: mainstayctl member add {name} --learner {url}"));
    }
    lines.push(if at.is_loopback() {
        let file = path(change.dir, &format!("{name}/mainstay.yaml"));
        format!("Start {name}: mainstay --config-file {file}")
    } else {
        format!("Start {name}: copy {name}/* to {}:/etc/mainstay, and start the service", at.host)
    });
    lines
}

/// Returns how the clients on the command line connect, and which access they still lack.
pub(super) fn access(
    matches: &ArgMatches,
    dir: &Path,
    old: &Cluster,
    new: &Cluster,
    files: &Files,
) -> String {
    let setup = setup_command(dir);
    let mut lines = Vec::new();
    let mut ungranted = BTreeSet::new();
    if !is_given(matches, "prefix") {
        ungranted.extend(values(matches, "client"));
    }
    for admin in values(matches, "admin").chain([ROOT.to_owned()]) {
        ungranted.remove(&admin);
    }
    let requires_auth = files.values().all(|it| it.parsed.require_auth);
    for name in &ungranted {
        lines.push(format!(
            "This grants {name} nothing. To give it keys: {setup} --client {name} --prefix /{name}/"
        ));
        if old.issued.contains_key(&format!("{name}.crt")) {
            lines
                .push(format!("{name} keeps any earlier access. See: mainstayctl user get {name}"));
        }
    }
    let has_new_client = !ungranted.is_empty() || is_given(matches, "gateway-client");
    if !requires_auth && (has_new_client || old.members.is_empty()) {
        lines.push("While authentication is off, every certificate has full access.".to_owned());
    }
    if !new.waiting_grants.is_empty() {
        let names = listed(new.waiting_grants.keys());
        lines.push(format!("When the members run, let {names} in: {setup} --grant"));
    }

    let count = lines.len();
    for name in new.clients.difference(&old.clients) {
        lines.push(format!("Connect as {name}: . {}", path(dir, &format!("{name}.env"))));
    }
    for name in new.gateway_clients.difference(&old.gateway_clients) {
        let [ca, certificate, key] =
            ["ca.crt", &format!("{name}.crt"), &format!("{name}.key")].map(|it| path(dir, it));
        if requires_auth {
            lines.push(format!(
                "This grants {name} nothing. It needs a user's password, and: {ENABLE}"
            ));
        }
        lines.push(format!(
            "Call the JSON gateway as {name}: curl --cacert {ca} --cert {certificate} \
             --key {key} URL"
        ));
    }
    if lines.len() == count || old.members.is_empty() {
        lines.push(format!("Connect: . {}", path(dir, "root.env")));
    }
    text(&lines)
}

fn path(dir: &Path, file: &str) -> String {
    quoted(&dir.join(file).to_string_lossy())
}

fn listed<'a>(words: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(words.into_iter().map(|word| printable(word))).join(", ")
}

fn text(lines: &[String]) -> String {
    lines.iter().flat_map(|line| [line, "\n"]).collect()
}
