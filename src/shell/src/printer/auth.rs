//! Users, roles and permissions.

use mainstay_proto::authpb::Permission;
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::etcdserverpb::{
    AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse, AuthUserAddResponse,
    AuthUserGetResponse, AuthUserListResponse, ResponseHeader,
};
use mainstay_types::text::printable;
use serde_json::Value;

use super::{Lines, Object, Printable, Style, encoded, quote};
use crate::words::prefix_end;

/// The result of changing a user or a role, with the sentence that reports it. One type serves for
/// all these commands, because their responses contain only a header.
pub struct Done {
    pub sentence: Vec<u8>,
    pub header: Option<ResponseHeader>,
}

impl Printable for Done {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        [&self.sentence[..], b"\n"].concat()
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines.header(self.header.as_ref(), style);
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        Object::default().header(self.header.as_ref()).done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        // All these responses have the same encoding, so any of their types will do.
        encoded(&AuthUserAddResponse { header: self.header })
    }
}

fn names(names: &[String]) -> Vec<Value> {
    names.iter().map(|name| name.as_str().into()).collect()
}

fn lines_of(names: &[String]) -> Vec<u8> {
    names.iter().map(|name| printable(name) + "\n").collect::<String>().into_bytes()
}

impl Printable for AuthStatusResponse {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        let enabled = self.enabled;
        let revision = self.auth_revision;
        format!("Authentication Status: {enabled}\nAuthRevision: {revision}\n").into_bytes()
    }

    fn json(&self, _style: &Style) -> Value {
        Object::default()
            .header(self.header.as_ref())
            .flag("enabled", self.enabled)
            .number("authRevision", self.auth_revision)
            .done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(self)
    }
}

impl Printable for AuthUserListResponse {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        lines_of(&self.users)
    }

    fn json(&self, _style: &Style) -> Value {
        Object::default().header(self.header.as_ref()).list("users", names(&self.users)).done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(self)
    }
}

pub struct UserRoles {
    pub name: String,
    pub response: AuthUserGetResponse,
}

impl Printable for UserRoles {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        let Self { name, response } = self;
        let roles: String =
            response.roles.iter().map(|role| format!(" {}", printable(role))).collect();
        format!("User: {}\nRoles:{roles}\n", printable(name)).into_bytes()
    }

    fn json(&self, _style: &Style) -> Value {
        let response = &self.response;
        Object::default()
            .header(response.header.as_ref())
            .list("roles", names(&response.roles))
            .done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(&self.response)
    }
}

impl Printable for AuthRoleListResponse {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        lines_of(&self.roles)
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines.header(self.header.as_ref(), style);
        let roles: String =
            self.roles.iter().map(|role| format!(" {}", quote(role.as_bytes()))).collect();
        lines.0.push_str(&format!("\"Roles\" :{roles}\n"));
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        Object::default().header(self.header.as_ref()).list("roles", names(&self.roles)).done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(self)
    }
}

pub struct RolePermissions {
    pub name: String,
    pub response: AuthRoleGetResponse,
}

/// Formats a permission's range as `key`, `[key, end)` or `[key, <open ended>`. Appends
/// `(prefix key)` if the range covers exactly that prefix.
fn range(permission: &Permission) -> Vec<u8> {
    let key = &permission.key[..];
    let end = &permission.range_end[..];
    let mut line = b"\t".to_vec();
    match end {
        [] => line.extend_from_slice(key),
        [0] => line.extend_from_slice(&[b"[", key, b", <open ended>"].concat()),
        _ => line.extend_from_slice(&[b"[", key, b", ", end, b")"].concat()),
    }
    if !key.is_empty() && !end.is_empty() && prefix_end(key) == end {
        line.extend_from_slice(&[b" (prefix ", key, b")"].concat());
    }
    line.push(b'\n');
    line
}

impl Printable for RolePermissions {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        let Self { name, response } = self;
        let everything = Permission {
            perm_type: Type::Readwrite.into(),
            key: Default::default(),
            range_end: vec![0].into(),
        };
        // The role root has access to all keys, even if it lists no permissions.
        let implied = name == "root" && response.perm.is_empty();
        let permissions = if implied { std::slice::from_ref(&everything) } else { &response.perm };
        let mut text = format!("Role {}\n", printable(name)).into_bytes();
        for (title, without) in [("KV Read:\n", Type::Write), ("KV Write:\n", Type::Read)] {
            text.extend_from_slice(title.as_bytes());
            for permission in permissions {
                if permission.perm_type != i32::from(without) {
                    text.extend(range(permission));
                }
            }
        }
        text
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let response = &self.response;
        let mut lines = Lines::default();
        lines.header(response.header.as_ref(), style);
        for permission in &response.perm {
            let access = Type::try_from(permission.perm_type);
            let access = access
                .map_or(permission.perm_type.to_string(), |access| access.as_str_name().to_owned());
            // The extra leading space matches etcdctl, which prints two spaces after this colon.
            lines
                .put("PermType", format!(" {access}"))
                .put("Key", quote(&permission.key))
                .put("RangeEnd", quote(&permission.range_end));
        }
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        let response = &self.response;
        let one = |permission: &Permission| {
            Object::default()
                .number("permType", permission.perm_type)
                .bytes("key", &permission.key)
                .bytes("range_end", &permission.range_end)
                .done()
        };
        let permissions = response.perm.iter().map(one).collect();
        Object::default().header(response.header.as_ref()).list("perm", permissions).done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(&self.response)
    }
}
