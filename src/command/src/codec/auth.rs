//! The protobuf form of commands about users and roles.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use mainstay_proto::{authpb, etcdserverpb as pb};

use super::DecodeError;
use crate::{Access, AuthOp, KeyRange, Permission, Secret};

impl AuthOp {
    pub(super) fn to_wire(&self, request: &mut pb::InternalRaftRequest) {
        match self.clone() {
            Self::Enable => request.auth_enable = Some(pb::AuthEnableRequest {}),
            Self::Disable => request.auth_disable = Some(pb::AuthDisableRequest {}),
            Self::Authenticate { user: name, token } => {
                // The token is made of ASCII letters, so the conversion loses nothing.
                let simple_token = String::from_utf8_lossy(&token.0).into_owned();
                let password = String::new();
                request.authenticate =
                    Some(pb::InternalAuthenticateRequest { name, password, simple_token });
            }
            Self::UserAdd { user: name, password, no_password } => {
                request.auth_user_add = Some(pb::AuthUserAddRequest {
                    name,
                    password: String::new(),
                    options: Some(authpb::UserAddOptions { no_password }),
                    hashed_password: BASE64_STANDARD.encode(&password.0),
                });
            }
            Self::UserDelete { user: name } => {
                request.auth_user_delete = Some(pb::AuthUserDeleteRequest { name });
            }
            Self::UserChangePassword { user: name, password } => {
                request.auth_user_change_password = Some(pb::AuthUserChangePasswordRequest {
                    name,
                    password: String::new(),
                    hashed_password: BASE64_STANDARD.encode(&password.0),
                });
            }
            Self::UserGrantRole { user, role } => {
                request.auth_user_grant_role = Some(pb::AuthUserGrantRoleRequest { user, role });
            }
            Self::UserRevokeRole { user: name, role } => {
                request.auth_user_revoke_role = Some(pb::AuthUserRevokeRoleRequest { name, role });
            }
            Self::RoleAdd { role: name } => {
                request.auth_role_add = Some(pb::AuthRoleAddRequest { name });
            }
            Self::RoleDelete { role } => {
                request.auth_role_delete = Some(pb::AuthRoleDeleteRequest { role });
            }
            Self::RoleGrantPermission { role: name, permission } => {
                let perm = permission.as_ref().map(Permission::to_wire);
                request.auth_role_grant_permission =
                    Some(pb::AuthRoleGrantPermissionRequest { name, perm });
            }
            Self::RoleRevokePermission { role, range } => {
                let (key, range_end) = range.to_wire();
                request.auth_role_revoke_permission =
                    Some(pb::AuthRoleRevokePermissionRequest { role, key, range_end });
            }
        }
    }

    /// Takes all auth operations out of a request, each with its field name. A well-formed request
    /// has at most one.
    pub(super) fn from_wire(
        request: &mut pb::InternalRaftRequest,
    ) -> Result<Vec<(&'static str, Self)>, DecodeError> {
        let mut found = Vec::new();
        if request.auth_enable.take().is_some() {
            found.push(("auth_enable", Self::Enable));
        }
        if request.auth_disable.take().is_some() {
            found.push(("auth_disable", Self::Disable));
        }
        if let Some(asked) = request.authenticate.take() {
            let token = Secret(asked.simple_token.into());
            found.push(("authenticate", Self::Authenticate { user: asked.name, token }));
        }
        if let Some(asked) = request.auth_user_add.take() {
            let no_password = asked.options.is_some_and(|options| options.no_password);
            let password = hashed(&asked.password, &asked.hashed_password)?;
            let op = Self::UserAdd { user: asked.name, password, no_password };
            found.push(("auth_user_add", op));
        }
        if let Some(asked) = request.auth_user_delete.take() {
            found.push(("auth_user_delete", Self::UserDelete { user: asked.name }));
        }
        if let Some(asked) = request.auth_user_change_password.take() {
            let password = hashed(&asked.password, &asked.hashed_password)?;
            let op = Self::UserChangePassword { user: asked.name, password };
            found.push(("auth_user_change_password", op));
        }
        if let Some(pb::AuthUserGrantRoleRequest { user, role }) =
            request.auth_user_grant_role.take()
        {
            found.push(("auth_user_grant_role", Self::UserGrantRole { user, role }));
        }
        if let Some(asked) = request.auth_user_revoke_role.take() {
            let op = Self::UserRevokeRole { user: asked.name, role: asked.role };
            found.push(("auth_user_revoke_role", op));
        }
        if let Some(asked) = request.auth_role_add.take() {
            found.push(("auth_role_add", Self::RoleAdd { role: asked.name }));
        }
        if let Some(asked) = request.auth_role_delete.take() {
            found.push(("auth_role_delete", Self::RoleDelete { role: asked.role }));
        }
        if let Some(asked) = request.auth_role_grant_permission.take() {
            let permission = asked.perm.map(Permission::from_wire);
            let op = Self::RoleGrantPermission { role: asked.name, permission };
            found.push(("auth_role_grant_permission", op));
        }
        if let Some(asked) = request.auth_role_revoke_permission.take() {
            let range = KeyRange::from_wire(asked.key, asked.range_end);
            let op = Self::RoleRevokePermission { role: asked.role, range };
            found.push(("auth_role_revoke_permission", op));
        }
        Ok(found)
    }
}

/// Decodes the base64 password hash `hashed`. Fails if the request only has the plaintext password
/// `plain`.
///
/// NB: etcd before 3.5 logged the password itself, and each member hashed it with a salt of its
/// own. Members of one cluster must store the same bytes, so such an entry cannot be applied.
pub(super) fn hashed(plain: &str, hashed: &str) -> Result<Secret, DecodeError> {
    if !plain.is_empty() && hashed.is_empty() {
        return Err(DecodeError::Unknown("a password that is not hashed"));
    }
    let decoded = BASE64_STANDARD.decode(hashed);
    let bytes = decoded.map_err(|error| DecodeError::Malformed(format!("a hash: {error}")))?;
    Ok(Secret(bytes.into()))
}

impl Permission {
    /// Converts to etcd's protobuf message.
    pub fn to_wire(&self) -> authpb::Permission {
        let (key, range_end) = self.range.to_wire();
        authpb::Permission { perm_type: self.access.number(), key, range_end }
    }

    /// Converts from etcd's protobuf message.
    pub fn from_wire(permission: authpb::Permission) -> Self {
        Self {
            access: Access::from_number(permission.perm_type),
            range: KeyRange::from_wire(permission.key, permission.range_end),
        }
    }
}
