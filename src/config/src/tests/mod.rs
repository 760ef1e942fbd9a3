//! Tests of [`parse`]: from a command line and an environment to a configuration or an error.

mod rejections;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::*;

/// All flags of etcd 3.7 except those that it ignores.
const FLAGS: &str = "name data-dir wal-dir snapshot-count heartbeat-interval election-timeout \
     initial-election-tick-advance listen-peer-urls listen-client-urls listen-client-http-urls \
     listen-metrics-urls max-snapshots max-wals memory-mlock quota-backend-bytes \
     backend-bbolt-freelist-type backend-batch-interval backend-batch-limit max-txn-ops \
     max-request-bytes max-concurrent-streams grpc-keepalive-min-time grpc-keepalive-interval \
     grpc-keepalive-timeout socket-reuse-port socket-reuse-address enable-grpc-gateway \
     raft-read-timeout raft-write-timeout feature-gates initial-advertise-peer-urls \
     initial-cluster initial-cluster-state initial-cluster-token advertise-client-urls \
     discovery-token discovery-endpoints discovery-dial-timeout discovery-request-timeout \
     discovery-keepalive-time discovery-keepalive-timeout discovery-insecure-transport \
     discovery-insecure-skip-tls-verify discovery-cert discovery-key discovery-cacert \
     discovery-user discovery-password discovery-fallback discovery-srv discovery-srv-name \
     strict-reconfig-check pre-vote auto-compaction-retention auto-compaction-mode v2-deprecation \
     cert-file key-file client-cert-file client-key-file client-cert-auth client-crl-file \
     client-cert-allowed-hostname trusted-ca-file auto-tls peer-cert-file peer-key-file \
     peer-client-cert-file peer-client-key-file peer-client-cert-auth peer-trusted-ca-file \
     peer-auto-tls self-signed-cert-validity peer-crl-file peer-cert-allowed-cn \
     peer-cert-allowed-hostname peer-skip-client-san-verification cipher-suites tls-min-version \
     tls-max-version cors host-whitelist auth-token bcrypt-cost auth-token-ttl enable-pprof \
     metrics logger log-outputs log-level log-format enable-log-rotation log-rotation-config-json \
     warning-unary-request-duration warning-apply-duration enable-distributed-tracing \
     distributed-tracing-address distributed-tracing-service-name distributed-tracing-instance-id \
     distributed-tracing-sampling-rate corrupt-check-time compact-hash-check-time \
     compaction-batch-limit compaction-sleep-interval watch-progress-notify-interval \
     downgrade-check-time bootstrap-defrag-threshold-megabytes max-learners \
     snapshot-catchup-entries unsafe-no-fsync force-new-cluster config-file version";
/// Flags of older releases. etcd accepts and ignores them.
const OLD: &str = "cluster-active-size cluster-remove-delay cluster-sync-interval config force \
                   max-result-buffer max-retry-attempts peer-heartbeat-interval \
                   peer-election-timeout retry-interval snapshot v vv test.coverprofile \
                   test.outputdir";

/// Parses a command line with variables. Spaces separate the arguments.
fn run_in(env: &[(&str, &str)], line: &str) -> Result<Parsed, Exit> {
    let args: Vec<String> =
        std::iter::once("mainstay").chain(line.split_whitespace()).map(str::to_owned).collect();
    let env: BTreeMap<String, String> =
        env.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    parse(&args, &env)
}

fn run(line: &str) -> Result<Parsed, Exit> {
    run_in(&[], line)
}

#[track_caller]
fn config(line: &str) -> Config {
    match run(line) {
        Ok(parsed) => parsed.config,
        Err(exit) => panic!("{line}: {exit:?}"),
    }
}

#[track_caller]
fn rejection(line: &str) -> Exit {
    match run(line) {
        Ok(_) => panic!("{line} was accepted"),
        Err(exit) => exit,
    }
}

/// Formats a log line as `level message key=value`.
fn short(line: &LogLine) -> String {
    let mut text = format!("{} {}", line.level.as_str(), line.message);
    for (key, value) in &line.fields {
        text.push_str(&format!(" {key}={value}"));
    }
    text
}

/// Returns the first log line with an error, as `level message: error`.
fn reason(exit: &Exit) -> String {
    let why = |line: &LogLine| {
        let (_, error) = line.fields.iter().find(|(key, _)| *key == "error")?;
        let error = error.as_str().expect("an error is a string");
        Some(format!("{} {}: {error}", line.level.as_str(), line.message))
    };
    exit.log.iter().find_map(why).unwrap_or_default()
}

fn urls(texts: &[&str]) -> Vec<Url> {
    Url::parse_list(texts.iter().copied()).expect("the URLs are well formed")
}

