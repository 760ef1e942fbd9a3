//! Gives the cluster the users and roles of the values, and leaves other ones alone.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_client::Client;
use mainstay_proto::authpb::Permission;
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::etcdserverpb as pb;
use mainstay_shell::Shell;
use mainstay_shell::failure::{Outcome, failed};
use mainstay_shell::words::prefix_range;
use serde::{Deserialize, Serialize};

use super::api::{Api, entry, text};

#[derive(Deserialize)]
pub(super) struct Accounts {
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
}

/// The access to each prefix: `read`, `write` or `readwrite`.
type Role = BTreeMap<String, String>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct User {
    roles: BTreeSet<String>,
    password_secret: String,
}

/// The accounts that came from the values.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Managed {
    /// The version of the secret from which each user has its password. Setting a password again
    /// would end the user's tokens.
    users: BTreeMap<String, String>,
    roles: BTreeSet<String>,
}

impl Accounts {
    /// Makes the changes and enables authentication. `managed` is up to date even after an error.
    pub(super) async fn apply(&self, shell: &Shell, api: &Api, managed: &mut Managed) -> Outcome {
        let client = shell.client()?;
        let limit = shell.limit();
        let users = client.user_list(pb::AuthUserListRequest {}, limit).await?.users;
        let roles = client.role_list(pb::AuthRoleListRequest {}, limit).await?.roles;
        self.delete_dropped(shell, &client, &users, &roles, managed).await?;

        let mut apply_user = async |name: &String, user: &User| {
            let version = managed.users.entry(name.clone()).or_default();
            user.set_password(shell, api, name, /* exists */ users.contains(name), version).await?;
            user.set_roles(shell, &client, name).await
        };
        // A mistake in another account must not leave the cluster open, so root comes first.
        let (root, user) = self.users.get_key_value("root").ok_or_else(|| failed("no root"))?;
        apply_user(root, user).await?;
        if !client.auth_status(pb::AuthStatusRequest {}, limit).await?.enabled {
            client.auth_enable(pb::AuthEnableRequest {}, limit).await?;
        }

        for (name, role) in &self.roles {
            if !roles.contains(name) {
                client.role_add(pb::AuthRoleAddRequest { name: name.clone() }, limit).await?;
            }
            set_permissions(shell, &client, name, role).await?;
        }
        let mut outcome = Ok(());
        for (name, user) in self.users.iter().filter(|(name, _)| *name != root) {
            let applied = apply_user(name, user).await;
            outcome = outcome.and(applied.map_err(|it| it.with_context(&format!("{name}: "), "")));
        }
        outcome
    }

    /// Deletes those of the cluster's `users` and `roles` that came from the values, but are no
    /// longer in them.
    async fn delete_dropped(
        &self,
        shell: &Shell,
        client: &Client,
        users: &[String],
        roles: &[String],
        managed: &mut Managed,
    ) -> Outcome {
        for name in users.iter().cloned() {
            if managed.users.contains_key(&name) && !self.users.contains_key(&name) {
                client.user_delete(pb::AuthUserDeleteRequest { name }, shell.limit()).await?;
            }
        }
        for role in roles.iter().cloned() {
            if managed.roles.contains(&role) && !self.roles.contains_key(&role) {
                client.role_delete(pb::AuthRoleDeleteRequest { role }, shell.limit()).await?;
            }
        }
        managed.users.retain(|name, _| self.users.contains_key(name));
        managed.roles = self.roles.keys().cloned().collect();
        Ok(())
    }
}

impl User {
    /// Adds the user, or changes its password if the secret is no longer at `version`.
    async fn set_password(
        &self,
        shell: &Shell,
        api: &Api,
        name: &str,
        exists: bool,
        version: &mut String,
    ) -> Outcome {
        let (password, newest) = if self.password_secret.is_empty() {
            // A user with the option `no_password` could never get one later.
            let random = || shell.runtime.random_u64();
            (format!("{:x}-{:x}", random(), random()), String::new())
        } else {
            let secret = api.get(&format!("secrets/{}", self.password_secret)).await?;
            let newest = text(&secret["metadata"]["resourceVersion"]).to_owned();
            (entry(&secret, &self.password_secret, "password")?, newest)
        };
        let client = shell.client()?;
        let name = name.to_owned();
        if !exists {
            let request = pb::AuthUserAddRequest { name, password, ..Default::default() };
            client.user_add(request, shell.limit()).await?;
        } else if newest != *version {
            let request =
                pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
            client.user_change_password(request, shell.limit()).await?;
        }
        *version = newest;
        Ok(())
    }

    async fn set_roles(&self, shell: &Shell, client: &Client, name: &str) -> Outcome {
        let found = client.user_get(pb::AuthUserGetRequest { name: name.into() }, shell.limit());
        let found = BTreeSet::from_iter(found.await?.roles);
        for role in self.roles.difference(&found).cloned() {
            let request = pb::AuthUserGrantRoleRequest { user: name.into(), role };
            client.user_grant_role(request, shell.limit()).await?;
        }
        for role in found.difference(&self.roles).cloned() {
            let request = pb::AuthUserRevokeRoleRequest { name: name.into(), role };
            client.user_revoke_role(request, shell.limit()).await?;
        }
        Ok(())
    }
}

async fn set_permissions(shell: &Shell, client: &Client, name: &str, role: &Role) -> Outcome {
    let request = pb::AuthRoleGetRequest { role: name.into() };
    let mut surplus = client.role_get(request, shell.limit()).await?.perm;
    for (prefix, access) in role {
        let kind = Type::from_str_name(&access.to_uppercase());
        let perm_type = kind.ok_or_else(|| failed(format!("{access} is no access")))?.into();
        let (key, range_end) = prefix_range(prefix);
        let wanted = Permission { perm_type, key, range_end };
        let is_granted = surplus.contains(&wanted);
        surplus.retain(|it| (&it.key, &it.range_end) != (&wanted.key, &wanted.range_end));
        if !is_granted {
            let request =
                pb::AuthRoleGrantPermissionRequest { name: name.into(), perm: Some(wanted) };
            client.role_grant_permission(request, shell.limit()).await?;
        }
    }
    for Permission { key, range_end, .. } in surplus {
        let request = pb::AuthRoleRevokePermissionRequest { role: name.into(), key, range_end };
        client.role_revoke_permission(request, shell.limit()).await?;
    }
    Ok(())
}
