//! `etcdserverpb.Auth`: authentication, users, roles, and switching it on and off.
//!
//! Changes go through the log. Reads are served from this member's table, after a read barrier.
//!
//! A client with a user name calls `Authenticate` before any other method. If the response says
//! that authentication is not enabled, the client continues without a token. After any other error,
//! it gives up.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use mainstay_command::{AuthOp, KeyRange, Op, Outcome, Permission, Rejection, Secret};
use mainstay_errors::status::{name_too_long, rejected, user_has_no_password};
use mainstay_member::frontend::Caller;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::auth_server::Auth;
use mainstay_store::auth::Requester;
use mainstay_store::machine::backup::NAME_BYTES_MAX;
use tonic::{Request, Response, Status};

use super::{Api, ServedBy, fail};

type GrpcResult<T> = Result<Response<T>, Status>;

fn secret(text: String) -> Secret {
    Secret(text.into())
}

impl Api {
    /// Proposes a change of users, roles or auth settings through Raft. Returns the response header
    /// once the change is applied.
    async fn change(
        &self,
        caller: &Caller,
        op: AuthOp,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        if let AuthOp::UserAdd { user: name, .. } | AuthOp::RoleAdd { role: name } = &op
            && name.len() > NAME_BYTES_MAX
        {
            return Err(name_too_long());
        }
        match self.handle.propose(caller, Op::Auth(op)).await.map_err(fail)? {
            Outcome::Done { revision } => Ok(self.header(revision)),
            other => Err(Status::internal(format!("mainstay: {other:?}"))),
        }
    }
}

/// Implements the `Auth` service. The arguments list the methods that map to one `AuthOp` and
/// respond with only a header. The other methods delegate to the functions below.
macro_rules! changes {
    ($($method:ident($request:ident) -> $response:ident, $op:expr;)*) => {
        #[tonic::async_trait]
        impl Auth for Api {
            $(async fn $method(&self, request: Request<pb::$request>) -> GrpcResult<pb::$response> {
                let caller = self.admit(&request, ServedBy::Voter).await?;
                let op: fn(pb::$request) -> AuthOp = $op;
                let header = self.change(&caller, op(request.into_inner())).await?;
                Ok(Response::new(pb::$response { header }))
            })*

            async fn authenticate(
                &self,
                request: Request<pb::AuthenticateRequest>,
            ) -> GrpcResult<pb::AuthenticateResponse> {
                self.authenticate_user(request).await
            }

            async fn auth_status(
                &self,
                request: Request<pb::AuthStatusRequest>,
            ) -> GrpcResult<pb::AuthStatusResponse> {
                self.get_status(request).await
            }

            async fn user_add(
                &self,
                request: Request<pb::AuthUserAddRequest>,
            ) -> GrpcResult<pb::AuthUserAddResponse> {
                self.add_user(request).await
            }

            async fn user_change_password(
                &self,
                request: Request<pb::AuthUserChangePasswordRequest>,
            ) -> GrpcResult<pb::AuthUserChangePasswordResponse> {
                self.change_password(request).await
            }

            async fn user_get(
                &self,
                request: Request<pb::AuthUserGetRequest>,
            ) -> GrpcResult<pb::AuthUserGetResponse> {
                self.get_user(request).await
            }

            async fn user_list(
                &self,
                request: Request<pb::AuthUserListRequest>,
            ) -> GrpcResult<pb::AuthUserListResponse> {
                self.list_users(request).await
            }

            async fn role_get(
                &self,
                request: Request<pb::AuthRoleGetRequest>,
            ) -> GrpcResult<pb::AuthRoleGetResponse> {
                self.get_role(request).await
            }

            async fn role_list(
                &self,
                request: Request<pb::AuthRoleListRequest>,
            ) -> GrpcResult<pb::AuthRoleListResponse> {
                self.list_roles(request).await
            }
        }
    };
}

changes! {
    auth_enable(AuthEnableRequest) -> AuthEnableResponse, |_| AuthOp::Enable;
    auth_disable(AuthDisableRequest) -> AuthDisableResponse, |_| AuthOp::Disable;
    user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse,
        |it| AuthOp::UserDelete { user: it.name };
    user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse,
        |it| AuthOp::UserGrantRole { user: it.user, role: it.role };
    user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse,
        |it| AuthOp::UserRevokeRole { user: it.name, role: it.role };
    role_add(AuthRoleAddRequest) -> AuthRoleAddResponse, |it| AuthOp::RoleAdd { role: it.name };
    role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse,
        |it| AuthOp::RoleDelete { role: it.role };
    role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse,
        |it| AuthOp::RoleGrantPermission {
            role: it.name,
            permission: it.perm.map(Permission::from_wire),
        };
    role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse,
        |it| AuthOp::RoleRevokePermission {
            role: it.role,
            range: KeyRange::from_wire(it.key, it.range_end),
        };
}

