//! Compares the store with plain ordered maps after random writes, flushes, restarts and reads of
//! every kind.

use proptest::prelude::*;

use super::*;

/// Keys for every rule of storage: short keys, keys at the length limit of LMDB, and long keys with
/// and without a common beginning.
fn key() -> impl Strategy<Value = Bytes> {
    let tail = prop::collection::vec(prop::sample::select(vec![0u8, 1, b'a', 0xff]), 0..3);
    let head = prop::sample::select(vec![0usize, 1, 509, 510, 511, 512, 600]);
    let fill = prop::sample::select(vec![0u8, b'k', 0xff]);
    (head, fill, tail).prop_map(|(len, fill, tail)| {
        let mut key = vec![fill; len];
        key.extend(tail);
        if key.is_empty() {
            key.push(0);
        }
        key.into()
    })
}

/// Long keys with a common beginning of different lengths. Some need one layer, and some need two.
fn crowded_key() -> impl Strategy<Value = Bytes> {
    let shared = prop::sample::select(vec![511usize, 600, 1013, 1014, 1015, 1700]);
    let tail = prop::collection::vec(prop::sample::select(vec![0u8, b'k', 0xff]), 0..4);
    (shared, tail).prop_map(|(len, tail)| [vec![b'k'; len], tail].concat().into())
}

#[derive(Clone, Debug)]
enum Step {
    Apply(Vec<(usize, Bytes, Option<u8>)>),
    BeginFlush,
    FinishFlush,
    Reopen,
    PhysicalCompaction(usize, Bytes),
    Read(usize, Bytes),
    Scan(usize, Bound<Bytes>, Bound<Bytes>),
}

/// `Rows` takes only revisions as keys, so `packed.rs` covers it.
const TABLES: [Table; 3] = [Table::Keys, Table::Counts, Table::Meta];

fn bound() -> impl Strategy<Value = Bound<Bytes>> {
    prop_oneof![
        2 => key().prop_map(Bound::Included),
        2 => key().prop_map(Bound::Excluded),
        1 => crowded_key().prop_map(Bound::Included),
        1 => crowded_key().prop_map(Bound::Excluded),
        1 => Just(Bound::Unbounded),
        1 => Just(Bound::Included(Bytes::new())),
        1 => Just(Bound::Excluded(Bytes::new())),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let table = 0..TABLES.len();
    let write = (table.clone(), key(), prop::option::weighted(0.7, any::<u8>()));
    let crowded = (0..1usize, crowded_key(), prop::option::weighted(0.6, 0..3u8));
    prop_oneof![
        8 => prop::collection::vec(write, 0..6).prop_map(Step::Apply),
        2 => prop::collection::vec(crowded, 10..40).prop_map(Step::Apply),
        2 => Just(Step::BeginFlush),
        2 => Just(Step::FinishFlush),
        1 => Just(Step::Reopen),
        1 => (table.clone(), key()).prop_map(|(t, k)| Step::PhysicalCompaction(t, k)),
        1 => (0..1usize, crowded_key()).prop_map(|(t, k)| Step::PhysicalCompaction(t, k)),
        3 => (table.clone(), key()).prop_map(|(t, k)| Step::Read(t, k)),
        4 => (table, bound(), bound()).prop_map(|(t, from, to)| Step::Scan(t, from, to)),
    ]
}

type Mirror = [BTreeMap<Bytes, Bytes>; TABLES.len()];

fn writable(table: usize, key: &Bytes) -> bool {
    TABLES[table] != Table::Meta || key[0] != schema::RESERVED
}

/// Returns the entries of a scan, without the rows that belong to storage itself.
fn shown<'v>(table: usize, scan: std::vec::IntoIter<(Data<'v>, Data<'v>)>) -> Vec<(Bytes, Bytes)> {
    scan.map(|(key, value)| (key.to_bytes(), value.to_bytes()))
        .filter(|(key, _)| writable(table, key))
        .collect()
}

fn expected(
    mirror: &Mirror,
    table: usize,
    from: &Bound<Bytes>,
    to: &Bound<Bytes>,
) -> Vec<(Bytes, Bytes)> {
    let inside = |key: &Bytes| {
        let above = match from {
            Bound::Included(from) => key >= from,
            Bound::Excluded(from) => key > from,
            Bound::Unbounded => true,
        };
        let below = match to {
            Bound::Included(to) => key <= to,
            Bound::Excluded(to) => key < to,
            Bound::Unbounded => true,
        };
        above && below
    };
    mirror[table].iter().filter(|(k, _)| inside(k)).map(|(k, v)| (k.clone(), v.clone())).collect()
}

fn slice(bound: &Bound<Bytes>) -> Bound<&[u8]> {
    bound.as_ref().map(|key| &key[..])
}

