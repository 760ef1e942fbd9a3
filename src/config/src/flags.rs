//! The table of flags. The command line, the environment, the configuration file and `--help` all
//! use this one table, so a flag outside it does not exist anywhere.
//!
//! Each row says what becomes of the flag's value ([`Handling`]). That keeps the configuration
//! honest, because an operator must be able to rely on a flag that the server accepts. A flag that
//! is accepted and ignored could leave a cluster unprotected. To make a flag work, add a field to
//! [`Config`](super::Config), fill it in `resolve.rs`, and name it in the flag's row.

use std::collections::{BTreeMap, BTreeSet};

use super::environment::variable;
use super::features::FeatureGates;
use super::goflag::{self, Nanoseconds, NotANumber};
use super::logline::LogLine;
use super::raw::{Raw, UniqueUrls};

pub(super) struct Flag {
    /// The name without dashes.
    pub name: &'static str,
    /// The headline above the flag in `--help`. A flag with an empty headline is not listed there.
    pub group: &'static str,
    /// The type of the value, and its place in [`Raw`].
    pub slot: Slot,
    /// What the server does with the value.
    pub handling: Handling,
    pub help: &'static str,
}

/// What the server does with the value of a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Handling {
    /// The value goes into the named field of [`Config`](super::Config). A test checks that
    /// changing the flag changes that field.
    Fills(&'static str),
    /// The parser deals with the flag itself. Either it carries out the flag, or the flag has only
    /// one valid value.
    Parser,
    /// The server ignores the value, and the string says why. etcd ignores it too, so there is no
    /// warning.
    UnusedInEtcd(&'static str),
    /// The server ignores the value, and the string says why. etcd would use it, so a value other
    /// than the default gets a warning.
    NoEffect(&'static str),
}

/// The type of a flag's value, with an accessor for the field of [`Raw`] that stores it.
#[derive(Clone, Copy)]
pub(super) enum Slot {
    Text(fn(&mut Raw) -> &mut String),
    /// A boolean. On the command line, its value must follow an equals sign.
    Bool(fn(&mut Raw) -> &mut bool),
    Uint(fn(&mut Raw) -> &mut u64),
    /// An unsigned number of 32 bits. Unlike the other numbers, it reports errors with Go's full
    /// `strconv` message.
    Uint32(fn(&mut Raw) -> &mut u32),
    Int(fn(&mut Raw) -> &mut i64),
    /// A duration with a unit.
    Duration(fn(&mut Raw) -> &mut Nanoseconds),
    Urls(fn(&mut Raw) -> &mut UniqueUrls),
    /// A list of strings that keeps its order.
    List(fn(&mut Raw) -> &mut Vec<String>),
    Set(fn(&mut Raw) -> &mut BTreeSet<String>),
    /// One of these strings.
    Choice(fn(&mut Raw) -> &mut String, &'static [&'static str]),
    /// Any subset of the listed strings. Repeating the flag adds to the earlier values.
    Choices(fn(&mut Raw) -> &mut Vec<String>, &'static [&'static str]),
    Gates(fn(&mut Raw) -> &mut FeatureGates),
    /// Any value, which the parser discards.
    Forgotten,
}

impl Slot {
    /// Returns `true` if the flag can be given without a value.
    pub(super) fn is_boolean(self) -> bool {
        matches!(self, Slot::Bool(_) | Slot::Forgotten)
    }

    /// Parses a value and stores it. The error message matches Go's.
    pub(crate) fn set(self, raw: &mut Raw, text: &str) -> Result<(), String> {
        let parse_error = || "parse error".to_owned();
        let number_error = |why: NotANumber| match why {
            NotANumber::Syntax => parse_error(),
            NotANumber::Range => why.to_string(),
        };
        match self {
            Slot::Text(at) => text.clone_into(at(raw)),
            Slot::Bool(at) => *at(raw) = goflag::parse_bool(text).ok_or_else(parse_error)?,
            Slot::Uint(at) => *at(raw) = goflag::parse_uint(text).map_err(number_error)?,
            Slot::Int(at) => *at(raw) = goflag::parse_int(text).map_err(number_error)?,
            Slot::Uint32(at) => {
                let value = goflag::parse_uint(text)
                    .and_then(|value| u32::try_from(value).map_err(|_| NotANumber::Range));
                *at(raw) = value.map_err(|why| {
                    format!("strconv.ParseUint: parsing {}: {why}", goflag::quote(text))
                })?;
            }
            Slot::Duration(at) => {
                *at(raw) = goflag::parse_duration(text).map_err(|_| parse_error())?;
            }
            Slot::Urls(at) => at(raw).set(text)?,
            Slot::List(at) => *at(raw) = text.split(',').map(str::to_owned).collect(),
            Slot::Set(at) => *at(raw) = text.split(',').map(str::to_owned).collect(),
            Slot::Choice(at, valid) => {
                if !valid.contains(&text) {
                    return Err("invalid value".to_owned());
                }
                text.clone_into(at(raw));
            }
            Slot::Choices(at, valid) => {
                for part in text.split(',') {
                    if !valid.contains(&part) {
                        return Err(format!("invalid value {}", goflag::quote(part)));
                    }
                    at(raw).push(part.to_owned());
                }
                at(raw).sort_unstable();
            }
            Slot::Gates(at) => at(raw).set(text)?,
            Slot::Forgotten => {}
        }
        Ok(())
    }

