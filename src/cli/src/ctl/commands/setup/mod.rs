//! `setup`: writes the certificates and the configuration files of a cluster with mutual TLS.
//!
//! ```text
//! DIR/setup.json               what the earlier runs were asked for
//! DIR/settings.yaml            the settings that all members share
//! DIR/{ca,peer-ca}.{crt,key}   two authorities, so that no client can act as a member
//! DIR/CLIENT.{crt,key,env}     a client's certificate, and the variables for mainstayctl
//! DIR/MEMBER/                  mainstay.yaml and the certificates of one machine
//! ```
//!
//! A later run only replaces revoked keys, and keeps the operator's changes in `mainstay.yaml`.
//! It writes `setup.json` last, so an interrupted run can be repeated.

pub(super) mod authority;
mod shared;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::{ArgMatches, Command};
use mainstay_command::{Certificate, RevocationChange};
use mainstay_config::Url;
use mainstay_runtime::Runtime;
use serde::{Deserialize, Serialize};
use serde_json::json;

use self::authority::{Authority, Usage, read, serial, write};
use self::shared::{Changes, Entries};
use super::{certificate, lossy};
use crate::ctl::cli::{Args, arguments, command, integer, list, switch, text};
use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::globals::{self, Globals, Merged};
use crate::ctl::{Shell, Signals, print};

/// The settings that are added to an existing file if it lacks them.
const ADDED: [&str; 2] = ["initial-cluster-state: unanimous", "peer-cert-names-member: true"];

const PLAIN_FORM: &str =
    "each setting must begin a line, once and without quotes, and no `---` or `...` may follow";

/// The shared settings of a new cluster.
const DEFAULTS: &str = "auto-compaction-retention: 12h";

pub(super) fn definition() -> Command {
    command("setup", "Writes the certificates and configuration files of a cluster with TLS")
        .arg(arguments("NAME=HOST[:PORT]"))
        .arg(
            text("dir", "the directory for the files; use the same one for later changes")
                .default_value("."),
        )
        .arg(list("client", "also issue a certificate for this user"))
        .arg(list("san", "a further name or address for clients, such as that of a load balancer"))
        .arg(list(
            "gateway-client",
            "also issue a certificate without a user, for the JSON gateway",
        ))
        .arg(list("remove", "take this member out of the other members' files, and revoke it"))
        .arg(list(
            "revoke",
            "revoke this client's or member's certificates; root and members get new ones",
        ))
        .arg(switch("read-replica", "the named members are read replicas, and never vote"))
        .arg(list("arbiter", "this member only adds a vote, and gets no clients"))
        .arg(switch("require-auth", "serve only root until it has enabled authentication"))
        .arg(switch("renew", "issue all certificates again, with their old keys"))
        .arg(
            integer("days", "the validity of new certificates; the CAs get ten years more")
                .default_value("365"),
        )
}

/// The content of `setup.json`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Cluster {
    token: String,
    members: BTreeMap<String, Address>,
    /// The names of the read replicas. They are left out of `initial-cluster`, because a restore
    /// would turn every member listed there into a voter.
    replicas: BTreeSet<String>,
    /// The names of the voters that are left out of the clients' endpoints.
    #[serde(default)]
    arbiters: BTreeSet<String>,
    clients: BTreeSet<String>,
    alternative_names: BTreeSet<String>,
    #[serde(default)]
    gateway_clients: BTreeSet<String>,
    /// The serial numbers that each certificate file has ever had, because a renewal leaves the old
    /// certificate valid.
    #[serde(default)]
    issued: BTreeMap<String, BTreeSet<u64>>,
    #[serde(default)]
    revoked: BTreeSet<u64>,
    /// What `settings.yaml` had at the end of the last run.
    #[serde(default)]
    shared: Entries,
}

/// A member's host and its client port. The next two ports are for peers and for metrics.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Address {
    host: String,
    port: u16,
}

enum Port {
    Client,
    Peer,
    Metrics,
}