#[test]
fn every_flag_of_the_contract_exists_and_no_other() {
    let known: BTreeSet<&str> = flags::FLAGS.iter().map(|flag| flag.name).collect();
    let contract: BTreeSet<&str> =
        [FLAGS, crate::flags::OURS, OLD].into_iter().flat_map(str::split_whitespace).collect();
    assert_eq!(known, contract);
    assert_eq!(flags::FLAGS.len(), contract.len(), "a flag is there twice");
    for name in OLD.split_whitespace() {
        config(&format!("--{name} --{name}=x"));
    }
    let help = rejection("--help").stdout;
    for name in FLAGS.split_whitespace().chain(crate::flags::OURS.split_whitespace()) {
        assert!(help.contains(&format!("  --{name} '")), "{name}");
    }
}

#[test]
#[expect(clippy::cognitive_complexity, reason = "a flat list of assertions, one for each setting")]
fn defaults_are_etcds() {
    let parsed = run("").expect("no flags are needed");
    let c = parsed.config;
    assert_eq!(format!("{c:?}"), format!("{:?}", Config::default()));
    assert_eq!((c.name.as_str(), c.data_dir.to_str()), ("default", Some("default.etcd")));
    assert_eq!(c.wal_dir, None);
    assert_eq!(c.listen_peer_urls, urls(&["http://localhost:2380"]));
    assert_eq!(c.listen_client_urls, urls(&["http://localhost:2379"]));
    assert_eq!(c.initial_advertise_peer_urls, urls(&["http://localhost:2380"]));
    assert_eq!(c.advertise_client_urls, urls(&["http://localhost:2379"]));
    assert_eq!(c.listen_metrics_urls, []);
    let member = ("default".to_owned(), urls(&["http://localhost:2380"]));
    assert_eq!(c.initial_cluster, [member]);
    assert_eq!(c.initial_cluster_state, ClusterState::New);
    assert_eq!(c.initial_cluster_token, "etcd-cluster");
    assert_eq!(c.heartbeat_interval, Duration::from_millis(100));
    assert_eq!(c.election_timeout, Duration::from_millis(1000));
    assert_eq!((c.snapshot_count, c.snapshot_catchup_entries), (10_000, 5_000));
    assert_eq!(c.quota_backend_bytes, Some(2 << 30));
    assert_eq!((c.max_request_bytes, c.max_txn_ops), (1_572_864, 128));
    assert_eq!((c.max_concurrent_streams, c.max_learners), (u32::MAX, 1));
    assert_eq!(c.grpc_keepalive_min_time, Duration::from_secs(5));
    assert_eq!(c.grpc_keepalive_interval, Duration::from_secs(7200));
    assert_eq!(c.grpc_keepalive_timeout, Duration::from_secs(20));
    assert_eq!(c.watch_progress_notify_interval, Duration::from_secs(600));
    assert_eq!((c.compaction_batch_limit, c.backend_batch_interval), (1_000, None));
    assert_eq!(c.compaction_sleep_interval, Duration::from_millis(10));
    assert_eq!(c.warning_apply_duration, Duration::from_millis(100));
    assert_eq!(c.warning_unary_request_duration, Duration::from_millis(300));
    assert_eq!((c.log_level, c.log_format), (LogLevel::Info, LogFormat::Json));
    assert_eq!(c.log_outputs, [LogOutput::Stderr]);
    assert!(c.pre_vote && c.strict_reconfig_check && c.initial_election_tick_advance);
    assert!(!c.unsafe_no_fsync && !c.socket_reuse_port && !c.metrics_extensive);
    assert!(!c.client_tls.is_enabled() && !c.peer_tls.is_enabled());
    assert_eq!(c.client_tls.min_version, Some(TlsVersion::Tls12));
    assert_eq!(c.client_tls.max_version, None);
    let lines: Vec<String> = parsed.log.iter().map(short).collect();
    assert_eq!(
        lines,
        [
            "warn it isn't recommended to use default name, please set a value for --name. Note \
             that etcd might run into issue when multiple members have the same default name \
             name=\"default\"",
            "info Running:  args=[\"mainstay\"]",
            "warn 'data-dir' was empty; using default data-dir=\"default.etcd\"",
        ]
    );
}

