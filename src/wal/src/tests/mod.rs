//! Tests of the log with a model of the acknowledged data and a disk that can lose power.

mod corruption;
mod crash;
mod fixture;
mod skip;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use mainstay_runtime::mem_disk::{self, MemDisk};
use mainstay_types::{NodeId, Term};

use super::*;

const OPTIONS: WalOptions = WalOptions { segment_bytes: 4096, unsynced: false };

fn dir() -> &'static Path {
    Path::new("/log")
}

fn segment(number: u64) -> PathBuf {
    dir().join(format!("{number:016x}.wal"))
}

fn entry(index: u64, term: u64, len: usize) -> WalRecord {
    let byte = u8::try_from((index * 7 + term) % 251).expect("below 251");
    let data = Bytes::from(vec![byte; len]);
    WalRecord { index: Index(index), term: Term(term), kind: byte % 3, data }
}

/// The expected content of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Model {
    hard_state: HardState,
    mark: Option<Mark>,
    entries: Vec<WalRecord>,
}

impl Model {
    fn of(recovered: &Recovered) -> Self {
        Self {
            hard_state: recovered.hard_state,
            mark: recovered.mark.clone(),
            entries: recovered.entries.clone(),
        }
    }

    fn marked(&self) -> u64 {
        self.mark.as_ref().map_or(0, |mark| mark.position.index.0)
    }

    fn last(&self) -> u64 {
        self.entries.last().map_or(self.marked(), |entry| entry.index.0)
    }

    fn cut_beginning(&mut self, mark: Mark) {
        if mark.installed {
            self.entries.clear();
        }
        self.entries.retain(|entry| entry.index > mark.position.index);
        self.mark = Some(Mark { installed: false, ..mark });
    }
}

/// The random choices of a test.
struct Dice(mainstay_raft::Random);

impl Dice {
    fn new(seed: u64) -> Self {
        Self(mainstay_raft::Random::new(seed))
    }

    fn roll(&mut self, sides: u64) -> u64 {
        self.0.next_u64() % sides
    }
}

/// An open log, with the data that it was given and the data that it has acknowledged.
struct Session {
    disk: MemDisk,
    options: WalOptions,
    log: Option<Wal>,
    /// The acknowledged data.
    synced: Model,
    /// The acknowledged data and everything that was appended after it.
    next: Model,
    /// Whether a sync of `next` has failed or is running. Then `next` may be durable or not.
    in_flight: bool,
    boots: u64,
}

impl Session {
    fn create(disk: &MemDisk, options: WalOptions) -> Result<Self, WalError> {
        let log = Wal::create(disk, dir(), options, Owner { cluster: 11, member: 22 }, 33, None)?;
        Ok(Self {
            disk: disk.clone(),
            options,
            log: Some(log),
            synced: Model::default(),
            next: Model::default(),
            in_flight: false,
            boots: 1,
        })
    }

    fn log(&mut self) -> &mut Wal {
        self.log.as_mut().expect("the log is open")
    }

    fn append(&mut self, entries: &[WalRecord]) -> Result<(), WalError> {
        let truncate_from = entries.first().map(|e| e.index).filter(|i| i.0 <= self.next.last());
        if let Some(from) = truncate_from {
            self.next.entries.retain(|entry| entry.index < from);
        }
        self.next.entries.extend_from_slice(entries);
        self.log().append(WalBatch { truncate_from, entries, ..WalBatch::default() })
    }

    fn hard_state(&mut self, hard_state: HardState) -> Result<(), WalError> {
        self.next.hard_state = hard_state;
        self.log().append(WalBatch { hard_state: Some(hard_state), ..WalBatch::default() })
    }

    fn install(&mut self, index: u64, term: u64) -> Result<(), WalError> {
        let position = LogPosition::new(Index(index), Term(term));
        let mark = Mark { position, conf: Bytes::from(vec![9; 21]), installed: true };
        self.next.cut_beginning(mark.clone());
        self.log().mark(mark)
    }

