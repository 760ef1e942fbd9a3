//! Plans an undo, which takes back one write of a rewind only if nobody has written the key since.

use mainstay_proto::mvccpb::KeyValue;

use super::{Action, Entry, have_same_content};
use crate::decode;

const WRITTEN_SINCE: &str = "somebody has written it since";

/// A write that a rewind has sent. In both versions, a `version` of 0 means a missing key.
#[derive(Clone, Debug, PartialEq)]
pub struct Write {
    pub before: KeyValue,
    /// The undo files of 0.5.0 do not have it.
    pub after: Option<KeyValue>,
    /// `None` if the rewind did not learn whether the write took effect.
    pub revision: Option<i64>,
}

impl Write {
    /// Makes the entry that takes this write back, for a key that has the version `now`.
    pub fn inverse(&self, now: Option<KeyValue>, is_object: bool) -> Entry {
        let is_last = self.is_last(now.as_ref(), is_object);
        let mut wanted = self.before.clone();
        if is_object && decode(&wanted.value).is_terminating() {
            // The rewind has rescued the object, and the inverse of that is a deletion.
            wanted = KeyValue { key: wanted.key, ..KeyValue::default() };
        }
        let is_undone = match &now {
            Some(now) => wanted.version > 0 && now.value == wanted.value,
            None => wanted.version == 0,
        };

        let mut entry = Entry::new(wanted, now, is_object);
        if is_undone {
            entry.settle(Action::Keep);
        } else if !is_last {
            // We would not delete an object anyway, and a controller's own objects follow it.
            let is_expected = is_object && (entry.kv.version == 0 || entry.controller().is_some());
            let action = if is_expected { Action::skip } else { Action::leave_out };
            entry.settle(action(WRITTEN_SINCE));
        }
        entry
    }

    /// Returns `true` if the key's present state `now` is the result of this write.
    fn is_last(&self, now: Option<&KeyValue>, is_object: bool) -> bool {
        let Self { before, after, revision } = self;
        let Some(now) = now else { return after.as_ref().is_none_or(|after| after.version == 0) };

        let is_same_write = revision.map_or_else(
            || {
                let is_next = now.version == before.version + 1
                    && (before.version == 0 || now.create_revision == before.create_revision);
                is_next && after.as_ref().is_none_or(|it| it.version > 0 && it.value == now.value)
            },
            |revision| now.mod_revision == revision,
        );
        let has_only_reactions = || {
            after.as_ref().is_some_and(|after| have_same_content(&after.value, &now.value))
                && !decode(&now.value).is_terminating()
        };
        is_same_write || (is_object && has_only_reactions())
    }
}
