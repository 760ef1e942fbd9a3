//! Follows each flag that restricts TLS connections from the command line to its effect.

use mainstay_client::WatchSpec;
use mainstay_tls::testing::{Ask, Authority};
use mainstay_tls::{ClientTlsOptions, Protocol, Version};

use super::*;

/// Starts a member with TLS on both ports. Returns it with its client and peer endpoints.
async fn member(rt: &Runtime, ca: &Authority, flags: &str) -> (Server, [String; 2]) {
    let ServerTlsOptions { cert_file, key_file, .. } = ca.server();
    let dir = ca.dir.path();
    let [clients, peers] = ["clients", "peers"].map(|it| format!("unixs://{}/{it}", dir.display()));
    let mut line = format!("{flags} --listen-client-urls={clients} --listen-peer-urls={peers}");
    for side in ["", "peer-"] {
        line += &format!(" --{side}cert-file={}", cert_file.display());
        line += &format!(" --{side}key-file={}", key_file.display());
    }
    line += " --initial-advertise-peer-urls=http://localhost:2380";
    line += " --initial-cluster=default=http://localhost:2380";
    let line = line.replace("DIR", &dir.display().to_string());
    let config = config(&dir.join("data"), &Vec::from_iter(line.split_whitespace()));
    (start(config, rt.clone()).await.expect("started"), [clients, peers])
}

fn connect(rt: &Runtime, ca: &Authority, endpoint: &str, tls: ClientTlsOptions) -> Client {
    let tls = ClientTlsOptions { trusted_ca_file: Some(ca.ca_file()), ..tls };
    let options = Options { endpoints: vec![endpoint.to_owned()], tls, ..Options::default() };
    Client::new(rt, &options).expect("an endpoint")
}

fn holder(ca: &Authority, cn: &'static str, serial: u64) -> ClientTlsOptions {
    let ask = Ask { cn, hosts: vec![format!("{cn}.test")], serial: Some(serial), ..Ask::default() };
    ClientTlsOptions { cert_and_key_files: Some(ca.sign(cn, &ask)), ..Default::default() }
}

async fn is_admitted(client: &Client) -> bool {
    client.page("/version", None).await.is_ok()
}

#[test]
fn each_flag_rejects_its_clients_at_its_own_port() {
    const CAS: &str = "--trusted-ca-file=DIR/ca.pem --peer-trusted-ca-file=DIR/ca.pem";
    // The callers are: good, bad, without a certificate, only TLS 1.2 with AES-128, only TLS 1.3.
    for (base, flag, expected) in [
        ("", "", "+++++ +++++"),
        ("", "--trusted-ca-file=DIR/ca.pem", "++-++ +++++"),
        ("", "--peer-trusted-ca-file=DIR/ca.pem", "+++++ ++-++"),
        (CAS, "--client-crl-file=DIR/list.crl", "+--++ ++-++"),
        (CAS, "--peer-crl-file=DIR/list.crl", "++-++ +--++"),
        (CAS, "--client-cert-allowed-hostname=good.test", "+--++ ++-++"),
        (CAS, "--peer-cert-allowed-hostname=good.test", "++-++ +--++"),
        (CAS, "--peer-cert-allowed-cn=good", "++-++ +--++"),
        ("", "--tls-min-version=TLS1.3", "+++-+ +++-+"),
        ("", "--tls-max-version=TLS1.2", "++++- ++++-"),
        ("", "--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", "+++-+ +++-+"),
    ] {
        let ca = Authority::new("ca");
        ca.revoke(2);
        let good = holder(&ca, "good", 1);
        let cipher_suites = vec!["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".to_owned()];
        let [old, new] = [
            Protocol { version_max: Some(Version::Tls12), cipher_suites, ..Protocol::default() },
            Protocol { version_min: Version::Tls13, ..Protocol::default() },
        ]
        .map(|protocol| ClientTlsOptions { protocol, ..good.clone() });
        let callers = [good, holder(&ca, "bad", 2), ClientTlsOptions::default(), old, new];
        run(async |rt| {
            let (server, endpoints) = member(&rt, &ca, &format!("{base} {flag}")).await;
            let mut found = String::new();
            for endpoint in endpoints {
                for tls in callers.clone() {
                    found += if is_admitted(&connect(&rt, &ca, &endpoint, tls)).await {
                        "+"
                    } else {
                        "-"
                    };
                }
                found += " ";
            }
            assert_eq!(found.trim(), expected, "{flag}");
            server.stop().await;
        });
    }
}

#[test]
fn a_revocation_ends_open_connections_of_that_certificate_only() {
    let ca = Authority::new("ca");
    let list = ca.revoke(99);
    run(async |rt| {
        let flags = "--trusted-ca-file=DIR/ca.pem --client-crl-file=DIR/list.crl";
        let (server, [endpoint, _]) = member(&rt, &ca, flags).await;
        let [good, bad] = [("good", 1), ("bad", 2)]
            .map(|(cn, serial)| connect(&rt, &ca, &endpoint, holder(&ca, cn, serial)));
        let [mut kept, mut ended] =
            [&good, &bad].map(|it| it.watch(WatchSpec { key: "a".into(), ..Default::default() }));
        for watch in [&mut kept, &mut ended] {
            assert!(watch.next().await.expect("a response").created);
        }
        ca.revoke(2);
        while bad.status(Default::default(), Some(Duration::from_secs(2))).await.is_ok() {
            rt.sleep(Duration::from_millis(100)).await;
        }

        // No new connection works without the file, so the good client must have kept its own.
        std::fs::remove_file(list).expect("removed");
        rt.sleep(Duration::from_millis(2500)).await;
        good.put(pb::PutRequest { key: "a".into(), ..Default::default() }, None)
            .await
            .expect("put");
        assert_eq!(kept.next().await.expect("an event").events.len(), 1);
        let leaked = timeout(&rt, Duration::from_millis(300), ended.next()).await;
        assert!(!matches!(leaked, Ok(Ok(_))), "the revoked client got {leaked:?}");
        server.stop().await;
    });
}