    fn trim(&mut self, index: u64) -> Result<(), WalError> {
        if let Some(entry) = self.next.entries.iter().find(|entry| entry.index.0 == index) {
            let position = LogPosition::new(entry.index, entry.term);
            self.next.cut_beginning(Mark { position, conf: Bytes::new(), installed: false });
        }
        self.log().trim(Index(index)).map(drop)
    }

    fn sync(&mut self) -> Result<(), WalError> {
        self.in_flight = true;
        self.log().sync()?;
        self.in_flight = false;
        self.synced = self.next.clone();
        self.log().check();
        assert_eq!(self.log().last().0, self.synced.last());
        Ok(())
    }

    /// Ends the process, orderly or not, and opens the log again. The page cache survives.
    fn restart(&mut self, orderly: bool) -> Result<(), WalError> {
        let log = self.log.take().expect("the log is open");
        if orderly {
            self.in_flight = true;
            log.close()?;
            self.in_flight = false;
            self.synced = self.next.clone();
        } else {
            drop(log);
            self.next = self.synced.clone();
        }
        let (log, recovered) = Wal::open(&self.disk, dir(), self.options)?;
        self.boots += 1;
        assert_eq!(recovered.metadata.boot, self.boots);
        assert_eq!(Model::of(&recovered), self.synced);
        log.check();
        self.log = Some(log);
        Ok(())
    }

    /// Does a random operation.
    fn step(&mut self, dice: &mut Dice) -> Result<(), WalError> {
        let term = self.next.hard_state.term.0.max(1);
        let marked = self.next.marked();
        let last = self.next.last();
        match dice.roll(20) {
            0..=6 => {
                let first = match dice.roll(5) {
                    0 if last > marked => marked + 1 + dice.roll(last - marked),
                    _ => last + 1,
                };
                let len = 1 + dice.roll(4);
                let size = [10, 100, 700][usize::try_from(dice.roll(3)).expect("small")];
                let one = |i| entry(i, term, usize::try_from(size + i % 9).expect("small"));
                self.append(&(first..first + len).map(one).collect::<Vec<_>>())
            }
            7..=9 => {
                let term = Term(term + dice.roll(2));
                let vote = Some(NodeId(dice.roll(3))).filter(|n| n.0 > 0);
                // The commit index is at most the mark, so this test never truncates a committed
                // entry.
                self.hard_state(HardState { term, vote, commit: Index(marked) })
            }
            10..=14 => self.sync(),
            15 => self.log().seal(),
            16 if last > marked => self.trim(marked + 1 + dice.roll(last - marked)),
            17 => match self.log().preallocate_job() {
                Some(job) => job.run().map(drop),
                None => Ok(()),
            },
            18 => self.restart(dice.roll(2) == 0),
            19 if dice.roll(4) == 0 => self.install(last + dice.roll(5), term),
            _ => Ok(()),
        }
    }
}

fn reopen(disk: &MemDisk) -> Result<Recovered, WalError> {
    Wal::open(disk, dir(), OPTIONS).map(|(_, recovered)| recovered)
}

#[test]
fn a_salvage_of_an_intact_log_finds_what_a_start_finds() {
    for seed in 0..200 {
        let disk = MemDisk::default();
        let mut dice = Dice::new(seed);
        let mut s = Session::create(&disk, OPTIONS).expect("created");
        (0..60).for_each(|_| s.step(&mut dice).expect("the disk works"));
        s.sync().expect("synced");
        let mark = s.synced.mark.as_ref().map(|mark| mark.position).unwrap_or_default();
        let found = salvage(&disk, dir(), 11, mark).expect("read");
        assert_eq!(found, s.synced.entries, "seed {seed}");
        assert_eq!(salvage(&disk, dir(), 12, mark).expect("read"), [], "of another cluster");
        let mut paged = Vec::new();
        let mut at = mark;
        while let page @ [.., last] = &salvage_page(&disk, dir(), 11, at, 100).expect("read")[..] {
            assert!(page.len() <= 2, "seed {seed}: a page has {} entries", page.len());
            at = LogPosition::new(last.index, last.term);
            paged.extend_from_slice(page);
        }
        assert_eq!(paged, found, "seed {seed}");
    }
}