impl Api {
    async fn authenticate_user(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> GrpcResult<pb::AuthenticateResponse> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let pb::AuthenticateRequest { name, password } = request.into_inner();
        let token =
            self.handle.authenticate(&caller, name, secret(password)).await.map_err(fail)?;
        // Tokens are ASCII, so this conversion loses nothing.
        let token = String::from_utf8_lossy(&token.0).into_owned();
        Ok(Response::new(pb::AuthenticateResponse { header: self.header_now(), token }))
    }

    async fn get_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> GrpcResult<pb::AuthStatusResponse> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let auth = self.handle.auth(&caller, |_, _| Ok(())).await.map_err(fail)?;
        Ok(Response::new(pb::AuthStatusResponse {
            header: self.header_now(),
            enabled: auth.is_enabled(),
            auth_revision: auth.revision(),
        }))
    }

    async fn add_user(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> GrpcResult<pb::AuthUserAddResponse> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let request = request.into_inner();
        let no_password = request.options.is_some_and(|options| options.no_password);
        let password = if no_password {
            Secret::default()
        } else {
            let password = secret(request.password);
            self.handle.hash_password(&caller, password).await.map_err(fail)?
        };
        let op = AuthOp::UserAdd { user: request.name, password, no_password };
        let header = self.change(&caller, op).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> GrpcResult<pb::AuthUserChangePasswordResponse> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let request = request.into_inner();
        // NB: As in etcd, a client may send a hash instead of a password. If it sends neither,
        // nobody can authenticate as this user.
        let password = if request.password.is_empty() {
            let hashed = BASE64_STANDARD.decode(request.hashed_password);
            Secret(hashed.map_err(|_| rejected(&Rejection::NoPasswordUser))?.into())
        } else {
            let password = secret(request.password);
            self.handle.hash_password(&caller, password).await.map_err(fail)?
        };
        let auth = self.handle.auth(&caller, |auth, who| auth.permits_admin(who)).await;
        let has_none = auth.map_err(fail)?.user(&request.name).is_some_and(|user| user.no_password);
        if has_none && !password.0.is_empty() {
            return Err(user_has_no_password());
        }
        let op = AuthOp::UserChangePassword { user: request.name, password };
        let header = self.change(&caller, op).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn get_user(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> GrpcResult<pb::AuthUserGetResponse> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let name = request.into_inner().name;
        let check =
            |auth: &mainstay_store::auth::Auth, who: &Requester| auth.permits_user_get(who, &name);
        let auth = self.handle.auth(&caller, check).await.map_err(fail)?;
        let user = auth.user(&name).ok_or_else(|| rejected(&Rejection::UserNotFound))?;
        let roles = user.roles.iter().cloned().collect();
        Ok(Response::new(pb::AuthUserGetResponse { header: self.header_now(), roles }))
    }

    async fn list_users(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> GrpcResult<pb::AuthUserListResponse> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let auth = self.handle.auth(&caller, |auth, who| auth.permits_admin(who)).await;
        let users = auth.map_err(fail)?.users().cloned().collect();
        Ok(Response::new(pb::AuthUserListResponse { header: self.header_now(), users }))
    }

    async fn get_role(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> GrpcResult<pb::AuthRoleGetResponse> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let name = request.into_inner().role;
        let check =
            |auth: &mainstay_store::auth::Auth, who: &Requester| auth.permits_role_get(who, &name);
        let auth = self.handle.auth(&caller, check).await.map_err(fail)?;
        let permissions = auth.role(&name).ok_or_else(|| rejected(&Rejection::RoleNotFound))?;
        let perm = permissions.iter().map(Permission::to_wire).collect();
        Ok(Response::new(pb::AuthRoleGetResponse { header: self.header_now(), perm }))
    }

    async fn list_roles(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> GrpcResult<pb::AuthRoleListResponse> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let auth = self.handle.auth(&caller, |auth, who| auth.permits_admin(who)).await;
        let roles = auth.map_err(fail)?.roles().cloned().collect();
        Ok(Response::new(pb::AuthRoleListResponse { header: self.header_now(), roles }))
    }
}
