//! Invalid flags end the program with etcd's messages and exit codes.

use super::{config, reason, rejection, run_in, short};
use crate::*;

#[test]
fn rejected_flags_end_with_usage_and_exit_2() {
    for (line, message) in [
        ("-x", "flag provided but not defined: -x"),
        ("--enable-v1", "flag provided but not defined: -enable-v1"),
        ("--name", "flag needs an argument: -name"),
        ("---name", "bad flag syntax: ---name"),
        ("--auto-tls=maybe", "invalid boolean value \"maybe\" for -auto-tls: parse error"),
        ("--snapshot-count=-1", "invalid value \"-1\" for flag -snapshot-count: parse error"),
        (
            "--max-txn-ops 18446744073709551616",
            "invalid value \"18446744073709551616\" for flag -max-txn-ops: value out of range",
        ),
        (
            "--max-concurrent-streams 4294967296",
            "invalid value \"4294967296\" for flag -max-concurrent-streams: strconv.ParseUint: \
             parsing \"4294967296\": value out of range",
        ),
        (
            "--max-concurrent-streams x",
            "invalid value \"x\" for flag -max-concurrent-streams: strconv.ParseUint: parsing \
             \"x\": invalid syntax",
        ),
        ("--corrupt-check-time 5", "invalid value \"5\" for flag -corrupt-check-time: parse error"),
        (
            "--listen-peer-urls http://h",
            "invalid value \"http://h\" for flag -listen-peer-urls: URL address does not have \
             the form \"host:port\": http://h",
        ),
        (
            "--listen-client-urls http://h:1/p",
            "invalid value \"http://h:1/p\" for flag -listen-client-urls: URL must not contain a \
             path: http://h:1/p",
        ),
        (
            "--advertise-client-urls h:1",
            "invalid value \"h:1\" for flag -advertise-client-urls: URL scheme must be http, \
             https, unix, or unixs: h:1",
        ),
        (
            "--cors=",
            "invalid value \"\" for flag -cors: URL scheme must be http, https, unix, or unixs: ",
        ),
        (
            "--initial-cluster-state old",
            "invalid value \"old\" for flag -initial-cluster-state: invalid value",
        ),
        (
            "--discovery-fallback x",
            "invalid value \"x\" for flag -discovery-fallback: invalid value",
        ),
        (
            "--v2-deprecation never",
            "invalid value \"never\" for flag -v2-deprecation: invalid value \"never\"",
        ),
        (
            "--feature-gates X=true",
            "invalid value \"X=true\" for flag -feature-gates: unrecognized feature gate: X",
        ),
    ] {
        let exit = rejection(line);
        assert_eq!(exit.code, 2, "{line}");
        assert_eq!(exit.stderr, format!("{message}\n{USAGE}\n"), "{line}");
        assert!(exit.stdout.is_empty() && exit.log.is_empty(), "{line}");
    }
}

