//! Backups: a file of etcd's that says what the machine says, and a machine made of it that says
//! the same.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use mainstay_command::{
    Certificate, DeleteRange, KeyRange, Op, Put, Range, RevocationChange, Txn, TxnOp,
};
use mainstay_etcdfile::rows::{MEMBERS, REVOKED};
use mainstay_etcdfile::{FileHash, FileRow, Image, hash_kv, status};
use mainstay_raft::{Entry, Payload};
use mainstay_runtime::mem_disk::ReadOnlyFile;
use mainstay_types::{FormatLevel, HistoryName, Index, LeaseId, NodeId, Revision, Term};
use proptest::prelude::*;
use tempfile::TempDir;

use super::super::backup::{
    Backup, Conversion, EtcdMember, Outline, Pass, Piece, RestoreError, TakeoverError, Workspace,
    restore,
};
use super::super::{Machine, MachineOptions};
use super::properties::{any_log, physical_compaction};
use super::{CLUSTER, World, bytes};
use crate::mvcc::Store;

const ETCD_3_4: &[u8] = include_bytes!("../../../../etcdfile/src/fixtures/etcd-3.4.db");
const ETCD_3_7: &[u8] = include_bytes!("../../../../etcdfile/src/fixtures/etcd-3.7.db");

/// Takes a backup, and calls `meanwhile` between its pieces.
fn save(world: &mut World, mut meanwhile: impl FnMut(&mut World)) -> Vec<u8> {
    let mut backup = Backup::new(&world.machine().reader()).unwrap();
    let mut file = Vec::new();
    loop {
        match backup.step().unwrap() {
            Piece::Nothing => {}
            Piece::Bytes(bytes) => file.extend(bytes),
            Piece::Hash(hash) => {
                assert_eq!(backup.file_bytes(), Some(file.len() as u64));
                file.extend(hash);
                return file;
            }
        }
        meanwhile(world);
    }
}

fn image(file: &[u8]) -> Image {
    let image = Image::open(Box::new(ReadOnlyFile(file.to_vec())), "backup").unwrap();
    assert!(image.has_hash());
    image.check_hash().unwrap();
    image
}

pub(super) fn made_of(file: &[u8], bump_revision: u64) -> (Machine, TempDir) {
    let dir = TempDir::new().unwrap();
    let restored = restore(&image(file), &dir.path().join("1"), bump_revision).unwrap();
    let machine = Machine::open(restored.storage, MachineOptions { cluster_id: CLUSTER }).unwrap();
    assert_eq!(machine.reader().revision(), restored.revision);
    machine.check();
    (machine, dir)
}

/// What clients of either machine are told of keys and leases.
fn told(machine: &Machine) -> Vec<String> {
    let reader = machine.reader();
    let store = reader.store();
    let kvs = store.range(&Range::newest(KeyRange::all())).unwrap();
    let leases = reader.leases().into_iter().map(|it| (it.id, it.granted_seconds));
    let leases: Vec<_> =
        leases.map(|(id, ttl)| (id, ttl, reader.lease_keys(id).unwrap())).collect();
    let mut lines = vec![
        format!("{} {:?} {}", store.revision(), store.compact_revision(), store.live_keys()),
        format!("{kvs:?}"),
        format!("{leases:?} {:?}", reader.alarms()),
    ];
    lines.extend(hashes(&store).map(|hash| format!("{hash:?}")));
    lines
}

/// The hashes at all revisions after the compact one. At that one a member remembers an older hash.
fn hashes(store: &Store) -> impl Iterator<Item = FileHash> {
    let first = store.compact_revision().unwrap_or_default().next();
    let store = store.clone();
    (first.0..=store.revision().0).map(move |revision| {
        let hash = store.hash_kv(revision).unwrap();
        FileHash {
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.hash_revision,
        }
    })
}

/// Takes a backup. Asserts that its status and its hashes agree with the machine.
fn checked_backup(world: &mut World) -> Vec<u8> {
    let file = save(world, |_| ());
    let image = image(&file);
    let store = world.machine().reader().store();
    assert_eq!(status(&image).unwrap().keys, store.live_keys());
    for hash in hashes(&store) {
        assert_eq!(hash_kv(&image, hash.hash_revision).unwrap(), hash);
    }
    file
}

