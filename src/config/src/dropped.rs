//! Finds the settings that would have kept somebody out, but have no effect. etcd starts without
//! them, and so leaves a port open that its operator believes closed. We refuse to serve instead.
//!
//! A *restriction* is known by its name in any spelling, wherever it stands: in the configuration
//! file, on the command line or in the environment. It is dropped if it has a value, and the final
//! settings let in somebody whom that value keeps out. So the rule need not know how it was lost.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::environment::variable;
use super::file::{self, place};
use super::raw::Raw;
use super::yaml::{self, Leaf, Written};

const MESSAGES_MAX: usize = 10;

/// Returns an error message for each dropped restriction. `flags` are those of the command line, in
/// their order, and `raw` has the final settings.
pub(super) fn restrictions(
    raw: &Raw,
    flags: &[(String, String)],
    env: &BTreeMap<String, String>,
    file: &yaml::File,
) -> Vec<String> {
    let has_file = !raw.config_file.is_empty();
    let mut found = Vec::new();
    let mut check = |leaf: &Leaf, describe: &dyn Fn(&Wish) -> String| {
        if let Some(wish) = Wish::read(leaf).filter(|it| !it.is_met(raw)) {
            found.push(format!("{}. {}", describe(&wish), wish.advice(has_file)));
        }
    };

    for leaf in meant_to_act(file) {
        let key = mainstay_types::text::printable(&leaf.path.join("."));
        check(leaf, &|wish| {
            let cause = if wish.stands_at(&leaf.path) {
                "another entry overrides it, or it stands in a second YAML document"
            } else {
                "there is no such key"
            };
            format!("`{key}` in the configuration file has no effect, because {cause}")
        });
    }

    let leaf = |name: &str, value: &str| Leaf { path: vec![name.to_owned()], value: value.into() };
    let last_values: BTreeMap<_, _> = flags.iter().cloned().collect();
    for (name, value) in flags {
        let last = &last_values[name];
        if has_file && value == last {
            check(&leaf(name, value), &|_| format!("--{name} has no effect beside --config-file"));
        }
        // Repeating a flag is the usual way to override it, but people expect lists to add up.
        if !has_file && name.ends_with("crl-file") && !last.is_empty() {
            check(&leaf(name, value), &|_| {
                format!("only the last --{name} has an effect, so join the lists in one file")
            });
        }
    }
    for (name, value) in env.iter().filter(|(name, _)| name.starts_with("ETCD_")) {
        let cause = if has_file { " beside --config-file" } else { ", because it names no flag" };
        check(&leaf(name, value), &|_| format!("{name} has no effect{cause}"));
    }

    found.extend(Side::BOTH.into_iter().filter_map(|side| side.unenforced(raw)));
    let mut seen = BTreeSet::new();
    found.into_iter().filter(|message| seen.insert(message.clone())).take(MESSAGES_MAX).collect()
}

/// Returns the restrictions in a file, except those that only serve as defaults: a value that its
/// section merges and then replaces, and the anchor from which a section takes its values.
fn meant_to_act(file: &yaml::File) -> Vec<&Leaf> {
    let wishes =
        Vec::from_iter(file.written.iter().filter_map(|it| Some((it, Wish::read(&it.leaf)?))));
    let mut uses = BTreeMap::<_, Vec<_>>::new();
    for (written, wish) in wishes.iter().filter(|(it, wish)| wish.stands_at(&it.leaf.path)) {
        uses.entry(written.position).or_default().push(wish.side);
    }
    let overridden = BTreeSet::from_iter(
        file.overridden_defaults.iter().map(|it| (&it.path, it.value.to_string())),
    );

    let mut meant = Vec::new();
    for (Written { leaf, position }, wish) in &wishes {
        let sides = uses.get(position).map_or(&[][..], Vec::as_slice);
        let is_used = sides.iter().any(|side| wish.side.is_none() || wish.side == *side);
        let is_anchor = is_used && !wish.stands_at(&leaf.path);
        if !is_anchor && !overridden.contains(&(&leaf.path, leaf.value.to_string())) {
            meant.push(leaf);
        }
    }
    meant
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Restriction {
    CertAuth,
    TrustedCa,
    /// etcd 3.3's `ca-file`, which also turned the check of certificates on.
    OldCa,
    Crl,
    AllowedCn,
    AllowedHostname,
    CertNamesMember,
    RequireAuth,
    TlsMinVersion,
    CipherSuites,
    HostWhitelist,
    Cors,
}

impl Restriction {
    /// Returns the flag that has this effect on `side`.
    fn flag(self, side: Side) -> &'static str {
        let [client, peer] = match self {
            Restriction::CertAuth => ["client-cert-auth", "peer-client-cert-auth"],
            Restriction::TrustedCa | Restriction::OldCa => {
                ["trusted-ca-file", "peer-trusted-ca-file"]
            }
            Restriction::Crl => ["client-crl-file", "peer-crl-file"],
            Restriction::AllowedCn => [file::CLIENT_ALLOWED_CN, "peer-cert-allowed-cn"],
            Restriction::AllowedHostname => {
                ["client-cert-allowed-hostname", "peer-cert-allowed-hostname"]
            }
            Restriction::CertNamesMember => ["peer-cert-names-member"; 2],
            Restriction::RequireAuth => ["require-auth"; 2],
            Restriction::TlsMinVersion => ["tls-min-version"; 2],
            Restriction::CipherSuites => ["cipher-suites"; 2],
            Restriction::HostWhitelist => ["host-whitelist"; 2],
            Restriction::Cors => ["cors"; 2],
        };
        if side == Side::Client { client } else { peer }
    }
}

