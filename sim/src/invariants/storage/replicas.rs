//! Members that have applied the same entries hold identical data, because the state machine is a
//! function of the log (Raft, figure 3: state machine safety).
//!
//! Each store on disk is only as recent as its last flush, so we first apply the member's own log
//! in memory, up to the last entry that any member knows to be committed. Then we compare the
//! members that reached the same entry. The comparison ignores what may legitimately differ: the
//! boundaries of count buckets, the links between rows, and compacted rows that haven't been
//! physically removed yet.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_command::RowId;
use mainstay_raft::Entry;
use mainstay_storage::Table;
use mainstay_store::codec::messages;
use mainstay_types::{Index, LogPosition, Revision, Term};

use super::image::{Opened, Tables};
use crate::invariants::Violation;

/// A member's tables after applying the entry `at`.
#[derive(Clone, Debug)]
pub(crate) struct Replica {
    name: String,
    cluster: u64,
    at: LogPosition,
    tables: Tables,
}

/// Applies each member's log to its state machine, as far as the entries are known to be committed.
pub(crate) fn replay(opened: &mut [Opened]) -> Vec<Replica> {
    // The term of each entry that some member knows to be committed, by cluster id and index.
    let mut committed: BTreeMap<(u64, Index), Term> = BTreeMap::new();
    for one in opened.iter() {
        let cluster = one.image.log.metadata.cluster;
        let log = &one.image.log;
        let upto = log.hard_state.commit.max(one.image.applied.index);
        let known = log.entries.iter().filter(|entry| entry.index <= upto);
        committed.extend(known.map(|entry| ((cluster, entry.index), entry.term)));
    }
    opened.iter_mut().map(|one| apply_committed(one, &committed)).collect()
}

fn apply_committed(one: &mut Opened, committed: &BTreeMap<(u64, Index), Term>) -> Replica {
    let cluster = one.image.log.metadata.cluster;
    let applied = one.machine.applied().index;
    let log = one.image.log.entries.iter().filter(|entry| entry.index > applied);
    let known_committed =
        log.take_while(|entry| committed.get(&(cluster, entry.index)) == Some(&entry.term));
    let entries: Vec<Entry> = known_committed
        .map(|entry| {
            let payload = messages::decode_payload(entry.kind.into(), entry.data.clone());
            let payload = payload.expect("what was written to the log reads back");
            Entry { term: entry.term, index: entry.index, payload }
        })
        .collect();
    let tables = if entries.is_empty() {
        one.image.tables.clone()
    } else {
        one.machine.apply(&entries);
        Tables::read(&one.machine.storage())
    };
    Replica { name: one.image.name.clone(), cluster, at: one.machine.applied(), tables }
}

/// The part of a store that must be identical on all members.
#[derive(Debug, PartialEq, Eq)]
struct ReplicatedData<'a> {
    revision: Option<Revision>,
    compact: Option<Revision>,
    /// `(is tombstone, body)` of each row that is still visible to readers.
    rows: BTreeMap<RowId, (bool, &'a Bytes)>,
    replicated: &'a BTreeMap<Table, Vec<(Bytes, Bytes)>>,
}

impl<'a> ReplicatedData<'a> {
    fn of(tables: &'a Tables) -> Self {
        let facts = &tables.facts;
        let compact = facts.compact.unwrap_or(Revision(0));
        let mut newest_below: BTreeMap<&Bytes, RowId> = BTreeMap::new();
        for row in tables.rows.iter().filter(|row| row.id.main <= compact) {
            newest_below.insert(&row.key, row.id);
        }
        let reachable = tables.rows.iter().filter(|row| {
            let below = row.id.main < compact;
            !below || (!row.tombstone && newest_below.get(&row.key) == Some(&row.id))
        });
        Self {
            revision: facts.revision,
            compact: facts.compact,
            rows: reachable.map(|row| (row.id, (row.tombstone, &row.body))).collect(),
            replicated: &tables.replicated,
        }
    }

    /// Describes the first difference.
    fn first_difference(&self, other: &Self) -> String {
        for (id, row) in &self.rows {
            if other.rows.get(id) != Some(row) {
                return format!("row {id}: {row:?} and {:?}", other.rows.get(id));
            }
        }
        if let Some(id) = other.rows.keys().find(|id| !self.rows.contains_key(id)) {
            return format!("row {id}: none and {:?}", other.rows[id]);
        }
        for table in Table::ALL {
            let ours = self.replicated.get(&table);
            let theirs = other.replicated.get(&table);
            if ours != theirs {
                return format!("table {}: {ours:?} and {theirs:?}", table.name());
            }
        }
        let revision = self.revision;
        let compact = self.compact;
        format!("{revision:?}, {compact:?} and {:?}, {:?}", other.revision, other.compact)
    }
}

pub(crate) fn check(replicas: &[Replica]) -> Option<Violation> {
    let mut first: BTreeMap<(u64, LogPosition), &Replica> = BTreeMap::new();
    for replica in replicas {
        let other = first.entry((replica.cluster, replica.at)).or_insert(replica);
        let here = ReplicatedData::of(&replica.tables);
        let there = ReplicatedData::of(&other.tables);
        if here != there {
            let name = &replica.name;
            let by = &other.name;
            let at = replica.at;
            let text = format!("{name} and {by} at {at}: {}", here.first_difference(&there));
            return Some(Violation::new("equal-tables", text));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use mainstay_types::LeaseId;

    use super::super::tests::{image, member, opened};
    use super::*;

    fn replica(name: &str, at: LogPosition, tables: Tables) -> Replica {
        Replica { name: name.to_owned(), cluster: 1, at, tables }
    }

    #[test]
    fn members_that_differ_at_one_entry_are_detected() {
        let one = image();
        let at = one.applied;
        let with = |at: LogPosition, change: fn(&mut Tables)| {
            let mut tables = one.tables.clone();
            change(&mut tables);
            let both = [replica("m1", one.applied, one.tables.clone()), replica("m2", at, tables)];
            check(&both).map(|violation| violation.checker)
        };
        let broken = Some("equal-tables".to_owned());
        assert_eq!(with(at, |_| ()), None);
        let value: fn(&mut Tables) = |tables| {
            let row = tables.rows.last_mut().expect("there are rows");
            row.body = Bytes::from("another value");
        };
        assert_eq!(with(at, value), broken);
        let elsewhere = LogPosition::new(at.index.next(), at.term);
        assert_eq!(with(elsewhere, value), None, "at another entry they may");
        assert_eq!(with(at, |tables| drop(tables.rows.pop())), broken);
        assert_eq!(with(at, |tables| drop(tables.replicated.remove(&Table::Members))), broken);
        // Counts and row links are local to a member, and may differ.
        assert_eq!(with(at, |tables| tables.counts.clear()), None);
        assert_eq!(with(at, |tables| tables.rows.last_mut().expect("some").prev = None), None);
    }

    #[test]
    fn a_member_is_brought_forward_by_its_log() {
        member(|host| {
            let mut all = vec![opened(host)];
            let stored = all[0].image.applied;
            let commit = all[0].image.log.hard_state.commit;
            assert!(stored.index < commit, "the store lags behind");
            let replicas = replay(&mut all);
            assert_eq!(replicas[0].at.index, commit);
            assert!(replicas[0].tables.facts.revision > all[0].image.tables.facts.revision);
            assert!(replicas[0].tables.leases.get(LeaseId(7)).is_some());
            assert!(check(&replicas).is_none());
            all.into_iter().for_each(Opened::close);
        });
    }
}