/// Returns the origin of a member that was restored from `file`.
fn origin_of(file: &[u8]) -> HistoryName {
    let (mut machine, _dir) = made_of(file, 0);
    machine.apply(&[Entry { term: Term(1), index: Index(1), payload: Payload::Empty }]);
    let mut hashing = pin!(crate::machine::origin(machine.reader()));
    loop {
        if let Poll::Ready(name) = hashing.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return name.expect("no leader has changed the data");
        }
    }
}

#[test]
fn a_backup_has_the_revocations_of_its_moment() {
    let certificate = |id: &str| Certificate { id: id.into(), name: format!("holder of {id}") };
    let change =
        |revoked, reinstated| Op::RevocationChange(RevocationChange { revoked, reinstated });
    let mut world = World::new();
    world.apply_op(put("k", 0));
    let before = checked_backup(&mut world);
    assert!(!image(&before).walk().unwrap().names().contains(&REVOKED.into()));

    world.apply_op(change(vec![certificate("a:1"), certificate("a:2")], Vec::new()));
    world.apply_op(change(Vec::new(), vec!["a:1".into()]));
    let after = save(&mut world, |world| {
        world.apply_op(change(vec![certificate("a:3")], Vec::new()));
    });
    let (copy, _dir) = made_of(&after, 0);
    assert_eq!(copy.reader().members().revocations.list(), [certificate("a:2")]);

    // Members from the two backups would admit different clients, so they must stay apart.
    assert_eq!(origin_of(&after), origin_of(&after));
    assert_ne!(origin_of(&after), origin_of(&before));
}

fn put(key: &str, lease: i64) -> Op {
    Op::Put(Put { key: bytes(key), value: bytes("v"), lease: LeaseId(lease), ..Put::default() })
}

#[test]
#[ignore = "slow; scripts/check runs it"]
fn a_backup_is_of_one_moment_whatever_is_written_and_removed_meanwhile() {
    let mut world = World::new();
    for n in 0..2500 {
        world.apply_op(put(&format!("k{}", n % 900), 0));
    }
    world.apply_op(Op::Compact { revision: 700, physical: false });
    world.flush();
    let wanted = told(world.machine());
    let mut n = 0;
    let file = save(&mut world, |world| {
        n += 1;
        world.apply_op(put(&format!("later{n}"), 0));
        world.apply_op(Op::Compact { revision: 2000 + n, physical: false });
        world.flush();
        let store = world.machine().reader().store();
        let storage = world.machine().storage();
        for _ in 0..10 {
            let _ = storage.maintenance(|txn| store.compaction_step(txn, 1000)).unwrap().unwrap();
        }
    });
    assert!(n > 5, "{n} pieces");
    let (copy, _dir) = made_of(&file, 0);
    assert_eq!(told(&copy), wanted);
}

/// Physical compaction removes rows that created or deleted a key. It also leaves rows that others
/// have replaced.
#[test]
fn a_backup_is_right_at_every_step_of_a_compaction() {
    let delete = |key| DeleteRange { range: KeyRange::One(bytes(key)), prev_kv: false };
    let mut world = World::new();
    for _ in 0..3 {
        for key in ["a", "a", "b", "c", "c", "d"] {
            world.apply_op(put(key, 0));
        }
        world.apply_op(Op::DeleteRange(delete("b")));
        // These rows have the compact revision, so both stay.
        let both = vec![
            TxnOp::Put(Put { key: bytes("e"), ..Put::default() }),
            TxnOp::DeleteRange(delete("e")),
        ];
        world.apply_op(Op::Txn(Txn { compares: vec![], success: both, failure: vec![] }));
        let store = world.machine().reader().store();
        world.apply_op(Op::Compact { revision: store.revision().0, physical: false });
        world.apply_op(Op::DeleteRange(delete("d")));
        world.flush();
        assert!(store.compaction_pending());
        while store.compaction_pending() {
            physical_compaction(&mut world, 1);
            let (copy, _dir) = made_of(&checked_backup(&mut world), 0);
            assert_eq!(told(&copy), told(world.machine()));
        }
    }
}

