//! Tests with members in this process, over real sockets. They are a program of their own, because
//! the tests inside the library would contain a second copy of the server.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::Path;
use std::time::Duration;

use mainstay_client::{Client, Options};
use mainstay_config::{Config, parse};
use mainstay_datadir::{self as datadir, DataDirPaths};
use mainstay_member::frontend::LocalMember;
use mainstay_net::{Channel, ChannelOptions};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::auth_client::AuthClient;
use mainstay_proto::health::health_check_response::ServingStatus;
use mainstay_proto::health::health_client::HealthClient;
use mainstay_proto::health::{HealthCheckRequest, HealthListRequest};
use mainstay_runtime::files::Files;
use mainstay_runtime::tokio::{Settings, Tokio};
use mainstay_runtime::{Runtime, timeout};
use mainstay_server::{Server, StartError, start};
use mainstay_tls::ServerTlsOptions;
use tonic::Code;

mod access;
mod auth;
mod budget;
mod defragment;
mod gateway;
mod installer;
mod lock;
mod rebuild;
mod releases;
mod security_flags;
mod snapshots;
mod status;
mod traces;
mod watch;

fn run<F: Future>(main: impl FnOnce(Runtime) -> F) -> F::Output {
    let settings = Settings { serving_threads: 3, ..Settings::default() };
    let limited = Tokio::start(settings, |rt| async move {
        timeout(&rt, Duration::from_secs(60), main(rt.clone())).await.expect("in time")
    });
    limited.expect("a runtime")
}

/// Returns the configuration of a cluster with one member. The kernel chooses the ports.
fn config(dir: &Path, flags: &[&str]) -> Config {
    let dir = format!("--data-dir={}", dir.display());
    let own = [
        "mainstay",
        &dir,
        "--heartbeat-interval=10",
        "--election-timeout=100",
        "--listen-peer-urls=http://127.0.0.1:0",
        "--initial-advertise-peer-urls=http://127.0.0.1:0",
        "--initial-cluster=default=http://127.0.0.1:0",
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:0",
    ];
    let args: Vec<String> = own.iter().chain(flags).map(|&arg| arg.to_owned()).collect();
    parse(&args, &BTreeMap::new()).expect("the flags are right").config
}

fn client(rt: &Runtime, server: &Server) -> Client {
    let endpoints = vec![server.client_addresses()[0].to_string()];
    let options = Options { endpoints, ..Default::default() };
    Client::new(rt, &options).expect("an endpoint")
}

#[test]
fn a_client_with_a_user_learns_that_there_is_no_authentication() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let address = server.client_addresses()[0].clone();
        let mut auth = AuthClient::new(Channel::new(&rt, ChannelOptions::new(address)));
        let login = pb::AuthenticateRequest { name: "root".into(), password: "x".into() };
        let rejected = auth.authenticate(login).await.expect_err("there are no users");
        assert_eq!(rejected.code(), Code::FailedPrecondition);
        assert_eq!(rejected.message(), "etcdserver: authentication is not enabled");
        let status = auth.auth_status(pb::AuthStatusRequest {}).await.expect("status").into_inner();
        assert!(!status.enabled && status.header.is_some());
        let early = auth.auth_enable(pb::AuthEnableRequest {}).await.expect_err("there is no root");
        assert_eq!(early.message(), "etcdserver: root user does not exist");
        server.stop().await;
    });
}

#[test]
fn the_health_service_knows_one_name() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let address = server.client_addresses()[0].clone();
        let mut health = HealthClient::new(Channel::new(&rt, ChannelOptions::new(address)));
        let name = |service: &str| HealthCheckRequest { service: service.to_owned() };
        let status = health.check(name("")).await.expect("a status").into_inner().status();
        assert_eq!(status, ServingStatus::Serving);
        let unknown = health.check(name("etcdserverpb.KV")).await.expect_err("it has no name");
        assert_eq!((unknown.code(), unknown.message()), (Code::NotFound, "unknown service"));
        let list = health.list(HealthListRequest {}).await.expect("a list").into_inner();
        assert_eq!(Vec::from_iter(list.statuses.into_keys()), [""]);
        for (service, wanted) in
            [("", ServingStatus::Serving), ("x", ServingStatus::ServiceUnknown)]
        {
            let mut watch = health.watch(name(service)).await.expect("a stream").into_inner();
            let first = watch.message().await.expect("no error").expect("a status");
            assert_eq!(first.status(), wanted);
        }
        server.stop().await;
    });
}

