//! The disk loses the write of one page, and the verification must notice it. It must never
//! object to an intact store. `STALE_COMMITS=100` makes the campaign longer.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_command::{AuthOp, DeleteRange, KeyRange, Op, Put, Secret};
use mainstay_storage::{Copied, Damage, Storage, Table};
use mainstay_types::LeaseId;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;

use super::flips::{ask, random_op, settle};
use super::snapshots::{chunks, options, receive};
use super::{World, bytes};
use crate::machine::snapshot::Sender;
use crate::machine::verify::{Verification, at_start, at_start_within};
use crate::machine::{Machine, MachineOptions};

/// Returns a store with keys, leases and a user. Without `block_bytes`, its rows stay plain.
fn filled(block_bytes: Option<usize>, rng: &mut StdRng) -> World {
    let mut world = World::new();
    world.machine().storage().set_block_bytes(block_bytes.unwrap_or(1 << 20));
    (1..=8).for_each(|id| _ = world.apply_op(Op::LeaseGrant { id: LeaseId(id), ttl: 60 }));
    let user = "user".to_owned();
    let password = Secret(bytes("secret"));
    world.apply_op(Op::Auth(AuthOp::UserAdd { user, password, no_password: false }));
    for _ in 0..8 {
        (0..80).for_each(|_| _ = world.apply_op(random_op(rng)));
        settle(world.machine()).unwrap();
    }
    world
}

/// Makes a change of some kind. If a kind is repeated, pages overwrite their own older versions.
fn change(world: &mut World, kind: u32, rng: &mut StdRng) {
    let value = bytes(&rng.random_range(1000..9999).to_string());
    let id = LeaseId(8);
    let ops = match kind % 6 {
        0 => vec![Op::Put(Put { key: bytes("/k/300"), value, ..Put::default() })],
        1 => vec![Op::Auth(AuthOp::UserChangePassword {
            user: "user".into(),
            password: Secret(value),
        })],
        2 => vec![Op::LeaseRevoke { id }, Op::LeaseGrant { id, ttl: rng.random_range(10..99) }],
        3 => {
            let lease = LeaseId(rng.random_range(1..=8));
            vec![Op::Put(Put { key: bytes("/k/100"), value, lease, ..Put::default() })]
        }
        4 => (0..20).map(|_| random_op(rng)).collect(),
        _ => {
            let revision = world.machine().reader().revision().0 - 5;
            vec![random_op(rng), Op::Compact { revision, physical: false }]
        }
    };
    ops.into_iter().for_each(|op| _ = world.apply_op(op));
}

fn verify(machine: &Machine) -> Result<(), Damage> {
    let mut verification = Verification::new(&machine.reader());
    while !verification.step()? {}
    Ok(())
}

/// Starts on a file, and says what has noticed the damage. If nothing has, all must be right.
fn judge(file: &[u8], world: &mut World) -> &'static str {
    let dir = TempDir::new().unwrap();
    std::fs::write(dir.path().join("data.mdb"), file).unwrap();
    let storage = match Storage::open(dir.path(), options()) {
        Ok(storage) => storage,
        Err(error) if error.to_string().contains("digest") => return "digest",
        Err(_) => return "structure",
    };
    let Ok(mut machine) = Machine::open(storage, MachineOptions::default()) else {
        return "structure";
    };
    if at_start(&machine.reader()).is_err() {
        assert!(verify(&machine).is_err(), "the background verification misses it");

        let is_recent = at_start_within(&machine.reader(), 0).is_err();
        return if is_recent { "start of any store" } else { "start of a small store" };
    }
    let is_recorded = machine.storage().damage().is_some();
    machine.apply(&world.log);
    assert!(machine.reader().auth() == world.machine().reader().auth());
    for (found, right) in ask(&machine).into_iter().zip(ask(world.machine())) {
        assert!(found == right || (is_recorded && found.is_none()), "{found:.300?} {right:.300?}");
    }
    if is_recorded { "unreadable row" } else { "harmless" }
}

#[test]
#[ignore = "slow; scripts/check runs it"]
fn no_stale_page_causes_a_wrong_result() {
    let commits = std::env::var("STALE_COMMITS").map_or(4, |text| text.parse().unwrap());
    let page_bytes = rustix::param::page_size();
    let mut tally = BTreeMap::<_, u32>::new();
    // Only the store with small blocks has a journal.
    for block_bytes in [None, Some(512), Some(64 << 10)] {
        let rng = &mut StdRng::seed_from_u64(commits);
        let mut world = filled(block_bytes, rng);
        let path = world.dir.path().join("data.mdb");
        for (kind, commit) in (0..6).flat_map(|kind| (0..commits).map(move |it| (kind, it))) {
            let mut old = std::fs::read(&path).unwrap();
            change(&mut world, kind, rng);
            settle(world.machine()).unwrap();
            let new = std::fs::read(&path).unwrap();
            old.resize(new.len(), 0);
            // A lost meta page always has the same effect: the store is one commit behind.
            for at in (0..new.len()).step_by(page_bytes).skip(if commit == 0 { 0 } else { 2 }) {
                let page = at..at + page_bytes;
                if old[page.clone()] != new[page.clone()] {
                    let file = [&new[..at], &old[page.clone()], &new[page.end..]].concat();
                    *tally.entry(judge(&file, &mut world)).or_default() += 1;
                }
            }
        }
        verify(world.machine()).unwrap();
    }
    println!("{tally:#?}");

    assert!(tally.contains_key("digest") && tally.contains_key("start of any store"), "{tally:?}");
}

