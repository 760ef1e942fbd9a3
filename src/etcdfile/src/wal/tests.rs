//! Tests with logs that are built here in etcd's form, intact and damaged.

use std::path::PathBuf;

use mainstay_runtime::mem_disk::MemDisk;
use proptest::prelude::*;

use super::*;

/// Writes segments as etcd writes them.
pub(crate) struct Writer {
    disk: MemDisk,
    dir: PathBuf,
    name: SegmentName,
    bytes: Vec<u8>,
    checksum: u32,
    /// Since etcd 3.7, zeros are left out.
    with_zeros: bool,
}

impl Writer {
    pub(crate) fn new(disk: &MemDisk, dir: &str) -> Self {
        let disk = disk.clone();
        let dir = PathBuf::from(dir);
        disk.create_dir_all(&dir).expect("made");
        let name = SegmentName { number: 0, index: 0 };
        let mut writer =
            Self { disk, dir, name, bytes: Vec::new(), checksum: 0, with_zeros: false };
        writer.head();
        writer.snapshot(0, 0);
        writer
    }

    fn head(&mut self) {
        self.bytes = frame(CHECKSUM, self.checksum, None);
        self.numbers(METADATA, &[0xabc, 0xdef]);
    }

    fn record(&mut self, kind: u64, data: &[u8]) {
        self.checksum = crc32c::crc32c_append(self.checksum, data);
        self.bytes.extend(frame(kind, self.checksum, Some(data)));
    }

    fn numbers(&mut self, kind: u64, numbers: &[u64]) {
        let mut data = Vec::new();
        for (field, number) in (1..).zip(numbers).filter(|(_, n)| self.with_zeros || **n != 0) {
            put_number(&mut data, field, *number);
        }
        self.record(kind, &data);
    }

    pub(crate) fn state(&mut self, term: u64, vote: u64, commit: u64) {
        self.numbers(STATE, &[term, vote, commit]);
    }

    pub(crate) fn snapshot(&mut self, index: u64, term: u64) {
        let mut data = Vec::new();
        put_number(&mut data, 1, index);
        put_number(&mut data, 2, term);
        if index > 0 {
            put_bytes(&mut data, 3, b"\x08\x07");
        }
        self.record(SNAPSHOT, &data);
    }

    pub(crate) fn entry(&mut self, term: u64, index: u64, text: &[u8]) {
        self.entry_of(0, term, index, text);
    }

    pub(crate) fn entry_of(&mut self, kind: u64, term: u64, index: u64, text: &[u8]) {
        let mut data = Vec::new();
        if kind != 0 || self.with_zeros {
            put_number(&mut data, 1, kind);
        }
        put_number(&mut data, 2, term);
        put_number(&mut data, 3, index);
        if !text.is_empty() {
            put_bytes(&mut data, 4, text);
        }
        self.record(ENTRY, &data);
    }

    /// Begins the next segment.
    pub(crate) fn cut(&mut self, next_index: u64, state: [u64; 3]) {
        self.save(0);
        self.name = SegmentName { number: self.name.number + 1, index: next_index };
        self.head();
        self.state(state[0], state[1], state[2]);
    }

    /// Writes the current segment. etcd reserves space at its end.
    pub(crate) fn save(&self, padding: usize) {
        let file = self.disk.open(&self.dir.join(self.name.text()), OpenMode::Create);
        let file = file.expect("made");
        file.write_at(&self.bytes, 0).expect("written");
        file.set_len((self.bytes.len() + padding) as u64).expect("longer");
    }
}

const DIR: &str = "/wal";

fn read(disk: &MemDisk, after: u64) -> Result<EtcdWal, FileError> {
    EtcdWal::read(disk, Path::new(DIR), Index(after))
}

/// Two segments. A new leader overwrites the entries from 4 in the second one.
fn sample(with_zeros: bool) -> MemDisk {
    let disk = MemDisk::default();
    let mut log = Writer::new(&disk, DIR);
    log.with_zeros = with_zeros;
    log.entry_of(1, 1, 1, b"member");
    log.state(1, 0xabc, 1);
    for index in 2..=5 {
        log.entry(2, index, format!("old {index}").as_bytes());
    }
    log.state(2, 0, 3);
    log.cut(6, [2, 0, 3]);
    log.entry(3, 4, b"");
    log.state(3, 0x11, 3);
    log.entry(3, 5, b"new 5");
    log.entry(3, 6, b"new 6");
    log.state(3, 0x11, 5);
    log.save(3000);
    disk
}