#[test]
#[expect(clippy::cognitive_complexity, reason = "a flat list of assertions, one for each setting")]
fn flags_reach_the_configuration() {
    let c = config(
        "-name m1 --data-dir=/d -wal-dir /w --listen-client-urls http://10.0.0.1:1,https://[::1]:2 \
         --advertise-client-urls https://h:3 --cert-file c --key-file k --trusted-ca-file ca \
         --client-cert-auth --peer-cert-file pc --peer-key-file pk --peer-trusted-ca-file pca \
         --peer-client-cert-auth=T --heartbeat-interval 20 --election-timeout 0x64 \
         --quota-backend-bytes -1 --max-request-bytes=10_000 --max-txn-ops 1024 \
         --max-concurrent-streams 7 --snapshot-count 5 --snapshot-catchup-entries 6 \
         --log-level DEBUG --log-format console --log-outputs stdout --initial-cluster-token t \
         --initial-cluster-state existing --initial-cluster \
         m2=http://b:1,m1=http://a:1,m1=http://a:0 \
         --grpc-keepalive-min-time 1s --grpc-keepalive-interval 1m --grpc-keepalive-timeout 3s \
         --watch-progress-notify-interval 5s --compaction-batch-limit 10 --max-learners 3 \
         --compaction-sleep-interval 1ms --warning-apply-duration 1s --unsafe-no-fsync \
         --warning-unary-request-duration 2s --socket-reuse-port \
         --initial-election-tick-advance=false --strict-reconfig-check=0 \
         --listen-metrics-urls http://127.0.0.1:9 --backend-batch-interval 5ms --metrics extensive \
         --feature-gates LeaseCheckpoint=true,LeaseCheckpointPersist=true",
    );
    assert_eq!((c.name.as_str(), c.data_dir.to_str()), ("m1", Some("/d")));
    assert_eq!(c.wal_dir.as_deref(), Some("/w".as_ref()));
    assert_eq!(c.listen_client_urls, urls(&["http://10.0.0.1:1", "https://[::1]:2"]));
    assert_eq!(c.advertise_client_urls, urls(&["https://h:3"]));
    assert_eq!(c.listen_metrics_urls, urls(&["http://127.0.0.1:9"]));
    assert_eq!(c.client_tls.cert_file.as_deref(), Some("c".as_ref()));
    assert_eq!(c.client_tls.key_file.as_deref(), Some("k".as_ref()));
    assert_eq!(c.client_tls.trusted_ca_file.as_deref(), Some("ca".as_ref()));
    assert!(c.client_tls.client_cert_auth);
    assert_eq!(c.peer_tls.cert_file.as_deref(), Some("pc".as_ref()));
    assert_eq!(c.peer_tls.key_file.as_deref(), Some("pk".as_ref()));
    assert_eq!(c.peer_tls.trusted_ca_file.as_deref(), Some("pca".as_ref()));
    assert!(c.peer_tls.client_cert_auth);
    assert_eq!(c.heartbeat_interval, Duration::from_millis(20));
    assert_eq!(c.election_timeout, Duration::from_millis(100));
    assert_eq!((c.quota_backend_bytes, c.max_request_bytes), (None, 10_000));
    assert_eq!((c.max_txn_ops, c.max_concurrent_streams, c.max_learners), (1024, 7, 3));
    assert_eq!((c.snapshot_count, c.snapshot_catchup_entries), (5, 6));
    assert_eq!((c.log_level, c.log_format), (LogLevel::Debug, LogFormat::Console));
    assert_eq!(c.log_outputs, [LogOutput::Stdout]);
    assert_eq!(c.initial_cluster_token, "t");
    assert_eq!(c.initial_cluster_state, ClusterState::Existing);
    let m1 = ("m1".to_owned(), urls(&["http://a:0", "http://a:1"]));
    assert_eq!(c.initial_cluster, [m1, ("m2".to_owned(), urls(&["http://b:1"]))]);
    assert_eq!(c.grpc_keepalive_min_time, Duration::from_secs(1));
    assert_eq!(c.grpc_keepalive_interval, Duration::from_secs(60));
    assert_eq!(c.grpc_keepalive_timeout, Duration::from_secs(3));
    assert_eq!(c.watch_progress_notify_interval, Duration::from_secs(5));
    assert_eq!(c.compaction_batch_limit, 10);
    assert_eq!(c.compaction_sleep_interval, Duration::from_millis(1));
    assert_eq!(c.warning_apply_duration, Duration::from_secs(1));
    assert_eq!(c.warning_unary_request_duration, Duration::from_secs(2));
    assert_eq!(c.backend_batch_interval, Some(Duration::from_millis(5)));
    assert!(c.unsafe_no_fsync && c.socket_reuse_port && c.metrics_extensive);
    assert!(!c.initial_election_tick_advance && !c.strict_reconfig_check);
    assert!(c.feature_gates.enabled(Feature::LeaseCheckpointPersist));
}

const DISCOVERY: &str = "--discovery-token=t --discovery-endpoints=e";

