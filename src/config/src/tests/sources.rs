//! Settings from environment variables and from the configuration file.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{config, fields, reason, run_in, short};
use crate::*;

#[test]
fn variables_stand_for_flags() {
    let env = [
        ("ETCD_NAME", "m1"),
        ("ETCD_DATA_DIR", ""),
        ("ETCD_HEARTBEAT_INTERVAL", "0x10"),
        ("ETCD_AUTO_TLS", "true"),
        ("ETCD_VERSION", "v3.4.0"),
        ("ETCD_FOO", "1"),
        ("ETCDCTL_API", "3"),
        ("HOME", "/root"),
    ];
    let parsed = run_in(&env, "--log-level=error").expect("the variables are fine");
    assert_eq!(parsed.config.name, "m1");
    assert_eq!(parsed.config.data_dir.to_str(), Some("m1.etcd"));
    assert_eq!(parsed.config.heartbeat_interval, Duration::from_millis(16));
    assert!(parsed.config.client_tls.auto_tls);
    let lines: Vec<String> = parsed.log.iter().map(short).collect();
    assert_eq!(
        lines,
        [
            "warn cannot set special environment variable key=\"ETCD_VERSION\" value=\"v3.4.0\"",
            "info recognized and used environment variable variable-name=\"ETCD_AUTO_TLS\" \
             variable-value=\"true\"",
            "info recognized and used environment variable \
             variable-name=\"ETCD_HEARTBEAT_INTERVAL\" variable-value=\"0x10\"",
            "info recognized and used environment variable variable-name=\"ETCD_NAME\" \
             variable-value=\"m1\"",
            "warn unrecognized environment variable environment-variable=\"ETCD_DATA_DIR=\"",
            "warn unrecognized environment variable environment-variable=\"ETCD_FOO=1\"",
        ]
    );
    let names: BTreeSet<String> =
        flags::FLAGS.iter().map(|flag| environment::variable(flag.name)).collect();
    assert!(names.contains("ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION"));
    assert_eq!(names.len(), flags::FLAGS.len());
}

#[test]
fn a_setting_given_twice_is_a_conflict_even_where_it_agrees() {
    for value in ["m1", "m2", ""] {
        let exit = run_in(&[("ETCD_NAME", value)], "--name=m1").expect_err("they conflict");
        assert_eq!((exit.code, exit.stderr.as_str()), (1, ""));
        assert_eq!(
            short(exit.log.last().expect("the conflict is told")),
            "fatal conflicting environment variable is shadowed by corresponding command-line \
             flag (either unset environment variable or disable flag)) \
             environment-variable=\"ETCD_NAME\""
        );
    }
}

#[test]
fn a_bad_variable_ends_with_exit_1_and_the_last_one_is_told() {
    let env = [("ETCD_AUTO_TLS", "yes"), ("ETCD_SNAPSHOT_COUNT", "x")];
    let exit = run_in(&env, "").expect_err("both are bad");
    assert_eq!(exit.code, 1);
    let told = "invalid value \"x\" for ETCD_SNAPSHOT_COUNT: parse error";
    assert_eq!(reason(&exit), format!("warn failed to verify flags: {told}"));
    let exit = run_in(&[("ETCD_FEATURE_GATES", "X=true")], "").expect_err("it is unknown");
    let told = "invalid value \"X=true\" for ETCD_FEATURE_GATES: unrecognized feature gate: X";
    assert_eq!(reason(&exit), format!("warn failed to verify flags: {told}"));
}

/// Parses the flag `--config-file` for a file with this content. More variables and flags may
/// follow.
fn run_file(text: &str, env: &[(&str, &str)], line: &str) -> Result<Parsed, Exit> {
    let file = tempfile::NamedTempFile::new().expect("a file can be made");
    std::fs::write(file.path(), text).expect("it can be written");
    run_in(env, &format!("--config-file={} {line}", file.path().display()))
}