/// The names of the restrictions in lower case, without punctuation and without [`PREFIXES`].
const NAMES: [(&str, Restriction); 16] = [
    ("certauth", Restriction::CertAuth),
    ("trustedcafile", Restriction::TrustedCa),
    ("trustedca", Restriction::TrustedCa),
    ("cafile", Restriction::OldCa),
    ("crlfile", Restriction::Crl),
    ("crl", Restriction::Crl),
    ("allowedcn", Restriction::AllowedCn),
    ("certallowedcn", Restriction::AllowedCn),
    ("allowedhostname", Restriction::AllowedHostname),
    ("certallowedhostname", Restriction::AllowedHostname),
    ("certnamesmember", Restriction::CertNamesMember),
    ("requireauth", Restriction::RequireAuth),
    ("tlsminversion", Restriction::TlsMinVersion),
    ("ciphersuites", Restriction::CipherSuites),
    ("hostwhitelist", Restriction::HostWhitelist),
    ("cors", Restriction::Cors),
];

const PREFIXES: [&str; 5] = ["etcd", "experimental", "peer", "client", "transportsecurity"];

/// A name of at least this length is also recognised with one typing mistake.
const TYPO_LENGTH_MIN: usize = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Client,
    Peer,
}

/// A restriction that the operator has written somewhere.
struct Wish {
    restriction: Restriction,
    /// `None` if the place does not say, as in a mapping that only holds an anchor.
    side: Option<Side>,
    /// The value as a whole, or the items of a list.
    values: Vec<String>,
}

impl Wish {
    /// Returns `None` if `leaf` is no restriction, or if it is empty or false.
    fn read(leaf: &Leaf) -> Option<Self> {
        let path = leaf.path.join(".").to_lowercase();
        let (sections, key) = path.rsplit_once('.').unwrap_or(("", &path));
        let key: String = key.chars().filter(|c| c.is_alphanumeric()).collect();
        let mut name = key.as_str();
        while let Some(rest) = PREFIXES.iter().find_map(|it| name.strip_prefix(it)) {
            name = rest;
        }
        let is_meant = |known: &str| {
            // `crt-file` is no mistyped `crl-file`.
            let is_typo = || name != "crtfile" && strsim::osa_distance(known, name) == 1;
            let is_near = known.len().abs_diff(name.len()) <= 1;
            known == name || (known.len() >= TYPO_LENGTH_MIN && is_near && is_typo())
        };
        let (_, restriction) = NAMES.into_iter().find(|(known, _)| is_meant(known))?;

        let side = if path.contains("peer") {
            Some(Side::Peer)
        } else if sections.is_empty() || sections.contains("client") {
            Some(Side::Client)
        } else {
            None
        };
        let mut values = match &leaf.value {
            Value::Array(items) => items.iter().filter_map(file::text).collect(),
            value => Vec::from_iter(file::text(value)),
        };
        values
            .retain(|it| !["", "0", "f", "false", "n", "no", "off"].contains(&&*it.to_lowercase()));
        (!values.is_empty()).then_some(Self { restriction, side, values })
    }

    fn sides(&self) -> impl Iterator<Item = Side> {
        Side::BOTH.into_iter().filter(|side| self.side.is_none_or(|it| it == *side))
    }

    /// Returns `true` if the settings keep out everybody whom this wish would.
    fn is_met(&self, raw: &Raw) -> bool {
        // A wish that names no side is for each one with TLS, or for both if none has it.
        let has_tls = self.sides().any(|side| side.listens_with_tls(raw));
        let mut sides = self.sides().filter(|side| side.listens_with_tls(raw) || !has_tls);
        sides.all(|side| self.is_met_on(side, raw))
    }