    /// Formats the flag's current value in `raw`.
    pub(crate) fn print(self, raw: &Raw) -> String {
        let raw = &mut raw.clone();
        let join = |texts: &BTreeSet<String>| Vec::from_iter(texts.iter().cloned()).join(",");
        match self {
            Slot::Text(at) | Slot::Choice(at, _) => at(raw).clone(),
            Slot::Bool(at) => at(raw).to_string(),
            Slot::Uint(at) => at(raw).to_string(),
            Slot::Uint32(at) => at(raw).to_string(),
            Slot::Int(at) => at(raw).to_string(),
            Slot::Duration(at) => goflag::format_duration(*at(raw)),
            Slot::Urls(at) => join(&at(raw).texts),
            Slot::List(at) | Slot::Choices(at, _) => at(raw).join(","),
            Slot::Set(at) => join(at(raw)),
            Slot::Gates(at) => at(raw).to_string(),
            Slot::Forgotten => String::new(),
        }
    }
}

/// Our own flags, for choices that etcd does not offer.
pub(super) const OURS: &str = "arbiter at audit-ignore audit-log audit-reads audit-strict \
    auto-defrag auto-disarm-nospace auto-repair backup-count backup-dir backup-interval \
    enable-status-page failure-domain from-snapshot \
    etcd-programs format-level-max founder from-archive join memory-budget-bytes read-replica \
    peer-cert-names-member require-auth scrub-interval serving-threads switch-port-offset";

/// The flags and values that we do not pass on to etcd. It does not know `unanimous` and `text`,
/// and with `write-only-drop-data`, etcd 3.5 refuses to start on v2 keys.
pub const VALUES_NOT_FOR_ETCD: [(&str, &str); 3] = [
    ("initial-cluster-state", "unanimous"),
    ("v2-deprecation", "write-only-drop-data"),
    ("log-format", "text"),
];

/// Returns the valid arguments `args` in a form that etcd accepts for a member with data.
pub fn for_etcd(args: &[String]) -> Vec<String> {
    let Some(mut flags) = given(args) else { return args.to_vec() };
    flags.retain(|(name, value)| {
        !OURS.split_whitespace().any(|it| it == name)
            && !VALUES_NOT_FOR_ETCD.contains(&(name, value))
    });
    flags.iter().map(|(name, value)| format!("--{name}={value}")).collect()
}

/// Returns the name and the value of each flag in `args`, or `None` if their syntax is wrong.
pub(super) fn given(args: &[String]) -> Option<Vec<(String, String)>> {
    struct Given(Vec<(String, String)>);
    impl goflag::Flags for Given {
        fn is_boolean(&self, name: &str) -> Option<bool> {
            Raw::default().is_boolean(name)
        }

        fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
            self.0.push((name.to_owned(), value.to_owned()));
            Ok(())
        }
    }
    let mut given = Given(Vec::new());
    goflag::cut(args, &mut given).ok()?;
    Some(given.0)
}

/// Returns the flags of the `command_line`, and the variables, whose values the `file` does not
/// have.
pub(super) fn overruled(
    command_line: &Raw,
    env: &BTreeMap<String, String>,
    file: &Raw,
) -> Vec<String> {
    let mut overruled = Vec::new();
    for flag in FLAGS.iter().filter(|it| !matches!(it.name, "config-file" | "version")) {
        let differs = |other: &Raw| flag.slot.print(other) != flag.slot.print(file);
        if command_line.given.contains(flag.name) && differs(command_line) {
            overruled.push(format!("--{}", flag.name));
        }
        let name = variable(flag.name);
        if let Some(value) = env.get(&name).filter(|it| !it.is_empty()) {
            let mut from_variable = Raw::default();
            let is_valid = flag.slot.set(&mut from_variable, value).is_ok();
            if !is_valid || differs(&from_variable) {
                overruled.push(name);
            }
        }
    }
    overruled
}

pub(super) fn find(name: &str) -> Option<&'static Flag> {
    FLAGS.iter().find(|flag| flag.name == name)
}

/// Warns about ignored flags that are set to a non-default value, and about negative numbers.
pub(super) fn warn_of_no_effect(raw: &Raw, log: &mut Vec<LogLine>) {
    let defaults = Raw::default();
    for flag in FLAGS {
        if let Handling::NoEffect(reason) = flag.handling
            && flag.slot.print(raw) != flag.slot.print(&defaults)
        {
            let fields = vec![("flag", flag.name.into()), ("reason", reason.into())];
            log.push(LogLine::warn("the flag has no effect", fields));
        }
        // Warn about negative numbers, except for the quota, where a negative value means no limit.
        let is_number = matches!(flag.slot, Slot::Int(_) | Slot::Duration(_))
            && flag.name != "quota-backend-bytes";
        if (is_number || flag.name == "auto-compaction-retention")
            && raw.given.iter().any(|name| name.ends_with(flag.name))
            && flag.slot.print(raw).starts_with('-')
        {
            let text = "a negative value has no meaning, and counts as 0";
            log.push(LogLine::warn(text, vec![("flag", flag.name.into())]));
        }
    }
}