#[test]
#[expect(clippy::too_many_lines, reason = "a flat table of command lines and messages")]
fn validation_errors_are_etcds_with_exit_1() {
    for (line, message) in [
        ("word", "\"word\" is not a valid flag"),
        ("--auto-tls false", "\"false\" is not a valid flag"),
        ("--version word", "\"word\" is not a valid flag"),
        ("--logger x", "unknown logger option \"x\""),
        ("--logger capnslog", "--logger=capnslog is removed in v3.5"),
        ("--log-format x", "unknown log format: x, supported values json, console"),
        ("--log-outputs default,stdout", "multi logoutput for \"default\" is not supported yet"),
        (
            "--enable-log-rotation",
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        ),
        (
            "--enable-log-rotation --log-outputs a,b",
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        ),
        ("--listen-peer-urls http://h:1", "expected IP in URL for binding (http://h:1)"),
        (
            "--listen-client-urls http://:1 --advertise-client-urls http://h:1",
            "expected IP in URL for binding (http://:1)",
        ),
        ("--listen-metrics-urls http://h:1", "expected IP in URL for binding (http://h:1)"),
        (
            "--initial-advertise-peer-urls http://:1",
            "--initial-advertise-peer-urls \"http://:1\" must be \"host:port\" (unexpected empty \
             host (http://:1))",
        ),
        (
            "--advertise-client-urls http://:1",
            "--advertise-client-urls \"http://:1\" must be in the format \"host:port\", \
             \"unix:/path/to/socket\" or \"unixs:/path/to/socket\" (unexpected empty host \
             (http://:1))",
        ),
        (
            "--discovery-srv x --initial-cluster a=http://h:1",
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
             \"discovery-endpoints\" or \"discovery-srv\"",
        ),
        (
            "--discovery-srv x --discovery-endpoints e --discovery-token t",
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
             \"discovery-endpoints\" or \"discovery-srv\"",
        ),
        ("--discovery-token t", "both --discovery-token and --discovery-endpoints must be set"),
        ("--discovery-endpoints e", "both --discovery-token and --discovery-endpoints must be set"),
        (
            "--discovery-endpoints e, --discovery-token t",
            "--discovery-endpoints must not contain empty endpoints",
        ),
        (
            "--enable-status-page",
            "--enable-status-page needs --listen-metrics-urls, because the page is served there",
        ),
        (
            "--memory-budget-bytes 256",
            "--memory-budget-bytes must be 0 or at least 33554432, which is 32 MiB (set to 256)",
        ),
        ("--serving-threads 257", "--serving-threads must be at most 256 (set to 257)"),
        ("--heartbeat-interval 0", "--heartbeat-interval must be >0 (set to 0ms)"),
        ("--election-timeout 0", "--election-timeout must be >0 (set to 0ms)"),
        (
            "--heartbeat-interval 201",
            "--election-timeout[1000ms] should be at least as 5 times as \
             --heartbeat-interval[201ms]",
        ),
        (
            "--election-timeout 50001",
            "--election-timeout[50001ms] is too long, and should be set less than 50000ms",
        ),
        ("--auto-compaction-mode=", "undefined auto-compaction-mode"),
        ("--auto-compaction-mode x", "unknown auto-compaction-mode \"x\""),
        (
            "--enable-distributed-tracing --distributed-tracing-sampling-rate=-1",
            "distributed tracing configurition is not valid: (tracing sampling rate must be \
             positive)",
        ),
        (
            "--enable-distributed-tracing --distributed-tracing-sampling-rate=1000001",
            "distributed tracing configurition is not valid: (tracing sampling rate must be less \
             than 1000000)",
        ),
        (
            "--feature-gates LeaseCheckpointPersist=true",
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
             LeaseCheckpoint",
        ),
        ("--compact-hash-check-time 0", "--compact-hash-check-time must be >0 (set to 0s)"),
        ("--compact-hash-check-time -90s", "--compact-hash-check-time must be >0 (set to -1m30s)"),
        (
            "--tls-min-version TLS1.1",
            "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)",
        ),
        ("--tls-max-version x", "unexpected TLS version \"x\" (must be one of: TLS1.2, TLS1.3)"),
        (
            "--tls-min-version TLS1.3 --tls-max-version TLS1.2",
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (
            "--tls-min-version TLS1.3 --cipher-suites TLS_AES_128_GCM_SHA256",
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
    ] {
        let exit = rejection(line);
        assert_eq!(exit.code, 1, "{line}");
        assert_eq!(reason(&exit), format!("warn failed to verify flags: {message}"), "{line}");
        assert!(exit.stdout.is_empty() && exit.stderr.is_empty(), "{line}");
    }
}

#[test]
fn validation_errors_of_the_listeners_are_fatal() {
    for (line, message) in [
        ("--cipher-suites X", "unexpected TLS cipher suite \"X\""),
        (
            "--listen-peer-urls https://127.0.0.1:1",
            "cannot listen on TLS for 127.0.0.1:1: KeyFile and CertFile are not presented",
        ),
        (
            "--listen-peer-urls https://127.0.0.1:1 --peer-cert-file c",
            "KeyFile and CertFile must both be present[key: , cert: c]",
        ),
        (
            "--listen-peer-urls https://127.0.0.1:1 --peer-auto-tls --peer-client-key-file k",
            "ClientKeyFile and ClientCertFile must both be present or both absent: key: k, cert: ]",
        ),
        (
            "--listen-peer-urls https://127.0.0.1:1 --peer-auto-tls --peer-cert-allowed-cn a \
             --peer-cert-allowed-hostname b,c",
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[\"a\"], \
             hostnames=[\"b\" \"c\"])",
        ),
        (
            "--listen-client-urls https://127.0.0.1:1 --advertise-client-urls http://h:1",
            "TLS key/cert (--cert-file, --key-file) must be provided for client url \
             https://127.0.0.1:1 with HTTPS scheme",
        ),
        (
            "--listen-client-http-urls http://localhost:2379",
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url \
             http://localhost:2379",
        ),
        (
            "--listen-metrics-urls https://127.0.0.1:1",
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
        ),
        (
            "--auto-compaction-retention 5x",
            "error parsing CompactionRetention: time: unknown unit \"x\" in duration \"5x\"",
        ),
        (
            "--auto-compaction-mode revision --auto-compaction-retention x",
            "error parsing CompactionRetention: time: invalid duration \"x\"",
        ),
        (
            "--auto-compaction-mode revision --auto-compaction-retention 5m",
            "--auto-compaction-retention=5m is a duration, but --auto-compaction-mode=revision \
             needs a number of \
             revisions. Give a number, or set --auto-compaction-mode=periodic",
        ),
        ("--auth-token x", "auth: invalid auth options"),
        ("--auth-token jwt,a", "auth: invalid auth options"),
        ("--auth-token jwt,a=1,a=2", "auth: invalid auth options"),
    ] {
        let exit = rejection(line);
        assert_eq!(exit.code, 1, "{line}");
        assert_eq!(reason(&exit), format!("error failed to start: {message}"), "{line}");
    }
}

#[test]
fn mutual_exclusion_counts_only_where_tls_is_spoken() {
    config("--peer-cert-allowed-cn a --peer-cert-allowed-hostname b");
}

#[test]
fn an_unknown_level_ends_like_a_panic() {
    let exit = rejection("--log-level loud");
    assert_eq!(exit.code, 2);
    assert_eq!(exit.stderr, "panic: unrecognized level: \"loud\"\n");
}

#[test]
fn listening_without_advertising_is_told_twice() {
    let exit = rejection("--listen-client-urls http://127.0.0.1:1");
    let lines: Vec<String> = exit.log.iter().map(short).collect();
    let error =
        "error=\"--advertise-client-urls is required when --listen-client-urls is set explicitly\"";
    assert_eq!(exit.code, 1);
    assert_eq!(
        lines,
        [
            "info Running:  args=[\"mainstay\",\"--listen-client-urls\",\"http://127.0.0.1:1\"]"
                .to_owned(),
            format!("warn failed to verify flags {error}"),
            format!("warn advertise client URLs are not set {error}"),
        ]
    );
    let env = [("ETCD_LISTEN_CLIENT_URLS", "http://127.0.0.1:1")];
    let exit = run_in(&env, "").expect_err("it counts from the environment");
    assert!(short(exit.log.last().expect("it is told")).ends_with(error));
    let both = "--listen-client-urls= --advertise-client-urls=";
    assert_eq!(config(both).listen_client_urls, Config::default().listen_client_urls);
}