#[test]
fn a_configuration_file_replaces_all_other_sources() {
    let text = "name: m1\nheartbeat-interval: 50\n";
    let env = [("ETCD_NAME", "m2"), ("ETCD_ELECTION_TIMEOUT", "7000")];
    let parsed = run_file(text, &env, "--name=m3 --snapshot-count=7").expect("the file is fine");
    let c = parsed.config;
    assert_eq!((c.name.as_str(), c.snapshot_count), ("m1", 10_000));
    assert_eq!(c.heartbeat_interval, Duration::from_millis(50));
    assert_eq!(c.election_timeout, Duration::from_secs(1));
    assert!(short(&parsed.log[0]).starts_with("info loaded server configuration, other"));
    let exit = run_in(&[("ETCD_CONFIG_FILE", "/none")], "").expect_err("the file is missing");
    let told = "warn failed to verify flags: open /none: no such file or directory";
    assert_eq!(reason(&exit), told);
}

#[test]
fn every_setting_of_a_configuration_file_has_the_same_effect_as_its_flag() {
    let text = r#"
        # Unknown keys are ignored.
        proxy: off
        proxy-failure-wait: 5000
        name: 1234
        wal-dir:
        data-dir: /d
        quota-backend-bytes: -1
        pre-vote: no
        warning-apply-duration: 2000000000
        listen-client-urls: http://10.0.0.1:1,https://[::1]:2
        advertise-client-urls: https://h:3
        initial-cluster: "1234=http://localhost:2380"
        initial-cluster-state: existing
        strict-reconfig-check: false
        feature-gates: InitialCorruptCheck=true
        log-outputs: [stdout]
        cipher-suites:
          - TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
        socket-options:
          reuse-port: true
        client-transport-security:
          cert-file: c
          key-file: k
          client-cert-auth: on
          trusted-ca-file: ca
          allowed-cn: ["a,b"]
        peer-transport-security:
          cert-file: pc
          key-file: pk
          client-cert-auth: true
          allowed-hostname: [h1, h2]
          skip-client-san-verification: true
    "#;
    let from_file = run_file(text, &[], "").expect("the file is fine").config;
    let mut from_flags = config(
        "--name 1234 --data-dir /d --quota-backend-bytes -1 --pre-vote=false \
         --warning-apply-duration 2s --listen-client-urls http://10.0.0.1:1,https://[::1]:2 \
         --advertise-client-urls https://h:3 --initial-cluster 1234=http://localhost:2380 \
         --initial-cluster-state existing --strict-reconfig-check=false --log-outputs stdout \
         --feature-gates InitialCorruptCheck=true --socket-reuse-port \
         --cipher-suites TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 --cert-file c --key-file k \
         --client-cert-auth --trusted-ca-file ca --peer-cert-file pc --peer-key-file pk \
         --peer-client-cert-auth --peer-cert-allowed-hostname h1,h2 \
         --peer-skip-client-san-verification",
    );
    // No flag exists for this list. The comma is part of the name.
    from_flags.client_tls.allowed_cns = vec!["a,b".to_owned()];
    assert!(from_file.file.is_some());
    from_flags.file.clone_from(&from_file.file);
    from_flags.dropped_restrictions.clone_from(&from_file.dropped_restrictions);
    assert_eq!(fields(&from_file), fields(&from_flags));
}

#[test]
fn every_flag_has_at_most_one_place_in_a_configuration_file() {
    let places: Vec<_> = flags::FLAGS.iter().filter_map(|flag| file::place(flag.name)).collect();
    let distinct: BTreeSet<_> = places.iter().collect();
    assert_eq!(distinct.len(), places.len());
    // An empty file and a file of defaults make the same configuration.
    for text in ["", "---", "name: default\nlisten-peer-urls: ''"] {
        let parsed = run_file(text, &[], "").expect("the file is fine");
        assert!(parsed.config.file.is_some(), "{text}");
        assert_eq!(
            fields(&parsed.config),
            fields(&Config { file: parsed.config.file.clone(), ..Config::default() }),
            "{text}"
        );
    }
}