/// A flag as `--help`, the manual page and the completions of shells show it.
pub struct Described {
    /// The name without dashes.
    pub name: &'static str,
    /// The headline above the flag.
    pub group: &'static str,
    /// Whether the flag needs no value.
    pub is_boolean: bool,
    pub default: String,
    pub help: String,
}

/// Returns the flags that `--help` lists, group by group.
pub fn described() -> impl Iterator<Item = Described> {
    let defaults = Raw::default();
    FLAGS.iter().filter(|flag| !flag.group.is_empty()).map(move |flag| Described {
        name: flag.name,
        group: flag.group,
        is_boolean: flag.slot.is_boolean(),
        default: match flag.name {
            "data-dir" => "${name}.etcd".to_owned(),
            _ => flag.slot.print(&defaults),
        },
        help: match flag.handling {
            Handling::Fills(_) | Handling::Parser => flag.help.to_owned(),
            Handling::UnusedInEtcd(reason) | Handling::NoEffect(reason) => {
                format!("{} (No effect: {reason}.)", flag.help)
            }
        },
    })
}

/// Returns the output of `--help`: every flag with its default, in groups.
pub(super) fn help() -> String {
    let mut text = String::new();
    let mut headline = "";
    for Described { name, group, default, help, .. } in described() {
        if group != headline {
            headline = group;
            text.push_str(&format!("\n{group}:\n"));
        }
        text.push_str(&format!("  --{name} '{default}'\n    {help}\n"));
    }
    text.push('\n');
    text
}

use Handling::{Fills, NoEffect, Parser, UnusedInEtcd};
use Slot::{
    Bool, Choice, Choices, Duration, Forgotten, Gates, Int, List, Set, Text, Uint, Uint32, Urls,
};

const MEMBER: &str = "Member";
const CLUSTERING: &str = "Clustering";
const SECURITY: &str = "Security";
const AUTH: &str = "Auth";
const MONITORING: &str = "Profiling and monitoring";
const LOGGING: &str = "Logging";
const TRACING: &str = "Distributed tracing";
const MAINTENANCE: &str = "Checks and compaction";
const UNSAFE: &str = "Unsafe";
const OTHER: &str = "Other";

const fn flag(
    name: &'static str,
    group: &'static str,
    slot: Slot,
    handling: Handling,
    help: &'static str,
) -> Flag {
    Flag { name, group, slot, handling, help }
}

/// Declares a flag of an older etcd. etcd still accepts it with any value.
const fn old(name: &'static str) -> Flag {
    let handling = UnusedInEtcd("its feature was removed");
    Flag { name, group: "", slot: Forgotten, handling, help: "" }
}

