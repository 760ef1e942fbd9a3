//! Handshakes and certificates on real connections.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mainstay_runtime::{Address, Runtime, Stream};
use mainstay_tls::Generated;
use mainstay_tls::testing::{Ask, Authority, platform, version_1};
use mainstay_tls::{Allowed, ClientTlsOptions, ServerTls, ServerTlsOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Code;

use super::{GET_HELLO, channel, raw, run, secure, secure_channel, who};
use crate::*;

#[test]
fn tls_clients_are_known_by_their_certificate() {
    run(|rt| async move {
        let ca = Authority::new("ca");
        let trusted_ca_file = Some(ca.ca_file());
        let server = secure(
            &rt,
            ServerTlsOptions { trusted_ca_file: trusted_ca_file.clone(), ..ca.server() },
        )
        .await;
        let to = server.serving.address();
        let own = ca.sign("client", &Ask { cn: "alice", ..Ask::default() });
        let with = |own: Option<(PathBuf, PathBuf)>| ClientTlsOptions {
            trusted_ca_file: trusted_ca_file.clone(),
            cert_and_key_files: own,
            ..ClientTlsOptions::default()
        };
        let known = secure_channel(&rt, to, with(Some(own)));
        assert_eq!(who(&known).await.expect("let in"), "alice secure=true");

        let foreign = |ca: &str| {
            let ca = Authority::new(ca);
            let (cert, key) = ca.sign("client", &Ask { cn: "mallory", ..Ask::default() });
            (ca, cert, key)
        };
        let same_name = foreign("ca");
        let other_name = foreign("other");
        let unauthenticated = [
            (None, "the server requires a client certificate"),
            (Some(&same_name), "rejected the certificate of this client: its signature is wrong"),
            (Some(&other_name), "the certificate of this client: it does not trust the CA"),
        ];
        let mut rejections = 0;
        // With TLS 1.3, the client finishes the handshake before the server has its certificate.
        for version_max in [None, Some(mainstay_tls::Version::Tls12)] {
            for (client_files, reason) in &unauthenticated {
                let own = client_files.map(|(_, cert, key)| (cert.clone(), key.clone()));
                let mut options = with(own);
                options.protocol.version_max = version_max;
                let rejected = who(&secure_channel(&rt, to, options)).await.expect_err("rejected");
                assert_eq!(rejected.code(), Code::Unavailable, "{rejected}");
                assert!(rejected.message().contains(reason), "{rejected}");
                rejections += 1;
                // The server counts the rejection after the client has got it.
                while server.rejections.of(mainstay_metrics::Protocol::Tls).get() < rejections {
                    rt.sleep(Duration::from_millis(1)).await;
                }
                assert_eq!(server.rejections.of(mainstay_metrics::Protocol::Tls).get(), rejections);
            }
        }

        let old = (version_1("v1-client.pem"), version_1("v1-client.key"));
        who(&secure_channel(&rt, to, with(Some(old.clone())))).await.expect_err("another CA");
        let trusting_old =
            ServerTlsOptions { trusted_ca_file: Some(version_1("v1-ca.pem")), ..ca.server() };
        for version_max in [None, Some(mainstay_tls::Version::Tls12)] {
            let mut trusting_old = trusting_old.clone();
            trusting_old.protocol.version_max = version_max;
            let server = secure(&rt, trusting_old).await;
            let client = secure_channel(&rt, server.serving.address(), with(Some(old.clone())));
            assert_eq!(who(&client).await.expect("version 1"), "old client secure=true");
        }
    });
}

#[test]
fn a_certificate_may_be_its_own_ca_on_both_sides() {
    run(|rt| async move {
        let dir = tempfile::tempdir().expect("dir");
        let wall = Duration::from_secs(1_893_456_000);
        let Generated { cert_file, key_file } =
            mainstay_tls::generate(dir.path(), &["127.0.0.1".into()], 1, wall).expect("generated");
        let options =
            ServerTlsOptions { cert_file: cert_file.clone(), key_file, ..Default::default() };
        let server = secure(&rt, options).await;
        let client = ClientTlsOptions { trusted_ca_file: Some(cert_file), ..Default::default() };
        let client = secure_channel(&rt, server.serving.address(), client);
        assert_eq!(who(&client).await.expect("trusted"), "nobody secure=true");
    });
}

#[test]
fn a_server_of_a_foreign_ca_or_with_another_name_is_not_trusted() {
    run(|rt| async move {
        let ca = Authority::new("ca");
        let server = secure(&rt, ca.server()).await;
        let to = server.serving.address();
        let options = |ca: &Authority, name: Option<&str>| ClientTlsOptions {
            trusted_ca_file: Some(ca.ca_file()),
            server_name: name.map(str::to_owned),
            ..ClientTlsOptions::default()
        };
        who(&secure_channel(&rt, to, options(&ca, None))).await.expect("by address");
        who(&secure_channel(&rt, to, options(&ca, Some("localhost")))).await.expect("by name");
        who(&secure_channel(&rt, to, options(&ca, Some("elsewhere")))).await.expect_err("name");
        let foreign = Authority::new("ca");
        who(&secure_channel(&rt, to, options(&foreign, None))).await.expect_err("foreign");
        let insecure = ClientTlsOptions { insecure_skip_verify: true, ..options(&foreign, None) };
        who(&secure_channel(&rt, to, insecure)).await.expect("anybody");
    });
}

#[test]
fn rejections_after_the_handshake_go_by_revocation_names_and_address() {
    run(|rt| async move {
        let ca = Authority::new("ca");
        let ask = |cn, hosts: &[&str], serial| Ask {
            cn,
            hosts: hosts.iter().map(|&host| host.to_owned()).collect(),
            serial: Some(serial),
            ..Ask::default()
        };
        let good = ca.sign("good", &ask("good", &["localhost"], 1));
        let revoked = ca.sign("revoked", &ask("good", &["localhost"], 2));
        let elsewhere = ca.sign("elsewhere", &ask("good", &["10.0.0.1"], 3));
        let other = ca.sign("other", &ask("other", &[], 4));
        let base = || ServerTlsOptions { trusted_ca_file: Some(ca.ca_file()), ..ca.server() };
        let with = |allowed| ServerTlsOptions { allowed, ..base() };
        let lets_in = async |options: &ServerTlsOptions, own: &(PathBuf, PathBuf)| {
            let server = secure(&rt, options.clone()).await;
            let client = ClientTlsOptions {
                trusted_ca_file: Some(ca.ca_file()),
                cert_and_key_files: Some(own.clone()),
                ..ClientTlsOptions::default()
            };
            let response = who(&secure_channel(&rt, server.serving.address(), client)).await;
            if let Err(rejected) = &response {
                let hint = "perhaps because it rejects the certificate of this client";
                assert!(rejected.message().contains(hint), "{rejected}");
            }
            response.is_ok()
        };
        let listed = with(Allowed { crl_file: Some(ca.revoke(2)), ..Allowed::default() });
        assert!(lets_in(&listed, &good).await && !lets_in(&listed, &revoked).await);
        let named = with(Allowed { cns: vec!["good".into()], ..Allowed::default() });
        assert!(lets_in(&named, &good).await && !lets_in(&named, &other).await);
        let hosts = with(Allowed { hostnames: vec!["localhost".into()], ..Allowed::default() });
        assert!(lets_in(&hosts, &good).await && !lets_in(&hosts, &elsewhere).await);
        let placed = ServerTlsOptions { check_address: true, ..base() };
        assert!(lets_in(&placed, &good).await && lets_in(&placed, &other).await);
        assert!(!lets_in(&placed, &elsewhere).await);
    });
}

#[test]
fn revocation_and_names_are_checked_in_both_directions() {
    run(|rt| async move {
        let ca = Authority::new("ca");
        let sign = |cn, host: &str, serial| {
            let hosts = vec!["localhost".to_owned(), host.to_owned()];
            ca.sign(host, &Ask { cn, hosts, serial: Some(serial), ..Ask::default() })
        };
        let ours = sign("ours", "ours.test", 1);
        let other = sign("other", "other.test", 2);
        let connects = async |server: (&(PathBuf, PathBuf), &Allowed),
                              client: (&(PathBuf, PathBuf), &Allowed)| {
            let (cert_file, key_file) = server.0.clone();
            let options = ServerTlsOptions {
                cert_file,
                key_file,
                trusted_ca_file: Some(ca.ca_file()),
                allowed: server.1.clone(),
                ..ServerTlsOptions::default()
            };
            let server = secure(&rt, options).await;
            let client = ClientTlsOptions {
                trusted_ca_file: Some(ca.ca_file()),
                cert_and_key_files: Some(client.0.clone()),
                server_name: Some("localhost".to_owned()),
                allowed: client.1.clone(),
                ..ClientTlsOptions::default()
            };
            who(&secure_channel(&rt, server.serving.address(), client)).await.is_ok()
        };
        let anybody = Allowed::default();
        let cns = Allowed { cns: vec!["x".into(), "ours".into()], ..Allowed::default() };
        let hostnames = Allowed { hostnames: vec!["ours.test".into()], ..Allowed::default() };
        let crl_file = Allowed { crl_file: Some(ca.revoke(2)), ..Allowed::default() };
        for allowed in [cns, hostnames, crl_file] {
            assert!(connects((&ours, &allowed), (&ours, &allowed)).await, "{allowed:?}");
            assert!(!connects((&ours, &allowed), (&other, &anybody)).await, "accepts {allowed:?}");
            assert!(!connects((&other, &anybody), (&ours, &allowed)).await, "dials {allowed:?}");
        }
    });
}

#[test]
fn a_name_in_a_certificate_that_nobody_checked_proves_nothing() {
    run(|rt| async move {
        let ca = Authority::new("ca");
        let server = secure(&rt, ca.server()).await;
        let allowed = Allowed { cns: vec!["server".into()], ..Allowed::default() };
        let client = |insecure_skip_verify| ClientTlsOptions {
            trusted_ca_file: Some(ca.ca_file()),
            insecure_skip_verify,
            allowed: allowed.clone(),
            ..ClientTlsOptions::default()
        };
        let to = server.serving.address();
        who(&secure_channel(&rt, to, client(false))).await.expect("the name is right");
        who(&secure_channel(&rt, to, client(true))).await.expect_err("anybody can use that name");
    });
}

/// Does a TLS handshake that offers `protocols`.
pub(super) async fn handshake(
    rt: &Runtime,
    to: &Address,
    ca: &Authority,
    protocols: &[&str],
) -> std::io::Result<tokio_rustls::client::TlsStream<Box<dyn Stream>>> {
    let mut roots = rustls::RootCertStore::empty();
    let pem = std::fs::read(ca.ca_file())?;
    for der in rustls_pki_types::pem::PemObject::pem_slice_iter(&pem) {
        roots.add(der.expect("PEM")).expect("a root");
    }
    let provider = mainstay_tls::cryptography::current();
    let mut config = rustls::ClientConfig::builder_with_details(provider, Arc::new(platform()))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    let name = rustls_pki_types::ServerName::try_from("localhost").expect("name");
    let stream = rt.connect(to).await?;
    tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

/// Does a TLS handshake that offers `protocols`. Returns the chosen protocol.
async fn agree(
    rt: &Runtime,
    to: &Address,
    ca: &Authority,
    protocols: &[&str],
) -> std::io::Result<(Option<Vec<u8>>, String)> {
    let mut stream = handshake(rt, to, ca, protocols).await?;
    let agreed = stream.get_ref().1.alpn_protocol().map(<[u8]>::to_vec);
    let mut response = String::new();
    if agreed.is_none() {
        stream.write_all(GET_HELLO.as_bytes()).await?;
        stream.read_to_string(&mut response).await?;
    }
    Ok((agreed, response))
}

#[test]
fn alpn_offers_http2_and_forgives_clients_that_know_only_http1() {
    run(|rt| async move {
        let ca = Authority::new("ca");
        let server = secure(&rt, ca.server()).await;
        let to = server.serving.address();
        for offer in [&["h2"][..], &["http/1.1", "h2"], &["x", "h2"]] {
            let (agreed, _) = agree(&rt, to, &ca, offer).await.expect("agreed");
            assert_eq!(agreed.as_deref(), Some(&b"h2"[..]), "{offer:?}");
        }
        for offer in [&[][..], &["http/1.1"], &["x", "http/1.1"]] {
            let (agreed, response) = agree(&rt, to, &ca, offer).await.expect("agreed");
            assert_eq!(agreed, None, "{offer:?}");
            assert!(response.ends_with("hello 0"), "{response}");
        }
        agree(&rt, to, &ca, &["x"]).await.expect_err("no protocol in common");
    });
}

#[test]
fn a_tls_port_closes_on_plaintext_unless_it_accepts_both() {
    run(|rt| async move {
        let ca = Authority::new("ca");
        let server = secure(&rt, ca.server()).await;
        assert_eq!(raw(&rt, server.serving.address(), GET_HELLO).await, "");
        let tls = Arc::new(ServerTls::load(ca.server(), platform()).expect("tls"));
        let options = Options::new(Endpoint::Client, Security::Either(tls));
        let either = crate::tests::server(&rt, &Address::tcp("127.0.0.1", 0), options).await;
        let to = either.serving.address();
        assert!(raw(&rt, to, GET_HELLO).await.ends_with("hello 0"));
        assert_eq!(who(&channel(&rt, to)).await.expect("plain"), "nobody secure=false");
        let client = ClientTlsOptions { trusted_ca_file: Some(ca.ca_file()), ..Default::default() };
        let client = secure_channel(&rt, to, client);
        assert_eq!(who(&client).await.expect("tls"), "nobody secure=true");
    });
}

#[test]
fn a_renewed_certificate_is_used_and_a_broken_one_rejects() {
    run(|rt| async move {
        let old = Authority::new("old");
        let new = Authority::new("new");
        let options = old.server();
        let cert_file = options.cert_file.clone();
        let key_file = options.key_file.clone();
        let server = secure(&rt, options).await;
        let to = server.serving.address();
        let trusts = async |ca: &Authority| {
            let options =
                ClientTlsOptions { trusted_ca_file: Some(ca.ca_file()), ..Default::default() };
            who(&secure_channel(&rt, to, options)).await
        };
        trusts(&old).await.expect("as loaded");
        let renewed = new.server();
        std::fs::copy(&renewed.cert_file, &cert_file).expect("copy");
        let between = trusts(&new).await.expect_err("certificate and key do not match");
        assert!(between.message().contains("alert"), "{between}");
        std::fs::copy(&renewed.key_file, &key_file).expect("copy");
        trusts(&new).await.expect("renewed");
        trusts(&old).await.expect_err("the old one is gone");
    });
}