#[test]
fn entries_hard_state_and_mark_come_back() {
    let disk = MemDisk::default();
    let mut s = Session::create(&disk, OPTIONS).expect("created");
    s.append(&[entry(1, 1, 5), entry(2, 1, 0), entry(3, 2, 9)]).expect("pending");
    s.hard_state(HardState { term: Term(2), vote: Some(NodeId(7)), commit: Index(2) }).expect("ok");
    s.sync().expect("synced");
    s.trim(1).expect("pending");
    s.append(&[entry(3, 3, 8), entry(4, 3, 1)]).expect("pending");
    s.sync().expect("synced");
    s.restart(true).expect("the same comes back");
    let recovered = {
        s.log = None;
        reopen(&disk).expect("opens")
    };
    assert_eq!(recovered.metadata, Metadata { cluster: 11, member: 22, boot: 3 });
    assert_eq!(
        recovered.mark.as_ref().map(|m| m.position),
        Some(LogPosition::new(Index(1), Term(1)))
    );
    assert_eq!(recovered.entries, [entry(2, 1, 0), entry(3, 3, 8), entry(4, 3, 1)]);
    assert_eq!(recovered.repaired, None);
    assert_eq!(recovered.last(), LogPosition::new(Index(4), Term(3)));
}

#[test]
fn what_was_not_synced_does_not_come_back() {
    let disk = MemDisk::default();
    let mut s = Session::create(&disk, OPTIONS).expect("created");
    s.append(&[entry(1, 1, 5)]).expect("pending");
    s.log = None;
    assert_eq!(reopen(&disk).expect("opens").entries, []);
}

#[test]
fn an_unsynced_log_leaves_its_batches_to_the_kernel() {
    for unsynced in [false, true] {
        let disk = MemDisk::default();
        let options = WalOptions { unsynced, ..OPTIONS };
        let mut s = Session::create(&disk, options).expect("created");
        s.append(&[entry(1, 1, 5)]).expect("pending");
        s.sync().expect("written");
        assert_eq!(disk.unsynced().sectors > 0, unsynced);
        s.log = None;
        assert_eq!(reopen(&disk).expect("opens").entries, [entry(1, 1, 5)]);
    }
}

#[test]
fn a_log_is_opened_once_and_created_once() {
    let disk = MemDisk::default();
    assert!(matches!(reopen(&disk), Err(WalError::Missing(_))));
    let s = Session::create(&disk, OPTIONS).expect("created");
    assert!(matches!(reopen(&disk), Err(WalError::Locked(_))));
    drop(s);
    assert!(matches!(Session::create(&disk, OPTIONS), Err(WalError::Exists(_))));
    reopen(&disk).expect("opens");
}

#[test]
fn trimmed_segments_are_recycled_and_their_old_bytes_never_parse() {
    let disk = MemDisk::default();
    let mut s = Session::create(&disk, OPTIONS).expect("created");
    if let Some(job) = s.log().preallocate_job() {
        job.run().expect("made");
    }
    // All batches have the same size. So old data from an earlier use of the file is exactly where
    // the next batch could be.
    for index in 1..200 {
        s.append(&[entry(index, 1, 200)]).expect("pending");
        s.trim(index.saturating_sub(3)).expect("trimmed");
        s.sync().expect("synced");
        assert!(s.log().segment_count() <= 3, "old segments go");
        if index % 10 == 0 {
            s.restart(index % 20 == 0).expect("reopens");
        }
    }
    let files = disk.list(dir()).expect("listed");
    assert!(files.len() <= 5, "no file is left over: {files:?}");

    // Delete the terminator. The old batch after it must still not count.
    let number = s.log().segments.back().expect("one").number;
    let tail = usize::try_from(s.log().current.tail).expect("small");
    s.log = None;
    let bytes = disk.read(&segment(number));
    let stale = (tail..bytes.len()).step_by(8).find(|&at| bytes[at..].starts_with(b"MLB1"));
    let stale = stale.expect("the file was used before and the old batches lie behind the tail");
    let mut bytes = bytes.clone();
    bytes.copy_within(stale.., tail);
    disk.put(&segment(number), bytes);
    let recovered = reopen(&disk).expect("opens");
    assert_eq!(Model::of(&recovered), s.synced);
    assert!(recovered.repaired.is_some(), "it looks like a torn write, and nothing is lost");
}

