//! The keys of any source at one restore point, and the differences between two such states.
//!
//! Only the keys that differ stay in memory. A comparison first sorts a digest of each key in
//! temporary files, and then fetches the values that it needs.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use mainstay_client::Client;
use mainstay_proto::etcdserverpb::RangeRequest;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::Shell;
use mainstay_shell::failure::{Outcome, failed};

use super::backups::Backup;
use super::source::{Meter, Selection, explained, server_pages, server_values};
use super::spill::{Sorted, Sorter, Values, scratch_failed};

/// How many keys are read from a server at the same time.
const READS: usize = 8;

/// More keys than this are read from a server in pages, together with those between them.
const SINGLE_READS_MAX: usize = 20_000;

pub(super) struct State {
    pub revision: i64,
    /// It is 0 for a backup, which does not record it.
    pub cluster_id: u64,
    pub data: Data,
}

pub(super) enum Data {
    Server(Client),
    Archive(Box<mainstay_archive::State>),
    Backup(Arc<Backup>),
    /// The state of these keys only, sorted by key. A `version` of 0 means that the key is missing.
    Partial(Vec<KeyValue>),
}

/// What makes two versions of a key different.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Compare {
    /// Any write counts, even one of the same value.
    Writes,
    Values,
}

/// One key in two states. `None` means that it does not exist in that state.
pub(super) struct Versions {
    pub key: Bytes,
    pub old: Option<KeyValue>,
    pub new: Option<KeyValue>,
}

pub(super) struct Comparison {
    /// Sorted by key.
    pub differences: Vec<Versions>,
    /// The number of keys whose last write is the same in both states.
    pub untouched: usize,
}

impl State {
    /// Returns `false` if the state does not know whether `key` exists.
    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        let Data::Partial(kvs) = &self.data else { return true };
        kvs.binary_search_by_key(&key, |kv| &kv.key).is_ok()
    }

    /// Returns the selected keys, sorted.
    pub(crate) async fn keys(
        &self,
        shell: &Shell,
        selection: &Selection,
    ) -> Outcome<Vec<KeyValue>> {
        let mut values = Values::default();
        self.rows(shell, selection, |kv| values.push(&kv)).await?;
        newest_of(values)
    }

    /// Returns those of `keys` that exist, sorted.
    pub(crate) async fn values(
        &self,
        shell: &Shell,
        keys: &BTreeSet<Bytes>,
    ) -> Outcome<Vec<KeyValue>> {
        let Some(first) = keys.first() else { return Ok(Vec::new()) };
        let last = keys.last().unwrap_or(first);
        let mut values = Values::default();
        if let Data::Server(client) = &self.data
            && keys.len() <= SINGLE_READS_MAX
        {
            let read = |key: Bytes| {
                let request = RangeRequest { key, revision: self.revision, ..Default::default() };
                client.range(request, shell.limit())
            };
            let mut meter = Meter::new(shell);
            let reads = stream::iter(Vec::from_iter(keys.iter().cloned())).map(read);
            let mut responses = reads.buffered(READS).enumerate().boxed();
            while let Some((at, response)) = responses.next().await {
                response.map_err(explained)?.kvs.iter().for_each(|kv| values.push(kv));
                let left = keys.len() - (at + 1);
                if left > 0 {
                    meter.note(|| format!("{left} keys are left to read"));
                }
            }
        } else {
            let keep_if_wanted = |kv: KeyValue| {
                if keys.contains(&kv.key) {
                    values.push(&kv);
                }
            };
            self.rows(shell, &Selection::from_to(first, last), keep_if_wanted).await?;
        }
        newest_of(values)
    }

    /// Calls `each` with versions of the selected keys. The last call for a key has its state, in
    /// which a `version` of 0 means that it is deleted.
    async fn rows(
        &self,
        shell: &Shell,
        selection: &Selection,
        mut each: impl FnMut(KeyValue),
    ) -> Outcome {
        let mut if_selected = |kv: KeyValue| {
            if !kv.key.is_empty() && selection.contains(&kv.key) {
                each(kv);
            }
        };
        match &self.data {
            Data::Server(client) => {
                server_values(shell, client, selection, self.revision, if_selected).await?;
            }
            Data::Archive(state) => {
                let each_row = |_, kv| {
                    if_selected(kv);
                    Ok(())
                };
                state.rows(each_row).map_err(failed)?;
            }
            Data::Backup(backup) => backup.rows(shell, self.revision, |_, kv| if_selected(kv))?,
            Data::Partial(kvs) => kvs.iter().cloned().for_each(if_selected),
        }
        Ok(())
    }

    /// Returns the selected keys with a hash in place of each value. With `keys_only`, a server
    /// sends no values, and the hashes mean nothing.
    async fn digests(
        &self,
        shell: &Shell,
        selection: &Selection,
        keys_only: bool,
    ) -> Outcome<Sorted> {
        let mut sorter = Sorter::default();
        let note = |kv: KeyValue| {
            let value = Bytes::copy_from_slice(digest(&SHA256, &kv.value).as_ref());
            sorter.push(KeyValue { key: Bytes::copy_from_slice(&kv.key), value, ..kv });
        };
        match &self.data {
            Data::Server(client) if keys_only => {
                server_pages(shell, client, selection, self.revision, keys_only, note).await?;
            }
            _ => self.rows(shell, selection, note).await?,
        }
        sorter.finish().map_err(scratch_failed)
    }
}