#[test]
fn a_verification_finds_nothing_beside_writes_compactions_copies_and_snapshots() {
    let rng = &mut StdRng::seed_from_u64(1);
    let mut world = filled(None, rng);
    let dirs = TempDir::new().unwrap();
    let reader = world.machine().reader();
    let is_done = std::sync::Arc::new(AtomicBool::new(false));
    let ends = is_done.clone();
    let shared = reader.clone();
    let beside = std::thread::spawn(move || {
        while !ends.load(Ordering::Relaxed) {
            let mut verification = Verification::new(&shared);
            while !verification.step().unwrap() {
                shared.store().storage().verify_trees().unwrap();
            }
        }
    });
    let mut between = Verification::new(&reader);
    let mut rounds = 0;
    for turn in 0..400 {
        change(&mut world, rng.random(), rng);
        let store = reader.store();
        let dir = dirs.path().join(turn.to_string());
        let storage = store.storage();
        storage.set_block_bytes(256);
        match turn % 50 {
            10 => {
                storage.begin_copy(&dir, options()).unwrap();
                while storage.copy_piece(10_000).unwrap() == Copied::Piece {
                    change(&mut world, rng.random(), rng);
                    world.flush();
                }
                storage.finish_copy(|_| Ok(()), || Ok(())).unwrap();
            }
            20 => {
                let range = KeyRange::from_wire(bytes("/k/2"), bytes("/k/3"));
                let cache_bytes = storage.cache_bytes_max();
                // Without a cache, a deletion spills after each key.
                storage.fit_caches(0);
                world.apply_op(Op::DeleteRange(DeleteRange { range, prev_kv: false }));
                storage.fit_caches(cache_bytes);
            }
            30 => {
                let copy = receive(&dir, chunks(&mut Sender::new(world.machine()))).unwrap();
                world.log.push(world.entry(world.command(random_op(rng))));
                Machine::open(copy.clone(), MachineOptions::default()).unwrap().apply(&world.log);
                world.machine().install(copy).unwrap();
            }
            _ if turn % 3 == 0 => _ = world.flush(),
            _ => _ = storage.maintenance(|txn| store.compaction_step(txn, 30).unwrap()).unwrap(),
        }
        if between.advance(&reader.store(), 40).unwrap() {
            between = Verification::new(&reader);
            rounds += 1;
        }
    }
    is_done.store(true, Ordering::Relaxed);
    beside.join().unwrap();
    assert!(rounds > 2, "{rounds} rounds");
}

#[test]
fn a_key_from_etcd_that_its_lease_does_not_list_is_no_damage() {
    let mut world = filled(None, &mut StdRng::seed_from_u64(1));
    let storage = world.machine().storage();
    let (row, _) = storage.view().read_table(Table::LeaseKeys).unwrap().remove(0);
    storage.maintenance(|txn| txn.delete(Table::LeaseKeys, &row)).unwrap();
    verify(world.machine()).unwrap();
}

#[test]
fn no_snapshot_passes_on_a_stale_lease() {
    let mut world = World::new();
    let id = LeaseId(0x1234_5678);
    let path = world.dir.path().join("data.mdb");
    // Returns the place of the new row, and its bytes with their checksum.
    let mut grant = |ttl| {
        world.apply_op(Op::LeaseRevoke { id });
        world.apply_op(Op::LeaseGrant { id, ttl });
        settle(world.machine()).unwrap();
        let (key, value) =
            world.machine().storage().view().read_table(Table::Leases).unwrap().remove(0);
        let row = [key, value].concat();
        let file = std::fs::read(&path).unwrap();
        let at = file.windows(row.len()).position(|it| it == row).unwrap();
        (at as u64, file[at..at + row.len() + 4].to_vec())
    };
    let (_, old) = grant(60);
    let (at, _) = grant(70);
    std::fs::File::options().write(true).open(&path).unwrap().write_all_at(&old, at).unwrap();
    assert!(world.machine().storage().view().read_table(Table::Leases).is_ok());
    assert_eq!(Sender::new(world.machine()).next_chunk(), None);
}

#[test]
fn a_member_starts_with_a_row_that_it_cannot_read() {
    let mut world = filled(None, &mut StdRng::seed_from_u64(1));
    let storage = world.machine().storage();
    let (key, row) = storage.view().read_table(Table::Rows).unwrap().remove(100);
    storage.maintenance(|txn| txn.put(Table::Rows, &key, &row[1..])).unwrap();
    at_start(&world.machine().reader()).unwrap();
    assert!(storage.damage().is_some() && verify(world.machine()).is_err());
}