#[test]
fn bad_configuration_files_end_with_etcds_messages() {
    let cannot = "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal";
    for (text, message) in [
        (
            "heartbeat-interval: 100ms",
            "string into Go struct field configYAML.Config.heartbeat-interval of type uint",
        ),
        (
            "corrupt-check-time: soon",
            "string into Go struct field configYAML.Config.corrupt-check-time of type \
             time.Duration",
        ),
        (
            "snapshot-count: -1",
            "number -1 into Go struct field configYAML.Config.snapshot-count of type uint",
        ),
        (
            "log-outputs: stdout",
            "string into Go struct field configYAML.Config.log-outputs of type []string",
        ),
        (
            "client-transport-security: {auto-tls: maybe}",
            "string into Go struct field configYAML.Config.client-transport-security.auto-tls of \
             type bool",
        ),
        ("just words", "string into Go value of type embed.configYAML"),
    ] {
        let said = reason(&run_file(text, &[], "").expect_err(text));
        assert_eq!(said, format!("warn failed to verify flags: {cannot} {message}"), "{text}");
    }
    let said = reason(&run_file("name: [", &[], "").expect_err("it is no YAML"));
    assert!(said.contains("error converting YAML to JSON: yaml: "), "{said}");
    let said = reason(&run_file("initial-cluster-state: old", &[], "").expect_err("it is bad"));
    assert_eq!(said, "warn failed to verify flags: unexpected clusterState \"old\"");
    let said = reason(&run_file("heartbeat-interval: 500", &[], "").expect_err("it is too long"));
    assert!(said.contains("should be at least as 5 times as"), "{said}");
    let exit = run_file("listen-peer-urls: h", &[], "").expect_err("it is no URL");
    let scheme = "URL scheme must be http, https, unix, or unixs: h";
    let told = format!("unexpected error setting up listen-peer-urls: {scheme}\n");
    assert_eq!((exit.code, exit.stderr), (1, told));
}