fn newest_of(values: Values) -> Outcome<Vec<KeyValue>> {
    let mut newest = BTreeMap::new();
    for kv in values.finish().map_err(scratch_failed)? {
        newest.insert(kv.key.clone(), kv);
    }
    Ok(newest.into_values().filter(|kv| kv.version > 0).collect())
}

/// Compares the selected keys of two states. If one is partial, only its keys count.
pub(super) async fn compare(
    shell: &Shell,
    old: &State,
    new: &State,
    selection: &Selection,
    by: Compare,
) -> Outcome<Comparison> {
    let Candidates { keys, untouched } = match (&old.data, &new.data) {
        (Data::Partial(kvs), _) | (_, Data::Partial(kvs)) => {
            let keys = kvs.iter().map(|kv| kv.key.clone()).filter(|key| selection.contains(key));
            Candidates { keys: keys.collect(), untouched: 0 }
        }
        _ => candidates(shell, old, new, selection, by).await?,
    };

    let mut old_kvs = old.values(shell, &keys).await?.into_iter().peekable();
    let mut new_kvs = new.values(shell, &keys).await?.into_iter().peekable();
    let mut differences = Vec::new();
    for key in keys {
        let old = old_kvs.next_if(|kv| kv.key == key);
        let new = new_kvs.next_if(|kv| kv.key == key);
        if by.differ(old.as_ref(), new.as_ref()) {
            differences.push(Versions { key, old, new });
        }
    }
    Ok(Comparison { differences, untouched })
}

/// The keys that may differ.
struct Candidates {
    keys: BTreeSet<Bytes>,
    untouched: usize,
}

async fn candidates(
    shell: &Shell,
    old: &State,
    new: &State,
    selection: &Selection,
    by: Compare,
) -> Outcome<Candidates> {
    // Within one history, a key's revision identifies its value. A file may be from another one.
    let keys_only = matches!((&old.data, &new.data), (Data::Server(_), Data::Server(_)));
    let by = if keys_only { Compare::Writes } else { by };
    let mut old_keys = old.digests(shell, selection, keys_only).await?;
    let mut new_keys = new.digests(shell, selection, keys_only).await?;

    let mut found = Candidates { keys: BTreeSet::new(), untouched: 0 };
    loop {
        let order = match (old_keys.peek(), new_keys.peek()) {
            (None, None) => return Ok(found),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(old), Some(new)) => old.key.cmp(&new.key),
        };
        let old = if order.is_le() { old_keys.pop().map_err(scratch_failed)? } else { None };
        let new = if order.is_ge() { new_keys.pop().map_err(scratch_failed)? } else { None };
        if old == new {
            found.untouched += 1;
        } else if by.differ(old.as_ref(), new.as_ref()) {
            found.keys.extend(old.or(new).map(|kv| kv.key));
        }
    }
}

impl Compare {
    fn differ(self, old: Option<&KeyValue>, new: Option<&KeyValue>) -> bool {
        match self {
            Self::Writes => old != new,
            Self::Values => old.map(|kv| &kv.value) != new.map(|kv| &kv.value),
        }
    }
}
