//! Composes each member's `mainstay.yaml`, and checks it by the server's rules.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mainstay_config::{Config, Exit, LOADED_FILE};
use mainstay_shell::failure::{Outcome, failed};
use mainstay_types::text::printable;
use serde_json::json;

use super::address::{Address, Port};
use super::authority::read;
use super::cluster::Cluster;
use super::inherit::{Inheritance, Member};
use super::shared::{self, Changes, Entries, PLAIN_FORM};

/// The settings that are added to an existing file if it lacks them.
const ADDED: [&str; 2] = ["initial-cluster-state: unanimous", "peer-cert-names-member: true"];

/// A member's new `mainstay.yaml`.
pub(super) struct File {
    pub(super) text: String,
    /// What the server makes of `text`.
    pub(super) parsed: Config,
    /// Empty unless the member is added or has moved.
    pub(super) inheritance: Inheritance,
    /// Whether a file from before the revocation lists has got them now.
    pub(super) has_new_list: bool,
}

impl File {
    /// Returns `true` if the member reads the revocation lists that `setup` writes.
    pub(super) fn has_our_lists(&self) -> bool {
        let is = |list: &Option<PathBuf>, name| list.as_ref().is_some_and(|it| it.ends_with(name));
        is(&self.parsed.client_tls.crl_file, "ca.crl")
            && is(&self.parsed.peer_tls.crl_file, "peer-ca.crl")
    }
}

/// The files of all members, by name.
pub(super) type Files = BTreeMap<String, File>;

/// The change from the `old` cluster to the `new` one, in `dir`.
pub(super) struct Change<'a> {
    pub(super) dir: &'a Path,
    pub(super) old: &'a Cluster,
    pub(super) new: &'a Cluster,
    /// The changes of the shared settings, for the files that exist.
    pub(super) edits: &'a Changes,
}

impl Change<'_> {
    /// Returns the files, and writes none. Fails if a member would not start with its own.
    pub(super) fn files(&self) -> Outcome<Files> {
        let file = |(name, address): (&String, _)| {
            let file = self.file(name, address);
            let file = file.map_err(|it| it.with_context(&format!("{name}/mainstay.yaml: "), ""));
            Ok((name.clone(), file?))
        };
        self.new.members.iter().map(file).collect()
    }

    /// Returns `true` if the member is added or has moved.
    pub(super) fn is_new(&self, name: &str, address: &Address) -> bool {
        self.old.members.get(name) != Some(address)
    }

    fn file(&self, name: &str, address: &Address) -> Outcome<File> {
        let found = read(&self.dir.join(name).join("mainstay.yaml"))?;
        if found.as_ref().is_some_and(|it| !shared::is_editable(it)) {
            return Err(failed(PLAIN_FORM));
        }
        // Patch an existing file, to keep the operator's edits. Rewrite it if the member moves to
        // or from a loopback address, because all its paths change.
        let (text, inheritance) = match (found, self.old.members.get(name)) {
            (Some(text), Some(before)) if before.is_loopback() == address.is_loopback() => {
                self.patched(name, address, &text)
            }
            _ => self.created(name),
        };

        let mut lines = Vec::from_iter(text.lines().map(str::to_owned));
        let folder = address.folder(self.dir, name);
        let has_new_client_list = add_revocation_list(&mut lines, "client", &folder.join("ca.crl"));
        let has_new_peer_list =
            add_revocation_list(&mut lines, "peer", &folder.join("peer-ca.crl"));
        // The second setting would lock out a member whose name or certificate was changed by hand.
        let has_edits = self.new.members.keys().any(|name| is_edited(self.dir, name));
        add_missing(&mut lines, if has_edits { &ADDED[..1] } else { &ADDED });
        // Only an arbiter gets this line, because neither etcd nor release 0.4.0 knows it.
        if self.new.arbiters.contains(name) {
            add_missing(&mut lines, &["arbiter: true"]);
        }
        let text = lines.join("\n") + "\n";
        let parsed = parse(&text).map_err(|why| {
            failed(format!("the member would not start, so nothing was written: {why}"))
        })?;
        let has_new_list = has_new_client_list || has_new_peer_list;
        Ok(File { text, parsed, inheritance, has_new_list })
    }

    fn patched(&self, name: &str, address: &Address, text: &str) -> (String, Inheritance) {
        let heir = self.new.member(self.dir, name);
        let has_moved = self.is_new(name, address);
        let is_new_replica = self.new.replicas.contains(name) && !self.old.replicas.contains(name);
        let mut updates = heir.fresh.clone();
        updates.retain(|key, _| match key.as_str() {
            // Restores and repairs need the current members.
            "initial-cluster" => shared::entries(text).contains_key(key),
            "join" | "read-replica" => is_new_replica,
            _ => has_moved && key.ends_with("-urls"),
        });

        let mut inheritance = Inheritance::default();
        if has_moved {
            let before = [self.old.member(self.dir, name)];
            inheritance = Inheritance::of(&heir, &before, |key| key.ends_with("-urls"));
        }
        let text = shared::with(&shared::edited(text, self.edits), &updates);
        (shared::edited(&text, &inheritance.changes), inheritance)
    }

    fn created(&self, name: &str) -> (String, Inheritance) {
        let heir = self.new.member(self.dir, name);
        let mut others =
            Vec::from_iter(self.old.members.keys().map(|it| self.old.member(self.dir, it)));
        others.retain(|it| !it.actual.is_empty());
        let audit = audit_settings(&others);
        others.retain(|it| it.address.is_loopback() == heir.address.is_loopback());
        let is_shared =
            |key: &str| self.new.shared.contains_key(key) || self.edits.contains_key(key);
        for other in &mut others {
            // This line is ours, though `config` lacks it.
            other.actual.retain(|_, text| text.trim_end() != ADDED[1]);
        }
        let inheritance = Inheritance::of(&heir, &others, |key| !is_shared(key));

        let text = shared::with(&self.new.config(self.dir, name), &audit);
        let text = shared::with(&shared::edited(&text, self.edits), &self.new.shared);
        (shared::edited(&text, &inheritance.changes), inheritance)
    }
}

