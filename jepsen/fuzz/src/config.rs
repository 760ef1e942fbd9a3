//! Fuzzes the parsers for flags, environment variables, the configuration file and URLs.

use std::collections::BTreeMap;
use std::io::{Seek, SeekFrom, Write};

use mainstay_config::{self as config, Config, LogFormat, LogLine, Url};

/// Seed inputs for [`read_flags`]: one argument per line, then optionally a blank line and one
/// environment variable per line.
pub(crate) fn flags() -> Vec<Vec<u8>> {
    let lines = [
        "--name=m1\n--data-dir\n/d\n--listen-client-urls=http://0.0.0.0:2379,https://[::1]:1\n\
         --advertise-client-urls=http://h:2379\n--cert-file=c\n--key-file=k",
        "--listen-peer-urls=http://0.0.0.0:2380\n--listen-client-urls=http://0.0.0.0:2379\n\
         --heartbeat-interval=0x64\n\
         --election-timeout=1_000\n--quota-backend-bytes=-1\n--auto-compaction-retention=1h30m",
        "--initial-cluster=a=http://127.0.0.1:1,b=http://[::1]:2,a=unix:///s\n--name=a\n\
         --initial-cluster-state=existing\n\
         --initial-advertise-peer-urls=http://127.0.0.1:1\n-pre-vote=false\n--force-new-cluster",
        "--log-outputs=stdout,/x\n--log-level=debug\n--log-format=console\n--enable-log-rotation\n\
         --log-rotation-config-json={\"maxsize\": 1, \"maxage\": 2, \"maxbackups\": 3, \
         \"compress\": false}",
        "--auth-token=jwt,pub-key=a,priv-key=b,sign-method=RS256,ttl=10m\n--bcrypt-cost=31\n\
         --cors=*\n\
         --cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256\n--tls-min-version=TLS1.3\n\
         --feature-gates=A=true",
        "\nETCD_NAME=m\nETCD_HEARTBEAT_INTERVAL=0x10\nETCD_MAX_TXN_OPS=18446744073709551615\n\
         ETCD_VERSION=1\nPATH=/",
        "--watch-progress-notify-interval=1.5h\n--grpc-keepalive-min-time=9223372036854775807ns\n\
         --corrupt-check-time=-1s\n\
         --client-cert-allowed-hostname=a,b\n--compaction-batch-limit=-9223372036854775808\n\
         --snapshot-count=0",
        "--version\n--",
        "-h",
    ];
    lines.map(|text| text.as_bytes().to_vec()).into()
}