#[test]
fn backups_of_etcd_make_a_machine_with_the_same_keys() {
    for (file, hash) in [(ETCD_3_4, 3_985_775_022), (ETCD_3_7, 801_668_711)] {
        let (mut copy, _dir) = made_of(file, 0);
        let reader = copy.reader();
        let found = reader.store().hash_kv(0).unwrap();
        assert_eq!((found.hash, found.compact_revision, found.hash_revision), (hash, 70, 79));
        assert_eq!(reader.store().live_keys(), status(&image(file)).unwrap().keys);
        let [lease] = reader.leases()[..] else { panic!("one lease was granted") };
        assert_eq!(
            (lease.granted_seconds, reader.lease_keys(lease.id).unwrap()),
            (3600, vec![bytes("leased")])
        );
        // It goes on from there.
        let mut world = World::new();
        world.apply_op(Op::LeaseRevoke { id: lease.id });
        copy.apply(&world.log);
        copy.check();
        assert_eq!(copy.reader().revision(), Revision(80));
    }
}

#[test]
fn a_bumped_revision_leaves_the_newest_state_alone() {
    let (copy, _dir) = made_of(ETCD_3_7, 1_000_000_000);
    let store = copy.reader().store();
    let bumped = Revision(1_000_000_079);
    assert_eq!((store.revision(), store.compact_revision()), (bumped, Some(bumped)));
    let (plain, _other) = made_of(ETCD_3_7, 0);
    let kvs = |machine: &Machine| {
        machine.reader().store().range(&Range::newest(KeyRange::all())).unwrap().kvs
    };
    assert_eq!(kvs(&copy), kvs(&plain));
    store.hash_kv(0).expect("no revision is missing");

    let dir = TempDir::new().unwrap();
    let error = restore(&image(ETCD_3_7), &dir.path().join("1"), u64::MAX).err();
    assert!(matches!(error, Some(RestoreError::TooFar(_))));
}

/// The numbers come from etcd 3.7.1, after the same restore and the same writes.
#[test]
fn a_bumped_revision_has_the_hashes_of_etcd() {
    let (machine, dir) = made_of(ETCD_3_7, 1000);
    let log = Vec::new();
    let term = Term(1);
    let mut world = World { machine: Some(machine), log, term, dir: Arc::new(dir) };
    let hash = |world: &mut World, revision| {
        world.machine().reader().store().hash_kv(revision).unwrap().hash
    };
    let compact = |revision| Op::Compact { revision, physical: false };
    assert_eq!(hash(&mut world, 0), 2_401_582_279);
    world.apply_op(put("a", 0));
    assert_eq!(hash(&mut world, 0), 2_728_787_715);
    world.apply_op(put("a", 0));
    world.apply_op(compact(1081));
    assert_eq!([0, 1081].map(|it| hash(&mut world, it)), [315_332_732, 4_218_970_466]);
    world.apply_op(Op::DeleteRange(DeleteRange { range: KeyRange::all(), prev_kv: false }));
    assert_eq!(hash(&mut world, 0), 1_918_668_423);
    world.apply_op(compact(1082));
    assert_eq!([0, 1082].map(|it| hash(&mut world, it)), [1_859_240_607, 1_918_668_423]);
    world.apply_op(put("a", 0));
    assert_eq!(hash(&mut world, 0), 3_324_257_727);

    // Its backups have the row without a key, too. A member that is restored from one agrees with
    // the others.
    for compaction_steps in [0, 100] {
        for _ in 0..compaction_steps {
            physical_compaction(&mut world, 7);
        }
        world.flush();
        let file = save(&mut world, |_| ());
        assert_eq!(hash_kv(&image(&file), 0).unwrap().hash, 3_324_257_727);
        assert_eq!(status(&image(&file)).unwrap().keys, 2, "etcd counts it");
        let (copy, _dir) = made_of(&file, 0);
        assert_eq!(told(&copy), told(world.machine()));
    }
}

