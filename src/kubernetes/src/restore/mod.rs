//! Plans how old versions of keys come back, for `rewind`, its undo, and `undelete`.
//!
//! The caller makes an [`Entry`] for each key from its old version and its present one. [`decide`]
//! chooses their actions, and [`steps`] orders the writes. Under Kubernetes, a plan deletes no
//! object, and it does not predict what a controller will do with one: [`crate::volumes`] protects
//! what that could destroy.

mod clashes;
mod encryption;
mod entry;
mod inverse;
mod needs;
mod notices;
mod order;
mod owners;
mod rules;
#[cfg(test)]
pub(crate) mod tests;
mod versions;

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;

pub use self::encryption::{KeyUse, key_uses};
pub use self::entry::{Action, Entry, Role, differ_only_in_status, have_same_content};
pub use self::inverse::Write;
pub use self::needs::{Need, needs};
pub use self::notices::{deletion_commands, notice, warnings};
pub use self::order::{Step, steps};
pub(crate) use self::owners::existing_owners;
pub use self::rules::{LEASE_FLAGS, Leases, ONLY_BY_NAME, Options, decide, is_kept_current};
pub use self::versions::{IntactVersions, LastDeletion, Scope, dependents, scope_of_dependents};
use crate::{Content, ObjectKey, decode};

/// Read access to the current keys of the cluster to which objects are restored.
pub trait Cluster: Sync {
    type Error;

    /// Returns a key with its value, if it exists.
    fn read(&self, key: Bytes) -> impl Future<Output = Result<Option<KeyValue>, Self::Error>>;

    /// Calls `each` for every key that starts with `prefix`. With `keys_only`, values are omitted.
    fn list(
        &self,
        prefix: &str,
        keys_only: bool,
        each: impl FnMut(KeyValue) + Send,
    ) -> impl Future<Output = Result<(), Self::Error>>;
}

/// Tells whether `kv` is an object that a Kubernetes API server has stored. A readable object must
/// have a UID, which rules out plain manifests that other programs have stored.
pub fn is_object(kv: &KeyValue) -> bool {
    ObjectKey::parse(&kv.key).is_some()
        && match decode(&kv.value) {
            Content::Object(object) => !object.uid().is_empty() || object.encoding == "protobuf",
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