fn check_all(storage: &Storage, mirror: &Mirror) {
    storage.check();
    let view = storage.view();
    for (slot, table) in TABLES.into_iter().enumerate() {
        let all = expected(mirror, slot, &Bound::Unbounded, &Bound::Unbounded);
        let from = Bound::Unbounded;
        let to = Bound::Unbounded;
        assert_eq!(shown(slot, view.scan(table, from, to)), all);
        for (key, value) in &all {
            assert_eq!(view.get(table, key).expect("listed keys are found"), *value);
        }
    }
}

/// What the store should contain at each stage of a write.
#[derive(Default)]
struct Model {
    applied: Mirror,
    /// The data as of the beginning of the last flush.
    closed: Mirror,
    /// After a restart, the store has this data. The log would have to replay the rest.
    durable: Mirror,
    job: Option<FlushJob>,
}

impl Model {
    fn apply(&mut self, storage: &Storage, writes: Vec<(usize, Bytes, Option<u8>)>) {
        let mut set = Vec::new();
        for (table, key, value) in writes {
            if !writable(table, &key) {
                continue;
            }
            let value = value.map(|v| Bytes::from(vec![v; usize::from(v) * 7]));
            match &value {
                Some(value) => self.applied[table].insert(key.clone(), value.clone()),
                None => self.applied[table].remove(&key),
            };
            set.push(Write { table: TABLES[table], key, value });
        }
        apply(storage, set);
    }

    fn begin_flush(&mut self, storage: &Storage) {
        let Some(begun) = storage.begin_flush() else { return };
        assert!(self.job.is_none(), "one job at a time");
        assert_eq!(begun.position(), storage.applied());
        self.closed = self.applied.clone();
        self.job = Some(begun);
    }

    fn finish_flush(&mut self, storage: &Storage) {
        let Some(job) = self.job.take() else { return };
        let position = job.position();
        assert_eq!(job.run().expect("written"), position);
        assert_eq!(storage.durable(), position);
        self.durable = self.closed.clone();
    }

    fn reopen(&mut self, storage: Storage, dir: &Path) -> Storage {
        self.job = None;
        let position = storage.durable();
        let storage = reopen(storage, dir);
        assert_eq!(storage.applied(), position);
        assert_eq!(storage.durable(), position);
        self.applied = self.durable.clone();
        storage
    }

    fn compact_physically(&mut self, storage: &Storage, table: usize, key: &Bytes) {
        // Maintenance only sees LMDB, and the overlay still wins afterwards.
        let was = storage
            .maintenance(|txn| {
                let was = txn.get(TABLES[table], key).map(Bytes::copy_from_slice);
                if writable(table, key) {
                    txn.delete(TABLES[table], key);
                    assert_eq!(txn.get(TABLES[table], key), None);
                }
                was
            })
            .expect("written");
        if !writable(table, key) {
            return;
        }
        assert_eq!(was.as_ref(), self.durable[table].get(key));

        // A key may only disappear from views if no memtable of the overlay has it.
        let is_visible = storage.view().get(TABLES[table], key).is_some();
        if !is_visible {
            self.applied[table].remove(key);
        }

        if self.closed[table].get(key) == self.durable[table].get(key) {
            // The running batch may write the key again, so check after it has run.
            self.finish_flush(storage);
        }
        let stored = storage
            .maintenance(|txn| txn.get(TABLES[table], key).map(Bytes::copy_from_slice))
            .expect("read");
        match stored {
            Some(value) => self.durable[table].insert(key.clone(), value),
            None => self.durable[table].remove(key),
        };
    }
}

fn run(steps: Vec<Step>) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut storage = open(dir.path());
    let mut model = Model::default();
    for step in steps {
        match step {
            Step::Apply(writes) => model.apply(&storage, writes),
            Step::BeginFlush => model.begin_flush(&storage),
            Step::FinishFlush => model.finish_flush(&storage),
            Step::Reopen => storage = model.reopen(storage, dir.path()),
            Step::PhysicalCompaction(table, key) => model.compact_physically(&storage, table, &key),
            Step::Read(table, key) => {
                let view = storage.view();
                let found = view.get(TABLES[table], &key).map(|data| data.to_bytes());
                if writable(table, &key) {
                    assert_eq!(found.as_ref(), model.applied[table].get(&key));
                }
            }
            Step::Scan(table, from, to) => {
                let view = storage.view();
                let mut want = expected(&model.applied, table, &from, &to);
                let low = slice(&from);
                let high = slice(&to);
                assert_eq!(shown(table, view.scan(TABLES[table], low, high)), want);
                want.reverse();
                assert_eq!(shown(table, view.scan_rev(TABLES[table], low, high)), want);
            }
        }
        check_all(&storage, &model.applied);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 60, max_shrink_iters: 500, ..ProptestConfig::default()
    })]

    #[test]
    fn store_agrees_with_plain_ordered_maps(steps in prop::collection::vec(step(), 1..60)) {
        run(steps);
    }
}