fn texts(wal: &EtcdWal) -> Vec<String> {
    let text =
        |entry: &WalEntry| format!("{} {}", entry.position, String::from_utf8_lossy(&entry.data));
    wal.entries.iter().map(text).collect()
}

#[test]
fn a_later_entry_replaces_an_earlier_one_and_all_after_it() {
    for with_zeros in [false, true] {
        let disk = sample(with_zeros);
        let wal = read(&disk, 3).expect("it is sound");
        assert_eq!((wal.member.0, wal.cluster.0), (0xabc, 0xdef));
        assert_eq!((wal.term.0, wal.vote, wal.commit.0), (3, Some(NodeId(0x11)), 5));
        assert_eq!(wal.begin, Some(LogPosition::new(Index(3), Term(2))));
        assert_eq!(wal.last_segment, 1);
        assert_eq!(wal.entries.len(), 3, "{:?}", texts(&wal));
        assert_eq!(wal.entries[0].position, LogPosition::new(Index(4), Term(3)));
        assert_eq!(&wal.entries[2].data[..], b"new 6");
        let wal = read(&disk, 0).expect("it is sound");
        assert_eq!(wal.entries.len(), 6, "{:?}", texts(&wal));
        assert!(wal.entries[0].is_conf_change);
        let wal = read(&disk, 9).expect("the database is ahead of the log");
        assert_eq!((wal.begin, wal.entries.len()), (None, 0));
    }
}

#[test]
fn a_snapshot_from_the_leader_replaces_the_log() {
    let disk = MemDisk::default();
    let mut log = Writer::new(&disk, DIR);
    log.entry(1, 1, b"a");
    log.entry(1, 2, b"b");
    log.entry(1, 3, b"c");
    log.snapshot(2, 4);
    log.state(4, 0, 2);
    log.save(0);
    let wal = read(&disk, 2).expect("it is sound");
    assert_eq!(wal.begin, Some(LogPosition::new(Index(2), Term(4))));
    assert_eq!((wal.entries.len(), wal.snapshot), (0, Index(2)));
}

#[test]
fn a_missing_segment_is_an_error() {
    let names = sample(false).list(Path::new(DIR)).expect("listed");
    for name in &names {
        let disk = sample(false);
        disk.remove_file(&Path::new(DIR).join(name)).expect("it was there");
        let found = read(&disk, 3);
        // Nothing in the log tells that its last segment is missing. The commit index can tell it.
        if name == &names[0] {
            found.expect_err("the first one is missing");
        } else {
            assert_eq!(found.expect("it is sound").entries.len(), 2);
        }
    }
    let disk = sample(false);
    let from = Path::new(DIR).join(&names[1]);
    let to = SegmentName { number: 2, index: 6 };
    disk.rename(&from, &Path::new(DIR).join(to.text())).expect("renamed");
    let error = read(&disk, 3).expect_err("number 1 is missing").to_string();
    assert!(error.contains("segment before this one is missing"), "{error}");
}

#[test]
fn a_barrier_continues_the_log_and_stops_every_reader() {
    let disk = sample(false);
    let wal = read(&disk, 3).expect("it is sound");
    let (name, bytes) = wal.barrier(Index(3));
    assert_eq!(name, "0000000000000002-0000000000000007.wal");
    let file = disk.open(&Path::new(DIR).join(name), OpenMode::Create).expect("made");
    file.write_at(&bytes, 0).expect("written");
    let error = read(&disk, 3).expect_err("it is no etcd log any more").to_string();
    assert!(error.contains("wrong place") || error.contains("taken over"), "{error}");
}