#[test]
fn a_batch_larger_than_a_segment_gets_one_of_its_own() {
    let disk = MemDisk::default();
    let mut s = Session::create(&disk, OPTIONS).expect("created");
    for index in 1..=4 {
        s.append(&[entry(index, 1, 3_000 * usize::try_from(index).expect("small"))]).expect("ok");
        s.sync().expect("synced");
    }
    s.restart(false).expect("reopens");
    s.append(&[entry(5, 1, 10)]).expect("ok");
    s.trim(4).expect("ok");
    s.sync().expect("synced");
    s.trim(4).expect("ok");
    assert_eq!(s.log().segment_count(), 1);
    s.restart(false).expect("reopens");
}

#[test]
fn nothing_is_written_after_a_failed_sync() {
    let disk = MemDisk::default();
    let mut s = Session::create(&disk, OPTIONS).expect("created");
    s.append(&[entry(1, 1, 5)]).expect("pending");
    disk.set_fuse(Some(1)); // The write succeeds, the sync fails.
    assert!(matches!(s.log().sync(), Err(WalError::Io { .. })));
    disk.set_fuse(None);
    let before = disk.operations();
    assert!(matches!(s.log().sync(), Err(WalError::Poisoned(_))));
    assert!(matches!(s.append(&[entry(2, 1, 5)]), Err(WalError::Poisoned(_))));
    assert!(matches!(s.log().trim(Index(1)), Err(WalError::Poisoned(_))));
    assert!(matches!(s.log().seal(), Err(WalError::Poisoned(_))));
    assert_eq!(disk.operations(), before);
}

#[test]
#[should_panic(expected = "the entry i3 where i2 is next")]
fn a_gap_between_entries_is_rejected() {
    let mut s = Session::create(&MemDisk::default(), OPTIONS).expect("created");
    let _ = s.append(&[entry(1, 1, 5), entry(3, 1, 5)]);
}

#[test]
fn preallocation_takes_no_space_that_is_needed() {
    let names = |disk: &MemDisk| disk.list(dir()).expect("listed");
    let disk = MemDisk::default();
    let mut s = Session::create(&disk, OPTIONS).expect("created");
    let before = names(&disk);
    disk.set_room(usize::MAX, (64 << 20) + OPTIONS.segment_bytes - 1);
    let job = s.log().preallocate_job().expect("there is none");
    assert!(!job.run().expect("it only looks"), "too little would be left");
    assert_eq!(names(&disk), before);
    // The log asks for a preallocated file after each batch. After a failure, many of these
    // requests are ignored.
    assert!((0..1000).all(|_| s.log().preallocate_job().is_none()));
    // The disk reports free space but has none. The incomplete file must be deleted.
    disk.set_room(1000, u64::MAX);
    let job = s.log().preallocate_job().expect("the while is over");
    assert!(matches!(job.run(), Err(WalError::Io { .. })));
    assert_eq!(names(&disk), before);
    assert!(s.log().preallocate_job().is_none());
    // The log works without a preallocated file, and it gets one when there is space again.
    disk.set_room(usize::MAX, u64::MAX);
    s.append(&[entry(1, 1, 100)]).expect("pending");
    s.sync().expect("synced");
    let job = (0..1000).find_map(|_| s.log().preallocate_job()).expect("in the end");
    assert!(job.run().expect("there is room"));
    assert_eq!(names(&disk).len(), before.len() + 1);
}