#[rustfmt::skip]
pub(super) const FLAGS: &[Flag] = &[
    flag("name", MEMBER, Text(|r| &mut r.name), Fills("name"),
        "The name of this member. --initial-cluster refers to it."),
    flag("data-dir", MEMBER, Text(|r| &mut r.data_dir), Fills("data_dir"),
        "The directory that holds all data of this member."),
    flag("wal-dir", MEMBER, Text(|r| &mut r.wal_dir), Fills("wal_dir"),
        "The directory of the log, if it is not in the data directory."),
    flag("snapshot-count", MEMBER, Uint(|r| &mut r.snapshot_count), Fills("snapshot_count"),
        "Number of applied entries after which the log is trimmed."),
    flag("heartbeat-interval", MEMBER, Uint(|r| &mut r.heartbeat_interval),
        Fills("heartbeat_interval"),
        "Milliseconds between two heartbeats of the leader."),
    flag("election-timeout", MEMBER, Uint(|r| &mut r.election_timeout), Fills("election_timeout"),
        "Milliseconds without a leader after which a member campaigns."),
    flag("initial-election-tick-advance", MEMBER, Bool(|r| &mut r.initial_election_tick_advance),
        Fills("initial_election_tick_advance"),
        "Shorten the wait for the first election after a start."),
    flag("listen-peer-urls", MEMBER, Urls(|r| &mut r.listen_peer_urls), Fills("listen_peer_urls"),
        "URLs where this member listens for the other members."),
    flag("listen-client-urls", MEMBER, Urls(|r| &mut r.listen_client_urls),
        Fills("listen_client_urls"),
        "URLs where this member listens for clients."),
    flag("listen-client-http-urls", MEMBER, Urls(|r| &mut r.listen_client_http_urls),
        Fills("listen_client_http_urls"),
        "URLs where this member listens for HTTP clients only. --listen-client-urls then serves \
         only gRPC."),
    flag("max-snapshots", MEMBER, Uint(|r| &mut r.max_snapshots),
        NoEffect("there are no snapshot files"),
        "Number of snapshot files to keep; 0 keeps all (deprecated)."),
    flag("max-wals", MEMBER, Uint(|r| &mut r.max_wals),
        NoEffect("the server reuses old log segments and never collects them"),
        "Number of log files to keep; 0 keeps all."),
    flag("memory-mlock", MEMBER, Bool(|r| &mut r.memory_mlock), Fills("memory_mlock"),
        "Keep the memory of this process, with the store, out of the swap space."),
    flag("quota-backend-bytes", MEMBER, Int(|r| &mut r.quota_backend_bytes),
        Fills("quota_backend_bytes"),
        "Size of the store at which writes are rejected; 0 means 2 GiB, a negative number means \
         no limit."),
    flag("from-archive", MEMBER, Text(|r| &mut r.from_archive), Fills("from_archive"),
        "Start a separate cluster of one member on a copy from the archive at this URL. Needs \
         mainstayctl, and never writes to the archive."),
    flag("at", MEMBER, Text(|r| &mut r.at), Fills("at"),
        "The restore point for --from-archive: a revision, a time such as 2026-01-31T03:00:00Z, \
         or '10m ago'. Empty means the latest one."),
    flag("from-snapshot", MEMBER, Text(|r| &mut r.from_snapshot), Fills("from_snapshot"),
        "Like --from-archive, for a backup file. A --founder waits for it. Needs mainstayutl."),
    flag("backup-dir", MEMBER, Text(|r| &mut r.backup_dir), Fills("backups"),
        "Save and verify backups in this local directory, which must be outside --data-dir."),
    flag("backup-interval", MEMBER, Duration(|r| &mut r.backup_interval), Fills("backups"),
        "The time between two backups in --backup-dir."),
    flag("backup-count", MEMBER, Uint32(|r| &mut r.backup_count), Fills("backups"),
        "How many of this member's backups stay in --backup-dir."),
    flag("failure-domain", MEMBER, Text(|r| &mut r.failure_domain), Fills("failure_domain"),
        "The machine or zone of this member. `doctor` and an alert report a majority in one."),
    flag("auto-defrag", MEMBER, Bool(|r| &mut r.auto_defrag), Fills("auto_defrag"),
        "Defragment the store when more than half of its file has been free for half an hour. \
         Requests do not wait for it."),
    flag("read-replica", MEMBER, Bool(|r| &mut r.read_replica), Fills("read_replica"),
        "While this member is a learner, serve watches and linearizable reads, forward writes, \
         and report ready."),
    flag("arbiter", MEMBER, Bool(|r| &mut r.arbiter), Fills("arbiter"),
        "Vote and store all data, but lead only until another voter can, and keep this member's \
         client URLs from clients."),
    flag("auto-repair", MEMBER, Bool(|r| &mut r.auto_repair), Fills("auto_repair"),
        "Repair a damaged, lost or diverged data directory without an operator, whenever that is \
         safe."),
    flag("auto-disarm-nospace", MEMBER, Bool(|r| &mut r.auto_disarm_nospace),
        Fills("auto_disarm_nospace"),
        "Clear this member's NOSPACE alarm when space is free again. With false, an operator \
         clears it with 'alarm disarm', as in etcd."),
    flag("backend-bbolt-freelist-type", MEMBER, Text(|r| &mut r.backend_bbolt_freelist_type),
        NoEffect("the store is not a bbolt file"),
        "How etcd's database records its free pages."),
    flag("backend-batch-interval", MEMBER, Duration(|r| &mut r.backend_batch_interval),
        Fills("backend_batch_interval"),
        "Longest time before an applied write reaches the store's file; 0 means the default."),
    flag("backend-batch-limit", MEMBER, Int(|r| &mut r.backend_batch_limit),
        NoEffect("the size of a commit is limited in bytes"),
        "Highest number of writes in one commit of the store; 0 means the default."),
    flag("max-txn-ops", MEMBER, Uint(|r| &mut r.max_txn_ops), Fills("max_txn_ops"),
        "Highest number of operations in one transaction."),
    flag("max-request-bytes", MEMBER, Uint(|r| &mut r.max_request_bytes),
        Fills("max_request_bytes"),
        "Highest size of a request in bytes."),
    flag("max-concurrent-streams", MEMBER, Uint32(|r| &mut r.max_concurrent_streams),
        Fills("max_concurrent_streams"),
        "Highest number of streams that a client may open on one connection."),
    flag("grpc-keepalive-min-time", MEMBER, Duration(|r| &mut r.grpc_keepalive_min_time),
        Fills("grpc_keepalive_min_time"),
        "Shortest allowed interval between two pings of a client."),
    flag("grpc-keepalive-interval", MEMBER, Duration(|r| &mut r.grpc_keepalive_interval),
        Fills("grpc_keepalive_interval"),
        "Interval between two pings of the server; 0 means the default."),
    flag("grpc-keepalive-timeout", MEMBER, Duration(|r| &mut r.grpc_keepalive_timeout),
        Fills("grpc_keepalive_timeout"),
        "Time in which a client must respond to a ping; 0 means the default."),
    flag("memory-budget-bytes", MEMBER, Uint(|r| &mut r.memory_budget_bytes),
        Fills("memory_budget_bytes"),
        "Memory for requests, connections, the log and other buffers; 0 means three quarters of \
         the cgroup's limit, or a part of the machine's memory."),
    flag("format-level-max", MEMBER, Uint32(|r| &mut r.format_level_max), Fills("format_level_max"),
        "Highest format level that this member supports, as if it ran an older release; 0 means \
         the newest level of this release."),
    flag("serving-threads", MEMBER, Uint32(|r| &mut r.serving_threads), Fills("serving_threads"),
        "Number of threads that serve clients; 0 means one for each CPU that the process may use."),
    flag("socket-reuse-port", MEMBER, Bool(|r| &mut r.socket_reuse_port),
        Fills("socket_reuse_port"),
        "Set SO_REUSEPORT on the listening sockets."),
    flag("socket-reuse-address", MEMBER, Bool(|r| &mut r.socket_reuse_address),
        UnusedInEtcd("all listening sockets set SO_REUSEADDR"),
        "Set SO_REUSEADDR on the listening sockets."),
    flag("enable-grpc-gateway", MEMBER, Bool(|r| &mut r.enable_grpc_gateway),
        Fills("enable_grpc_gateway"),
        "Serve the gRPC API as JSON over HTTP as well."),
    flag("raft-read-timeout", MEMBER, Duration(|r| &mut r.raft_read_timeout),
        Fills("raft_read_timeout"),
        "Time limit for reads on connections between members."),
    flag("raft-write-timeout", MEMBER, Duration(|r| &mut r.raft_write_timeout),
        Fills("raft_write_timeout"),
        "Time limit for writes on connections between members."),
    flag("feature-gates", MEMBER, Gates(|r| &mut r.feature_gates), Fills("feature_gates"),
        "Switch features on or off: Gate=true,Gate=false."),
    flag("initial-advertise-peer-urls", CLUSTERING, Urls(|r| &mut r.initial_advertise_peer_urls),
        Fills("initial_advertise_peer_urls"),
        "URLs where the other members reach this one."),
    flag("initial-cluster", CLUSTERING, Text(|r| &mut r.initial_cluster), Fills("initial_cluster"),
        "The first members: name=url,name=url."),
    flag("join", CLUSTERING, Bool(|r| &mut r.join), Fills("join"),
        "Never create a cluster. Without data, wait until the members of --initial-cluster have \
         added this one as a learner, copy their data, and become a voter."),
    flag("founder", CLUSTERING, Text(|r| &mut r.founder), Fills("is_founder"),
        "The name of the one member that ignores --join, and creates or restores the cluster \
         alone. Remove the flag when the cluster runs."),
    flag("initial-cluster-state", CLUSTERING,
        Choice(|r| &mut r.initial_cluster_state, &["new", "existing", "unanimous"]),
        Fills("initial_cluster_state"),
        "'new' to create a cluster, 'existing' to join one. 'unanimous' creates one only if all \
         listed members are blank, and otherwise acts like --join."),
    flag("initial-cluster-token", CLUSTERING, Text(|r| &mut r.initial_cluster_token),
        Fills("initial_cluster_token"),
        "A string that makes the ids of this cluster differ from those of others."),
    flag("advertise-client-urls", CLUSTERING, Urls(|r| &mut r.advertise_client_urls),
        Fills("advertise_client_urls"),
        "URLs where clients reach this member."),
    flag("discovery-token", CLUSTERING, Text(|r| &mut r.discovery_token), Fills("discovery"),
        "Discovery: the token of the new cluster."),
    flag("discovery-endpoints", CLUSTERING, Set(|r| &mut r.discovery_endpoints), Fills("discovery"),
        "Discovery: endpoints of the service."),
    flag("discovery-dial-timeout", CLUSTERING, Duration(|r| &mut r.discovery_dial_timeout),
        Fills("discovery"),
        "Discovery: time limit for a connection."),
    flag("discovery-request-timeout", CLUSTERING, Duration(|r| &mut r.discovery_request_timeout),
        Fills("discovery"),
        "Discovery: time limit for a request."),
    flag("discovery-keepalive-time", CLUSTERING, Duration(|r| &mut r.discovery_keepalive_time),
        Fills("discovery"),
        "Discovery: interval between two pings."),
    flag("discovery-keepalive-timeout", CLUSTERING,
        Duration(|r| &mut r.discovery_keepalive_timeout),
        Fills("discovery"),
        "Discovery: time limit for the response to a ping."),
    flag("discovery-insecure-transport", CLUSTERING, Bool(|r| &mut r.discovery_insecure_transport),
        Fills("discovery"),
        "Discovery: connect without TLS."),
    flag("discovery-insecure-skip-tls-verify", CLUSTERING,
        Bool(|r| &mut r.discovery_insecure_skip_tls_verify),
        Fills("discovery"),
        "Discovery: accept any certificate of the service."),
    flag("discovery-cert", CLUSTERING, Text(|r| &mut r.discovery_cert), Fills("discovery"),
        "Discovery: file with the certificate of this member."),
    flag("discovery-key", CLUSTERING, Text(|r| &mut r.discovery_key), Fills("discovery"),
        "Discovery: file with the key of that certificate."),
    flag("discovery-cacert", CLUSTERING, Text(|r| &mut r.discovery_cacert), Fills("discovery"),
        "Discovery: file with the trusted CA."),
    flag("discovery-user", CLUSTERING, Text(|r| &mut r.discovery_user), Fills("discovery"),
        "Discovery: user, or user:password."),
    flag("discovery-password", CLUSTERING, Text(|r| &mut r.discovery_password), Fills("discovery"),
        "Discovery: password."),
    flag("discovery-fallback", CLUSTERING,
        Choice(|r| &mut r.discovery_fallback, &["exit", "proxy"]),
        NoEffect("there is no v2 proxy, so the server exits"),
        "What to do if discovery fails."),
    flag("discovery-srv", CLUSTERING, Text(|r| &mut r.discovery_srv), Fills("discovery_srv"),
        "DNS domain whose SRV records list the members."),
    flag("discovery-srv-name", CLUSTERING, Text(|r| &mut r.discovery_srv_name),
        Fills("discovery_srv_name"),
        "Suffix of the name of the SRV service."),
    flag("strict-reconfig-check", CLUSTERING, Bool(|r| &mut r.strict_reconfig_check),
        Fills("strict_reconfig_check"),
        "Reject membership changes that could cost the quorum."),
    flag("pre-vote", CLUSTERING, Bool(|r| &mut r.pre_vote), Fills("pre_vote"),
        "Ask the other members for their support before campaigning."),
    flag("auto-compaction-retention", CLUSTERING, Text(|r| &mut r.auto_compaction_retention),
        Fills("auto_compaction"),
        "How much history automatic compaction keeps; 0 switches it off."),
    flag("auto-compaction-mode", CLUSTERING, Text(|r| &mut r.auto_compaction_mode),
        Fills("auto_compaction"),
        "'periodic' keeps the history of a duration (a number without a unit means hours), \
         'revision' keeps a number of revisions."),
    flag("v2-deprecation", CLUSTERING, Choices(|r| &mut r.v2_deprecation,
        &["not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"]),
        Fills("drops_v2_keys"),
        "With 'write-only-drop-data', an import from etcd 3.5 gives up its v2 keys."),
    flag("cert-file", SECURITY, Text(|r| &mut r.cert_file), Fills("client_tls.cert_file"),
        "File with the certificate that clients see."),
    flag("key-file", SECURITY, Text(|r| &mut r.key_file), Fills("client_tls.key_file"),
        "File with the key of --cert-file."),
    flag("client-cert-file", SECURITY, Text(|r| &mut r.client_cert_file),
        NoEffect("the server opens no connections to its own client port"),
        "File with the certificate for connections of this server to its own client port."),
    flag("client-key-file", SECURITY, Text(|r| &mut r.client_key_file),
        NoEffect("the server opens no connections to its own client port"),
        "File with the key of --client-cert-file."),
    flag("client-cert-auth", SECURITY, Bool(|r| &mut r.client_cert_auth),
        Fills("client_tls.client_cert_auth"),
        "Require certificates of --trusted-ca-file from clients, and take the common name as the \
         name of the user."),
    flag("client-crl-file", SECURITY, Text(|r| &mut r.client_crl_file),
        Fills("client_tls.crl_file"),
        "File with the revoked certificates of clients, in DER or PEM format."),
    flag("client-cert-allowed-hostname", SECURITY, List(|r| &mut r.client_cert_allowed_hostname),
        Fills("client_tls.allowed_hostnames"),
        "Accept only clients whose certificate is valid for one of these host names."),
    flag("trusted-ca-file", SECURITY, Text(|r| &mut r.trusted_ca_file),
        Fills("client_tls.trusted_ca_file"),
        "File with the CAs that sign the certificates of clients."),
    flag("auto-tls", SECURITY, Bool(|r| &mut r.auto_tls), Fills("client_tls.auto_tls"),
        "Serve clients with a self-signed certificate."),
    flag("peer-cert-file", SECURITY, Text(|r| &mut r.peer_cert_file), Fills("peer_tls.cert_file"),
        "File with the certificate that the other members see."),
    flag("peer-key-file", SECURITY, Text(|r| &mut r.peer_key_file), Fills("peer_tls.key_file"),
        "File with the key of --peer-cert-file."),
    flag("peer-client-cert-file", SECURITY, Text(|r| &mut r.peer_client_cert_file),
        Fills("peer_tls.dial_cert_and_key_files"),
        "File with the certificate for outgoing connections to members; without it, \
         --peer-cert-file is used."),
    flag("peer-client-key-file", SECURITY, Text(|r| &mut r.peer_client_key_file),
        Fills("peer_tls.dial_cert_and_key_files"),
        "File with the key of --peer-client-cert-file."),
    flag("peer-client-cert-auth", SECURITY, Bool(|r| &mut r.peer_client_cert_auth),
        Fills("peer_tls.client_cert_auth"),
        "Require certificates of --peer-trusted-ca-file from the other members."),
    flag("peer-trusted-ca-file", SECURITY, Text(|r| &mut r.peer_trusted_ca_file),
        Fills("peer_tls.trusted_ca_file"),
        "File with the CAs that sign the certificates of members."),
    flag("peer-auto-tls", SECURITY, Bool(|r| &mut r.peer_auto_tls), Fills("peer_tls.auto_tls"),
        "Use self-signed certificates between members."),
    flag("self-signed-cert-validity", SECURITY, Uint(|r| &mut r.self_signed_cert_validity),
        Fills("client_tls.self_signed_cert_validity_years"),
        "Number of years for which self-signed certificates are valid."),
    flag("peer-crl-file", SECURITY, Text(|r| &mut r.peer_crl_file), Fills("peer_tls.crl_file"),
        "File with the revoked certificates of members, in DER or PEM format."),
    flag("require-auth", SECURITY, Bool(|r| &mut r.require_auth), Fills("require_auth"),
        "Serve only a certificate named root until authentication is on, and keep it on."),
    flag("peer-cert-names-member", SECURITY, Bool(|r| &mut r.peer_cert_names_member),
        Fills("peer_cert_names_member"),
        "Let a peer speak only for the member whose name is the common name of its certificate."),
    flag("peer-cert-allowed-cn", SECURITY, List(|r| &mut r.peer_cert_allowed_cn),
        Fills("peer_tls.allowed_cns"),
        "Accept only members whose certificate has one of these common names."),
    flag("peer-cert-allowed-hostname", SECURITY, List(|r| &mut r.peer_cert_allowed_hostname),
        Fills("peer_tls.allowed_hostnames"),
        "Accept only members whose certificate is valid for one of these host names."),
    flag("peer-skip-client-san-verification", SECURITY,
        Bool(|r| &mut r.peer_skip_client_san_verification),
        Fills("peer_tls.skip_client_san_verification"),
        "Accept a member whose certificate does not contain its address."),
    flag("cipher-suites", SECURITY, List(|r| &mut r.cipher_suites),
        Fills("client_tls.cipher_suites"),
        "Accepted cipher suites for TLS 1.2; without a value, the default ones."),
    flag("tls-min-version", SECURITY, Text(|r| &mut r.tls_min_version),
        Fills("client_tls.min_version"),
        "Oldest accepted version of TLS: TLS1.2 or TLS1.3."),
    flag("tls-max-version", SECURITY, Text(|r| &mut r.tls_max_version),
        Fills("client_tls.max_version"),
        "Newest accepted version of TLS: TLS1.2, TLS1.3, or without a value the newest known."),
    flag("cors", SECURITY, Urls(|r| &mut r.cors), Fills("cors"),
        "Further origins whose web pages may send requests; * allows all."),
    flag("host-whitelist", SECURITY, Set(|r| &mut r.host_whitelist), Fills("host_whitelist"),
        "Further names under which web pages may reach this member without TLS; * allows all."),
    flag("auth-token", AUTH, Text(|r| &mut r.auth_token), Fills("auth_token"),
        "Type of the authentication tokens: simple, or jwt with its options."),
    flag("bcrypt-cost", AUTH, Uint(|r| &mut r.bcrypt_cost), Fills("bcrypt_cost"),
        "Cost of hashing a password, from 4 to 31."),
    flag("auth-token-ttl", AUTH, Uint(|r| &mut r.auth_token_ttl), Fills("auth_token_ttl"),
        "Seconds for which a simple token is valid."),
    flag("enable-pprof", MONITORING, Bool(|r| &mut r.enable_pprof), Fills("enable_pprof"),
        "Serve profiles under /debug/pprof/."),
    flag("metrics", MONITORING, Text(|r| &mut r.metrics), Fills("metrics_extensive"),
        "'basic', or 'extensive' to add a histogram of the durations of gRPC calls."),
    flag("enable-status-page", MONITORING, Bool(|r| &mut r.enable_status_page),
        Fills("enable_status_page"),
        "Serve a read-only page for people at /status of --listen-metrics-urls. It shows the \
         busiest key prefixes, unless authentication is on or the port lacks the certificate \
         check that clients must pass."),
    flag("listen-metrics-urls", MONITORING, Urls(|r| &mut r.listen_metrics_urls),
        Fills("listen_metrics_urls"),
        "URLs where this member serves only metrics and health checks."),
    flag("logger", LOGGING, Text(|r| &mut r.logger), Parser,
        "The logging library. 'zap' is the only value."),
    flag("log-outputs", LOGGING, Set(|r| &mut r.log_outputs), Fills("log_outputs"),
        "Where the log goes: default, stderr, stdout, systemd/journal, or files."),
    flag("log-level", LOGGING, Text(|r| &mut r.log_level), Fills("log_level"),
        "Lowest level that is logged: debug, info, warn, error, panic or fatal."),
    flag("log-format", LOGGING, Text(|r| &mut r.log_format), Fills("log_format"),
        "json, console or text. On a terminal, the default is text, except under the name etcd."),
    flag("enable-log-rotation", LOGGING, Bool(|r| &mut r.enable_log_rotation),
        Fills("log_rotation"),
        "Rotate the log file in --log-outputs."),
    flag("log-rotation-config-json", LOGGING, Text(|r| &mut r.log_rotation_config_json),
        Fills("log_rotation"),
        "Settings for the rotation of the log file and of the audit log."),
    flag("audit-log", LOGGING, Text(|r| &mut r.audit_log), Fills("audit"),
        "Record who writes keys and administers the cluster, in this file or on 'stdout'."),
    flag("audit-reads", LOGGING, List(|r| &mut r.audit_reads), Fills("audit"),
        "Also record reads of the keys with these prefixes, or of all keys with '*'."),
    flag("audit-ignore", LOGGING, List(|r| &mut r.audit_ignore), Fills("audit"),
        "Leave permitted requests out of the audit log if all their keys have these prefixes."),
    flag("audit-strict", LOGGING, Bool(|r| &mut r.audit_strict), Fills("audit"),
        "Reject a request that the audit log cannot record, instead of dropping its line."),
    flag("warning-unary-request-duration", LOGGING,
        Duration(|r| &mut r.warning_unary_request_duration),
        Fills("warning_unary_request_duration"),
        "A request that takes longer is logged; 0 means the default."),
    flag("warning-apply-duration", LOGGING, Duration(|r| &mut r.warning_apply_duration),
        Fills("warning_apply_duration"),
        "An entry that takes longer to apply is logged."),
    flag("enable-distributed-tracing", TRACING, Bool(|r| &mut r.enable_distributed_tracing),
        Fills("tracing"),
        "Send traces to an OpenTelemetry collector."),
    flag("distributed-tracing-address", TRACING, Text(|r| &mut r.distributed_tracing_address),
        Fills("tracing"),
        "Address of the collector."),
    flag("distributed-tracing-service-name", TRACING,
        Text(|r| &mut r.distributed_tracing_service_name),
        Fills("tracing"),
        "Name of the service in traces."),
    flag("distributed-tracing-instance-id", TRACING,
        Text(|r| &mut r.distributed_tracing_instance_id),
        Fills("tracing"),
        "Id of this member in traces."),
    flag("distributed-tracing-sampling-rate", TRACING,
        Int(|r| &mut r.distributed_tracing_sampling_rate),
        Fills("tracing"),
        "Number of sampled spans out of a million."),
    flag("etcd-programs", MAINTENANCE, List(|r| &mut r.etcd_programs),
        Fills("etcd_programs"),
        "Paths of the etcd programs that may run until `mainstayctl switch`; by default, those in \
         /usr/libexec/mainstay and the etcd on the PATH."),
    flag("switch-port-offset", MAINTENANCE, Uint32(|r| &mut r.switch_port_offset),
        Fills("switch_port_offset"),
        "While etcd runs, Mainstay listens this far above each client and peer port. It must be \
         equal on all members."),
    flag("scrub-interval", MAINTENANCE, Duration(|r| &mut r.scrub_interval),
        Fills("scrub_interval"),
        "Interval at which the member reads its store and its log from the disk to find damage; 0 \
         means never."),
    flag("corrupt-check-time", MAINTENANCE, Duration(|r| &mut r.corrupt_check_time),
        Fills("corrupt_check_time"),
        "Interval at which the members compare their data; 0 means never. It grows if hashing \
         would take more than 2% of the time."),
    flag("compact-hash-check-time", MAINTENANCE, Duration(|r| &mut r.compact_hash_check_time),
        Fills("compact_hash_check_time"),
        "Interval at which the members compare the hashes of their compactions."),
    flag("compaction-batch-limit", MAINTENANCE, Int(|r| &mut r.compaction_batch_limit),
        Fills("compaction_batch_limit"),
        "Number of revisions that one step of a compaction removes; 0 means the default."),
    flag("compaction-sleep-interval", MAINTENANCE, Duration(|r| &mut r.compaction_sleep_interval),
        Fills("compaction_sleep_interval"),
        "Pause between two steps of a compaction; 0 means the default."),
    flag("watch-progress-notify-interval", MAINTENANCE,
        Duration(|r| &mut r.watch_progress_notify_interval),
        Fills("watch_progress_notify_interval"),
        "Interval between progress reports to watchers without events; 0 means the default."),
    flag("downgrade-check-time", MAINTENANCE, Duration(|r| &mut r.downgrade_check_time),
        NoEffect("a downgrade only changes the version of backups, so there is nothing to check"),
        "Interval at which the server checks the state of a downgrade."),
    flag("bootstrap-defrag-threshold-megabytes", MAINTENANCE,
        Uint(|r| &mut r.bootstrap_defrag_threshold_megabytes),
        Fills("bootstrap_defrag_threshold_megabytes"),
        "Number of free megabytes in the store from which it is defragmented at start; 0 means \
         never."),
    flag("max-learners", MAINTENANCE, Int(|r| &mut r.max_learners), Fills("max_learners"),
        "Highest number of learners in the cluster."),
    flag("snapshot-catchup-entries", MAINTENANCE, Uint(|r| &mut r.snapshot_catchup_entries),
        Fills("snapshot_catchup_entries"),
        "Number of applied entries that are kept for slow followers."),
    flag("unsafe-no-fsync", UNSAFE, Bool(|r| &mut r.unsafe_no_fsync), Fills("unsafe_no_fsync"),
        "Do not sync files. A power loss then loses data."),
    flag("force-new-cluster", UNSAFE, Bool(|r| &mut r.force_new_cluster),
        Fills("force_new_cluster"),
        "Remove all other members from the cluster, if its majority is lost for ever."),
    flag("config-file", OTHER, Text(|r| &mut r.config_file), Parser,
        "YAML file with all settings. All other flags and the environment are then ignored."),
    flag("version", OTHER, Bool(|r| &mut r.version), Parser, "Print the version and exit."),
    old("cluster-active-size"),
    old("cluster-remove-delay"),
    old("cluster-sync-interval"),
    old("config"),
    old("force"),
    old("max-result-buffer"),
    old("max-retry-attempts"),
    old("peer-heartbeat-interval"),
    old("peer-election-timeout"),
    old("retry-interval"),
    old("snapshot"),
    old("v"),
    old("vv"),
    old("test.coverprofile"),
    old("test.outputdir"),
];
