//! Tests of the settings of ports.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use mainstay_config::{TlsSettings, Url};
use mainstay_net::Security;
use mainstay_runtime::tokio::{Settings, Tokio};
use mainstay_tls::testing::Authority;

use super::client_ports::{ClientPort, client_ports};
use super::*;

pub(super) fn config(dir: &Path, flags: &[&str]) -> Config {
    let dir = format!("--data-dir={}", dir.display());
    let url = "http://127.0.0.1:0";
    let urls = [format!("--listen-client-urls={url}"), format!("--advertise-client-urls={url}")];
    let own = ["mainstay", &dir, &urls[0], &urls[1]];
    let args: Vec<String> = own.iter().chain(flags).map(|&arg| arg.to_owned()).collect();
    mainstay_config::parse(&args, &BTreeMap::new()).expect("the flags are right").config
}

pub(super) fn run<F: Future>(main: impl FnOnce(Runtime) -> F) -> F::Output {
    Tokio::start(Settings::default(), main).expect("a runtime")
}

#[test]
fn metrics_urls_speak_tls_beside_clients_in_plain_text() {
    let authority = Authority::new("root");
    let tls = authority.server();
    let cert = tls.cert_file.display();
    let key = tls.key_file.display();
    let flags = [
        &format!("--cert-file={cert}")[..],
        &format!("--key-file={key}"),
        "--listen-metrics-urls=https://127.0.0.1:0",
    ];
    let mut config = config(authority.dir.path(), &flags);
    run(|rt| async move {
        let loaded = Certificates::load(&config, &rt).expect("a certificate and its key");
        let security = |urls: &[Url]| loaded.client_security(&[&urls[0]]);
        assert!(matches!(security(&config.listen_metrics_urls), Security::Tls(_)));
        assert!(matches!(security(&config.listen_client_urls), Security::Plain));
        config.client_tls = TlsSettings::default();
        let rejected = Certificates::load(&config, &rt).err().expect("no certificate").to_string();
        let wanted = "cannot listen on TLS for 127.0.0.1:0: KeyFile and CertFile are not presented";
        assert_eq!(rejected, wanted);
    });
}

#[test]
fn the_flags_about_pings_reach_the_client_port() {
    let dir = tempfile::tempdir().expect("dir");
    let flags = [
        "--grpc-keepalive-min-time=7s",
        "--grpc-keepalive-interval=8s",
        "--grpc-keepalive-timeout=9s",
    ];
    let config = config(dir.path(), &flags);
    let loaded = run(|rt| async move { Certificates::load(&config, &rt).map(|tls| (config, tls)) });
    let (config, tls) = loaded.expect("no certificate is needed");
    let options = client_ports(&config, &tls)[0].options(&config);
    let http2 = options.http2;
    let set = [options.ping_interval_min, http2.keepalive_interval, http2.keepalive_timeout];
    assert_eq!(set, [7, 8, 9].map(Duration::from_secs));
}

#[test]
fn each_address_for_clients_is_one_port_with_its_own_traffic() {
    let authority = Authority::new("root");
    let tls = authority.server();
    let files = [
        format!("--cert-file={}", tls.cert_file.display()),
        format!("--key-file={}", tls.key_file.display()),
    ];
    let ports = |urls: &str, http_urls: &str| -> Vec<String> {
        let urls = format!("--listen-client-urls={urls}");
        let http_urls = format!("--listen-client-http-urls={http_urls}");
        let config = config(authority.dir.path(), &[&files[0], &files[1], &urls, &http_urls]);
        run(|rt| async move {
            let tls = Certificates::load(&config, &rt).expect("a certificate and its key");
            let describe = |port: &ClientPort| {
                let security = match port.security {
                    Security::Plain => "plain",
                    Security::Tls(_) => "TLS",
                    Security::Either(_) => "either",
                };
                format!("{} {} {security}", port.url.address(), port.traffic.as_str())
            };
            client_ports(&config, &tls).iter().map(describe).collect()
        })
    };
    assert_eq!(
        ports("http://127.0.0.1:1,http://127.0.0.1:2,https://127.0.0.1:1,https://127.0.0.1:3", ""),
        [
            "127.0.0.1:1 grpc+http either",
            "127.0.0.1:2 grpc+http plain",
            "127.0.0.1:3 grpc+http TLS"
        ]
    );
    assert_eq!(
        ports("https://127.0.0.1:1", "http://127.0.0.1:2,https://127.0.0.1:2"),
        ["127.0.0.1:1 grpc TLS", "127.0.0.1:2 http either"]
    );
}