impl Cluster {
    fn member<'a>(&'a self, dir: &Path, name: &'a str) -> Member<'a> {
        let fresh = shared::entries(&self.config(dir, name));
        let actual = shared::entries(&config_of(dir, name).unwrap_or_default());
        Member { name, address: &self.members[name], fresh, actual }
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
            format!("client-transport-security:\n  crl-file: {}", file("ca.crl")),
            "  client-cert-auth: true".to_owned(),
            format!("  trusted-ca-file: {}", file("ca.crt")),
            format!("  cert-file: {}", file("server.crt")),
            format!("  key-file: {}", file("server.key")),
            format!("peer-transport-security:\n  crl-file: {}", file("peer-ca.crl")),
            "  client-cert-auth: true".to_owned(),
            format!("  trusted-ca-file: {}", file("peer-ca.crt")),
            format!("  cert-file: {}", file("peer.crt")),
            format!("  key-file: {}", file("peer.key")),
            "  # Only members have a certificate of this CA, whatever address they call from."
                .to_owned(),
            "  skip-client-san-verification: true\n".to_owned(),
        ];
        lines.join("\n")
    }
}

/// Returns the settings in `text`, or the reason why the server would not start with them.
fn parse(text: &str) -> Result<Config, String> {
    let args = ["mainstay", "--config-file=mainstay.yaml"].map(str::to_owned);
    let environment = [(LOADED_FILE.to_owned(), text.to_owned())].into();
    let config = mainstay_config::parse(&args, &environment).map_err(|it| reason(&it))?.config;
    if let Some(dropped) = config.dropped_restrictions.first() {
        return Err(dropped.clone());
    }
    if config.require_auth && !config.client_tls.client_cert_auth {
        return Err("require-auth needs client-cert-auth".to_owned());
    }
    Ok(config)
}

fn reason(exit: &Exit) -> String {
    let mut fields = exit.log.iter().flat_map(|line| &line.fields);
    let logged = fields.rfind(|(name, _)| *name == "error").and_then(|(_, value)| value.as_str());
    printable(logged.unwrap_or(exit.stderr.trim()))
}

/// Returns the longest audit settings of any member. A member without an audit log would be a way
/// around those of the others.
fn audit_settings(members: &[Member<'_>]) -> Entries {
    let of_member = |member: &Member<'_>| {
        let mut entries = member.actual.clone();
        entries.retain(|key, _| key.starts_with("audit-"));
        entries
    };
    members.iter().map(of_member).max_by_key(Entries::len).unwrap_or_default()
}

/// Returns a member's `mainstay.yaml`, if it can be read.
pub(super) fn config_of(dir: &Path, name: &str) -> Option<String> {
    read(&dir.join(name).join("mainstay.yaml")).ok()?
}

/// Returns `true` if the operator has changed a member's name or its peer certificate.
fn is_edited(dir: &Path, name: &str) -> bool {
    let Some(config) = config_of(dir, name) else { return false };
    !config.contains(&format!("\nname: {}", json!(name))) || !config.contains("/peer.crt")
}

/// Adds `file` as `crl-file` to the section `SIDE-transport-security`, if that section has other
/// settings and lacks this one. Returns `true` if it did.
fn add_revocation_list(lines: &mut Vec<String>, side: &str, file: &Path) -> bool {
    let heading = format!("{side}-transport-security:");
    let Some(at) = lines.iter().position(|it| it.trim_end() == heading) else { return false };
    let settings = lines[at + 1..].iter().filter(|it| it.trim().starts_with(char::is_alphabetic));
    let section = Vec::from_iter(settings.take_while(|it| it.starts_with(' ')));
    let Some(first) = section.first() else { return false };
    if section.iter().any(|it| it.to_lowercase().contains("crl-file")) {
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
        let present = mainstay_config::top_level_keys(&lines.join("\n")).unwrap_or_default();
        let key = setting.split(':').next().unwrap_or_default();
        if !present.iter().any(|it| it.eq_ignore_ascii_case(key)) {
            lines.push(setting.to_owned());
        }
    }
}
