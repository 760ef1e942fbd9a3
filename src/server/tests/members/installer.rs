//! Tests with the settings that Kubernetes installers give to etcd. A member must start with each
//! of them.
//!
//! The files in `installers/` contain the settings that the installers write for a first member,
//! including optional ones. The kind of the file shows how the settings reach the server: as flags,
//! as variables or in a configuration file. The test replaces the names in braces with its own
//! values. `jepsen/e2e/server/installers.sh` reads these files too, and `installers/probes.tsv`.

use std::collections::BTreeMap;
use std::path::Path;

use mainstay_tls::testing::Authority;

use super::*;

const KUBEADM: &str = include_str!("../../src/start/installers/kubeadm.flags");
const TALOS: &str = include_str!("../../src/start/installers/talos.flags");
const TALOS_VARIABLES: &str = include_str!("../../src/start/installers/talos.env");
const KUBESPRAY: &str = include_str!("../../src/start/installers/kubespray.env");
const K3S: &str = include_str!("../../src/start/installers/k3s.yaml");
const RKE2: &str = include_str!("../../src/start/installers/rke2.yaml");

/// Fills in directories and addresses. The kernel chooses the ports, so the HTTP port needs an
/// address of its own.
fn filled(text: &str, pki: &Path, data: &Path) -> String {
    let mut text = text
        .replace("{pki}", &pki.display().to_string())
        .replace("{data}", &data.display().to_string())
        .replace("127.0.0.1:2382", "127.0.0.3:0")
        .replace("{ip}", "127.0.0.2");
    for port in ["2379", "2380", "2381"] {
        text = text.replace(&format!(":{port}"), ":0");
    }
    text
}

/// Starts a member with these sources of settings, and returns the number of its ports for clients.
fn ports(flags: &[String], env: &BTreeMap<String, String>) -> usize {
    let args: Vec<String> = ["etcd".to_owned()].into_iter().chain(flags.iter().cloned()).collect();
    let config = parse(&args, env).unwrap_or_else(|exit| panic!("{exit:?}")).config;
    run(|rt| async move {
        let server = start(config, rt).await.expect("the member starts");
        let ports = server.client_addresses().len();
        server.stop().await;
        ports
    })
}

/// Creates certificates and a data directory, fills in the text, and passes it to `with`.
fn with_files(text: &str, with: impl FnOnce(String, &Path) -> usize) -> usize {
    let authority = Authority::new("etcd-ca");
    authority.server();
    let data = authority.dir.path().join("data");
    with(filled(text, authority.dir.path(), &data), authority.dir.path())
}

fn variables(text: &str) -> BTreeMap<String, String> {
    let pairs = text.lines().map(|line| line.split_once('=').expect("a line is a variable"));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn ports_by_flags(text: &str, more: &str) -> usize {
    with_files(text, |text, _| {
        let flags: Vec<String> = text.lines().map(str::to_owned).collect();
        ports(&flags, &variables(more))
    })
}

fn ports_by_file(text: &str) -> usize {
    with_files(text, |text, dir| {
        let file = dir.join("config");
        std::fs::write(&file, text).expect("the file can be written");
        ports(&[format!("--config-file={}", file.display())], &BTreeMap::new())
    })
}

#[test]
fn the_flags_of_kubeadm_start_a_member() {
    assert_eq!(ports_by_flags(KUBEADM, ""), 3);
}

#[test]
fn the_flags_of_talos_start_a_member() {
    assert_eq!(ports_by_flags(TALOS, TALOS_VARIABLES), 1);
}

#[test]
fn the_variables_of_kubespray_start_a_member() {
    assert_eq!(with_files(KUBESPRAY, |text, _| ports(&[], &variables(&text))), 4);
}

#[test]
fn the_files_of_k3s_and_rke2_start_a_member() {
    assert_eq!(ports_by_file(K3S), 4);
    assert_eq!(ports_by_file(RKE2), 4);
}
