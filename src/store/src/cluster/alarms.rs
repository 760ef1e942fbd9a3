//! Alarms: problems that a member has reported to the whole cluster. They stay until a client
//! clears them.
//!
//! Invariants
//! - Raising an active alarm or clearing an inactive one does not change which alarms are on.
//! - An alarm is *automatic* if its member has raised it and no client has. Only then may the
//!   member clear it by itself. This flag must not affect the outcome of any entry, because early
//!   releases do not store it.
//! - Alarms with an unknown number are stored too. Number 0 is no alarm and is never stored.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_storage::{Table, Write};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Alarm {
    /// The alarm type: 1 for NOSPACE, 2 for CORRUPT. Unknown types are kept too.
    pub kind: i32,
    /// The id of the member that the alarm is about. It is not checked against the membership.
    pub member: u64,
}

/// The number of the alarm for a full disk or an exceeded quota.
pub const NOSPACE: i32 = 1;
/// The number of the alarm for members with different data.
pub const CORRUPT: i32 = 2;

/// The row value of an automatic alarm, which its member has raised and may clear by itself. Other
/// alarms have an empty value.
const AUTOMATIC: &[u8] = b"automatic";

/// All active alarms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarms {
    /// The active alarms. The value is `true` if the alarm's member may clear it by itself.
    on: BTreeMap<Alarm, bool>,
}

impl Alarms {
    /// Reads the alarms from their stored rows. An error contains the invalid row.
    pub fn load(rows: impl Iterator<Item = (Bytes, Bytes)>) -> Result<Self, Bytes> {
        let mut on = BTreeMap::new();
        for (key, value) in rows {
            let is_automatic = match &value[..] {
                AUTOMATIC => true,
                [] => false,
                _ => return Err(key),
            };
            let Some(alarm) = decode(&key) else { return Err(key) };
            on.insert(alarm, is_automatic);
        }
        Ok(Self { on })
    }

    /// Tells whether any member has raised this alarm.
    pub fn any(&self, kind: i32) -> bool {
        self.on.keys().any(|alarm| alarm.kind == kind)
    }

    pub fn has(&self, alarm: Alarm) -> bool {
        self.on.contains_key(&alarm)
    }

    /// Tells whether this alarm is on and was raised only by its member, which may then clear it.
    pub fn is_automatic(&self, alarm: Alarm) -> bool {
        self.on.get(&alarm) == Some(&true)
    }

    /// Returns the alarms of one kind, or all alarms for kind 0.
    pub fn list(&self, kind: i32) -> Vec<Alarm> {
        self.on.keys().filter(|alarm| kind == 0 || alarm.kind == kind).copied().collect()
    }

    /// Raises an alarm that its member may not clear by itself, even if it was automatic before.
    /// Returns the alarm, whether or not it was already active, or `None` for kind 0 (no alarm).
    pub fn activate(&mut self, alarm: Alarm, writes: &mut Vec<Write>) -> Option<Alarm> {
        if alarm.kind == 0 {
            return None;
        }
        let was_automatic = self.on.insert(alarm, false);
        if was_automatic != Some(false) {
            writes.push(row(alarm, Some(&[])));
        }
        Some(alarm)
    }

    /// Like [`Alarms::activate`], but the member may later clear the alarm by itself. An alarm that
    /// a client has already raised is left as it is.
    pub fn activate_automatic(&mut self, alarm: Alarm, writes: &mut Vec<Write>) -> Option<Alarm> {
        if alarm.kind == 0 {
            return None;
        }
        if !self.has(alarm) {
            self.on.insert(alarm, true);
            writes.push(row(alarm, Some(AUTOMATIC)));
        }
        Some(alarm)
    }

    /// Clears an alarm. Returns it if it was active.
    pub fn deactivate(&mut self, alarm: Alarm, writes: &mut Vec<Write>) -> Option<Alarm> {
        self.on.remove(&alarm)?;
        writes.push(row(alarm, None));
        Some(alarm)
    }
}

/// Makes the row of an alarm. The key is the member followed by the kind, both big-endian. Without
/// a value, the row is deleted.
fn row(alarm: Alarm, value: Option<&'static [u8]>) -> Write {
    let mut key = Vec::with_capacity(12);
    key.extend_from_slice(&alarm.member.to_be_bytes());
    key.extend_from_slice(&alarm.kind.to_be_bytes());
    Write { table: Table::Alarms, key: Bytes::from(key), value: value.map(Bytes::from_static) }
}

fn decode(key: &[u8]) -> Option<Alarm> {
    let (member, kind) = key.split_first_chunk::<8>()?;
    Some(Alarm {
        kind: i32::from_be_bytes(kind.try_into().ok()?),
        member: u64::from_be_bytes(*member),
    })
}