/// Values for the flags that do not accept the value that [`other_value`] makes up, and flags that
/// must be there as well.
const VALUES: &[(&str, &str, &str)] = &[
    ("listen-client-urls", "http://127.0.0.1:1", "--advertise-client-urls=http://h:1"),
    ("listen-client-http-urls", "http://127.0.0.1:1", ""),
    ("backup-interval", "7s", "--backup-dir=b"),
    ("backup-count", "7", "--backup-dir=b"),
    ("founder", "default", "--join"),
    ("audit-reads", "/a", "--audit-log=a"),
    ("audit-ignore", "/a", "--audit-log=a"),
    ("audit-strict", "true", "--audit-log=a"),
    ("at", "7", "--from-archive=file:///a"),
    ("memory-budget-bytes", "33554432", ""),
    ("enable-status-page", "true", "--listen-metrics-urls=http://127.0.0.1:1"),
    ("election-timeout", "2000", ""),
    ("heartbeat-interval", "50", ""),
    ("feature-gates", "InitialCorruptCheck=true", ""),
    ("initial-cluster", "default=http://h:1", ""),
    ("discovery-token", "other", DISCOVERY),
    ("discovery-endpoints", "other", DISCOVERY),
    ("discovery-dial-timeout", "7s", DISCOVERY),
    ("discovery-request-timeout", "7s", DISCOVERY),
    ("discovery-keepalive-time", "7s", DISCOVERY),
    ("discovery-keepalive-timeout", "7s", DISCOVERY),
    ("discovery-insecure-transport", "false", DISCOVERY),
    ("discovery-insecure-skip-tls-verify", "true", DISCOVERY),
    ("discovery-cert", "f", DISCOVERY),
    ("discovery-key", "f", DISCOVERY),
    ("discovery-cacert", "f", DISCOVERY),
    ("discovery-user", "u", DISCOVERY),
    ("discovery-password", "p", DISCOVERY),
    ("distributed-tracing-address", "h:1", "--enable-distributed-tracing=true"),
    ("distributed-tracing-service-name", "s", "--enable-distributed-tracing=true"),
    ("distributed-tracing-instance-id", "i", "--enable-distributed-tracing=true"),
    ("distributed-tracing-sampling-rate", "7", "--enable-distributed-tracing=true"),
    ("peer-client-cert-file", "c", "--peer-client-key-file=k"),
    ("peer-client-key-file", "k", "--peer-client-cert-file=c"),
    ("auto-compaction-retention", "1h", ""),
    ("auto-compaction-mode", "revision", "--auto-compaction-retention=7"),
    ("cipher-suites", "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", ""),
    ("tls-min-version", "TLS1.3", ""),
    ("tls-max-version", "TLS1.3", ""),
    ("auth-token", "jwt,sign-method=RS256", ""),
    ("metrics", "extensive", ""),
    ("v2-deprecation", "write-only-drop-data", ""),
    ("log-outputs", "stdout", ""),
    ("log-level", "debug", ""),
    ("log-format", "console", ""),
    (
        "log-rotation-config-json",
        "{\"maxbackups\":3}",
        "--enable-log-rotation=true --log-outputs=f",
    ),
    ("enable-log-rotation", "true", "--log-outputs=f"),
];

/// Returns a value that the flag does not have by default.
fn other_value(flag: &flags::Flag) -> String {
    use flags::Slot;
    let default = flag.slot.print(&Raw::default());
    match flag.slot {
        Slot::Bool(_) => if default == "true" { "false" } else { "true" }.to_owned(),
        Slot::Uint(_) | Slot::Uint32(_) | Slot::Int(_) => "7".to_owned(),
        Slot::Duration(_) => "7s".to_owned(),
        Slot::Urls(_) => "http://127.0.0.1:7".to_owned(),
        Slot::Choice(_, choices) | Slot::Choices(_, choices) => {
            let other = choices.iter().find(|choice| **choice != default);
            (*other.expect("there is a choice")).to_owned()
        }
        _ => "x".to_owned(),
    }
}

/// Formats each field of a configuration. The fields of the TLS settings are separate.
fn fields(config: &Config) -> BTreeMap<String, String> {
    let mut fields = BTreeMap::new();
    let mut outer = String::new();
    let mut name = String::new();
    let start = |line: &str, indent: &str| {
        let (field, _) = line.strip_prefix(indent)?.split_once(": ")?;
        (!field.starts_with(' ')).then(|| field.to_owned())
    };
    for line in format!("{config:#?}").lines() {
        if let Some(field) = start(line, "    ") {
            outer = field.clone();
            name = field;
        } else if outer.ends_with("_tls")
            && let Some(field) = start(line, "        ")
        {
            name = format!("{outer}.{field}");
        }
        fields.entry(name.clone()).or_insert_with(String::new).push_str(line);
    }
    fields
}

#[test]
fn every_flag_does_what_its_row_says() {
    use flags::Handling;
    let mut counts = BTreeMap::new();
    for flag in flags::FLAGS {
        let name = flag.name;
        let known = VALUES.iter().find(|(known, _, _)| *known == name);
        let (value, company) = match known {
            Some((_, value, company)) => ((*value).to_owned(), *company),
            None => (other_value(flag), ""),
        };
        let line = format!("{company} --{name}={value}");
        let kind = match flag.handling {
            Handling::Fills(field) => {
                let before = fields(&config(company));
                let after = fields(&config(&line));
                assert!(before.contains_key(field), "{name}: there is no field {field}");
                assert_ne!(before.get(field), after.get(field), "{line} does not change {field}");
                "fill a field"
            }
            Handling::Parser => "concern only the parser",
            Handling::UnusedInEtcd(_) | Handling::NoEffect(_) => {
                let parsed = run(&line).expect("a flag without effect is accepted");
                assert_eq!(fields(&parsed.config), fields(&config(company)), "{line}");
                let warns = parsed.log.iter().any(|line| line.message == "the flag has no effect");
                assert_eq!(warns, matches!(flag.handling, Handling::NoEffect(_)), "{line}");
                if warns { "have no effect here" } else { "have no effect in etcd, either" }
            }
        };
        *counts.entry(kind).or_insert(0) += 1;
    }
    println!("of {} flags,", flags::FLAGS.len());
    for (kind, count) in counts {
        println!("{count:4} {kind}");
    }
}