/// Runs `setup`: applies the command line to the cluster in `setup.json`, and creates or updates
/// the files of each member and client.
pub(super) async fn run(runtime: Runtime, matches: &ArgMatches, signals: Signals) -> Outcome<u8> {
    let dir = std::path::absolute(matches.string("dir")).map_err(failed)?;
    let cluster = write_files(&runtime, matches, &dir)?;
    let mut revoked = matches.get_many::<String>("revoke").unwrap_or_default();
    if revoked.any(|name| cluster.issued.contains_key(&format!("{name}.crt"))) {
        let shell = cluster.shell_of_root(runtime, matches, signals, &dir)?;
        let revoked = cluster.revoked_clients(&dir)?;
        // A second run of this command would also revoke the certificates that this one has issued.
        let ids = Vec::from_iter(revoked.iter().map(|it| it.id.as_str())).join(" ");
        let advice =
            format!(". Copy the members' folders, or run: mainstayctl certificate revoke {ids}");
        revoke_in_cluster(&shell, revoked).await.map_err(|failure| {
            let before =
                "the files have the revocation, but the running cluster has not taken it: ";
            failure.with_context(before, &advice)
        })?;
    }
    Ok(0)
}

async fn revoke_in_cluster(shell: &Shell, revoked: Vec<Certificate>) -> Outcome {
    let client = shell.client()?;
    if !certificate::has_set(shell, &client).await? {
        return print(
            b"Until the upgrade is finalized, each member needs the new files for that.\n",
        );
    }
    let change = RevocationChange { revoked, reinstated: Vec::new() };
    certificate::change(shell, &client, change).await?;
    print(b"All members reject these clients now, even those with an old copy of the files.\n")
}

/// Returns the cluster as it is afterwards.
fn write_files(runtime: &Runtime, matches: &ArgMatches, dir: &Path) -> Outcome<Cluster> {
    let days = u32::try_from(matches.number("days")).ok().filter(|days| *days <= 36_500);
    let days = days.ok_or_else(|| Failure::bad_args("--days must be between 0 and 36500"))?;
    let mut old = Cluster::load(runtime, dir)?;
    if !old.members.is_empty() {
        old.note_certificates(dir)?;
    }
    let mut new = old.changed_by(matches)?;
    if !dir.join("setup.json").exists() {
        new.check_free(dir)?;
    }
    for name in new.members.keys() {
        if config_of(dir, name).is_some_and(|it| !shared::is_editable(&it)) {
            return Err(failed(format!("{name}/mainstay.yaml: {PLAIN_FORM}")));
        }
    }
    let settings = Settings::merge(&old, dir, matches.flag("require-auth"))?;
    new.shared = shared::entries(&settings.text);
    old.save(dir)?;

    let renews = matches.flag("renew");
    let is_first = old.members.is_empty();
    let ca = Authority::open(runtime, dir, "ca", &new, days, is_first)?;
    let peer_ca = Authority::open(runtime, dir, "peer-ca", &new, days, is_first)?;
    let ca_file = ca.certificate(renews)?;
    let peer_ca_file = peer_ca.certificate(renews)?;

    // The second setting would lock out a member whose name or certificate was changed by hand.
    let has_edits = new.members.keys().any(|name| is_edited(dir, name));
    let folders = MemberFolders {
        dir,
        old: &old,
        new: &new,
        renews,
        ca: &ca,
        peer_ca: &peer_ca,
        ca_file,
        peer_ca_file,
        edits: &settings.edits,
        audit: old.audit_settings(dir),
        added: if has_edits { &ADDED[..1] } else { &ADDED },
    };
    for (name, address) in &new.members {
        folders.write_certificates(name, address)?;
        folders.write_config(name, address)?;
    }

    for name in &new.clients {
        ca.issue(dir, name, name, Usage::Client, renews)?;
        write(&dir.join(format!("{name}.env")), exports(&new.client_variables(dir, name)))?;
    }
    for name in &new.gateway_clients {
        ca.issue(dir, name, name, Usage::Gateway, renews)?;
    }

    new.note_certificates(dir)?;
    write(&dir.join("settings.yaml"), &settings.text)?;
    new.save(dir)?;
    print(new.next_steps(&old, dir, &settings.edits).as_bytes())?;
    Ok(new)
}

/// The shared settings of one run.
struct Settings {
    /// The new content of `settings.yaml`.
    text: String,
    /// What the operator has changed there since the last run.
    edits: Changes,
}

