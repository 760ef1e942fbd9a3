//! One key of a plan: its wanted version, its present one, and what happens to it.

use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::text::printable;
use serde_json::{Value, json};

use super::rules::{REPLACED, REPLACED_STORAGE};
use crate::volumes::ANNOTATION;
use crate::{Content, ObjectKey, Title, decode, items, string};

/// The fields that a plan looks at. A whole object takes ten times the memory of its value.
const METADATA_FIELDS: [&str; 6] =
    ["name", "namespace", "uid", "creationTimestamp", "ownerReferences", "deletionTimestamp"];
const SPEC_FIELDS: [&str; 5] =
    ["clusterIPs", "ports", "healthCheckNodePort", "podCIDRs", "volumeName"];

pub struct Entry {
    /// The wanted version. A `version` of 0 means that the key should not exist.
    pub kv: KeyValue,
    /// The version that the cluster has. A write takes effect only if that is still so.
    pub now: Option<KeyValue>,
    /// Another key, which must be unchanged too.
    pub witness: Option<Box<KeyValue>>,
    /// Whether the rules for Kubernetes apply. Otherwise, `content` is `Other`.
    pub is_object: bool,
    /// The wanted value, or else the present one, with only the fields that a plan needs.
    pub content: Content,
    /// The object's UID. For an encrypted object, it is inferred from its dependents' owner
    /// references.
    pub uid: Option<String>,
    pub role: Role,
    pub action: Action,
    /// Whether `action` is final, so that `decide` leaves it alone.
    pub is_settled: bool,
}

/// Why an object is in a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The user has named this very object.
    Named,
    /// It lies in the user's namespaces or prefix.
    Selected,
    /// It belongs to another object of the plan. It is written only if it is missing or
    /// terminating.
    Needed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Put,
    /// Only a plain key is ever deleted.
    Delete,
    /// The key needs no write.
    Keep,
    /// The object should not exist. The user gets the `kubectl delete` for it.
    Unwanted,
    /// The key is not written, for this reason.
    Skip(String),
    /// The key cannot be restored, for this reason. That makes the command fail.
    LeaveOut(String),
}

impl Action {
    pub(crate) fn skip(reason: &str) -> Self {
        Self::Skip(reason.to_owned())
    }

    pub fn leave_out(reason: &str) -> Self {
        Self::LeaveOut(reason.to_owned())
    }

    /// Returns why the key is not written, or an empty string if there is nothing to explain.
    pub fn reason(&self) -> &str {
        match self {
            Self::Put | Self::Delete | Self::Keep => "",
            Self::Unwanted => "only kubectl deletes objects",
            Self::Skip(reason) | Self::LeaveOut(reason) => reason,
        }
    }
}

impl Entry {
    /// Makes an entry that takes a key from `now` to `kv`.
    pub fn new(kv: KeyValue, now: Option<KeyValue>, is_object: bool) -> Self {
        let shown = if kv.version == 0 { now.as_ref().unwrap_or(&kv) } else { &kv };
        let mut content = if is_object { decode(&shown.value) } else { Content::Other };
        if let Content::Object(object) = &mut content {
            object.tree = outline(&object.tree);
        }
        let uid = content.object().map(|it| it.uid().to_owned());
        Self {
            action: if kv.version == 0 { Action::Delete } else { Action::Put },
            kv,
            now,
            witness: None,
            is_object,
            content,
            uid,
            role: Role::Selected,
            is_settled: false,
        }
    }

    /// Makes an entry that creates the object `kv`.
    pub fn object(kv: KeyValue) -> Self {
        Self::new(kv, None, /* is_object */ true)
    }

    pub fn settle(&mut self, action: Action) {
        self.action = action;
        self.is_settled = true;
    }

    pub fn is_put(&self) -> bool {
        self.action == Action::Put
    }

    pub fn is_creation(&self) -> bool {
        self.is_put() && self.now.is_none()
    }

    pub fn is_write(&self) -> bool {
        matches!(self.action, Action::Put | Action::Delete)
    }

    /// Returns `true` if the user is told to delete the present object, which can take claims
    /// along.
    pub fn is_to_be_deleted(&self) -> bool {
        self.action == Action::Unwanted
            || [REPLACED, REPLACED_STORAGE].contains(&self.action.reason())
    }