#[test]
fn a_streamed_range_in_another_order_is_the_plain_one() {
    const KEYS: usize = 40;
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let config = config(dir.path(), &["--max-request-bytes=2000"]);
        let server = start(config, rt.clone()).await.expect("started");
        let client = client(&rt, &server);
        for n in (0..KEYS).rev() {
            let key = format!("k{n:02}").into();
            let value = vec![b'v'; 300].into();
            let put = pb::PutRequest { key, value, ..Default::default() };
            client.put(put, None).await.expect("put");
        }
        // The request has no sort order, and its sort target is the revision of the last write.
        let sort_target = pb::range_request::SortTarget::Mod as i32;
        let all = pb::RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            sort_target,
            ..Default::default()
        };
        let plain = client.range(all.clone(), None).await.expect("range");
        assert_eq!((plain.kvs.len(), &plain.kvs[0].key[..]), (KEYS, &b"k39"[..]));
        let streamed = client.range_stream(all, None).await.expect("streamed");
        assert_eq!(streamed, plain);
        server.stop().await;
    });
}

#[test]
fn entries_that_take_longer_than_the_flag_says_are_counted_as_slow() {
    for (flag, slow) in [("1ns", true), ("1h", false)] {
        let dir = tempfile::tempdir().expect("dir");
        run(|rt| async move {
            let flag = format!("--warning-apply-duration={flag}");
            let server = start(config(dir.path(), &[&flag]), rt).await.expect("started");
            // By now, the member has applied the entry that contains its name.
            assert_eq!(server.local().metrics().slow_applies.get() > 0, slow, "{flag}");
            server.stop().await;
        });
    }
}

#[test]
fn a_restarted_member_clears_its_own_alarm_and_not_that_of_an_operator() {
    use mainstay_command::{AlarmAction, Op};
    for (action, stays) in [(AlarmAction::Activate, true), (AlarmAction::ActivateAutomatic, false)]
    {
        let dir = tempfile::tempdir().expect("dir");
        let keeping = config(dir.path(), &["--auto-disarm-nospace=false"]);
        run(|rt| async move {
            let server = start(keeping, rt).await.expect("started");
            let alarm = Op::Alarm { action, member: server.local().id().0, alarm: 1 };
            server.local().propose(alarm).await.expect("the alarm is on");
            server.stop().await;
        });
        run(|rt| async move {
            let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
            let cleared = async {
                while !server.local().reader().alarms().is_empty() {
                    rt.sleep(Duration::from_millis(10)).await;
                }
            };
            // The member looks at its disk twice a second.
            let limit = Duration::from_secs(if stays { 1 } else { 30 });
            assert_eq!(timeout(&rt, limit, cleared).await.is_err(), stays, "{action:?}");
            server.stop().await;
        });
    }
}

#[test]
fn two_processes_are_never_one_member() {
    let dir = tempfile::tempdir().expect("dir");
    let member = |data: &str, socket: &str| {
        let url = format!("unix://{}", dir.path().join(socket).display());
        let flags = [
            format!("--listen-peer-urls={url}"),
            format!("--initial-advertise-peer-urls={url}"),
            format!("--initial-cluster=default={url}"),
        ];
        config(&dir.path().join(data), &flags.each_ref().map(String::as_str))
    };
    let runs_alone = |config| {
        run(|rt| async move { start(config, rt).await.expect("it is alone").stop().await });
    };
    runs_alone(member("a", "1"));
    let mut copying = std::process::Command::new("cp");
    assert!(copying.current_dir(&dir).args(["-r", "a", "b"]).status().expect("cp").success());
    // A member with the same flags has the same ids, but it is no copy.
    runs_alone(member("c", "1"));
    let separate = member("c", "3");
    let original = member("b", "1");
    let copy = member("a", "2");
    run(|rt| async move {
        let original = start(original, rt.clone()).await.expect("started");
        let rejected = start(copy, rt.clone()).await.err().expect("it is already running");
        assert!(matches!(rejected, StartError::DuplicateMember { .. }), "{rejected}");
        start(separate, rt.clone()).await.expect("it has another store").stop().await;
        original.stop().await;
    });
    runs_alone(member("a", "2"));
}