/// Parses the input as a command line and an environment.
pub(crate) fn read_flags(input: &[u8]) -> Result<(), String> {
    let text = String::from_utf8_lossy(input);
    let (flags, variables) = text.split_once("\n\n").unwrap_or((&text, ""));
    // Don't let the fuzzer open arbitrary files through `--config-file` or `ETCD_CONFIG_FILE`.
    if text.to_lowercase().replace('_', "-").contains("config-file") {
        return Ok(());
    }
    let args = std::iter::once("mainstay").chain(flags.split('\n')).map(str::to_owned).collect();
    let variables = variables.split('\n').filter_map(|line| line.split_once('='));
    parse(&args, &variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

fn parse(args: &Vec<String>, env: &BTreeMap<String, String>) -> Result<(), String> {
    match config::parse(args, env) {
        Ok(parsed) => {
            run_startup_steps(parsed.config);
            check_log(&parsed.log)
        }
        Err(exit) => {
            let (stdout, stderr) = exit.render("now");
            if exit.code != 0 && stdout.is_empty() && stderr.is_empty() {
                return Err(format!("it exits with code {} without a message", exit.code));
            }
            check_log(&exit.log)
        }
    }
}

/// Runs the startup steps that depend only on the configuration, with made-up DNS results.
fn run_startup_steps(mut config: Config) {
    for host in ["10.0.0.1", "fe80::1"] {
        if config.needs_default_host() {
            config.use_default_host(host);
        }
    }
    let addresses = config.addresses_to_resolve().into_iter();
    let resolved = addresses.map(|address| (address, Ok("10.0.0.1:1".to_owned()))).collect();
    // Contradictory flags give an error here, which is fine. We only look for panics.
    let _ = config.check_bootstrap(&resolved);
}

/// Checks that each entry renders as a single line of valid JSON, which log collectors rely on.
fn check_log(lines: &[LogLine]) -> Result<(), String> {
    for line in lines {
        let text = line.render(LogFormat::Json, "now");
        let json: Result<serde_json::Value, _> = serde_json::from_str(&text);
        if json.is_err() || text.contains('\n') {
            return Err(format!("this log line is not JSON: {text}"));
        }
    }
    Ok(())
}

pub(crate) fn files() -> Vec<Vec<u8>> {
    let texts = [
        "name: m1\ndata-dir: '/d'\nlisten-client-urls: \
         http://127.0.0.1:1,http://127.0.0.1:2\nadvertise-client-urls: http://h:1\n\
         heartbeat-interval: 100\nelection-timeout: 1000\npre-vote: yes\nquota-backend-bytes: \
         0x10\n",
        "client-transport-security:\n  cert-file: c\n  key-file: k\n  client-cert-auth: on\n  \
         allowed-cn: [a, b]\n\
         peer-transport-security: {auto-tls: true, allowed-hostname: [\"x\"]}\nlog-outputs: \
         [stderr]\ncors: '*'\n",
        "a: &a [x, x, x, x, x, x, x, x]\nb: &b [*a, *a, *a, *a, *a, *a, *a, *a]\nc: &c [*b, *b, \
         *b, *b, *b, *b, *b, *b]\nlog-outputs: *c\n",
        "%YAML 1.2\n---\n# A comment.\nname: !!str |\n  long\n  text\ndiscovery-config:\n  \
         client:\n    dial-timeout: 5000000000\n...\n---\nb: 1\n",
        "? {a: 1}\n: [b, {c: ~}]\ninitial-cluster: >-\n  a=http://h:1,\n  \
         b=http://i:1\nauto-compaction-retention: \"1\"\n",
    ];
    texts.map(|text| text.as_bytes().to_vec()).into()
}

pub(crate) fn read_file(input: &[u8]) -> Result<(), String> {
    thread_local! {
        static FILE: tempfile::NamedTempFile = tempfile::NamedTempFile::new().expect("a file");
    }
    let path = FILE.with(|file| {
        let mut open = file.as_file();
        let written = open.set_len(0).and_then(|()| open.seek(SeekFrom::Start(0)));
        written.and_then(|_| open.write_all(input)).map_err(|error| error.to_string())?;
        Ok::<_, String>(file.path().display().to_string())
    })?;
    parse(&vec!["mainstay".to_owned(), "--config-file".to_owned(), path], &BTreeMap::new())
}

pub(crate) fn urls() -> Vec<Vec<u8>> {
    let texts = [
        "http://localhost:2379",
        "https://u:p@[fe80::1%25eth0]:1?q=1#f",
        "unix:///run/m%20x.sock",
        "unixs://m.sock:1",
        "HTTP://Host:65535",
        "http://[::ffff:10.0.0.1]:0",
        "unix:run/é",
    ];
    texts.map(|text| text.as_bytes().to_vec()).into()
}

/// Parses a URL, and checks that its string form parses to the same URL. This matters because the
/// membership stores URLs as strings.
pub(crate) fn read_url(input: &[u8]) -> Result<(), String> {
    let Ok(url) = Url::parse(&String::from_utf8_lossy(input)) else { return Ok(()) };
    let again = Url::parse(url.as_str())
        .map_err(|error| format!("it rejects its own string {:?}: {error}", url.as_str()))?;
    let parts = |url: &Url| {
        let address = url.address().to_owned();
        let host = url.host().to_owned();
        (url.as_str().to_owned(), url.scheme(), address, host, url.port(), url.socket_path())
    };
    let before = parts(&url);
    let after = parts(&again);
    if before == after { Ok(()) } else { Err(format!("{before:?} becomes {after:?}")) }
}