impl Settings {
    fn merge(old: &Cluster, dir: &Path, requires_auth: bool) -> Outcome<Self> {
        let mut last = old.shared.clone();
        if old.members.is_empty() {
            last = shared::entries(DEFAULTS);
        }
        let path = dir.join("settings.yaml");
        let found = read(&path)?;
        let is_complete = found.is_some() && !old.members.is_empty();
        let mut text = found.unwrap_or(shared::HEADER.to_owned());
        if !is_complete {
            // A file from before the first run only adds to the defaults.
            let mut all = last.clone();
            all.extend(shared::entries(&text));
            text = shared::with(&text, &all);
        }
        if requires_auth {
            text = shared::with(&text, &shared::entries("require-auth: true"));
        }
        Self::check(&text).map_err(|why| failed(format!("{}: {why}", path.display())))?;

        let edits = shared::changes(&last, &shared::entries(&text));
        let configs = old.members.keys().filter_map(|name| config_of(dir, name));
        let members = Vec::from_iter(configs.map(|it| shared::entries(&it)));
        let mut adoptions = shared::changes(&last, &shared::adopted(&last, &members));
        adoptions.retain(|key, _| !edits.contains_key(key));
        Ok(Self { text: shared::edited(&text, &adoptions), edits })
    }

    fn check(text: &str) -> Result<(), String> {
        let entries = shared::entries(text);
        if let Some(key) = entries.keys().find(|key| shared::is_own(key)) {
            return Err(format!("{key} belongs into the mainstay.yaml of one member"));
        }
        mainstay_config::check_file(text)?;
        let keys = mainstay_config::top_level_keys(text).unwrap_or_default();
        if !shared::is_editable(text) || keys.iter().any(|key| !entries.contains_key(key)) {
            return Err(PLAIN_FORM.to_owned());
        }
        Ok(())
    }
}

/// Writes the members' folders in `dir`, for the change from the `old` cluster to the `new` one.
struct MemberFolders<'a> {
    dir: &'a Path,
    old: &'a Cluster,
    new: &'a Cluster,
    renews: bool,
    ca: &'a Authority<'a>,
    peer_ca: &'a Authority<'a>,
    /// The CAs' own certificates, as PEM.
    ca_file: String,
    peer_ca_file: String,
    /// The changes of the shared settings, for the files that exist.
    edits: &'a Changes,
    /// The settings of the audit log for a fresh `mainstay.yaml`, unless the shared ones have them.
    audit: Entries,
    /// The part of `ADDED` that is safe for this cluster.
    added: &'a [&'a str],
}

impl MemberFolders<'_> {
    /// Returns `true` if the member is added or has moved.
    fn is_new(&self, name: &str, address: &Address) -> bool {
        self.old.members.get(name) != Some(address)
    }

    fn write_certificates(&self, name: &str, address: &Address) -> Outcome {
        let folder = self.dir.join(name);
        let reissues = self.renews
            || self.is_new(name, address)
            || self.new.alternative_names != self.old.alternative_names;
        let mut hosts = self.new.alternative_names.clone();
        hosts.extend([&address.host, "localhost", "127.0.0.1"].map(str::to_owned));
        self.ca.issue(&folder, "server", name, Usage::Server(hosts), reissues)?;
        self.peer_ca.issue(&folder, "peer", name, Usage::Peer(address.host.clone()), reissues)?;

        write(&folder.join("ca.crt"), &self.ca_file)?;
        write(&folder.join("peer-ca.crt"), &self.peer_ca_file)?;
        write(&folder.join("ca.crl"), self.ca.revocation_list()?)?;
        write(&folder.join("peer-ca.crl"), self.peer_ca.revocation_list()?)
    }

    fn write_config(&self, name: &str, address: &Address) -> Outcome {
        let path = self.dir.join(name).join("mainstay.yaml");
        let is_new = self.is_new(name, address);
        let fresh = self.new.config(self.dir, name);
        // Patch an existing file, to keep the operator's edits. Rewrite it if the member moves to
        // or from a loopback address, because all its paths change.
        let config = match (read(&path)?, self.old.members.get(name)) {
            (Some(config), Some(before)) if before.is_loopback() == address.is_loopback() => {
                updated(&shared::edited(&config, self.edits), &fresh, |key| match key {
                    // Always update this line, because restores and repairs need the current
                    // members.
                    "initial-cluster:" => true,
                    _ => is_new && key.ends_with("-urls:"),
                })
            }
            _ => {
                let with_audit = shared::edited(&shared::with(&fresh, &self.audit), self.edits);
                shared::with(&with_audit, &self.new.shared)
            }
        };

        let mut lines = Vec::from_iter(config.lines().map(str::to_owned));
        let folder = address.folder(self.dir, name);
        let has_new_client_list = add_revocation_list(&mut lines, "client", &folder.join("ca.crl"));
        let has_new_peer_list =
            add_revocation_list(&mut lines, "peer", &folder.join("peer-ca.crl"));
        add_missing(&mut lines, self.added);
        // Only an arbiter gets this line, because neither etcd nor release 0.4.0 knows it.
        if self.new.arbiters.contains(name) {
            add_missing(&mut lines, &["arbiter: true"]);
        }
        let config = lines.join("\n") + "\n";

        if (has_new_client_list || has_new_peer_list) && !is_new {
            eprintln!("Note: restart {name} once, or it ignores the lists of revoked certificates");
        }
        if config.matches("ca.crl").count() < 2 && !self.new.revoked.is_empty() {
            eprintln!("Warning: {} must name ca.crl and peer-ca.crl as `crl-file`", path.display());
        }
        write(&path, &config)
    }
}