#[test]
fn nothing_is_durable_in_a_segment_that_was_deleted_moved_or_replaced() {
    let accidents: [fn(&Path) -> io::Result<()>; 4] = [
        |dir| std::fs::remove_dir_all(dir),
        |dir| std::fs::rename(dir, dir.with_extension("old")),
        |dir| std::fs::remove_file(dir.join("0000000000000001.wal")),
        |dir| {
            std::fs::copy(dir.join("0000000000000001.wal"), dir.join("copy"))?;
            std::fs::rename(dir.join("copy"), dir.join("0000000000000001.wal"))
        },
    ];
    // The larger entry begins a new segment.
    for (accident, len) in accidents.into_iter().flat_map(|it| [(it, 10), (it, 5000)]) {
        let top = tempfile::tempdir().expect("a directory");
        let dir = top.path().join("segments");
        let disk = mainstay_runtime::files::Files;
        let mut log = Wal::create(&disk, &dir, OPTIONS, Owner { cluster: 1, member: 2 }, 3, None)
            .expect("created");
        log.check_files().expect("all files are there");
        accident(&dir).expect("done");
        let entries = [entry(1, 1, len)];
        log.append(WalBatch { entries: &entries, ..WalBatch::default() }).expect("appended");
        let error = log.sync().expect_err("no start would find the entry").to_string();
        assert!(error.contains("while the member was running"), "{error}");
        assert_eq!(log.last(), Index(0));
    }
}

#[test]
fn a_log_notices_that_its_segment_was_emptied() {
    let dir = tempfile::tempdir().expect("a directory");
    let disk = mainstay_runtime::files::Files;
    let mut log = Wal::create(&disk, dir.path(), OPTIONS, Owner { cluster: 1, member: 2 }, 3, None)
        .expect("created");
    std::fs::write(dir.path().join("0000000000000001.wal"), "").expect("emptied");
    let error = log.check_files().expect_err("no start would find the log").to_string();
    assert!(error.contains("emptied"), "{error}");
}

#[test]
fn an_idle_log_notices_that_an_older_segment_is_gone() {
    let disk = MemDisk::default();
    let mut log = Wal::create(&disk, dir(), OPTIONS, Owner { cluster: 1, member: 2 }, 3, None)
        .expect("created");
    let entries = [entry(1, 1, 5000)];
    log.append(WalBatch { entries: &entries, ..WalBatch::default() }).expect("appended");
    log.sync().expect("synced");
    log.check_files().expect("all files are there");
    disk.remove_file(&segment(1)).expect("it was there");
    assert!(matches!(log.check_files(), Err(WalError::MissingSegment { number: 1, .. })));
    assert!(matches!(log.sync(), Err(WalError::Poisoned(_))));
}

#[test]
fn retained_entries_are_read_back_from_before_the_mark() {
    let disk = MemDisk::default();
    let mut log = Wal::create(&disk, dir(), OPTIONS, Owner { cluster: 1, member: 2 }, 3, None)
        .expect("created");
    let write = |log: &mut Wal, truncate_from, entries: &[WalRecord]| {
        log.append(WalBatch { hard_state: None, truncate_from, entries }).expect("appended");
        log.sync().expect("synced");
        log.seal().expect("sealed");
    };
    log.retain(Some(Index(20)));
    for index in 1..=60 {
        write(&mut log, None, &[entry(index, 1, 500)]);
        log.trim(Index(index - 1)).expect("trimmed");
    }
    assert_eq!(log.read_job(Index(2)).run(), [], "its segment is recycled");
    for from in 20..60 {
        let read = log.read_job(Index(from)).run();
        let wanted: Vec<_> = (from..).take(read.len().max(2)).map(|at| entry(at, 1, 500)).collect();
        assert_eq!(read, wanted);
    }
    let late = log.read_job(Index(20));
    log.retain(None);
    assert!(log.trim(Index(59)).expect("trimmed") > 0);
    assert_eq!(late.run(), [], "its segment was recycled meanwhile");
    write(&mut log, Some(Index(60)), &[entry(60, 2, 8)]);
    assert_eq!(log.read_job(Index(59)).run(), [], "a replaced entry is never returned");
}