    fn is_met_on(&self, side: Side, raw: &Raw) -> bool {
        let tls = side.settings(raw);
        let is_path = |path: &str| self.values.iter().all(|it| are_same_path(it, path));
        let lists = |name: &str| {
            self.values
                .iter()
                .any(|it| it == name || it.split(',').any(|it| it.trim() == name.trim()))
        };
        let covers = |names: &[String]| !names.is_empty() && names.iter().all(|it| lists(it));
        match self.restriction {
            // For clients, the flag does more than a CA file: it makes the common name a user.
            Restriction::CertAuth if side == Side::Client => tls.cert_auth,
            Restriction::CertAuth | Restriction::OldCa => tls.cert_auth || !tls.ca.is_empty(),
            Restriction::TrustedCa => is_path(tls.ca),
            Restriction::Crl => is_path(tls.crl),
            Restriction::AllowedCn => covers(tls.cns),
            Restriction::AllowedHostname => covers(tls.hostnames),
            Restriction::CertNamesMember => raw.peer_cert_names_member,
            Restriction::RequireAuth => raw.require_auth,
            Restriction::TlsMinVersion => !lists("TLS1.3") || raw.tls_min_version == "TLS1.3",
            Restriction::CipherSuites => {
                raw.tls_min_version == "TLS1.3" || covers(&raw.cipher_suites)
            }
            Restriction::HostWhitelist => {
                lists("*") || raw.host_whitelist.iter().all(|it| lists(it))
            }
            Restriction::Cors => lists("*") || raw.cors.texts.iter().all(|it| lists(it)),
        }
    }

    fn stands_at(&self, path: &[String]) -> bool {
        let path = path.join(".").to_lowercase();
        self.sides()
            .filter_map(|side| place(self.restriction.flag(side)))
            .any(|keys| keys.join(".") == path)
    }

    fn advice(&self, has_file: bool) -> String {
        let mut places =
            Vec::from_iter(self.sides().map(|it| setting(self.restriction.flag(it), has_file)));
        places.dedup();
        format!("It was meant to keep somebody out. Set {}, or remove it", places.join(" or "))
    }
}

/// Names the place where an operator sets `flag`.
fn setting(flag: &'static str, has_file: bool) -> String {
    match place(flag).as_deref() {
        Some([section, key]) if has_file || flag == file::CLIENT_ALLOWED_CN => {
            format!("`{key}` under `{section}` in the configuration file")
        }
        Some([key]) if has_file => format!("`{key}` at the top level of the configuration file"),
        _ => format!("--{flag} ({})", variable(flag)),
    }
}

fn are_same_path(one: &str, other: &str) -> bool {
    !other.is_empty() && std::path::absolute(one).ok() == std::path::absolute(other).ok()
}

/// The settings with which one side checks certificates.
struct Checks<'a> {
    cert_auth: bool,
    ca: &'a str,
    crl: &'a str,
    cns: &'a [String],
    hostnames: &'a [String],
}

impl Side {
    const BOTH: [Side; 2] = [Side::Client, Side::Peer];

    fn settings(self, raw: &Raw) -> Checks<'_> {
        match self {
            Side::Client => Checks {
                cert_auth: raw.client_cert_auth,
                ca: &raw.trusted_ca_file,
                crl: &raw.client_crl_file,
                cns: &raw.client_cert_allowed_cn,
                hostnames: &raw.client_cert_allowed_hostname,
            },
            Side::Peer => Checks {
                cert_auth: raw.peer_client_cert_auth,
                ca: &raw.peer_trusted_ca_file,
                crl: &raw.peer_crl_file,
                cns: &raw.peer_cert_allowed_cn,
                hostnames: &raw.peer_cert_allowed_hostname,
            },
        }
    }

    fn listens_with_tls(self, raw: &Raw) -> bool {
        let for_clients =
            [&raw.listen_client_urls, &raw.listen_client_http_urls, &raw.listen_metrics_urls];
        let flags = if self == Side::Client { &for_clients[..] } else { &[&raw.listen_peer_urls] };
        flags.iter().flat_map(|it| &it.urls).any(|url| url.is_tls())
    }

    /// Returns an error message if this side restricts certificates, but lacks the TLS or the CA
    /// for that.
    fn unenforced(self, raw: &Raw) -> Option<String> {
        let tls = self.settings(raw);
        let name = |it: Restriction| setting(it.flag(self), !raw.config_file.is_empty());
        if tls.cert_auth && !self.listens_with_tls(raw) {
            let urls = if self == Side::Client { "listen-client-urls" } else { "listen-peer-urls" };
            return Some(format!(
                "{} has no effect, because no URL of {urls} has TLS. It was meant to keep \
                 somebody out. Use https there, or remove it",
                name(Restriction::CertAuth)
            ));
        }
        if !tls.ca.is_empty() || !self.listens_with_tls(raw) {
            return None;
        }
        let has_any = |names: &[String]| names.iter().any(|it| !it.is_empty());
        let unchecked = "has no effect, because nobody is asked for a certificate";
        let (restriction, effect) = if tls.cert_auth {
            (Restriction::CertAuth, "would admit any certificate of a CA that the system trusts")
        } else if has_any(tls.cns) {
            (Restriction::AllowedCn, unchecked)
        } else if has_any(tls.hostnames) {
            (Restriction::AllowedHostname, unchecked)
        } else if !tls.crl.is_empty() {
            (Restriction::Crl, unchecked)
        } else {
            return None;
        };

        Some(format!(
            "without a CA file, {} {effect}. Set {} to your CA, or to the system's bundle, such as \
             /etc/ssl/certs/ca-certificates.crt",
            name(restriction),
            name(Restriction::TrustedCa)
        ))
    }
}