#[test]
fn every_feature_gate_accepts_both_values() {
    config("--feature-gates=AllAlpha=true,AllBeta=true");
    config("--feature-gates=AllAlpha=false,AllBeta=false");
    config("--pre-vote=false --cors=* --metrics=none --tls-max-version=");
    config("--auto-compaction-mode=revision --raft-read-timeout=1s --log-outputs=stderr,/f");
}

#[test]
fn connections_to_members_start_from_the_first_address_that_others_reach() {
    let parsed = |gates: &str, urls: &str| {
        let urls = format!("--initial-advertise-peer-urls={urls} --initial-cluster=m=http://a:1");
        run(&format!("--name=m --feature-gates={gates} {urls}")).expect("the flags are valid")
    };
    let address = |gates, urls| parsed(gates, urls).config.peer_source_address;
    let urls = "http://127.0.0.1:1,http://a:1,http://10.0.0.7:1,http://[2001:db8::1]:1";
    assert_eq!(address("SetMemberLocalAddr=true", urls), "10.0.0.7".parse().ok());
    assert_eq!(address("SetMemberLocalAddr=false", urls), None);
    let parsed = parsed("SetMemberLocalAddr=true", "http://[::1]:1");
    assert_eq!(parsed.config.peer_source_address, None);
    assert!(
        parsed
            .log
            .iter()
            .any(|line| line.message.starts_with("unable to set a member local address"))
    );
}

#[test]
fn the_shorter_time_limit_decides_about_a_silent_member() {
    let timeout = |line: &str| config(line).peer_timeout();
    assert_eq!(timeout(""), Duration::from_secs(5));
    assert_eq!(timeout("--raft-read-timeout=9s"), Duration::from_secs(5));
    assert_eq!(timeout("--raft-read-timeout=9s --raft-write-timeout=8s"), Duration::from_secs(8));
}

#[test]
fn the_files_of_this_module_import_one_another_without_a_circle() {
    let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut left: BTreeMap<String, String> = BTreeMap::new();
    for entry in std::fs::read_dir(dir).expect("the source is there") {
        let path = entry.expect("readable").path();
        let name = path.file_stem().expect("a file has a name").to_string_lossy().into_owned();
        if name == "lib" || name == "tests" {
            continue;
        }
        let text = std::fs::read_to_string(&path).expect("readable");
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        let code = code.lines().filter(|line| !line.trim_start().starts_with("//"));
        left.insert(name, code.collect());
    }
    assert!(left.len() > 10, "{:?}", left.keys());
    // Take away the files that import none of the others, again and again. A cycle is what remains.
    loop {
        let imports = |code: &str| left.keys().any(|name| code.contains(&format!("super::{name}")));
        let free = left.iter().filter(|(_, code)| !imports(code));
        let free: Vec<String> = free.map(|(name, _)| name.clone()).collect();
        if free.is_empty() {
            break;
        }
        left.retain(|name, _| !free.contains(name));
    }
    assert!(left.is_empty(), "these files import one another: {:?}", left.keys());
}

/// The compiler reports a field that no code reads, but only if no other crate can read it.
#[test]
fn the_server_reads_the_public_fields_of_the_configuration() {
    let source = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let read = |name: &str| std::fs::read_to_string(source.join(name)).expect("the file exists");
    let dirs = "server/src/start repair/src repair/src/recovery switch/src daemon/src backups/src";
    let users = dirs.split(' ').map(|dir| {
        let files = std::fs::read_dir(source.join(dir)).expect("the folder exists").flatten();
        files.filter_map(|file| std::fs::read_to_string(file.path()).ok()).collect::<String>()
    });
    let users: String = users.collect();
    let settings = read("config/src/settings.rs");
    let fields = settings.split_once("pub struct Config {").expect("it is there").1;
    let fields = fields.split_once("\n}").expect("the struct ends").0;
    for line in fields.lines() {
        if let Some(field) = line.trim().strip_prefix("pub ") {
            let name = field.split(':').next().unwrap_or_default();
            assert!(users.contains(&format!("config.{name}")), "no code reads `Config::{name}`");
        }
    }
}

#[test]
fn help_and_version_exit_0() {
    for line in ["--help", "-h", "-name x --help"] {
        let exit = rejection(line);
        assert_eq!((exit.code, exit.stderr), (0, format!("{USAGE}\n")), "{line}");
        assert!(exit.stdout.starts_with("\nMember:\n  --name 'default'\n"), "{line}");
    }
    let exit = run_in(&[("ETCD_FOO", "1")], "--version").expect_err("it is no start");
    assert_eq!(exit, Exit { version: true, ..Exit::default() });
}