/// An operator replaces the members of a cluster one by one by blank ones with a new token. Here,
/// the old cluster has one.
#[test]
fn a_bootstrap_waits_until_another_cluster_has_stopped() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("dir"));
    run(|rt| async move {
        let url = peer_url(dirs[0].path(), "peer");
        let flags = [format!("--initial-cluster=default={url}")];
        let old = start(neighbour(dirs[0].path(), "peer", &flags), rt.clone()).await;
        let old = old.expect("started");
        let cluster = format!("--initial-cluster=default=http://127.0.0.1:0,other={url}");
        // Other tests keep the machine busy, and the two members must agree on a leader meanwhile.
        let calm = ["--heartbeat-interval=100", "--election-timeout=1000"];
        let flags = [&cluster, "--initial-cluster-token=new", calm[0], calm[1]];
        let waiting = config(dirs[1].path(), &flags);
        let mut waiting = std::pin::pin!(start(waiting, rt.clone()));
        assert!(timeout(&rt, Duration::from_secs(2), &mut waiting).await.is_err(), "it waits");
        let paths = DataDirPaths::new(dirs[1].path(), None);
        assert!(!datadir::exists(&Files, &paths), "it has bootstrapped a second cluster");
        old.stop().await;
        let [listen, advertise] =
            ["listen", "initial-advertise"].map(|it| format!("--{it}-peer-urls={url}"));
        let last = ["--name=other", &listen, &advertise];
        let last = config(dirs[2].path(), &[&flags[..], &last].concat());
        let (first, last) = tokio::join!(waiting, start(last, rt.clone()));
        for server in [first, last] {
            let members =
                server.expect("the last old member is replaced").local().reader().members();
            assert_eq!(members.members().count(), 2);
        }
    });
}

/// Returns the peer URL of a member with neighbours. It is a Unix socket, whose path is known
/// before the start.
fn peer_url(dir: &Path, name: &str) -> String {
    format!("unix://{}", dir.join(format!("{name}.sock")).display())
}

/// Returns the configuration of a member with neighbours. The flags say how it finds them.
fn neighbour(dir: &Path, name: &str, flags: &[String]) -> Config {
    let peers = peer_url(dir, name);
    let own = [
        "mainstay".to_owned(),
        format!("--data-dir={}", dir.join(name).display()),
        "--heartbeat-interval=10".to_owned(),
        "--election-timeout=100".to_owned(),
        format!("--listen-peer-urls={peers}"),
        format!("--initial-advertise-peer-urls={peers}"),
        "--listen-client-urls=http://127.0.0.1:0".to_owned(),
        "--advertise-client-urls=http://127.0.0.1:0".to_owned(),
    ];
    let args: Vec<String> = own.into_iter().chain(flags.iter().cloned()).collect();
    parse(&args, &BTreeMap::new()).expect("the flags are right").config
}

#[test]
fn a_discovered_member_that_lost_its_data_is_rejected() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let registry = start(config(&dir.path().join("registry"), &[]), rt.clone()).await;
        let registry = registry.expect("started");
        let key = "/_etcd/registry/t/_config/size".into();
        let value = "2".into();
        let put = pb::PutRequest { key, value, ..Default::default() };
        client(&rt, &registry).put(put, None).await.expect("put");
        let address = registry.client_addresses()[0].to_string();
        // With repairs, the member would wait for a quorum that its one peer cannot have.
        let flags = [
            "--discovery-token=t".to_owned(),
            format!("--discovery-endpoints={address}"),
            "--auto-repair=false".to_owned(),
        ];
        let member = |name| start(neighbour(dir.path(), name, &flags), rt.clone());
        // Both have the default name.
        let (one, two) = tokio::join!(member("1"), member("2"));
        let one = one.expect("started");
        let two = two.expect("started");
        two.stop().await;
        std::fs::remove_dir_all(dir.path().join("2")).expect("deleted");
        let rejected = member("2").await.err().expect("its votes are lost").to_string();
        assert!(rejected.contains("has already been bootstrapped"), "{rejected}");
        one.stop().await;
        registry.stop().await;
    });
}