#[test]
fn a_flipped_bit_is_found_or_has_no_effect() {
    for with_zeros in [false, true] {
        let disk = sample(with_zeros);
        let sound = read(&disk, 3).expect("it is sound");
        for name in disk.list(Path::new(DIR)).expect("listed") {
            let path = Path::new(DIR).join(&name);
            for at in 0..disk.read(&path).len() {
                for bit in 0..8 {
                    let damaged = disk.copy();
                    damaged.flip(&path, at, bit);
                    match read(&damaged, 3) {
                        Ok(found) => assert_eq!(found, sound, "{name}, byte {at}, bit {bit}"),
                        Err(error) => {
                            let text = error.to_string();
                            assert!(text.contains(".wal: damaged at byte "), "{text}");
                        }
                    }
                }
            }
        }
    }
}

#[test]
fn a_log_that_is_cut_off_gives_an_error_or_an_earlier_state() {
    let disk = sample(false);
    let names = disk.list(Path::new(DIR)).expect("listed");
    let path = Path::new(DIR).join(&names[1]);
    let whole = read(&disk, 3).expect("it is sound").entries;
    let len = disk.read(&path).len();
    let mut sound = 0;
    for cut in 0..len {
        let shorter = disk.copy();
        let file = shorter.open(&path, OpenMode::Write).expect("it is there");
        file.set_len(cut as u64).expect("cut");
        if let Ok(found) = read(&shorter, 3) {
            let known = found
                .entries
                .iter()
                .all(|entry| whole.contains(entry) || entry.data.starts_with(b"old"));
            assert!(known, "cut at {cut}: {:?}", texts(&found));
            sound += 1;
        }
    }
    assert!(sound < len, "a record that is cut off was accepted");
}

proptest! {
    #[test]
    fn any_bytes_are_read_without_a_panic(
        bytes in proptest::collection::vec(any::<u8>(), 0..300),
        at in 0_usize..600,
    ) {
        let disk = sample(false);
        let names = disk.list(Path::new(DIR)).expect("listed");
        let file =
            disk.open(&Path::new(DIR).join(&names[1]), OpenMode::Write).expect("it is there");
        file.write_at(&bytes, at as u64).expect("written");
        // The result does not matter.
        let _ = read(&disk, 3);
    }
}

/// A log of etcd 3.7.1: a member that was started, wrote ten keys, granted a lease and made a
/// snapshot.
#[test]
fn a_log_of_etcd_is_read() {
    let bytes = include_bytes!("../fixtures/etcd-3.7.wal");
    let disk = MemDisk::default();
    disk.create_dir_all(Path::new(DIR)).expect("made");
    let name = SegmentName { number: 0, index: 0 }.text();
    let file = disk.open(&Path::new(DIR).join(name), OpenMode::Create).expect("made");
    file.write_at(bytes, 0).expect("written");
    let wal = read(&disk, 0).expect("it is sound");
    assert_eq!((wal.term, wal.commit, wal.snapshot), (Term(2), Index(18), Index(11)));
    assert_eq!((wal.entries.len(), wal.vote), (18, Some(wal.member)));
    assert!(wal.entries[0].is_conf_change && !wal.entries[17].is_conf_change);
    let rest = read(&disk, 11).expect("it is sound");
    assert_eq!(rest.begin, Some(LogPosition::new(Index(11), Term(2))));
    assert_eq!(rest.entries, wal.entries[11..]);
}

#[test]
fn a_torn_last_record_is_left_out_and_a_damaged_length_is_not() {
    let disk = MemDisk::default();
    let mut log = Writer::new(&disk, DIR);
    let first = log.bytes.len();
    (1..=70).for_each(|index| log.entry(1, index, &[7; 490]));
    let whole = log.bytes.clone();
    let record_bytes = (whole.len() - first) / 70;
    for cut in (1024..whole.len()).step_by(512) {
        log.bytes = whole[..cut].to_vec();
        for padding in [0, 1 << 17] {
            log.save(padding);
            let entries = read(&disk, 0).expect("it is only torn").entries.len();
            assert_eq!(entries, (cut - first) / record_bytes, "cut at {cut}");
        }
        disk.flip(&Path::new(DIR).join(log.name.text()), first + 2, 0);
        read(&disk, 0).expect_err("the first entry seems to reach into the zeros");
    }
}