#[test]
fn a_rejection_is_rendered_where_and_how_the_log_flags_say() {
    let exit = rejection("--log-format=console --log-outputs=stdout --heartbeat-interval=0");
    let (stdout, stderr) = exit.render("T");
    assert_eq!(stderr, "");
    let last = stdout.lines().last().expect("there is a line");
    assert!(last.starts_with("T\twarn\tconfig/lib.rs:"), "{last}");
    assert!(
        last.ends_with("{\"error\": \"--heartbeat-interval must be >0 (set to 0ms)\"}"),
        "{last}"
    );

    let (stdout, stderr) = rejection("word").render("T");
    assert_eq!(stdout, "");
    let last = stderr.lines().last().expect("there is a line");
    assert!(last.starts_with("{\"level\":\"warn\",\"ts\":\"T\",\"caller\":\""), "{last}");

    // The level hides the rejection itself, as it does in etcd.
    assert_eq!(rejection("--log-level=error --heartbeat-interval=0").log, []);
}

#[test]
fn the_default_cluster_follows_the_name_but_not_the_default_name() {
    let cluster = |line: &str| config(line).cluster_for_test();
    assert_eq!(cluster("--name m1"), "m1=http://localhost:2380");
    let advertise = "--initial-advertise-peer-urls http://b:1,http://a:1";
    assert_eq!(cluster(&format!("--name m1 {advertise}")), "m1=http://a:1,m1=http://b:1");
    assert_eq!(cluster(advertise), "default=http://localhost:2380");
    assert_eq!(cluster("--name m1 --initial-cluster x=http://a:1"), "x=http://a:1");
    assert_eq!(cluster("--initial-cluster="), "");
}

impl Config {
    /// The initial cluster as its flag is written.
    fn cluster_for_test(&self) -> String {
        let pairs = self
            .initial_cluster
            .iter()
            .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
        pairs.collect::<Vec<_>>().join(",")
    }
}

#[test]
fn a_default_url_gives_way_where_the_listener_takes_all_addresses() {
    let all = "--name m1 --listen-peer-urls http://0.0.0.0:5 --listen-client-urls \
               http://0.0.0.0:6 --advertise-client-urls http://localhost:2379";
    let mut c = config(all);
    assert!(c.needs_default_host());
    c.use_default_host("10.1.2.3");
    assert_eq!(c.initial_advertise_peer_urls, urls(&["http://10.1.2.3:5"]));
    assert_eq!(c.advertise_client_urls, urls(&["http://10.1.2.3:6"]));
    assert_eq!(c.cluster_for_test(), "m1=http://10.1.2.3:5");
    assert!(!c.needs_default_host());

    let mut c = config("--name m1 --listen-peer-urls http://0.0.0.0:5");
    c.use_default_host("fe80::1");
    assert_eq!(c.initial_advertise_peer_urls, urls(&["http://[fe80::1]:5"]));

    let named = "--listen-peer-urls http://0.0.0.0:5 --initial-advertise-peer-urls http://h:5";
    assert!(!config(named).needs_default_host());
    assert!(!config("").needs_default_host());
}

#[test]
fn bootstrap_checks_are_etcds() {
    let check = |line: &str, found: &[(&str, Result<&str, &str>)]| {
        let resolved = found
            .iter()
            .map(|(address, response)| {
                let response = response.map(str::to_owned).map_err(str::to_owned);
                ((*address).to_owned(), response)
            })
            .collect();
        config(line).check_bootstrap(&resolved)
    };
    let say = |text: &str| Err(text.to_owned());
    let own = "--name n --initial-advertise-peer-urls";
    assert_eq!(check("", &[]), Ok(()));
    assert_eq!(check("--name n", &[]), Ok(()));
    assert_eq!(
        check("--name n --initial-cluster m=http://a:1", &[]),
        say("couldn't find local name \"n\" in the initial cluster configuration")
    );
    assert_eq!(
        check("--initial-cluster=", &[]),
        say("couldn't find local name \"default\" in the initial cluster configuration")
    );
    assert_eq!(
        check("--initial-cluster default=h", &[]),
        say("error setting up initial cluster: URL scheme must be http, https, unix, or unixs: h")
    );
    assert_eq!(
        check(&format!("{own} http://a:1 --initial-cluster m=http://a:1,n=http://a:1"), &[]),
        say("initial cluster m=http://a:1,n=http://a:1 has duplicate url")
    );
    assert_eq!(
        check(&format!("{own} http://a:1 --initial-cluster n=http://b:1"), &[]),
        say("--initial-cluster has n=http://b:1 but missing from \
             --initial-advertise-peer-urls=http://a:1 (resolved urls: \"http://a:1\" != \
             \"http://b:1\")")
    );
    assert_eq!(
        check(&format!("{own} http://a:1,http://b:1 --initial-cluster n=http://a:1"), &[]),
        say("--initial-advertise-peer-urls has http://b:1 but missing from \
             --initial-cluster=n=http://a:1,n=http://b:1")
    );
    assert_eq!(
        check(&format!("{own} http://a:1 --initial-cluster n=http://a:1,n=http://b:1"), &[]),
        say("--initial-cluster has n=http://b:1 but missing from \
             --initial-advertise-peer-urls=http://a:1 (len([\"http://a:1\"]) != \
             len([\"http://a:1\" \"http://b:1\"]))")
    );
    let names = format!("{own} http://a:1 --initial-cluster n=http://10.0.0.1:1");
    assert_eq!(config(&names).addresses_to_resolve(), ["10.0.0.1:1", "a:1"]);
    let same = [("a:1", Ok("10.0.0.1:1")), ("10.0.0.1:1", Ok("10.0.0.1:1"))];
    assert_eq!(check(&names, &same), Ok(()));
    let other = [("a:1", Ok("10.0.0.2:1")), ("10.0.0.1:1", Ok("10.0.0.1:1"))];
    assert_eq!(
        check(&names, &other),
        say("--initial-cluster has n=http://10.0.0.1:1 but missing from \
             --initial-advertise-peer-urls=http://a:1 (resolved urls: \"http://10.0.0.2:1\" != \
             \"http://10.0.0.1:1\")")
    );
    assert_eq!(
        check(&names, &[("a:1", Err("no such host"))]),
        say("--initial-cluster has n=http://10.0.0.1:1 but missing from \
             --initial-advertise-peer-urls=http://a:1 (failed to resolve \"http://a:1\" (no such \
             host))")
    );
    // One that joins was announced by its URLs before; only its name is looked for.
    let join = format!("{own} http://a:1 --initial-cluster-state existing --initial-cluster");
    assert_eq!(check(&format!("{join} n=http://b:1"), &[]), Ok(()));
    assert!(check(&format!("{join} m=http://b:1"), &[]).is_err());
}