#[test]
fn overrides_keep_what_the_rest_of_a_file_means_to_etcd() {
    let overrides = [("data-dir", "/new".into()), ("wal-dir", serde_json::Value::Null)];
    let text = "<<: {Wal-Dir: /w, pre-vote: yes}\nDATA-DIR: /old\nname: 'yes'\nmax-wals: 010";
    let edited = file::with_overrides(text, &overrides).expect("it is a mapping");
    assert_eq!(edited, r#"{"pre-vote":true,"name":"yes","max-wals":8,"data-dir":"/new"}"#);
    assert_eq!(file::with_overrides("- data-dir", &overrides), None);
}

#[test]
fn merge_keys_repeated_keys_and_letter_case_work_as_in_etcd() {
    for (text, data_dir) in [
        ("x: &x {data-dir: a}\n<<: *x", "a"),
        ("<<: {data-dir: a}\ndata-dir: b", "b"),
        ("data-dir: b\n<<: {data-dir: a}", "a"),
        ("<<: [{data-dir: a}, {data-dir: b}]", "a"),
        ("<<: {<<: {data-dir: a}}", "a"),
        ("data-dir: a\ndata-dir: b", "b"),
        ("Data-Dir: a", "a"),
        ("data-dir: a\nDATA-DIR: b", "a"),
        ("data-dir:\nDATA-DIR: b", "b"),
        ("\u{feff}data-dir: a\r\n", "a"),
        ("data-dir: a\n---\ndata-dir: b", "a"),
        ("data-dir: no", "no"),
        ("data-dir: 007", "007"),
    ] {
        let raw = file::parse(text).expect(text);
        assert_eq!(raw.data_dir, data_dir, "{text}");
    }
    let text = "peer-transport-security: {cert-file: c}\nPeer-Transport-Security: {Key-File: k}";
    let raw = file::parse(text).expect("it is valid");
    assert_eq!([raw.peer_cert_file, raw.peer_key_file], ["c", "k"]);
    assert_eq!(file::parse("PeerTLSInfo: {CRLFile: l}").expect("it is valid").peer_crl_file, "l");
    for number in ["010", "0o10", "0x8", "0_8", "8.0", "0.8e1"] {
        assert_eq!(file::parse(&format!("max-wals: {number}")).expect(number).max_wals, 8);
    }
    for text in ["<<: 1", "peer-transport-security: [{cert-file: c}]"] {
        file::parse(text).expect_err(text);
    }
}

#[test]
fn aliases_expand_only_up_to_a_limit() {
    let mut nested = "a0: &a0 [x]\n".to_owned();
    for level in 1..30 {
        nested += &format!("a{level}: &a{level} [*a{0}, *a{0}]\n", level - 1);
    }
    let wide = format!("a: &a {}\nb: [{}]", "x".repeat(50_000), "*a,".repeat(15_000));
    let long_path = format!("? {}\n: [{}]", "x".repeat(1 << 20), "[a],".repeat(10_000));
    for text in [nested, wide, long_path] {
        let Err(file::Rejection::Verify(error)) = file::parse(&text) else { panic!("accepted") };
        assert!(error.contains("limit") || error.contains("budget"), "{error}");
    }
    let usual = format!("a: &a {{b: c}}\nd: [{}]", "*a,".repeat(1000));
    file::parse(&usual).expect("it is small");
}

#[test]
fn an_error_in_a_file_quotes_none_of_its_lines() {
    let said = reason(&run_file("password: hunter2\nname: [", &[], "").expect_err("it is no YAML"));
    assert!(said.contains("line 2") && !said.contains("hunter2"), "{said}");
}

/// Returns the dropped restrictions, for a file unless `text` is empty.
fn dropped(text: &str, env: &[(&str, &str)], line: &str) -> Vec<String> {
    let parsed = if text.is_empty() { run_in(env, line) } else { run_file(text, env, line) };
    parsed.unwrap_or_else(|exit| panic!("{text}: {}", reason(&exit))).config.dropped_restrictions
}

#[test]
fn a_dropped_restriction_in_a_file_is_found_with_its_right_place() {
    let client = "client-transport-security";
    let peer = "peer-transport-security";
    for (text, key, section) in [
        ("client-cert-auth: true".into(), "client-cert-auth", client),
        ("peer-trusted-ca-file: ca".into(), "trusted-ca-file", peer),
        (format!("{client}: {{client-crl-file: l}}"), "crl-file", client),
        (format!("{peer}: {{client-crl-file: l}}"), "crl-file", peer),
        (format!("{peer}: {{allowed_cn: [a]}}"), "allowed-cn", peer),
        (format!("{peer}: {{trusted-ca-flie: ca}}"), "trusted-ca-file", peer),
        (format!("{client}.client-cert-auth: yes"), "client-cert-auth", client),
        ("client-transport-securty: {clientCertAuth: on}".into(), "client-cert-auth", client),
        ("x-unused: &x {crl-file: l}".into(), "crl-file", peer),
        (format!("{client}: {{crl-file: l}}\n{client}: {{auto-tls: true}}"), "crl-file", client),
        (format!("<<: {{{peer}: {{crl-file: l}}}}\n{peer}: {{auto-tls: true}}"), "crl-file", peer),
        (format!("{client}: {{crl-file: l, <<: {{crl-file: m}}}}"), "crl-file", client),
        (format!("name: a\n---\n{client}: {{crl-file: l}}"), "crl-file", client),
        (format!("tls: {{crl-file: l}}\n{peer}: {{crl-file: l}}"), "crl-file", client),
        (format!("{peer}: &p {{crl-file: l}}\n<<: *p"), "crl-file", client),
        (format!("allowed-cn: a\n{client}: {{allowed-cn: [a, b]}}"), "allowed-cn", client),
    ] {
        let found = dropped(&text, &[], "");
        let place = format!("`{key}` under `{section}`");
        assert!(found.len() == 1 && found[0].contains(&place), "{text}: {found:?}");
    }
    let found = dropped(&format!("{client}: {{require-auth: true}}"), &[], "");
    assert!(found[0].contains("`require-auth` at the top level"), "{found:?}");
}

#[test]
fn a_dropped_restriction_in_flags_or_variables_is_found() {
    let found = dropped("name: a", &[("ETCD_PEER_CRL_FILE", "l")], "--require-auth");
    assert!(found[0].starts_with("--require-auth has no effect beside"), "{found:?}");
    assert!(found[1].starts_with("ETCD_PEER_CRL_FILE has no effect beside"), "{found:?}");
    let found = dropped("", &[("ETCD_CRL_FILE", "l")], "");
    assert!(found[0].contains("Set --client-crl-file (ETCD_CLIENT_CRL_FILE)"), "{found:?}");
    let found = dropped("", &[], "--peer-crl-file=l --peer-crl-file=m");
    assert!(found[0].starts_with("only the last --peer-crl-file"), "{found:?}");
}

#[test]
fn a_check_of_certificates_needs_a_ca_file_on_a_port_with_tls() {
    let tls = "--listen-peer-urls=https://127.0.0.1:1 --peer-auto-tls";
    for flag in ["--peer-client-cert-auth", "--peer-cert-allowed-cn=a", "--peer-crl-file=l"] {
        let found = dropped("", &[], &format!("{tls} {flag}"));
        assert!(found[0].contains("Set --peer-trusted-ca-file"), "{found:?}");
        assert!(dropped("", &[], &format!("{tls} {flag} --peer-trusted-ca-file=ca")).is_empty());
    }
    let found = dropped("", &[], "--peer-client-cert-auth --peer-trusted-ca-file=ca");
    assert!(found[0].contains("no URL of listen-peer-urls has TLS"), "{found:?}");
    let mixed = format!("{tls} --listen-peer-urls=https://127.0.0.1:1,http://127.0.0.1:2");
    let flags = format!("{mixed} --peer-client-cert-auth --peer-trusted-ca-file=ca");
    assert_eq!(dropped("", &[], &flags), [""; 0]);
}

#[test]
fn an_ignored_setting_that_keeps_nobody_out_is_only_a_warning() {
    let verify = "x-verify: &verify {crl-file: l, trusted-ca-file: ca}";
    for text in [
        "client-cert-auth: false\npeer-crl-file: ''\nallowed-cn: []\ntrusted-ca-file:".into(),
        "cert-file: c\nclient-cert-file: c\ncrt-file: c\ncores: 2".into(),
        "host-whitelist: 'a, b'".into(),
        "trusted-ca-file: ./ca\nclient-transport-security: {trusted-ca-file: ca}".into(),
        "peer-transport-security: {peer-client-cert-auth: true, trusted-ca-file: ca}".into(),
        "client-transport-security: {tls-min-version: TLS1.2, cors: '*'}".into(),
        format!("{verify}\npeer-transport-security: *verify"),
        format!("{verify}\npeer-transport-security: {{<<: *verify, trusted-ca-file: other}}"),
    ] {
        assert_eq!(dropped(&text, &[], ""), [""; 0], "{text}");
    }
    let env = [("ETCD_NAME", "b"), ("ETCD_CLIENT_CERT_AUTH", "false"), ("ETCDCTL_CA_FILE", "ca")];
    let parsed = run_file("require-auth: true", &env, "--require-auth --data-dir=d").expect("fine");
    assert_eq!(parsed.config.dropped_restrictions, [""; 0]);
    let warning = parsed.log.iter().find(|it| it.message.starts_with("ignoring settings beside"));
    let warning = warning.expect("a warning").render(LogFormat::Json, "");
    assert!(warning.contains(r#"["ETCD_NAME","--data-dir"]"#), "{warning}");
    let overridden = "--client-cert-auth --client-cert-auth=0 --peer-crl-file=l --peer-crl-file=";
    assert_eq!(dropped("", &[], overridden), [""; 0]);
}

#[test]
fn a_url_is_no_directory_for_backups() {
    for place in ["s3://bucket/prod", "gs:/bucket", "host:/backups"] {
        let said = reason(&run_in(&[], &format!("--backup-dir={place}")).expect_err(place));
        assert!(said.contains("takes a path on this machine"), "{said}");
    }
    for place in ["/mnt/a:b", "./s3:", "backups"] {
        run_in(&[], &format!("--backup-dir={place}")).expect(place);
    }
}

#[test]
fn a_duration_in_the_file_may_have_a_unit() {
    for text in ["backup-interval: 1h30m", "backup-interval: 5400000000000"] {
        let raw = crate::file::parse(text).expect("it is valid");
        assert_eq!(raw.backup_interval, 5_400_000_000_000);
    }
    let text = "backup-interval in the configuration file must be a duration such as 90s or 1h30m";
    assert_eq!(crate::file::parse("backup-interval: hourly").err(), Some(text.to_owned().into()));
}