impl Cluster {
    /// Reads `setup.json`. Without one, it returns a new cluster that has no members yet.
    fn load(runtime: &Runtime, dir: &Path) -> Outcome<Self> {
        let path = dir.join("setup.json");
        if let Some(json) = read(&path)? {
            return serde_json::from_str(&json)
                .map_err(|error| failed(format!("{}: {error}", path.display())));
        }
        Ok(Self {
            token: format!("mainstay-{:016x}", runtime.random_u64()),
            clients: ["root".to_owned()].into(),
            ..Self::default()
        })
    }

    /// Fails if `dir` already has a file that `setup` would write. Called on the first run, so that
    /// unrelated files are not overwritten.
    fn check_free(&self, dir: &Path) -> Outcome {
        let stems = self
            .clients
            .iter()
            .chain(&self.gateway_clients)
            .map(String::as_str)
            .chain(["ca", "peer-ca"]);
        let files = stems.flat_map(|stem| ["crt", "key", "env"].map(|it| format!("{stem}.{it}")));
        match files.chain(self.members.keys().cloned()).find(|name| dir.join(name).exists()) {
            Some(name) => {
                Err(failed(format!("{name} is not from this command: use another --dir")))
            }
            None => Ok(()),
        }
    }

    /// Adds the certificates in `dir` to `issued`, including those of removed members.
    fn note_certificates(&mut self, dir: &Path) -> Outcome {
        for entry in dir.read_dir().map_err(failed)?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let stem = name.strip_suffix(".crt").filter(|it| !matches!(*it, "ca" | "peer-ca"));
            for file in certificate_files(stem.unwrap_or(&name)) {
                if dir.join(&file).is_file()
                    && let Some(serial) = serial(&dir.join(&file))?
                {
                    self.issued.entry(file).or_default().insert(serial);
                }
            }
        }
        Ok(())
    }

    /// Returns the longest audit settings of any member. A member without an audit log would be a
    /// way around those of the others.
    fn audit_settings(&self, dir: &Path) -> Entries {
        let of_member = |config: String| {
            let mut entries = shared::entries(&config);
            entries.retain(|key, _| key.starts_with("audit-"));
            entries
        };
        let configs = self.members.keys().filter_map(|name| config_of(dir, name));
        configs.map(of_member).max_by_key(Entries::len).unwrap_or_default()
    }

    fn revoked_clients(&self, dir: &Path) -> Outcome<Vec<Certificate>> {
        let issuer = authority::subject(&dir.join("ca.crt"))?;
        let mut revoked = Vec::new();
        for (file, serials) in self.issued.iter().filter(|(file, _)| !file.contains('/')) {
            for serial in serials.intersection(&self.revoked) {
                let id = mainstay_net::tls::certificate_id(&issuer, &format!("{serial:x}"));
                let name = file.trim_end_matches(".crt").to_owned();
                revoked.push(Certificate { id, name });
            }
        }
        Ok(revoked)
    }

    /// Returns the keys that cannot be shared, and that the operator has changed for each member.
    fn own_edits(&self, dir: &Path) -> Vec<String> {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for name in self.members.keys() {
            let Some(config) = config_of(dir, name) else { continue };
            let fresh = shared::entries(&self.config(dir, name));
            for key in shared::changes(&fresh, &shared::entries(&config)).into_keys() {
                *counts.entry(key).or_default() += 1;
            }
        }
        let is_setting = |key: &str| key.ends_with("-dir") || key.ends_with("-transport-security");
        counts.retain(|key, count| is_setting(key) && *count == self.members.len());
        counts.into_keys().collect()
    }

    /// Returns a shell with root's newest certificate.
    fn shell_of_root(
        &self,
        runtime: Runtime,
        matches: &ArgMatches,
        signals: Signals,
        dir: &Path,
    ) -> Outcome<Shell> {
        let mut variables = self.client_variables(dir, "root");
        // The same run may have replaced a member's key, which can cause an election.
        variables.insert("ETCDCTL_COMMAND_TIMEOUT".to_owned(), "15s".to_owned());
        let names = globals::names();
        let names = Vec::from_iter(names.iter().map(String::as_str));
        let globals = Globals::read(&Merged::new(matches, &variables, &names))?;
        Shell::new(runtime, globals, signals)
    }

    /// Revokes all certificates that these files have had. Returns `false` if there are none.
    fn revoke(&mut self, files: &[String]) -> bool {
        self.revoked.extend(files.iter().filter_map(|it| self.issued.get(it)).flatten());
        files.iter().any(|it| self.issued.contains_key(it))
    }

    fn save(&self, dir: &Path) -> Outcome {
        write(&dir.join("setup.json"), format!("{:#}\n", json!(self)))
    }

    /// Returns a copy of this cluster with the command line's changes applied. Fails if the result
    /// is invalid.
    fn changed_by(&self, matches: &ArgMatches) -> Outcome<Self> {
        let mut new = self.clone();
        new.change_clients(matches).map_err(Failure::bad_args)?;
        new.change_members(matches).map_err(Failure::bad_args)?;
        new.check_names().map_err(Failure::bad_args)?;
        new.check_addresses().map_err(Failure::bad_args)?;
        new.check_arbiters().map_err(Failure::bad_args)?;
        Ok(new)
    }

    /// Applies `--revoke`, `--client`, `--gateway-client` and `--san`.
    fn change_clients(&mut self, matches: &ArgMatches) -> Result<(), String> {
        let values = |flag| matches.get_many::<String>(flag).unwrap_or_default().cloned();
        for name in values("revoke") {
            let was_issued = self.revoke(&certificate_files(&name));
            if !was_issued {
                return Err(format!("this directory has issued no certificate for {name:?}"));
            }
            if name != "root" {
                self.clients.remove(&name);
            }
            self.gateway_clients.remove(&name);
        }

        self.clients.extend(values("client"));
        self.gateway_clients.extend(values("gateway-client"));
        if let Some(name) = self.clients.intersection(&self.gateway_clients).next() {
            return Err(format!("{name} cannot be both a --client and a --gateway-client"));
        }
        self.alternative_names.extend(values("san"));
        Ok(())
    }

    /// Applies `--remove`, the arguments, `--read-replica` and `--arbiter`.
    fn change_members(&mut self, matches: &ArgMatches) -> Result<(), String> {
        for name in matches.get_many::<String>("remove").unwrap_or_default() {
            let [_client, of_member @ ..] = certificate_files(name);
            self.revoke(&of_member);
            let removed = self.members.remove(name);
            if removed.is_none() {
                eprintln!("Note: there is no member {name}. For a client, use --revoke");
            }
        }

        let mut given = BTreeSet::new();
        for argument in matches.arguments().iter().map(|it| lossy(it)) {
            let malformed = || format!("{argument:?} is not NAME=HOST or NAME=HOST:PORT");
            let (name, address) = argument.split_once('=').ok_or_else(malformed)?;
            let address = Address::parse(address).ok_or_else(malformed)?;
            if given.contains(name) {
                return Err(format!("{name} is named twice"));
            }
            given.insert(name.to_owned());
            self.members.insert(name.to_owned(), address);
        }

        self.replicas.retain(|name| self.members.contains_key(name));
        if matches.flag("read-replica") {
            self.replicas.extend(given);
        }
        self.arbiters.retain(|name| self.members.contains_key(name));
        self.arbiters.extend(matches.get_many::<String>("arbiter").unwrap_or_default().cloned());
        if self.voters().next().is_none() {
            return Err(
                "name the members as NAME=HOST, or give the --dir of an earlier run".to_owned()
            );
        }
        Ok(())
    }

    fn check_names(&self) -> Result<(), String> {
        for name in self.members.keys().chain(&self.clients).chain(&self.gateway_clients) {
            if !is_name(name) || name == "ca" || name == "peer-ca" {
                return Err(format!(
                    "{name:?} is reserved, or has other characters than a-z 0-9 . _ -"
                ));
            }
        }
        for name in &self.alternative_names {
            if !is_host(name.trim_start_matches("*.")) {
                return Err(format!("{name:?} is neither a DNS name nor an IP address"));
            }
        }
        Ok(())
    }

    fn check_addresses(&self) -> Result<(), String> {
        for (name, a) in &self.members {
            for (other, b) in self.members.range::<String, _>(..name) {
                if a.host == b.host && a.port.abs_diff(b.port) < 3 {
                    return Err(format!("{other} and {name} overlap: each needs three ports"));
                }
                if a.is_loopback() != b.is_loopback() {
                    return Err(format!("only one of {other} and {name} has a loopback address"));
                }
            }
        }
        Ok(())
    }

    fn check_arbiters(&self) -> Result<(), String> {
        for arbiter in &self.arbiters {
            if !self.voters().any(|(name, _)| name == arbiter) {
                return Err(format!(
                    "--arbiter takes the name of a voter, and {arbiter:?} is none"
                ));
            }
        }
        if self.arbiters.len() == self.voters().count() {
            return Err("at least one voter must not be an arbiter".to_owned());
        }
        Ok(())
    }

    fn voters(&self) -> impl Iterator<Item = (&String, &Address)> {
        self.members.iter().filter(|(name, _)| !self.replicas.contains(*name))
    }

    fn initial_cluster_line(&self) -> String {
        let members = self.voters().map(|(name, at)| format!("{name}={}", at.url(Port::Peer)));
        format!("initial-cluster: {}", Vec::from_iter(members).join(","))
    }

    /// Returns the `mainstay.yaml` of the member `name`. A member on a loopback address keeps its
    /// files in `dir`. Any other member uses the paths of the Debian package.
    fn config(&self, dir: &Path, name: &str) -> String {
        let at = &self.members[name];
        let mut data_dir = dir.join(format!("{name}.etcd"));
        let mut listen = at.clone();
        let mut metrics = at.clone();
        if !at.is_loopback() {
            let any = if at.host.contains(':') { "::" } else { "0.0.0.0" };
            data_dir = PathBuf::from("/var/lib/mainstay/default");
            listen.host = any.to_owned();
            metrics.host = "127.0.0.1".to_owned();
        }

        // Quote paths as JSON strings, which are also valid YAML.
        let quoted = |path: PathBuf| json!(path.to_string_lossy());
        let file = |file| quoted(at.folder(dir, name).join(file));
        let lines = [
            "# With this file, the server ignores all other flags and variables.".to_owned(),
            format!("name: {}", json!(name)),
            format!("data-dir: {}", quoted(data_dir.clone())),
            format!("backup-dir: {}", quoted(data_dir.with_extension("backups"))),
            format!("listen-client-urls: {}", listen.url(Port::Client)),
            format!("listen-peer-urls: {}", listen.url(Port::Peer)),
            format!(
                "listen-metrics-urls: {}",
                metrics.url(Port::Metrics).replacen("https", "http", 1)
            ),
            format!("advertise-client-urls: {}", at.url(Port::Client)),
            format!("initial-advertise-peer-urls: {}", at.url(Port::Peer)),
            self.initial_cluster_line(),
            format!("initial-cluster-token: {}", self.token),
            ADDED[0].to_owned(),
            format!("join: {}", self.replicas.contains(name)),
            format!("read-replica: {}", self.replicas.contains(name)),
            "client-transport-security:\n  client-cert-auth: true".to_owned(),
            format!("  trusted-ca-file: {}", file("ca.crt")),
            format!("  cert-file: {}", file("server.crt")),
            format!("  key-file: {}", file("server.key")),
            "peer-transport-security:\n  client-cert-auth: true".to_owned(),
            format!("  trusted-ca-file: {}", file("peer-ca.crt")),
            format!("  cert-file: {}", file("peer.crt")),
            format!("  key-file: {}", file("peer.key")),
            "  # Only members have a certificate of this CA, whatever address they call from."
                .to_owned(),
            "  skip-client-san-verification: true\n".to_owned(),
        ];
        lines.join("\n")
    }

    /// Returns the `ETCDCTL_*` variables for the client `name`.
    fn client_variables(&self, dir: &Path, name: &str) -> BTreeMap<String, String> {
        let serving = self.voters().filter(|(name, _)| !self.arbiters.contains(*name));
        let endpoints = serving.map(|(_, at)| at.url(Port::Client));
        let dir = dir.display();
        let variables = [
            ("ENDPOINTS", Vec::from_iter(endpoints).join(",")),
            ("CACERT", format!("{dir}/ca.crt")),
            ("CERT", format!("{dir}/{name}.crt")),
            ("KEY", format!("{dir}/{name}.key")),
        ];
        variables.map(|(name, value)| (format!("ETCDCTL_{name}"), value)).into()
    }

    /// Returns the operator's instructions for getting from the `old` cluster to this one.
    fn next_steps(&self, old: &Self, dir: &Path, edits: &Changes) -> String {
        let own_edits = old.own_edits(dir).join(", ");
        let dir = dir.display();
        let mut lines =
            vec![format!("Wrote {dir}. Keep it safe, because it has the keys of the CAs.")];
        for (name, at) in &self.members {
            match old.members.get(name) {
                Some(known) if known == at => continue,
                _ if old.members.is_empty() => {}
                Some(_) => lines.push(format!(
                    "If its old machine is not in your hands: mainstayctl setup --revoke {name}\n\
                     If the cluster has run: mainstayctl member replace {name} --peer-urls={}",
                    at.url(Port::Peer)
                )),

                None => lines.push(format!(
                    "If the cluster has run: mainstayctl member add {name} --learner \
                     --peer-urls={}",
                    at.url(Port::Peer)
                )),
            }
            lines.push(if at.is_loopback() {
                format!("Start {name}: mainstay --config-file {dir}/{name}/mainstay.yaml")
            } else {
                format!(
                    "Start {name}: copy {name}/* to {}:/etc/mainstay, and start the service",
                    at.host
                )
            });
        }

        for name in self.arbiters.difference(&old.arbiters) {
            if old.members.contains_key(name) {
                lines.push(format!("Restart {name} with its new file, and update the clients."));
            }
        }
        for name in old.members.keys().filter(|it| !self.members.contains_key(*it)) {
            lines.push(format!(
                "This cuts {name} off. If it is still a member: mainstayctl member remove {name}"
            ));
        }
        let count = self.revoked.len() - old.revoked.len();
        if count > 0 {
            lines
                .push(format!("Revoked certificates: {count}. Each member's folder has the list."));
        }
        if old.members.values().any(|at| !at.is_loopback()) {
            let rest = if edits.is_empty() { " They need no restart." } else { "" };
            lines.push(format!("Copy the folders of the running members again.{rest}"));
        }
        if !edits.is_empty() && !old.members.is_empty() {
            let keys = Vec::from_iter(edits.keys().map(String::as_str)).join(", ");
            lines.push(format!("Restart one member after the other, to change: {keys}"));
        }
        let added = self.members.keys().filter(|name| !old.members.contains_key(*name));
        for name in added.filter(|_| !own_edits.is_empty()) {
            lines.push(format!("Edit {name}/mainstay.yaml as you have the others: {own_edits}"));
        }
        lines.extend(self.ways_to_connect(old, &dir.to_string()));
        lines.push(String::new());
        lines.join("\n")
    }

    /// Returns a line for each new client, or for root if there is none.
    fn ways_to_connect(&self, old: &Self, dir: &str) -> Vec<String> {
        let added = self.clients.difference(&old.clients);
        let mut lines =
            Vec::from_iter(added.map(|it| format!("Connect as {it}: . {dir}/{it}.env")));
        for name in self.gateway_clients.difference(&old.gateway_clients) {
            let flags =
                format!("--cacert {dir}/ca.crt --cert {dir}/{name}.crt --key {dir}/{name}.key");
            lines.push(format!("Call the JSON gateway as {name}: curl {flags} URL"));
        }
        if lines.is_empty() || old.members.is_empty() {
            lines.push(format!("Connect: . {dir}/root.env"));
        }
        if self.shared.contains_key("require-auth") && !old.shared.contains_key("require-auth") {
            lines
                .push("Let the other clients in: mainstayctl auth enable --create-root".to_owned());
        }
        lines
    }
}

