//! Authentication, seen by clients over real sockets.

use mainstay_client::{Client, Credentials, Error, WatchSpec};
use mainstay_proto::v3electionpb::LeaderRequest;
use mainstay_proto::v3electionpb::election_client::ElectionClient;
use mainstay_proto::{authpb, etcdserverpb as pb};
use mainstay_tls::testing::{Ask, Authority};
use rcgen::ExtendedKeyUsagePurpose;
use tonic::{Code, Request};

use super::*;

/// bcrypt's lowest cost, because these tests authenticate often.
pub(super) const CHEAP: &str = "--bcrypt-cost=4";

fn client_of(rt: &Runtime, server: &Server, credentials: Credentials) -> Client {
    let endpoints = vec![server.client_addresses()[0].to_string()];
    let options = mainstay_client::Options { endpoints, credentials, ..Default::default() };
    Client::new(rt, &options).expect("an endpoint")
}

/// Authenticates as a user whose password is the name.
pub(super) fn user(rt: &Runtime, server: &Server, name: &str) -> Client {
    let user = name.to_owned();
    let password = name.to_owned();
    client_of(rt, server, Credentials::Password { user, password })
}

async fn add_user(client: &Client, name: &str, role: &str) {
    let password = name.to_owned();
    let name = name.to_owned();
    let request = pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
    client.user_add(request, None).await.expect("a user");
    let request = pb::AuthUserGrantRoleRequest { user: name, role: role.to_owned() };
    client.user_grant_role(request, None).await.expect("a role");
}

async fn permit(client: &Client, role: &str, key: &'static str, end: &'static str) {
    let perm = authpb::Permission {
        perm_type: authpb::permission::Type::Readwrite.into(),
        key: key.into(),
        range_end: end.into(),
    };
    let request = pb::AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(perm) };
    client.role_grant_permission(request, None).await.expect("a permission");
}

/// Makes `root`, and `alice` who may use the keys from `a` to `c`, and switches authentication on.
pub(super) async fn set_up(client: &Client) {
    add_user(client, "root", "root").await;
    client.role_add(pb::AuthRoleAddRequest { name: "r".into() }, None).await.expect("a role");
    permit(client, "r", "a", "b").await;
    permit(client, "r", "b", "c").await;
    add_user(client, "alice", "r").await;
    client.auth_enable(pb::AuthEnableRequest {}, None).await.expect("there is a root");
}

async fn put(client: &Client, key: &'static str) -> Result<(), (Code, String)> {
    let request = pb::PutRequest { key: key.into(), ..Default::default() };
    client.put(request, None).await.map(drop).map_err(told)
}

async fn get(
    client: &Client,
    key: &'static str,
    end: &'static str,
) -> Result<usize, (Code, String)> {
    let request = pb::RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() };
    client.range(request, None).await.map(|response| response.kvs.len()).map_err(told)
}

pub(super) fn told(error: Error) -> (Code, String) {
    (error.code(), error.to_string())
}

fn denied() -> (Code, String) {
    (Code::PermissionDenied, "etcdserver: permission denied".to_owned())
}

#[test]
fn users_reach_their_ranges_and_nothing_else() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[CHEAP]), rt.clone()).await.expect("started");
        set_up(&client(&rt, &server)).await;
        let nobody = (Code::InvalidArgument, "etcdserver: user name is empty".to_owned());
        assert_eq!(get(&client(&rt, &server), "a", "").await, Err(nobody));
        let alice = user(&rt, &server, "alice");
        assert_eq!(put(&alice, "a").await, Ok(()));
        assert_eq!(put(&alice, "c").await, Err(denied()));
        assert_eq!(get(&alice, "a", "c").await, Ok(1));
        assert_eq!(get(&alice, "a", "\0").await, Err(denied()));
        let list = alice.user_list(pb::AuthUserListRequest {}, None).await;
        assert_eq!(list.map_err(told).err(), Some(denied()));
        let wrong = Credentials::Password { user: "alice".into(), password: "bob".into() };
        let rejected = get(&client_of(&rt, &server, wrong), "a", "").await.expect_err("rejected");
        assert_eq!(rejected.1, "etcdserver: authentication failed, invalid user ID or password");
        let root = user(&rt, &server, "root");
        assert_eq!(get(&root, "\0", "\0").await, Ok(1));
        root.auth_disable(pb::AuthDisableRequest {}, None).await.expect("root may");
        assert_eq!(get(&client(&rt, &server), "\0", "\0").await, Ok(1));
        server.stop().await;
    });
}

#[test]
fn a_watch_sees_its_own_range_and_ends_with_the_permission() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[CHEAP]), rt.clone()).await.expect("started");
        set_up(&client(&rt, &server)).await;
        let root = user(&rt, &server, "root");
        let alice = user(&rt, &server, "alice");
        // An open end is another range than the one key that it begins with.
        for end in ["\0", "d"] {
            let spec = WatchSpec { key: "a".into(), range_end: end.into(), ..Default::default() };
            let rejected = alice.watch(spec).next().await.expect("a response");
            assert!(rejected.created && rejected.canceled && rejected.watch_id == -1);
            let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
            assert_eq!(rejected.cancel_reason, reason);
        }
        let spec = WatchSpec { key: "a".into(), range_end: "c".into(), ..Default::default() };
        let mut watch = alice.watch(spec);
        assert!(watch.next().await.expect("a response").created);
        put(&root, "b").await.expect("root may");
        assert_eq!(watch.next().await.expect("an event").events.len(), 1);
        let revoke = pb::AuthRoleRevokePermissionRequest {
            role: "r".into(),
            key: "b".into(),
            range_end: "c".into(),
        };
        root.role_revoke_permission(revoke, None).await.expect("root may");
        put(&root, "b").await.expect("root may");
        let last = watch.next().await.expect("a response");
        assert!(last.canceled && last.events.is_empty(), "{last:?}");
        server.stop().await;
    });
}

