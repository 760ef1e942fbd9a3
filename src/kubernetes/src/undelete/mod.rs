//! Plans how deleted keys come back, so that the controllers of Kubernetes keep them.
//!
//! `versions` chooses the old objects and their versions, `rules` chooses an [`Action`] for each
//! one, and `plan` orders the writes. The caller reads the history and writes the keys.

mod plan;
mod rules;
mod versions;

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;

pub use self::plan::{Action, Entry, Step, steps_of_puts};
pub(crate) use self::plan::{Owners, deletion_steps, infer_uids};
pub use self::rules::{
    Cluster, LEASE_FLAGS, Leases, Options, Surroundings, decide_keys, decide_objects,
};
pub use self::versions::{
    IntactVersions, LastDeletion, Scope, add_dependents, scope_of_dependents,
};
use crate::{Content, ObjectKey, decode};

/// Tells whether `kv` is an object that a Kubernetes API server has stored. A readable object must
/// have a UID, which rules out plain manifests that other programs have stored.
pub fn is_object(kv: &KeyValue) -> bool {
    ObjectKey::parse(&kv.key).is_some()
        && match decode(&kv.value) {
            Content::Object(object) => !object.uid().is_empty(),
            content => !matches!(content, Content::Other),
        }
}

/// Looks up `key` in `kvs`, which must be sorted by key.
pub fn find<'a>(kvs: &'a [KeyValue], key: &[u8]) -> Option<&'a KeyValue> {
    kvs.binary_search_by_key(&key, |it| &it.key).ok().map(|at| &kvs[at])
}

pub fn namespace_key(root: &str, name: &str) -> Bytes {
    format!("{root}namespaces/{name}").into()
}
