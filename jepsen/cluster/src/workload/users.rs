//! Users and permissions: once any member has acknowledged a change, every member must enforce it.
//!
//! Each round uses a fresh user and role, so an indeterminate change can't affect later rounds. We
//! therefore always know whether access should be allowed, and check that here. The reads and
//! writes themselves go to the checker as usual.

use harness::Channel;
use http::HeaderValue;
use mainstay_proto::etcdserverpb::auth_client::AuthClient;
use mainstay_proto::{authpb, etcdserverpb as pb};
use tonic::Code;

use super::{get, put};
use crate::client::{Client, DEADLINE, authenticate, within};
use crate::outcome::Finding;

const KEY: &str = "guarded";

/// Creates a user, invalidates its access first by revoking its role and then by changing its
/// password, and deletes it.
#[expect(clippy::cognitive_complexity, reason = "a straight script, in which each `.await` counts")]
pub(crate) async fn round(client: &mut Client) -> Option<()> {
    client.switch_member();
    let user = format!("user{}", client.unique());
    let name = || user.clone();
    let add = pb::AuthUserAddRequest { name: name(), password: "old".into(), ..Default::default() };
    within(DEADLINE, admin(client).await?.user_add(add)).await.ok()?;
    let add = pb::AuthRoleAddRequest { name: name() };
    within(DEADLINE, admin(client).await?.role_add(add)).await.ok()?;
    let perm = Some(authpb::Permission { perm_type: 2, key: KEY.into(), ..Default::default() });
    let permit = pb::AuthRoleGrantPermissionRequest { name: name(), perm };
    within(DEADLINE, admin(client).await?.role_grant_permission(permit)).await.ok()?;
    let token = authenticate(client.connection().await?, &user, "old").await.ok()?;

    let grant = pb::AuthUserGrantRoleRequest { user: name(), role: name() };
    within(DEADLINE, admin(client).await?.user_grant_role(grant.clone())).await.ok()?;
    access(client, &token, true, "got the role").await?;

    let revoke = pb::AuthUserRevokeRoleRequest { name: name(), role: name() };
    within(DEADLINE, admin(client).await?.user_revoke_role(revoke)).await.ok()?;
    access(client, &token, false, "lost the role").await?;

    within(DEADLINE, admin(client).await?.user_grant_role(grant)).await.ok()?;
    let change = pb::AuthUserChangePasswordRequest {
        name: name(),
        password: "new".into(),
        ..Default::default()
    };
    within(DEADLINE, admin(client).await?.user_change_password(change)).await.ok()?;
    access(client, &token, false, "got a new password").await?;
    if authenticate(client.connection().await?, &user, "old").await.is_ok() {
        report(client, format!("{user} authenticates with its old password"));
    }

    let delete = pb::AuthUserDeleteRequest { name: name() };
    within(DEADLINE, admin(client).await?.user_delete(delete)).await.ok()?;
    let delete = pb::AuthRoleDeleteRequest { role: name() };
    within(DEADLINE, admin(client).await?.role_delete(delete)).await.ok().map(drop)
}

async fn admin(client: &mut Client) -> Option<AuthClient<Channel>> {
    client.rest().await?;
    client.connection().await.map(AuthClient::new)
}

/// Reads and writes with `token` through a random member, and reports a finding if the result
/// contradicts `allowed`. `change` describes the preceding auth change.
async fn access(
    client: &mut Client,
    token: &HeaderValue,
    allowed: bool,
    change: &str,
) -> Option<()> {
    client.switch_member();
    for (kind, operation) in
        [("read", get(&KEY.into())), ("write", put(KEY.into(), client.fresh()))]
    {
        let mut channel = client.connection().await?;
        channel.token = Some(token.clone());
        let wrong = match client.run_over(channel, operation).await {
            Ok(_) if !allowed => "succeeds",
            Err(status) if allowed && status.code() == Code::PermissionDenied => "is denied",
            _ => continue,
        };
        report(client, format!("a {kind} with an earlier token {wrong} after its user {change}"));
    }
    Some(())
}

fn report(client: &mut Client, message: String) {
    client.findings.push(Finding::new("permissions", message, client.recorder.now()));
}
