//! Reads requests in a log that etcd has written.
//!
//! The log of a member that was taken over from etcd can end in entries that etcd had not applied
//! yet. Most of them are commands of this program too. This file deals with the others:
//! - Requests that change nothing, such as a list of users. Mainstay never logs them.
//! - Requests in the form of etcd's v2 API. etcd 3.5 still publishes members in this form.
//! - Requests with unknown fields or enum values. etcd logs whatever a client has sent, and ignores
//!   the unknown fields.

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::NodeId;
use prost::Message;
use serde::Deserialize;

use super::{Command, DecodeError, Op, RequestId};

/// The etcd requests that an import drops, because they change no data. Lease checkpoints are among
/// them, because the import resets every lease to its full TTL.
const WITHOUT_EFFECT: [&str; 8] = [
    "range",
    "lease_checkpoint",
    "auth_status",
    "auth_user_get",
    "auth_user_list",
    "auth_role_list",
    "auth_role_get",
    "downgrade_version_test",
];

/// The shortest TTL that etcd grants with its default settings. etcd logs the requested TTL, and
/// raises it to this minimum only when it applies the entry. So the import must raise it too.
const LEASE_SECONDS_MIN: i64 = 2;

/// A request of etcd's v2 API.
#[derive(Clone, PartialEq, Message)]
struct OldRequest {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    method: String,
    #[prost(string, tag = "3")]
    path: String,
    #[prost(string, tag = "4")]
    value: String,
}

#[derive(Deserialize)]
struct OldAttributes {
    #[serde(default)]
    name: String,
    #[serde(default, rename = "clientURLs")]
    client_urls: Option<Vec<String>>,
}

/// Converts the payload of an entry in etcd's log to a payload for our log. The result is empty if
/// the request has no effect.
///
/// # Errors
/// If this program cannot apply the request as etcd does.
pub fn from_etcd(stored: &Bytes) -> Result<Bytes, DecodeError> {
    let decoded = match pb::InternalRaftRequest::decode(stored.clone()) {
        Ok(mut request) => Command::from_wire(&mut request),
        Err(error) => Err(DecodeError::Malformed(error.to_string())),
    };
    match decoded {
        Ok(command @ Command { op: Op::LeaseGrant { id, ttl }, .. }) if ttl < LEASE_SECONDS_MIN => {
            let op = Op::LeaseGrant { id, ttl: LEASE_SECONDS_MIN };
            Ok(Command { op, ..command }.encode())
        }
        // The request has unknown fields or enum values, which our strict decoder rejects.
        // Re-encode it in a form that the decoder accepts.
        Ok(command) if Command::decode(stored).is_err() => Ok(command.encode()),
        Ok(_) => Ok(stored.clone()),
        Err(DecodeError::Unknown(name)) if WITHOUT_EFFECT.contains(&name) => Ok(Bytes::new()),
        Err(error @ (DecodeError::Malformed(_) | DecodeError::Empty)) => {
            let old = OldRequest::decode(stored.clone()).map_err(|_| error)?;
            let Some(op) = old_op(&old)? else { return Ok(Bytes::new()) };
            let id = RequestId::anonymous(old.id);
            Ok(Command::unmarked(id, op).encode())
        }
        Err(error) => Err(error),
    }
}

/// Converts a v2 request that publishes member attributes or the cluster version. Returns `None`
/// for a request without effect.
fn old_op(old: &OldRequest) -> Result<Option<Op>, DecodeError> {
    let unknown = Err(DecodeError::Unknown("a request of etcd's first API"));
    let member = old.path.strip_prefix("/0/members/");
    let member = member.and_then(|rest| rest.strip_suffix("/attributes"));
    match (old.method.as_str(), member) {
        // SYNC only expires v2 keys, and QGET only reads them, so both can be dropped.
        ("SYNC" | "QGET", _) => Ok(None),
        ("PUT", Some(member)) => {
            let Ok(member) = u64::from_str_radix(member, 16).map(NodeId) else { return unknown };
            let Ok(OldAttributes { name, client_urls }) = serde_json::from_str(&old.value) else {
                return unknown;
            };
            let client_urls = client_urls.unwrap_or_default();
            Ok(Some(Op::MemberAttributes { member, name, client_urls }))
        }
        ("PUT", None) if old.path == "/0/version" => {
            Ok(Some(Op::ClusterVersionSet { version: old.value.clone() }))
        }
        _ => unknown,
    }
}

#[cfg(test)]
mod tests {
    use mainstay_types::LeaseId;

    use super::*;

    #[test]
    fn requests_that_change_nothing_become_empty_entries() {
        let request = pb::InternalRaftRequest {
            auth_user_list: Some(pb::AuthUserListRequest {}),
            ..Default::default()
        };
        assert_eq!(from_etcd(&request.encode_to_vec().into()), Ok(Bytes::new()));
        let old = OldRequest { id: 7, method: "SYNC".into(), ..Default::default() };
        assert_eq!(from_etcd(&old.encode_to_vec().into()), Ok(Bytes::new()));
    }

    #[test]
    fn a_member_published_in_the_old_form_is_published() {
        let old = OldRequest {
            id: 7,
            method: "PUT".into(),
            path: "/0/members/a4081436d7aba43/attributes".into(),
            value: r#"{"name":"m1","clientURLs":["http://a:1"]}"#.into(),
        };
        let command = Command::decode(&from_etcd(&old.encode_to_vec().into()).expect("known"));
        let client_urls = vec!["http://a:1".to_owned()];
        let member = NodeId(0xa40_8143_6d7a_ba43);
        let op = Op::MemberAttributes { member, name: "m1".into(), client_urls };
        assert_eq!(command.expect("a command").op, op);
        let path = "/1/a".into();
        let user = OldRequest { id: 7, method: "PUT".into(), path, value: "x".into() };
        from_etcd(&user.encode_to_vec().into()).expect_err("a key of the first API");
    }

    #[test]
    fn other_commands_keep_their_bytes_and_short_leases_get_etcds_minimum() {
        let grant = |ttl| {
            let op = Op::LeaseGrant { id: LeaseId(5), ttl };
            let id = RequestId::anonymous(1);
            Command { user: "u".into(), auth_revision: 3, ..Command::unmarked(id, op) }.encode()
        };
        assert_eq!(from_etcd(&grant(60)), Ok(grant(60)));
        assert_eq!(from_etcd(&grant(1)), Ok(grant(2)));
        from_etcd(&Bytes::from_static(b"\xff\xff")).expect_err("no request");
    }
}