#[test]
fn a_member_of_etcd_goes_on_where_it_stood() {
    let image = image(ETCD_3_7);
    let mut walk = image.walk().unwrap();
    let key = walk.bucket(MEMBERS).unwrap().next().unwrap().unwrap().key;
    let id = NodeId(u64::from_str_radix(std::str::from_utf8(&key).unwrap(), 16).unwrap());
    let member = EtcdMember::of(&Outline::read(&image).unwrap(), id, CLUSTER).unwrap();
    let error = EtcdMember::of(&Outline::read(&image).unwrap(), NodeId(1), CLUSTER).unwrap_err();
    assert!(matches!(error, TakeoverError::NotMember(1)), "{error}");
    let old = Image::open(Box::new(ReadOnlyFile(ETCD_3_4.to_vec())), "old").unwrap();
    let version = EtcdMember::of(&Outline::read(&old).unwrap(), id, CLUSTER).unwrap_err();
    assert!(!matches!(version, TakeoverError::File(_)), "{version}");

    let dir = TempDir::new().unwrap();
    let machine = finish(convert(&dir, &image, &member, "1"), &dir, &member);
    assert_eq!(machine.applied(), member.applied);
    assert!(machine.conf_state().voters.iter().eq([&id]));
    let (plain, _other) = made_of(ETCD_3_7, 0);
    assert_eq!(told(&machine), told(&plain));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 8))]

    #[test]
    fn any_machine_survives_its_backup(
        log in any_log(60),
        compactions in prop::collection::vec((0..3_i64, 0..20_usize), 0..3),
        bump in 0..2_u64,
    ) {
        let mut world = World::new();
        world.machine().apply(&log);
        world.term = log.last().unwrap().term;
        world.log = log;
        // Most compactions of a random log name a revision that does not exist.
        for (back, compaction_steps) in compactions {
            let revision = world.machine().reader().revision().0 - back;
            world.apply_op(Op::Compact { revision, physical: false });
            world.flush();
            for _ in 0..compaction_steps {
                physical_compaction(&mut world, 2);
                checked_backup(&mut world);
            }
        }
        let file = checked_backup(&mut world);
        let (mut copy, _dir) = made_of(&file, 0);
        prop_assert_eq!(told(&copy), told(world.machine()));

        // What is made of a backup can be written to, compacted, and saved again.
        let (bumped, _other) = made_of(&file, bump);
        let mut copies = [&mut copy, &mut { bumped }];
        for copy in &mut copies {
            let revision = copy.reader().revision();
            let mut next = World::new();
            next.apply_op(put("a", 0));
            next.apply_op(put("a", 0));
            next.apply_op(Op::Compact { revision: revision.0 + 1, physical: false });
            copy.apply(&next.log);
            copy.check();
            let storage = copy.storage();
            if let Some(job) = storage.begin_flush() {
                job.run().unwrap();
            }
            let store = copy.reader().store();
            for _ in 0..50 {
                storage.maintenance(|txn| store.compaction_step(txn, 10)).unwrap().unwrap();
            }
            copy.check();
            store.hash_kv(0).unwrap();
        }
    }
}

#[test]
fn a_format_level_changes_no_backup_and_no_hash() {
    let [low, high] = [FormatLevel::UNSET, FormatLevel::NEWEST].map(|level| {
        let mut world = World::new();
        world.apply_op(put("a", 0));
        world.apply_op(Op::FormatLevelSet { level });
        // A lower level has no effect.
        world.apply_op(Op::FormatLevelSet { level: FormatLevel::new(level.get() - 1) });
        world.flush();
        world.crash();
        assert_eq!(world.machine().reader().members().level(), level);
        (save(&mut world, |_| ()), full_hash(&world.machine().reader()))
    });
    assert!(low == high);
}

#[test]
fn the_hash_of_the_store_is_that_of_its_backup_without_three_records() {
    use mainstay_etcdfile::rows;
    let mut world = World::new();
    world.apply_op(Op::LeaseGrant { id: LeaseId(7), ttl: 60 });
    for n in 0..1500 {
        world.apply_op(put(&format!("k{}", n % 700), if n % 3 == 0 { 7 } else { 0 }));
    }
    world.apply_op(Op::Compact { revision: 300, physical: false });
    world.flush();
    let file = save(&mut world, |_| ());
    let hash = |left_out: &[&[u8]]| {
        let image = image(&file);
        let mut hash = 0;
        let mut walk = image.walk().unwrap();
        for name in walk.names() {
            hash = crc32c::crc32c_append(hash, &name);
            for row in walk.bucket(&name).unwrap() {
                let FileRow { key, value, .. } = row.unwrap();
                if name != rows::META || !left_out.contains(&&key[..]) {
                    hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, &key), &value);
                }
            }
        }
        hash
    };
    assert_eq!(hash(&[]), status(&image(&file)).unwrap().hash);
    let found = full_hash(&world.machine().reader());
    assert_eq!(found, hash(&[b"consistent_index", b"term", b"storageVersion"]));
    world.apply_op(put("k", 0));
    assert_ne!(full_hash(&world.machine().reader()), found);
}

fn full_hash(reader: &crate::machine::Reader) -> u32 {
    let mut hash = super::super::backup::FullHash::begin(reader).unwrap();
    loop {
        if let Some(hash) = hash.step().unwrap() {
            return hash;
        }
    }
}