impl Address {
    /// Parses `HOST` or `HOST:PORT`. The port must leave room for the peer and metrics ports above
    /// it.
    fn parse(text: &str) -> Option<Self> {
        let bare = text.trim_matches(['[', ']']);
        if is_host(bare) {
            return Some(Self { host: bare.to_owned(), port: 2379 });
        }
        let url = Url::parse(&format!("https://{text}")).ok().filter(|url| is_host(url.host()))?;
        let port = url.port().filter(|port| (1..=u16::MAX - 2).contains(port))?;
        Some(Self { host: url.host().to_owned(), port })
    }

    fn url(&self, port: Port) -> String {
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
    fn folder(&self, dir: &Path, name: &str) -> PathBuf {
        if self.is_loopback() { dir.join(name) } else { "/etc/mainstay".into() }
    }

    fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }
}

/// Returns a member's `mainstay.yaml`, if it can be read.
fn config_of(dir: &Path, name: &str) -> Option<String> {
    read(&dir.join(name).join("mainstay.yaml")).ok()?
}

/// Returns `true` if the operator has changed a member's name or its peer certificate.
fn is_edited(dir: &Path, name: &str) -> bool {
    let Some(config) = config_of(dir, name) else { return false };
    !config.contains(&format!("\nname: {}", json!(name))) || !config.contains("/peer.crt")
}

