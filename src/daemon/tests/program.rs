//! The server's program starts, serves and ends. This test also makes `scripts/check` build the
//! program, for tests with real processes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

/// Returns an address that nobody uses.
fn free_address() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("the kernel has a free port");
    listener.local_addr().expect("it has an address").to_string()
}

/// Asks a member for its health.
fn health(address: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("the member listens");
    stream.set_read_timeout(Some(Duration::from_secs(30))).expect("a time limit");
    let request = b"GET /health HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n";
    stream.write_all(request).expect("sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    response
}

/// Starts the server, checks its health and stops it. Returns the log of its start.
fn serve(environment: &[(&str, &str)]) -> String {
    let dir = tempfile::tempdir().expect("a directory");
    let address = free_address();
    let mut server = Command::new(env!("CARGO_BIN_EXE_mainstay"));
    server.envs(environment.iter().copied());
    server.arg("--data-dir").arg(dir.path().join("data")).args([
        &format!("--listen-client-urls=http://{address}")[..],
        &format!("--advertise-client-urls=http://{address}"),
        "--listen-peer-urls=http://127.0.0.1:0",
        "--initial-advertise-peer-urls=http://127.0.0.1:0",
        "--initial-cluster=default=http://127.0.0.1:0",
    ]);
    let mut server = server.stderr(Stdio::piped()).spawn().expect("the program starts");
    let log = BufReader::new(server.stderr.take().expect("a pipe"));
    let mut lines = log.lines().map(|line| line.expect("text"));
    let mut start = String::new();
    while !start.contains("serving client traffic insecurely") {
        start += &lines.next().unwrap_or_else(|| panic!("the server has ended: {start}"));
    }
    let response = health(&address);
    assert!(response.contains("\"health\":\"true\""), "{response}");

    kill_process(Pid::from_child(&server), Signal::TERM).expect("the server runs");
    // The program ends with the signal, or its log would never end.
    lines.for_each(drop);
    assert!(!server.wait().expect("it has ended").success());
    start
}

#[test]
fn the_server_starts_serves_and_ends() {
    serve(&[]);
}

#[test]
fn the_environment_names_the_cas_of_the_system_and_there_may_be_none() {
    let fixture = |name| format!("{}/../tls/src/fixtures/{name}", env!("CARGO_MANIFEST_DIR"));
    for (file, has_none) in [("missing", true), ("p521-ca.pem", false)] {
        let log = serve(&[
            ("ETCD_PEER_CERT_FILE", &fixture("p521.pem")),
            ("ETCD_PEER_KEY_FILE", &fixture("p521.key")),
            ("SSL_CERT_FILE", &fixture(file)),
            ("SSL_CERT_DIR", &fixture("missing")),
        ]);
        assert_eq!(log.contains("no certificate is trusted"), has_none, "{log}");
    }
}

#[test]
fn the_version_has_etcds_four_lines_and_names_the_commit() {
    let output = Command::new(env!("CARGO_BIN_EXE_mainstay")).arg("--version").output();
    let output = output.expect("the program starts");
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    let stdout = String::from_utf8(output.stdout).expect("UTF-8");
    let (keys, values): (Vec<_>, Vec<_>) =
        stdout.lines().map(|line| line.split_once(": ").expect("a key and a value")).unzip();
    assert_eq!(keys, ["etcd Version", "Git SHA", "Go Version", "Go OS/Arch"]);
    assert_eq!(values[0], "3.7.1");

    // Without git or a repository, there is no output and no commit.
    let head = Command::new("git").args(["rev-parse", "HEAD"]).output();
    let head = String::from_utf8(head.map(|it| it.stdout).unwrap_or_default()).expect("UTF-8");
    let expected = option_env!("MAINSTAY_COMMIT").unwrap_or(&head);
    let (release, commit) = values[1].split_once('+').unwrap_or((values[1], ""));
    assert_eq!(release, concat!("mainstay-", env!("CARGO_PKG_VERSION")));
    assert_eq!(commit.is_empty(), expected.is_empty(), "{stdout}");
    assert!(expected.starts_with(commit), "{commit} must be the beginning of {expected}");
}