#[test]
fn the_default_cluster_has_the_url_and_token_that_give_etcds_ids() {
    let config = Config::default();
    assert_eq!(config.initial_self().expect("it is listed")[0].as_str(), "http://localhost:2380");
    assert_eq!(config.initial_cluster_token, "etcd-cluster");
}

#[test]
fn timing_follows_from_ticks() {
    let timing = |line: &str| {
        let c = config(line);
        let millis = |d: Duration| d.as_millis();
        let election = millis(c.effective_election_timeout());
        let request = millis(c.request_timeout());
        (c.election_ticks(), election, c.min_lease_ttl_seconds(), request)
    };
    assert_eq!(timing(""), (10, 1000, 2, 7000));
    assert_eq!(timing("--heartbeat-interval 300 --election-timeout 1700"), (5, 1500, 3, 8000));
    assert_eq!(timing("--heartbeat-interval 10 --election-timeout 50"), (5, 50, 1, 5100));
    assert_eq!(
        timing("--heartbeat-interval 1 --election-timeout 50000"),
        (50_000, 50_000, 75, 105_000)
    );
    assert_eq!(timing("--heartbeat-interval 200 --election-timeout 2000"), (10, 2000, 3, 9000));
}

#[test]
fn a_file_may_spell_a_whole_number_as_for_etcd() {
    let quota = |text| crate::file::parse(&format!("quota-backend-bytes: {text}"));
    for text in ["8000000000", "8_000_000_000", "8e+09", "8000000000.0"] {
        assert_eq!(quota(text).expect(text).quota_backend_bytes, 8_000_000_000);
    }
    for text in ["0.5", "8GB", "1e+30"] {
        assert!(quota(text).is_err(), "{text}");
    }
}

#[test]
fn members_compare_their_keys_unless_it_is_turned_off() {
    assert_eq!(config("").corrupt_check_time, Some(std::time::Duration::from_secs(300)));
    assert_eq!(config("--corrupt-check-time 0").corrupt_check_time, None);
}

#[test]
fn zeros_and_extremes_stand_for_defaults() {
    let c = config(
        "--snapshot-count 0 --snapshot-catchup-entries 0 --quota-backend-bytes 0 --name m \
         --warning-unary-request-duration 0 --grpc-keepalive-interval 0 --grpc-keepalive-timeout \
         1s --grpc-keepalive-min-time 0 --compaction-batch-limit -5",
    );
    assert_eq!((c.snapshot_count, c.snapshot_catchup_entries), (10_000, 5_000));
    assert_eq!(c.quota_backend_bytes, Some(2 << 30));
    assert_eq!(c.warning_unary_request_duration, Duration::from_millis(300));
    assert_eq!(c.grpc_keepalive_interval, Duration::from_secs(7200));
    assert_eq!(c.grpc_keepalive_timeout, Duration::from_secs(20));
    assert_eq!(c.grpc_keepalive_min_time, Duration::from_secs(300));
    assert_eq!(c.compaction_batch_limit, 1000);
    let parsed = run("--watch-progress-notify-interval 1ms").expect("it is raised");
    assert_eq!(parsed.config.watch_progress_notify_interval, Duration::from_millis(100));
    let told = "warn adjusting watch progress notify interval to minimum period \
                min-watch-progress-notify-interval=\"100ms\"";
    assert!(parsed.log.iter().any(|line| short(line) == told));
    let parsed = run("--quota-backend-bytes 8589934593 --max-request-bytes 10485761");
    let log = parsed.expect("it is only warned about").log;
    for told in ["quota exceeds the maximum value", "exceeded recommended request limit"] {
        assert!(log.iter().any(|line| line.message == told), "{told}");
    }
}