/// Returns a shell script that exports `variables`.
fn exports(variables: &BTreeMap<String, String>) -> String {
    let line =
        |(name, value): (_, &String)| format!("export {name}='{}'\n", value.replace('\'', r"'\''"));
    variables.iter().map(line).collect()
}

/// Returns the file of a client with this name, and then the two of a member.
fn certificate_files(name: &str) -> [String; 3] {
    [".crt", "/server.crt", "/peer.crt"].map(|end| format!("{name}{end}"))
}

/// Adds `file` as `crl-file` to the section `SIDE-transport-security`, if that section has other
/// settings and lacks this one. Returns `true` if it did.
fn add_revocation_list(lines: &mut Vec<String>, side: &str, file: &Path) -> bool {
    let heading = format!("{side}-transport-security:");
    let Some(at) = lines.iter().position(|it| it.trim_end() == heading) else { return false };
    let settings = lines[at + 1..].iter().filter(|it| it.trim().starts_with(char::is_alphabetic));
    let section = Vec::from_iter(settings.take_while(|it| it.starts_with(' ')));
    let Some(first) = section.first() else { return false };
    if section.iter().any(|it| it.contains("crl-file:")) {
        return false;
    }

    let indent = &first[..first.len() - first.trim_start().len()];
    let line = format!("{indent}crl-file: {}", json!(file.to_string_lossy()));
    lines.insert(at + 1, line);
    true
}

/// Appends those `settings` whose keys are not in `lines`.
fn add_missing(lines: &mut Vec<String>, settings: &[&str]) {
    for &setting in settings {
        let key = setting.split(':').next();
        if !lines.iter().any(|line| line.split(':').next() == key) {
            lines.push(setting.to_owned());
        }
    }
}

/// Returns the YAML text `config` with selected lines replaced by their counterparts in `fresh`.
/// `changes` selects a line by its key, which includes the colon, as in `name:`.
fn updated(config: &str, fresh: &str, changes: impl Fn(&str) -> bool) -> String {
    let lines = config.lines().map(|line| {
        let key = line.split_inclusive(':').next().unwrap_or_default();

        fresh.lines().find(|new| changes(key) && new.starts_with(key)).unwrap_or(line)
    });
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Tells whether a name is safe in paths, URLs and YAML.
fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

fn is_host(text: &str) -> bool {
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