    pub fn is_left_out(&self) -> bool {
        matches!(self.action, Action::LeaveOut(_))
    }

    /// Tells whether the entry will be written and has the type `resource`, such as `pods`.
    pub(crate) fn is_put_of(&self, resource: &str) -> bool {
        self.is_put() && self.key().is_some_and(|key| key.resource == resource)
    }

    pub fn is_encrypted(&self) -> bool {
        matches!(self.content, Content::Encrypted(_))
    }

    /// Returns `true` for an object whose wanted or present value is neither decodable nor
    /// ciphertext, so that no rule can judge it.
    pub fn is_undecodable(&self) -> bool {
        let is_unknown = |it: &Content| matches!(it, Content::Damaged(_) | Content::Other);
        let now = || self.now.as_ref().is_some_and(|now| is_unknown(&decode(&now.value)));
        self.is_object && (is_unknown(&self.content) || now())
    }

    /// Returns `None` for a plain key.
    pub fn key(&self) -> Option<ObjectKey<'_>> {
        if self.is_object { ObjectKey::parse(&self.kv.key) } else { None }
    }

    /// Returns the object's kind and name, sanitised for a terminal. For any other value, returns
    /// the word "key" and the key itself.
    pub fn title(&self) -> Title {
        let Title { kind, name } = self.content.title(&self.kv.key).unwrap_or_else(|| Title {
            kind: "key".to_owned(),
            name: String::from_utf8_lossy(&self.kv.key).into_owned(),
        });
        Title { kind: printable(&kind), name: printable(&name) }
    }

    pub(crate) fn spec(&self) -> &Value {
        self.content.object().map_or(&Value::Null, |it| &it.tree["spec"])
    }

    pub fn owners(&self) -> &[Value] {
        self.content.object().map_or(&[], |it| items(&it.metadata()["ownerReferences"]))
    }

    pub fn owner_uids(&self) -> impl Iterator<Item = &str> {
        self.owners().iter().map(|owner| string(&owner["uid"]))
    }

    /// Returns the UID of the owner that manages the object, such as the ReplicaSet of a pod.
    pub fn controller(&self) -> Option<&str> {
        let controller = self.owners().iter().find(|owner| owner["controller"] == true)?;
        Some(string(&controller["uid"]))
    }
}

/// Copies the fields that a plan needs.
fn outline(tree: &Value) -> Value {
    let part = |fields: &Value, names: &[&str]| -> Value {
        names.iter().filter_map(|name| Some((*name, fields.get(name)?.clone()))).collect()
    };
    let mut metadata = part(&tree["metadata"], &METADATA_FIELDS);
    let spec = if tree["apiVersion"] != "v1" {
        // A custom resource may have anything in its `spec`, and a plan keeps all its outlines.
        Value::Null
    } else if tree["kind"] == "PersistentVolume" {
        metadata["annotations"] = part(&tree["metadata"]["annotations"], &[ANNOTATION]);
        tree["spec"].clone()
    } else {
        part(&tree["spec"], &SPEC_FIELDS)
    };
    json!({
        "apiVersion": tree["apiVersion"], "kind": tree["kind"], "metadata": metadata, "spec": spec
    })
}

/// Returns `true` if both values are readable objects that differ at most in their `status`.
pub fn differ_only_in_status(one: &[u8], other: &[u8]) -> bool {
    are_equal_in_metadata(one, other, |field| field != "managedFields")
}

/// Returns `true` if both values are readable, have the same UID and labels, and differ at most in
/// their `status` and their other metadata, which controllers write as a matter of course.
pub fn have_same_content(one: &[u8], other: &[u8]) -> bool {
    are_equal_in_metadata(one, other, |field| ["uid", "labels"].contains(&field))
}

/// Compares two objects without their `status`, and with those fields of `metadata` that `counts`.
fn are_equal_in_metadata(one: &[u8], other: &[u8], counts: fn(&str) -> bool) -> bool {
    let essence = |value| {
        let Content::Object(mut object) = decode(value) else { return None };
        object.tree["metadata"].as_object_mut()?.retain(|field, _| counts(field));
        object.tree.as_object_mut()?.shift_remove("status");
        Some(object.tree)
    };
    essence(one).is_some_and(|one| Some(one) == essence(other))
}