/// Converts a database in tiny steps, and opens the conversion anew after each one.
fn convert(dir: &TempDir, image: &Image, member: &EtcdMember, source: &str) -> Conversion {
    let workspace = Workspace {
        disk: Arc::new(mainstay_runtime::files::Files),
        dir: dir.path().join("import"),
        level: FormatLevel::NEWEST,
        memory_bytes: 20_000,
    };
    loop {
        let conversion = Conversion::open(workspace.clone(), source).unwrap();
        let conversion = conversion.step(image, member).unwrap();
        if let Some(storage) = conversion.result() {
            storage.set_block_bytes(64);
            storage.maintenance(|_| ()).unwrap();
            return conversion;
        }
    }
}

fn finish(conversion: Conversion, dir: &TempDir, member: &EtcdMember) -> Machine {
    conversion.finish(member.applied, dir.path()).unwrap();
    let storage = mainstay_storage::Storage::open(dir.path(), Default::default()).unwrap();
    let machine = Machine::open(storage, MachineOptions { cluster_id: CLUSTER }).unwrap();
    machine.check();
    let mut verification = super::super::verify::Verification::new(&machine.reader());
    while !verification.step().unwrap() {}
    machine
}

/// Converts one backup after the other in the same directory. The result must be that of a restore.
fn convert_in_turn(files: &[Vec<u8>]) -> Pass {
    let dir = TempDir::new().unwrap();
    let membership = crate::cluster::Membership::new(CLUSTER);
    let member = EtcdMember {
        id: NodeId(1),
        applied: Default::default(),
        membership,
        corrections: Vec::new(),
    };
    let (last, earlier) = files.split_last().unwrap();
    for (source, file) in earlier.iter().enumerate() {
        convert(&dir, &image(file), &member, &source.to_string());
    }
    let conversion = convert(&dir, &image(last), &member, "last");
    let pass = conversion.pass().clone();
    assert_eq!(told(&finish(conversion, &dir, &member)), told(&made_of(last, 0).0));
    pass
}

/// Plays steps on eight keys: a put, one with a lease, a deletion, a new lease, or a compaction.
fn play(world: &mut World, steps: &[(u8, u8)]) -> Vec<u8> {
    for &(kind, number) in steps {
        let key = number.to_string();
        let id = LeaseId(1);
        let revision = world.machine().reader().revision().0 - i64::from(number % 3);
        match kind {
            0..=4 => drop(world.apply_op(put(&key, (kind / 3).into()))),
            5..=6 => {
                let range = KeyRange::One(bytes(&key));
                world.apply_op(Op::DeleteRange(DeleteRange { range, prev_kv: false }));
            }
            7 => {
                world.apply_op(Op::LeaseRevoke { id });
                world.apply_op(Op::LeaseGrant { id, ttl: 9 });
            }
            _ => {
                world.apply_op(Op::Compact { revision, physical: false });
                world.flush();
                // Some compactions stay unfinished.
                (0..number * number).for_each(|_| physical_compaction(world, 2));
            }
        }
    }
    save(world, |_| ())
}

#[test]
fn a_conversion_is_reused_only_for_the_same_history() {
    let mut world = World::new();
    let early = play(&mut world, &[(0, 1), (0, 2), (0, 2), (0, 3)]);
    let late = play(&mut world, &[(5, 1), (0, 4), (8, 6)]);
    let pass = convert_in_turn(&[early.clone(), late.clone()]);
    assert_eq!(pass.reused_bytes, 2 * pass.converted_bytes, "keys 2 and 3 stay, and 4 is new");
    assert_eq!(convert_in_turn(&[late, early.clone()]).reused_bytes, 0);
    // All rows that this history has kept are equal, but key 2 has never had a second one.
    let other = play(&mut World::new(), &[(0, 1), (0, 2), (0, 5), (5, 5), (0, 4), (8, 6)]);
    assert_eq!(convert_in_turn(&[early, other]).reused_bytes, 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 4))]

    #[test]
    fn an_earlier_conversion_never_changes_the_result(
        parts in prop::collection::vec(prop::collection::vec((0..9_u8, 0..8_u8), 0..25), 3),
        forks: bool,
    ) {
        let mut world = World::new();
        let mut files = vec![play(&mut world, &parts[0]), play(&mut world, &parts[1])];
        if forks {
            world = World::new();
            play(&mut world, &parts[0]);
        }
        files.push(play(&mut world, &parts[2]));
        convert_in_turn(&files);
    }
}
