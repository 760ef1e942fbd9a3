//! Defragmentation and orderly stops of members in this process.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::Path;

use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_runtime::files::Files;
use mainstay_storage::{Storage, StorageOptions, generations};
use mainstay_store::mvcc::Store;

use super::*;

fn incompressible(seed: usize, bytes: usize) -> Vec<u8> {
    let word = |at: usize| BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, at));
    (0..bytes / 8).flat_map(|at| word(at).to_le_bytes()).collect()
}

async fn fill(client: &Client, keys: std::ops::Range<usize>) {
    for n in keys {
        let key = format!("k{n:04}").into();
        let value = incompressible(n, 9_000).into();
        let put = pb::PutRequest { key, value, ..Default::default() };
        client.put(put, None).await.expect("put");
    }
}

async fn delete_all(client: &Client) {
    let all = pb::DeleteRangeRequest {
        key: b"k0001"[..].into(),
        range_end: b"l"[..].into(),
        ..Default::default()
    };
    let revision = client.delete_range(all, None).await.expect("deleted");
    let revision = revision.header.expect("a header").revision;
    let compact = pb::CompactionRequest { revision, physical: true };
    client.compact(compact, None).await.expect("compacted");
}

/// Opens the store of a stopped member.
fn stored(dir: &Path) -> Store {
    let current = generations::current(&Files, &dir.join("member/snap/store")).expect("a store");
    let storage = Storage::open(&current, StorageOptions::default()).expect("opened");
    Store::open(storage).expect("sound")
}

/// Runs a member, and waits until its store is closed. A process can open a store only once, so
/// each member has a runtime of its own, which ends all its tasks.
fn member<T>(dir: &Path, flags: &[&str], work: impl AsyncFnOnce(&Client, &LocalMember) -> T) -> T {
    let result = run(|rt| async move {
        let server = start(config(dir, flags), rt.clone()).await.expect("started");
        let client = client(&rt, &server);
        let result = work(&client, server.local()).await;
        server.stop().await;
        result
    });
    let current = generations::current(&Files, &dir.join("member/snap/store")).expect("a store");
    mainstay_storage::closing(&current).iter().for_each(mainstay_storage::Closing::wait);
    result
}

async fn hash(client: &Client) -> (u32, i64) {
    let hash = client.hash_kv(pb::HashKvRequest { revision: 0 }, None).await.expect("hash");
    (hash.hash, hash.hash_revision)
}

#[test]
fn a_member_shrinks_its_file_while_it_serves() {
    let dir = tempfile::tempdir().expect("dir");
    member(dir.path(), &[], async |client, _| {
        fill(client, 0..300).await;
        delete_all(client).await;
        let status = || client.status(pb::StatusRequest {}, None);
        let before = status().await.expect("status");
        let defragment = || client.defragment(pb::DefragmentRequest {}, None);
        let (first, second, ()) = tokio::join!(defragment(), defragment(), fill(client, 0..20));
        assert!(first.is_ok() && second.is_ok(), "{first:?} {second:?}");
        let after = status().await.expect("status");
        assert!(after.db_size < before.db_size / 2, "{} of {}", after.db_size, before.db_size);
    });
}

#[test]
fn a_physical_compaction_does_not_wait_for_a_backup_whose_client_has_stalled() {
    let dir = tempfile::tempdir().expect("dir");
    member(dir.path(), &[], async |client, local| {
        fill(client, 0..10).await;
        let store = local.reader().store();
        let backup = store.hold_compaction();
        delete_all(client).await;
        assert_eq!(store.finished_compaction(), None, "the backup needs the rows");
        drop(backup);
        local.wait_for_compaction().await.expect("the member runs");
        assert_eq!(store.finished_compaction(), store.compact_revision());
    });
}

#[test]
fn a_stopped_member_has_stored_its_last_write() {
    let dir = tempfile::tempdir().expect("dir");
    // Otherwise, the writes would stay in memory for an hour.
    let expected = member(dir.path(), &["--backend-batch-interval=1h"], async |client, _| {
        fill(client, 0..10).await;
        hash(client).await
    });
    let found = stored(dir.path()).hash_kv(0).expect("hash");
    assert_eq!((found.hash, found.hash_revision), expected);
}

#[test]
fn a_start_defragments_a_store_with_much_free_space() {
    let dir = tempfile::tempdir().expect("dir");
    let size = |local: &LocalMember| local.reader().store().storage().file_bytes();
    let full = member(dir.path(), &[], async |client, local| {
        fill(client, 0..400).await;
        delete_all(client).await;
        size(local)
    });
    for (megabytes, shrinks) in [(0, false), (100, false), (2, true)] {
        let flag = format!("--bootstrap-defrag-threshold-megabytes={megabytes}");
        let now = member(dir.path(), &[&flag], async |_, local| size(local));
        assert_eq!(now < full / 2, shrinks, "{now} of {full}");
    }
}
