//! The parts that all objects share: the key, the envelope and `ObjectMeta`. The texts are in the
//! [`notation`].

use std::fmt;

use crate::{Kind, Write, notation};

/// The manager of most fields.
pub(crate) const CONTROLLERS: &str = "kube-controller-manager";

/// Nanoseconds since 1970. It is displayed as a message with whole seconds.
#[derive(Clone, Copy)]
pub(crate) struct Time(pub u64);

impl Time {
    /// The first of January, 2026.
    pub(crate) const START: Self = Self(1_767_225_600_000_000_000);

    pub(crate) fn with_micros(self) -> String {
        format!("(1={} 2={})", self.0 / 1_000_000_000, self.0 / 1_000 % 1_000_000 * 1_000)
    }

    /// Formats it as in RFC 3339, but every month is January.
    pub(crate) fn text(self) -> String {
        let seconds = (self.0 - Self::START.0) / 1_000_000_000;
        let (day, hour, minute) =
            (seconds / 86_400 % 31 + 1, seconds / 3_600 % 24, seconds / 60 % 60);
        format!("2026-01-{day:02}T{hour:02}:{minute:02}:{:02}Z", seconds % 60)
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "(1={} 2=0)", self.0 / 1_000_000_000)
    }
}

/// The metadata that an object keeps for life.
pub(crate) struct Meta {
    pub kind: Kind,
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub created: Time,
}

impl Meta {
    /// Returns a version of the object. `metadata` has the further fields of `ObjectMeta`, and
    /// `body` those of the object.
    pub(crate) fn put(&self, generation: u64, metadata: &str, body: &str) -> Write {
        let Self { kind, namespace, name, uid, created } = self;
        let api = kind.api_version();
        let is_generated = matches!(kind, Kind::Pod | Kind::EndpointSlice);
        let stem = if is_generated { &name[..name.len() - 5] } else { "" };
        let text = format!(
            "1(1'{api}' 2'{kind:?}')
             2(1(1'{name}' 2'{stem}' 3'{namespace}' 4'' 5'{uid}' 6'' 7={generation} 8{created} \
             {metadata}) {body}) 3'' 4''"
        );
        let mut value = Vec::with_capacity(text.len() * 3 / 2);
        value.extend(b"k8s\0");
        notation::encode(&text, &mut value);
        Write { value: Some(value), ..self.delete() }
    }

    pub(crate) fn delete(&self) -> Write {
        let slash = if self.namespace.is_empty() { "" } else { "/" };
        let key = [self.kind.prefix(), &self.namespace, slash, &self.name].concat();
        Write { kind: self.kind, key, value: None }
    }

    /// Returns an entry of `managedFields`.
    pub(crate) fn managed(
        &self,
        manager: &str,
        time: Time,
        subresource: &str,
        fields: &str,
    ) -> String {
        let (api, operation) = match manager {
            "helm" => (self.kind.api_version(), "Apply"),
            "kube-scheduler" => ("events.k8s.io/v1", "Update"),
            _ => (self.kind.api_version(), "Update"),
        };
        format!(
            "17(1'{manager}' 2'{operation}' 3'{api}' 4{time} 6'FieldsV1' 7(1[{fields}]) \
             8'{subresource}')"
        )
    }

    /// Returns an entry of `ownerReferences` for a dependent of this object.
    pub(crate) fn owner(&self) -> String {
        let Self { kind, name, uid, .. } = self;
        let controls = if *kind == Kind::Node { "" } else { "6=1 7=1" };
        format!("13(1'{kind:?}' 3'{name}' 4'{uid}' 5'{}' {controls})", kind.api_version())
    }

    /// Returns the first fields of an `ObjectReference`.
    pub(crate) fn reference(&self) -> String {
        let Self { kind, namespace, name, uid, .. } = self;
        format!("1'{kind:?}' 2'{namespace}' 3'{name}' 4'{uid}'")
    }
}

/// Returns the entries of a map in this field, and their names for `managedFields`.
pub(crate) fn map(field: u8, entries: &[(&str, &str)]) -> (String, String) {
    let text = entries.iter().map(|(key, value)| format!("{field}(1'{key}' 2'{value}')"));
    (text.collect(), entries.iter().flat_map(|(key, _)| [key, " "]).collect())
}

/// Returns the status of a condition.
pub(crate) fn truth(is_true: bool) -> &'static str {
    if is_true { "True" } else { "False" }
}
