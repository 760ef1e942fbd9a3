//! Tests of CA files that change while they are in use.

use std::fs;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;

use tokio::io::AsyncReadExt;

use super::*;

/// Two CAs, and a file that trusts only the old one at first.
struct Rotation {
    old: Authority,
    new: Authority,
    file: PathBuf,
}

impl Rotation {
    fn new() -> Self {
        let old = Authority::new("old");
        let new = Authority::new("new");
        let rotation = Self { file: old.dir.path().join("bundle.pem"), old, new };
        rotation.trust(&[&rotation.old]);
        rotation
    }

    fn trust(&self, authorities: &[&Authority]) {
        let all: String = authorities.iter().map(|ca| pem(ca)).collect();
        fs::write(&self.file, all).expect("write");
    }

    /// Returns a server of the old CA that trusts the file.
    fn server(&self, platform: Platform) -> ServerTls {
        let options =
            ServerTlsOptions { trusted_ca_file: Some(self.file.clone()), ..self.old.server() };
        ServerTls::load(options, platform).expect("a server")
    }
}

fn pem(ca: &Authority) -> String {
    fs::read_to_string(ca.ca_file()).expect("read")
}

fn client(trusted: &Path, issuer: &Authority, platform: Platform) -> ClientTls {
    let options = ClientTlsOptions {
        trusted_ca_file: Some(trusted.into()),
        cert_and_key_files: Some(issuer.sign("client", &Ask::default())),
        ..ClientTlsOptions::default()
    };
    ClientTls::load(options, platform).expect("a client")
}

/// Returns the kind of the handshake, or `None` if either side rejects the other one.
fn handshake(client: Arc<ClientConfig>, server: &ServerTls) -> Option<HandshakeKind> {
    let (here, there) = tokio::io::duplex(64 << 10);
    let connect = async {
        let name = ServerName::try_from("localhost").expect("a name");
        let mut stream = TlsConnector::from(client).connect(name, here).await.ok()?;
        // The tickets for later sessions arrive before this byte.
        stream.read_u8().await.ok()
    };
    let settings = mainstay_runtime::tokio::Settings::default();
    let both = mainstay_runtime::tokio::Tokio::start(settings, |runtime| async move {
        let accept = async {
            let mut stream = server.accept(there, false).await.ok()?;
            server.check_peer(&runtime, stream.get_ref().1, None).await.ok()?;
            stream.write_u8(1).await.ok()?;
            stream.get_ref().1.handshake_kind()
        };
        tokio::join!(connect, accept)
    });
    let (connected, kind) = both.expect("a runtime");
    connected.and(kind)
}

fn connects(client: &ClientTls, server: &ServerTls) -> bool {
    handshake(client.config().expect("usable files"), server).is_some()
}

#[test]
fn a_server_follows_its_ca_file() {
    let it = Rotation::new();
    let server = it.server(platform());
    let clients = [&it.old, &it.new].map(|ca| client(&it.old.ca_file(), ca, platform()));
    let accepted = || clients.each_ref().map(|client| connects(client, &server));
    assert_eq!(accepted(), [true, false]);
    it.trust(&[&it.old, &it.new]);
    assert_eq!(accepted(), [true, true]);
    it.trust(&[&it.new]);
    assert_eq!(accepted(), [false, true]);
}

#[test]
fn a_client_follows_its_ca_file() {
    let it = Rotation::new();
    let client = client(&it.file, &it.old, platform());
    let servers =
        [&it.old, &it.new].map(|ca| ServerTls::load(ca.server(), platform()).expect("a server"));
    let accepted = || servers.each_ref().map(|server| connects(&client, server));
    assert_eq!(accepted(), [true, false]);
    it.trust(&[&it.old, &it.new]);
    assert_eq!(accepted(), [true, true]);
    it.trust(&[&it.new]);
    assert_eq!(accepted(), [false, true]);
}

#[test]
fn a_removed_ca_does_not_live_on_in_a_session() {
    for version in [Version::Tls12, Version::Tls13] {
        let it = Rotation::new();
        let server = it.server(platform());
        let protocol = Protocol { version_max: Some(version), ..Protocol::default() };
        let options =
            ClientTlsOptions { protocol, ..client(&it.old.ca_file(), &it.old, platform()).options };
        let config = ClientTls::load(options, platform()).and_then(|tls| tls.config());
        let mut config = (*config.expect("a client")).clone();
        config.resumption = Resumption::default();
        let config = Arc::new(config);
        let next = || handshake(config.clone(), &server);
        assert_eq!([next(), next()], [Some(HandshakeKind::Full), Some(HandshakeKind::Resumed)]);
        it.trust(&[&it.old, &it.new]);
        assert_eq!([next(), next()], [Some(HandshakeKind::Full), Some(HandshakeKind::Resumed)]);
        it.trust(&[&it.new]);
        assert_eq!(next(), None, "{version:?}");
    }
}

#[test]
fn an_unusable_ca_file_keeps_the_old_cas_and_causes_one_warning() {
    let it = Rotation::new();
    let server = it.server(platform());
    let clients = [&it.old, &it.new].map(|ca| client(&it.old.ca_file(), ca, platform()));
    let accepted = || clients.each_ref().map(|client| connects(client, &server));
    let new = pem(&it.new);
    let half = &new[..new.len() / 2];
    let malformed = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let contents = [
        String::new(),
        half.into(),
        format!("{new}{half}"),
        format!("{new}{malformed}"),
        format!("{new}{}", &new[1..]),
    ];
    for content in contents.map(Some).into_iter().chain([None]) {
        match &content {
            Some(content) => fs::write(&it.file, content).expect("write"),
            None => fs::remove_file(&it.file).expect("remove"),
        }
        let log = tempfile::NamedTempFile::new().expect("a file");
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().expect("open"));
        tracing::subscriber::with_default(subscriber.finish(), || {
            assert_eq!([accepted(), accepted()], [[true, false]; 2], "{content:?}");
        });
        let mut lines = String::new();
        log.as_file().read_to_string(&mut lines).expect("read");
        assert_eq!(lines.matches("CA file is unusable").count(), 1, "{content:?}: {lines}");
    }
    it.trust(&[&it.new]);
    assert_eq!(accepted(), [false, true]);
}

#[test]
fn an_idle_user_of_a_ca_file_keeps_what_another_one_has_read() {
    let it = Rotation::new();
    let shared = platform();
    let listener = it.server(shared.clone());
    let dialer = client(&it.file, &it.old, shared);
    it.trust(&[&it.new]);
    listener.ca_validity().expect("a CA file");
    it.trust(&[]);
    assert!(connects(&dialer, &ServerTls::load(it.new.server(), platform()).expect("a server")));
}

#[test]
fn a_pipe_with_cas_is_read_only_once() {
    let it = Rotation::new();
    let fill = |ca: &Authority| {
        let (reader, mut writer) = io::pipe().expect("a pipe");
        writer.write_all(pem(ca).as_bytes()).expect("write");
        fs::remove_file(&it.file).expect("remove");
        let name = format!("/proc/self/fd/{}", reader.as_raw_fd());
        std::os::unix::fs::symlink(name, &it.file).expect("a link");
        reader
    };
    let _first = fill(&it.old);
    let client = client(&it.file, &it.old, platform());
    let _second = fill(&it.new);
    assert!(connects(&client, &ServerTls::load(it.old.server(), platform()).expect("a server")));
}