#[test]
fn certificates_that_no_listener_presents_are_warned_about() {
    let warnings = |line: &str| -> Vec<String> {
        let log = run(line).expect("it is only warned about").log;
        log.into_iter().map(|line| line.message).filter(|m| m.contains("gnoring")).collect()
    };
    assert_eq!(warnings("--auto-tls").len(), 1);
    assert_eq!(warnings("--cert-file c --key-file k --client-cert-auth").len(), 2);
    assert_eq!(warnings("--peer-cert-file c --peer-key-file k --peer-auto-tls").len(), 2);
    let auto = config("--peer-cert-file c --peer-key-file k --peer-auto-tls").peer_tls;
    assert!(auto.is_enabled() && !auto.makes_certificate());
    assert!(config("--auto-tls").client_tls.makes_certificate());
    assert_eq!(warnings("--max-snapshots 3 --v2-deprecation gone").len(), 1);
}

#[test]
fn every_choice_of_the_operator_overrides_the_default_retention_of_a_package() {
    let package = ("MAINSTAY_DEFAULT_COMPACTION_RETENTION", "12h");
    let chosen = |env: &[_], line: &str| {
        run_in(&[env, &[package]].concat(), line).expect("it is valid").config.auto_compaction
    };
    let hours = |hours: u64| AutoCompaction::Periodic(Duration::from_secs(hours * 3600));
    assert_eq!(chosen(&[], ""), hours(12));
    assert_eq!(chosen(&[], "--auto-compaction-retention=0"), AutoCompaction::Off);
    assert_eq!(chosen(&[], "--auto-compaction-mode=revision"), AutoCompaction::Off);
    assert_eq!(chosen(&[("ETCD_AUTO_COMPACTION_RETENTION", "1")], ""), hours(1));
    let file = tempfile::NamedTempFile::new().expect("a file");
    for (text, expected) in [("name: a", hours(12)), ("auto-compaction-retention: '2'", hours(2))] {
        std::fs::write(&file, text).expect("written");
        assert_eq!(chosen(&[], &format!("--config-file={}", file.path().display())), expected);
    }
}

#[test]
fn the_settings_of_older_versions_work_from_all_sources() {
    let line = "--experimental-initial-corrupt-check --experimental-corrupt-check-time 7s \
                --enable-v2=false --proxy=off --discovery-fallback=proxy --v2-deprecation=not-yet";
    let variables = [
        ("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "true"),
        ("ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME", "7s"),
    ];
    let file = tempfile::NamedTempFile::new().expect("a file");
    let text = "experimental-initial-corrupt-check: yes\nproxy: \
                'off'\nexperimental-corrupt-check-time: 7000000000";
    std::fs::write(&file, text).expect("written");
    let from_file = run(&format!("--config-file={}", file.path().display()));
    for parsed in [run(line), run_in(&variables, ""), from_file] {
        let Parsed { config, log } = parsed.expect("accepted");
        assert!(config.feature_gates.enabled(crate::Feature::InitialCorruptCheck));
        assert_eq!(config.corrupt_check_time, Some(Duration::from_secs(7)));
        assert_eq!(config.v2_setting, None);
        assert_eq!(log.iter().filter(|it| it.message.contains("older etcd")).count(), 2);
    }
    let both = config("--max-learners=3 --experimental-max-learners=2");
    assert_eq!(both.max_learners, 3);
    assert!(reason(&rejection("--enable-v2")).contains("no v2 API"));
    let ignored_by_3_7 = run_in(&[("ETCD_ENABLE_V2", "true")], "").expect("accepted");
    assert_eq!(ignored_by_3_7.config.v2_setting.as_deref(), Some("enable-v2"));
}

#[test]
fn a_meaningless_negative_value_is_reported() {
    let warns =
        |line| run(line).expect("accepted").log.iter().any(|it| it.message.contains("negative"));
    assert!(warns("--auto-compaction-retention=-1h") && warns("--experimental-max-learners=-1"));
    assert!(!warns("--quota-backend-bytes=-1"));
}

#[test]
fn etcd_gets_only_the_log_formats_that_it_knows() {
    let args = ["--log-format=text", "--log-format=console"].map(str::to_owned);
    assert_eq!(crate::for_etcd(&args), ["--log-format=console"]);
}

#[test]
fn etcd_gets_only_those_values_of_a_file_that_it_accepts() {
    for (key, value) in crate::VALUES_NOT_FOR_ETCD {
        assert_eq!(crate::keys_not_for_etcd(&format!("name: m1\n{key}: {value}")), [key]);
    }
    let usual = "name: text\nlog-format: console\ninitial-cluster-state: existing";
    assert!(crate::keys_not_for_etcd(usual).is_empty());
}