/// The second cluster stands for a restored one, whose password was changed afterwards.
#[test]
fn a_signed_token_from_a_later_auth_revision_needs_the_same_password() {
    let dir = tempfile::tempdir().expect("dir");
    let key = dir.path().join("key");
    std::fs::write(&key, "a secret").expect("written");
    let flag = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.display());
    run(|rt| async move {
        let mut servers = Vec::new();
        for name in ["original", "restored"] {
            let config = config(&dir.path().join(name), &[CHEAP, &flag]);
            let server = start(config, rt.clone()).await.expect("started");
            set_up(&client(&rt, &server)).await;
            servers.push(server);
        }
        permit(&user(&rt, &servers[0], "root"), "r", "x", "").await;
        let options = mainstay_net::ChannelOptions::new(servers[0].client_addresses()[0].clone());
        let mut auth = pb::auth_client::AuthClient::new(mainstay_net::Channel::new(&rt, options));
        let request = pb::AuthenticateRequest { name: "root".into(), password: "root".into() };
        let token = auth.authenticate(request).await.expect("a token").into_inner().token;
        for (server, is_valid) in servers.into_iter().zip([true, false]) {
            let holder = client_of(&rt, &server, Credentials::Token(token.clone()));
            assert_eq!(put(&holder, "a").await.is_ok(), is_valid);
            server.stop().await;
        }
    });
}

#[test]
fn a_signed_token_is_good_until_permissions_change() {
    let dir = tempfile::tempdir().expect("dir");
    let key = dir.path().join("key");
    std::fs::write(&key, "a secret").expect("written");
    let flag = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.display());
    run(|rt| async move {
        let config = config(&dir.path().join("data"), &[CHEAP, &flag]);
        let server = start(config, rt.clone()).await.expect("started");
        set_up(&client(&rt, &server)).await;
        let channel = || {
            let options = mainstay_net::ChannelOptions::new(server.client_addresses()[0].clone());
            mainstay_net::Channel::new(&rt, options)
        };
        let observe = async |token: &str| {
            let mut request = Request::new(LeaderRequest { name: "a".into() });
            request.metadata_mut().insert("token", token.parse().expect("a token is plain text"));
            let leaders = ElectionClient::new(channel()).observe(request).await;
            let leader = leaders.expect("a stream").into_inner().message().await;
            leader.map(|leader| leader.is_some()).map_err(|status| status.message().to_owned())
        };
        let mut auth = pb::auth_client::AuthClient::new(channel());
        let request = pb::AuthenticateRequest { name: "alice".into(), password: "alice".into() };
        let token = auth.authenticate(request).await.expect("a token").into_inner().token;
        let with_token = client_of(&rt, &server, Credentials::Token(token.clone()));
        assert_eq!(put(&with_token, "a/leader").await, Ok(()));
        assert_eq!(observe(&token).await, Ok(true));
        let root = user(&rt, &server, "root");
        permit(&root, "r", "x", "").await;
        let old = "etcdserver: revision of auth store is old".to_owned();
        assert_eq!(put(&with_token, "a").await, Err((Code::InvalidArgument, old.clone())));
        assert_eq!(observe(&token).await, Err(old));
        // A client with a password authenticates again by itself.
        assert_eq!(put(&user(&rt, &server, "alice"), "x").await, Ok(()));
        let forged = client_of(&rt, &server, Credentials::Token("a.b.c".into()));
        let rejected = (Code::Unauthenticated, "etcdserver: invalid auth token".to_owned());
        assert_eq!(get(&forged, "a", "").await, Err(rejected));
        server.stop().await;
    });
}

#[test]
fn the_name_in_a_certificate_is_the_user() {
    let authority = Authority::new("root");
    let tls = authority.server();
    let ask = |cn| Ask { cn, usages: vec![ExtendedKeyUsagePurpose::ClientAuth], ..Ask::default() };
    let pairs = ["root", "alice"].map(|cn| authority.sign(cn, &ask(cn)));
    let flags = [
        CHEAP.to_owned(),
        format!("--cert-file={}", tls.cert_file.display()),
        format!("--key-file={}", tls.key_file.display()),
        format!("--trusted-ca-file={}", authority.ca_file().display()),
        "--client-cert-auth".to_owned(),
        "--listen-client-urls=https://127.0.0.1:0".to_owned(),
        "--advertise-client-urls=https://127.0.0.1:0".to_owned(),
    ];
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    run(|rt| async move {
        let config = config(&authority.dir.path().join("data"), &flags);
        let server = start(config, rt.clone()).await.expect("started");
        let [root, alice] = pairs.map(|pair| {
            let options = mainstay_client::Options {
                endpoints: vec![format!("https://{}", server.client_addresses()[0])],
                tls: mainstay_tls::ClientTlsOptions {
                    trusted_ca_file: Some(authority.ca_file()),
                    cert_and_key_files: Some(pair),
                    ..Default::default()
                },
                ..Default::default()
            };
            Client::new(&rt, &options).expect("an endpoint")
        });
        set_up(&root).await;
        assert_eq!(put(&alice, "a").await, Ok(()));
        assert_eq!(put(&alice, "c").await, Err(denied()));
        assert_eq!(put(&root, "c").await, Ok(()));
        // The new role is applied between the check of each put and the put itself.
        for i in 0..20 {
            let role = pb::AuthRoleAddRequest { name: format!("other{i}") };
            let (added, put) = tokio::join!(biased; root.role_add(role, None), put(&alice, "a"));
            added.expect("a role");
            assert_eq!(put, Ok(()), "another role does not concern this user");
        }
        server.stop().await;
    });
}
