//! Every gRPC method and every HTTP path, against every kind of caller. A method or path without a
//! row fails the tests.

use std::collections::BTreeSet;

use mainstay_command::{AuthOp, Op};
use mainstay_proto::etcdserverpb::kv_client::KvClient;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use mainstay_proto::{Codec, descriptors};
use mainstay_runtime::Address;
use prost_reflect::{DynamicMessage, MethodDescriptor};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::{Request, Status};

use super::*;
use mainstay_tls::testing::Authority;

/// The permissions that a caller has or a method needs. Each level includes the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    /// A token that is not valid. A method of this level ignores tokens.
    BadToken,
    Anonymous,
    /// A user without permissions.
    User,
    /// A user who may read and write the keys from `a` to `b`.
    Keys,
    /// A user with the `root` role.
    Admin,
}

use Level::{Admin, Anonymous, BadToken, Keys, User};

/// The lowest level that may call each method, and a request. `YQ==` is `a`. The rows that change
/// users come last.
const METHODS: &[(&str, Level, &str)] = &[
    ("Health.Check", BadToken, "{}"),
    ("Health.List", BadToken, "{}"),
    ("Health.Watch", BadToken, "{}"),
    ("KV.Range", Keys, r#"{"key":"YQ=="}"#),
    ("KV.Range", Keys, r#"{"key":"YQ==","serializable":true}"#),
    ("KV.RangeStream", Keys, r#"{"key":"YQ=="}"#),
    ("KV.Put", Keys, r#"{"key":"YQ=="}"#),
    ("KV.DeleteRange", Keys, r#"{"key":"YQ=="}"#),
    ("KV.Txn", Keys, r#"{"compare":[{"key":"YQ=="}]}"#),
    ("KV.Txn", Keys, r#"{"failure":[{"request_put":{"key":"YQ=="}}]}"#),
    ("KV.Compact", Admin, r#"{"revision":1}"#),
    ("Watch.Watch", Keys, r#"{"create_request":{"key":"YQ=="}}"#),
    ("Lease.LeaseGrant", User, r#"{"TTL":600}"#),
    ("Lease.LeaseRevoke", Keys, r#"{"ID":8}"#),
    ("Lease.LeaseKeepAlive", Keys, r#"{"ID":7}"#),
    ("Lease.LeaseTimeToLive", User, r#"{"ID":7}"#),
    ("Lease.LeaseTimeToLive", Keys, r#"{"ID":7,"keys":true}"#),
    ("Lease.LeaseLeases", Keys, "{}"),
    ("Lock.Lock", Keys, r#"{"name":"YQ==","lease":9}"#),
    ("Lock.Unlock", Keys, r#"{"key":"YQ=="}"#),
    ("Election.Campaign", Keys, r#"{"name":"YQ==","lease":9}"#),
    ("Election.Proclaim", Keys, r#"{"leader":{"name":"YQ==","key":"YS85","rev":1,"lease":9}}"#),
    ("Election.Leader", Keys, r#"{"name":"YQ=="}"#),
    ("Election.Observe", Keys, r#"{"name":"YQ=="}"#),
    ("Election.Resign", Keys, r#"{"leader":{"name":"YQ==","key":"YS85","rev":1}}"#),
    ("Cluster.MemberList", User, "{}"),
    ("Cluster.MemberAdd", Admin, r#"{"peerURLs":["http://127.0.0.1:0"],"isLearner":true}"#),
    ("Cluster.MemberRemove", Admin, r#"{"ID":5}"#),
    ("Cluster.MemberUpdate", Admin, r#"{"ID":5}"#),
    ("Cluster.MemberPromote", Admin, r#"{"ID":5}"#),
    ("Maintenance.Status", User, "{}"),
    ("Maintenance.Alarm", User, "{}"),
    ("Maintenance.Alarm", Admin, r#"{"action":"ACTIVATE"}"#),
    ("Maintenance.Alarm", Admin, r#"{"action":"DEACTIVATE"}"#),
    ("Maintenance.Defragment", Admin, "{}"),
    ("Maintenance.Hash", Admin, "{}"),
    ("Maintenance.HashKV", Admin, "{}"),
    ("Maintenance.Snapshot", Admin, "{}"),
    ("Maintenance.MoveLeader", Admin, r#"{"targetID":5}"#),
    ("Maintenance.Downgrade", Admin, r#"{"action":"VALIDATE"}"#),
    ("Maintenance.Downgrade", Admin, r#"{"action":"ENABLE"}"#),
    ("Maintenance.Downgrade", Admin, r#"{"action":"CANCEL"}"#),
    ("Upgrade.UpgradeStatus", User, "{}"),
    ("Upgrade.FinalizeUpgrade", Admin, "{}"),
    ("Upgrade.ChangeFence", Admin, "{}"),
    ("Certificates.ChangeRevocations", Admin, "{}"),
    ("Certificates.RevocationStatus", Admin, "{}"),
    ("Memory.HeaviestClients", Admin, "{}"),
    ("Auth.Authenticate", BadToken, r#"{"name":"root","password":"p"}"#),
    ("Auth.AuthStatus", Anonymous, "{}"),
    ("Auth.UserGet", Admin, r#"{"name":"root"}"#),
    ("Auth.UserList", Admin, "{}"),
    ("Auth.RoleGet", Keys, r#"{"role":"a"}"#),
    ("Auth.RoleList", Admin, "{}"),
    ("Auth.AuthEnable", Admin, "{}"),
    ("Auth.UserAdd", Admin, r#"{"name":"x","password":"p"}"#),
    ("Auth.UserChangePassword", Admin, r#"{"name":"x","password":"q"}"#),
    ("Auth.RoleAdd", Admin, r#"{"name":"x"}"#),
    ("Auth.RoleGrantPermission", Admin, r#"{"name":"x","perm":{"key":"YQ=="}}"#),
    ("Auth.RoleRevokePermission", Admin, r#"{"role":"x","key":"YQ=="}"#),
    ("Auth.UserGrantRole", Admin, r#"{"user":"x","role":"x"}"#),
    ("Auth.UserRevokeRole", Admin, r#"{"name":"x","role":"x"}"#),
    ("Auth.RoleDelete", Admin, r#"{"role":"x"}"#),
    ("Auth.UserDelete", Admin, r#"{"name":"x"}"#),
    ("Auth.AuthDisable", Admin, "{}"),
];

/// The HTTP routes outside the gateway, each with a path. They need no user, so they must not show
/// any key.
const PAGES: &[(&str, &str)] = &[
    ("/", "/"),
    ("/status", "/status"),
    ("/health", "/health"),
    ("/livez", "/livez?verbose"),
    ("/livez/{check}", "/livez/serializable_read"),
    ("/readyz", "/readyz?verbose"),
    ("/readyz/{check}", "/readyz/linearizable_read"),
    ("/version", "/version"),
    ("/members", "/members"),
    ("/metrics", "/metrics"),
    ("/debug/vars", "/debug/vars"),
    ("/debug/requests", "/debug/requests"),
    ("/debug/pprof/", "/debug/pprof/"),
    ("/debug/pprof/cmdline", "/debug/pprof/cmdline"),
    ("/debug/pprof/threads", "/debug/pprof/threads?seconds=0"),
    ("/debug/pprof/{profile}", "/debug/pprof/heap"),
];

/// The errors with which a member rejects the caller, and not the request.
const DENIALS: [&str; 4] = [
    "permission denied",
    "user name is empty",
    "invalid auth token",
    "revision of auth store is old",
];

/// Returns the methods of the client port, by their names in [`METHODS`].
fn methods() -> BTreeMap<String, MethodDescriptor> {
    let services = descriptors().services().filter(|it| it.package_name() != "mainstay.internal");
    let methods = services.flat_map(|service| service.methods().collect::<Vec<_>>());
    methods.map(|it| (format!("{}.{}", it.parent_service().name(), it.name()), it)).collect()
}

/// Returns the paths of a method in the gateway. They come from the source, because the table is
/// private.
fn gateway_paths(method: &MethodDescriptor) -> Vec<&'static str> {
    let source = include_str!("../../../api/src/http/gateway/paths.rs");
    let Some((_, rows)) = source.split_once(&format!("{:?}", method.parent_service().full_name()))
    else {
        return Vec::new();
    };
    let rows = rows.split_once(']').expect("the list of the service ends").0;
    let texts: Vec<&str> = rows.split('"').skip(1).step_by(2).collect();
    texts.chunks(2).filter(|row| row[1] == method.name()).map(|row| row[0]).collect()
}

struct Member {
    server: Server,
    channel: Channel,
}

fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse().expect("a token is text"));
    }
    request
}

/// Sends an HTTP request. Returns the response, or its beginning up to the first message of a
/// stream.
async fn http(rt: &Runtime, to: &Address, line: &str, token: &str, body: &str) -> String {
    let mut stream = rt.connect(to).await.expect("connected");
    let token =
        if token.is_empty() { String::new() } else { format!("Authorization: {token}\r\n") };
    let head =
        format!("Host: localhost\r\n{token}Connection: close\r\nContent-Length: {}", body.len());
    let request = format!("{line} HTTP/1.1\r\n{head}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await.expect("written");
    let mut response = Vec::new();
    while stream.read_buf(&mut response).await.expect("read") > 0 {
        if line.starts_with("POST") && response.windows(2).any(|pair| pair == b"}\n") {
            break;
        }
    }
    String::from_utf8_lossy(&response).into_owned()
}

impl Member {
    async fn start(rt: &Runtime, dir: &Path, flags: &[&str]) -> Self {
        let config = config(&dir.join("data"), &[&["--bcrypt-cost=4"], flags].concat());
        let server = start(config, rt.clone()).await.expect("started");
        let channel = Channel::new(rt, ChannelOptions::new(server.client_addresses()[0].clone()));
        Self { server, channel }
    }

    /// Calls a method, and returns the first message of the response.
    async fn call<M>(&self, name: &str, token: &str, json: &str) -> Result<Option<M>, Status>
    where
        M: prost::Message + Default + 'static,
    {
        let method = &methods()[name];
        let mut json = serde_json::Deserializer::from_str(json);
        let message = DynamicMessage::deserialize(method.input(), &mut json).expect(name);
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await?;
        let path = path.parse().expect("a path");
        let codec = Codec::<DynamicMessage, M>::default();
        let response = grpc.server_streaming(with_token(message, token), path, codec).await?;
        response.into_inner().message().await
    }

    /// Calls a method, and returns its error message, which is empty after a success.
    async fn error_of(&self, name: &str, token: &str, json: &str) -> String {
        let result = if name == "Watch.Watch" {
            let first = self.call::<pb::WatchResponse>(name, token, json).await;
            first.map(|first| first.expect("a response").cancel_reason)
        } else {
            self.call::<()>(name, token, json).await.map(|_| String::new())
        };
        result.unwrap_or_else(|status| status.message().to_owned())
    }

    async fn must(&self, name: &str, token: &str, json: &str) {
        assert_eq!(self.error_of(name, token, json).await, "", "{name} {json}");
    }

    async fn add_user(&self, name: &str, role: &str, token: &str) {
        self.must("Auth.UserAdd", token, &format!(r#"{{"name":"{name}","password":"p"}}"#)).await;
        let grant = format!(r#"{{"user":"{name}","role":"{role}"}}"#);
        self.must("Auth.UserGrantRole", token, &grant).await;
    }

    async fn token(&self, name: &str) -> String {
        let json = format!(r#"{{"name":"{name}","password":"p"}}"#);
        let response = self.call::<pb::AuthenticateResponse>("Auth.Authenticate", "", &json).await;
        response.expect("a token").expect("a response").token
    }

    /// Adds keys, leases and users. Returns all kinds of callers with their levels and tokens, the
    /// administrator last.
    async fn callers(&self) -> Vec<(&'static str, Level, String)> {
        for (lease, key) in [(7, "YS83"), (8, "YTg=")] {
            self.must("Lease.LeaseGrant", "", &format!(r#"{{"ID":{lease},"TTL":600}}"#)).await;
            self.must("KV.Put", "", &format!(r#"{{"key":"{key}","lease":{lease}}}"#)).await;
        }
        self.must("Auth.RoleAdd", "", r#"{"name":"a"}"#).await;
        let range = r#"{"name":"a","perm":{"permType":2,"key":"YQ==","range_end":"Yg=="}}"#;
        self.must("Auth.RoleGrantPermission", "", range).await;
        self.add_user("alice", "a", "").await;
        for name in ["root", "changed", "deleted", "replaced", "demoted"] {
            self.add_user(name, "root", "").await;
        }
        self.must("Auth.AuthEnable", "", "{}").await;
        let earlier = self.token("root").await;
        self.must("Auth.AuthDisable", &earlier, "{}").await;
        self.must("Auth.AuthEnable", "", "{}").await;
        let mut callers = vec![
            ("no token", Anonymous, String::new()),
            ("forged token", BadToken, "forged.1".to_owned()),
            ("token from before authentication was off", BadToken, earlier),
            ("token of an old password", BadToken, self.token("changed").await),
            ("token of a deleted user", BadToken, self.token("deleted").await),
            ("token of a user who was added again", BadToken, self.token("replaced").await),
            ("former administrator", User, self.token("demoted").await),
        ];
        let root = &self.token("root").await;
        self.must("Auth.UserChangePassword", root, r#"{"name":"changed","password":"p"}"#).await;
        self.must("Auth.UserDelete", root, r#"{"name":"deleted"}"#).await;
        self.must("Auth.UserDelete", root, r#"{"name":"replaced"}"#).await;
        self.add_user("replaced", "root", root).await;
        self.must("Auth.UserRevokeRole", root, r#"{"name":"demoted","role":"root"}"#).await;
        callers.push(("user without a role", User, self.token("demoted").await));
        callers.push(("user with keys", Keys, self.token("alice").await));
        callers.push(("administrator", Admin, self.token("root").await));
        callers
    }
}

/// Returns the flag for signed tokens.
fn signed(dir: &Path) -> String {
    let key = dir.join("key");
    std::fs::write(&key, "a secret").expect("written");
    format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.display())
}

#[test]
fn every_method_and_page_has_a_row() {
    let rows: BTreeSet<String> = METHODS.iter().map(|row| row.0.to_owned()).collect();
    assert_eq!(rows, methods().into_keys().collect());
    // A router cannot list its routes, so they come from the source.
    let mut routes = BTreeSet::new();
    let server = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = vec![server.join("../api/src/http"), server.join("../peer/src/pages.rs")];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().expect("listed").map(|it| it.expect("listed").path()));
            continue;
        }
        let source = std::fs::read_to_string(&path).unwrap_or_default();
        let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let calls = source.split(".route(").skip(1);
        routes.extend(calls.filter_map(|it| {
            Some(it.trim_start().strip_prefix('"')?.split('"').next()?.to_owned())
        }));
    }
    assert_eq!(routes, PAGES.iter().map(|row| row.0.to_owned()).collect());
}

#[test]
fn every_method_admits_exactly_its_callers() {
    for (is_signed, by_gateway) in [(false, false), (false, true), (true, false), (true, true)] {
        let dir = tempfile::tempdir().expect("dir");
        let flag = if is_signed { signed(dir.path()) } else { "--auth-token=simple".to_owned() };
        run(|rt| async move {
            let member = Member::start(&rt, dir.path(), &[&flag]).await;
            let address = &member.server.client_addresses()[0];
            for (caller, level, token) in member.callers().await {
                for (name, needed, json) in METHODS {
                    let mut responses = Vec::new();
                    if by_gateway {
                        let paths = gateway_paths(&methods()[*name]);
                        let only_grpc = name.starts_with("Health.")
                            || name.starts_with("Upgrade.")
                            || name.starts_with("Certificates.")
                            || name.starts_with("Memory.")
                            || *name == "KV.RangeStream";
                        assert_eq!(paths.is_empty(), only_grpc, "{name}");
                        for path in paths {
                            let line = format!("POST /v3/{path}");
                            responses.push(http(&rt, address, &line, &token, json).await);
                        }
                    } else {
                        responses.push(member.error_of(name, &token, json).await);
                    }
                    for response in responses {
                        let denied = DENIALS.iter().any(|text| response.contains(text));
                        let case = format!("{name} {json}, {caller}, {flag}");
                        assert_eq!(denied, level < *needed, "{case}: {response}");
                    }
                }
            }
            member.server.stop().await;
        });
    }
}

#[test]
fn no_page_shows_a_key_to_a_client_that_may_not_read_it() {
    let authority = Authority::new("ca");
    let tls = authority.server();
    let certificates = [
        format!("--cert-file={}", tls.cert_file.display()),
        format!("--key-file={}", tls.key_file.display()),
        format!("--trusted-ca-file={}", authority.ca_file().display()),
        "--client-cert-auth".to_owned(),
        "--listen-client-urls=http://127.0.0.1:0,https://127.0.0.2:0".to_owned(),
    ];
    let certificates = certificates.each_ref().map(String::as_str);
    // The first member has no protection, which proves that the test can see a key.
    for (extra, has_users) in [(&[][..], false), (&[][..], true), (&certificates[..], false)] {
        let dir = tempfile::tempdir().expect("dir");
        let socket = dir.path().join("metrics.sock");
        let metrics = format!("--listen-metrics-urls=unix://{}", socket.display());
        let flags = [&[&metrics, "--enable-status-page", "--log-level=debug"], extra].concat();
        run(|rt| async move {
            let member = Member::start(&rt, dir.path(), &flags).await;
            let ports = [Address::Unix(socket), member.server.client_addresses()[0].clone()];
            let page = async || http(&rt, &ports[0], "GET /status", "", "").await;
            // The key is `/hushed/key`.
            member.must("KV.Put", "", r#"{"key":"L2h1c2hlZC9rZXk="}"#).await;
            if has_users {
                member.add_user("root", "root", "").await;
                member.must("Auth.AuthEnable", "", "{}").await;
            }
            let is_open = extra.is_empty() && !has_users;
            let awaited = if is_open { "hushed" } else { "prefixes are hidden" };
            while !page().await.contains(awaited) {
                rt.sleep(Duration::from_millis(50)).await;
            }
            for port in ports.iter().filter(|_| !is_open) {
                for (_, path) in PAGES {
                    let page = http(&rt, port, &format!("GET {path}"), "", "").await;
                    assert!(page.starts_with("HTTP/1.1 ") && !page.contains("hushed"), "{page}");
                }
            }
            member.server.stop().await;
        });
    }
}

/// Reads a stream to its end.
async fn drain<M>(mut stream: tonic::Streaming<M>) -> Result<(), Status> {
    while stream.message().await?.is_some() {}
    Ok(())
}

#[test]
fn a_long_response_ends_with_the_permissions_of_its_user_and_not_before() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let member = Member::start(&rt, dir.path(), &[&signed(dir.path())]).await;
        let mut kv = KvClient::new(member.channel.clone());
        // All buffers together hold much less.
        for n in 0..24 {
            let key = format!("k{n}").into();
            let value = vec![0; 1 << 20].into();
            kv.put(pb::PutRequest { key, value, ..Default::default() }).await.expect("put");
        }
        member.add_user("root", "root", "").await;
        member.must("Auth.AuthEnable", "", "{}").await;
        let root = &member.token("root").await;
        for (user, method, json, ends) in [
            ("a", "Auth.RoleAdd", r#"{"name":"other"}"#, false),
            ("b", "Auth.UserDelete", r#"{"name":"b"}"#, true),
            ("c", "Auth.UserChangePassword", r#"{"name":"c","password":"q"}"#, true),
            ("d", "Auth.UserRevokeRole", r#"{"name":"d","role":"root"}"#, true),
        ] {
            member.add_user(user, "root", root).await;
            let token = &member.token(user).await;
            let key = "k".into();
            let range_end = "l".into();
            let all = pb::RangeRequest { key, range_end, ..Default::default() };
            let range = kv.range_stream(with_token(all, token)).await.expect("a stream");
            let mut maintenance = MaintenanceClient::new(member.channel.clone());
            let backup = maintenance.snapshot(with_token(pb::SnapshotRequest {}, token)).await;
            member.must(method, root, json).await;
            let backup = backup.expect("a stream").into_inner();
            for result in [drain(range.into_inner()).await, drain(backup).await] {
                let text = format!("{result:?}");
                let denied = DENIALS.iter().any(|denial| text.contains(denial));
                assert_eq!((result.is_err(), denied), (ends, ends), "{method}: {text}");
            }
        }
        member.server.stop().await;
    });
}

#[test]
fn a_name_that_no_backup_can_hold_is_rejected_and_an_old_one_is_reported() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let member = Member::start(&rt, dir.path(), &[]).await;
        let longest = "n".repeat(32_768);
        let long = "n".repeat(32_769);
        for method in ["Auth.RoleAdd", "Auth.UserAdd"] {
            member.must(method, "", &format!(r#"{{"name":"{longest}"}}"#)).await;
            let error = member.error_of(method, "", &format!(r#"{{"name":"{long}"}}"#)).await;
            assert!(error.contains("must not exceed 32768 bytes"), "{error}");
        }
        let add = Op::Auth(AuthOp::RoleAdd { role: long.clone() });
        member.server.local().propose(add).await.expect("an old log may contain it");
        let error = member.error_of("Maintenance.Snapshot", "", "{}").await;
        assert!(error.contains("mainstayctl role delete"), "{error}");
        member.must("Auth.RoleDelete", "", &format!(r#"{{"role":"{long}"}}"#)).await;
        member.must("Maintenance.Snapshot", "", "{}").await;
        member.server.stop().await;
    });
}

#[test]
fn a_password_for_a_user_without_one_is_an_error() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let member = Member::start(&rt, dir.path(), &[]).await;
        member.must("Auth.UserAdd", "", r#"{"name":"a","options":{"no_password":true}}"#).await;
        let change = r#"{"name":"a","password":"p"}"#;
        let error = member.error_of("Auth.UserChangePassword", "", change).await;
        assert!(error.contains("cannot have a password"), "{error}");
        member.server.stop().await;
    });
}
