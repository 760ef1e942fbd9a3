//! Damage to durable data: every bit of a log, and every file of it. Either the log refuses to open
//! and reports the place, or the damage has no effect. The log must never silently lose
//! acknowledged data.

use super::*;

/// Makes a log of several segments with every kind of record. Returns its content, its content
/// before the last batch, and the offset of the last batch in the last segment.
fn sample(disk: &MemDisk, sealed: bool) -> (Model, Model, usize) {
    let options = WalOptions { segment_bytes: 1152, unsynced: false };
    let mut s = Session::create(disk, options).expect("created");
    for index in 1..=9 {
        s.append(&[entry(index, index / 4 + 1, 150)]).expect("pending");
        s.hard_state(HardState {
            term: Term(index / 4 + 1),
            vote: Some(NodeId(index)),
            commit: Index(index / 2),
        })
        .expect("pending");
        if index == 4 {
            s.trim(2).expect("pending");
        }
        s.sync().expect("synced");
    }
    s.append(&[entry(8, 4, 20)]).expect("pending");
    s.sync().expect("synced");
    let before = s.synced.clone();
    let start = usize::try_from(s.log().current.tail).expect("small");
    let count = s.log().segments.len();
    s.append(&[entry(9, 4, 20), entry(10, 4, 0)]).expect("pending");
    s.sync().expect("synced");
    assert!(count >= 3 && s.log().segments.len() == count, "the last batch begins no segment");
    if sealed {
        s.log.take().expect("open").close().expect("closed");
    }
    (s.synced, before, start)
}

fn files(disk: &MemDisk) -> Vec<PathBuf> {
    disk.list(dir()).expect("listed").iter().map(|name| dir().join(name)).collect()
}

/// Flips every bit of every file, one at a time. Returns in how many cases the log lost its last
/// batch.
fn sweep(sealed: bool) -> (usize, usize) {
    let disk = MemDisk::default();
    let (whole, before, start) = sample(&disk, sealed);
    let mut rejected = 0;
    let mut shortened = 0;
    let last = files(&disk).pop().expect("there are segments");
    for path in files(&disk) {
        for at in 0..disk.read(&path).len() {
            for bit in 0..8 {
                let damaged = disk.copy();
                damaged.flip(&path, at, bit);
                match reopen(&damaged) {
                    Err(WalError::Corruption { segment, offset, .. }) => {
                        assert!(segment == path || offset > 0, "{segment:?} for {path:?}");
                        rejected += 1;
                    }
                    Err(WalError::Version { .. }) => panic!("a flipped version is damage"),
                    Err(other) => panic!("{path:?} byte {at} bit {bit}: {other}"),
                    Ok(found) if Model::of(&found) == whole => {}
                    Ok(found) => {
                        assert!(!sealed, "{path:?} byte {at} bit {bit}: something was lost");
                        assert_eq!(Model::of(&found), before, "{path:?} byte {at} bit {bit}");
                        assert!(path == last && at >= start, "only the last batch is undecidable");
                        assert!(found.repaired.is_some());
                        shortened += 1;
                    }
                }
            }
        }
    }
    (rejected, shortened)
}

#[test]
fn every_flipped_bit_of_a_closed_log_is_found_or_harmless() {
    let (rejected, shortened) = sweep(true);
    assert!(rejected > 10_000, "{rejected}");
    assert_eq!(shortened, 0);
}

#[test]
fn flipped_bits_shorten_a_log_that_was_not_closed_by_its_last_batch_at_most() {
    let (rejected, shortened) = sweep(false);
    assert!(rejected > 10_000, "{rejected}");
    assert!(shortened > 0, "the undecidable case exists: see the module's argument");
}

#[test]
fn a_zeroed_sector_under_later_batches_is_rejected() {
    let disk = MemDisk::default();
    let (whole, ..) = sample(&disk, true);
    let paths = files(&disk);
    for path in &paths {
        for sector in 0..disk.read(path).len() / mem_disk::SECTOR {
            let damaged = disk.copy();
            let mut bytes = damaged.read(path);
            let zeroed = &mut bytes[sector * mem_disk::SECTOR..][..mem_disk::SECTOR];
            let blank = zeroed.iter().all(|&byte| byte == 0);
            zeroed.fill(0);
            damaged.put(path, bytes);
            match reopen(&damaged) {
                Ok(found) => assert_eq!(Model::of(&found), whole),
                Err(error) => {
                    assert!(!blank && matches!(error, WalError::Corruption { .. }), "{error}")
                }
            }
        }
    }
}

/// If the file ends exactly after a batch, its content looks like the normal end of the log.
#[test]
fn a_segment_that_was_cut_off_is_rejected_wherever_the_cut_is() {
    for closed in [true, false] {
        let disk = MemDisk::default();
        sample(&disk, closed);
        for path in &files(&disk) {
            let bytes = disk.read(path);
            for len in 0..bytes.len() {
                let damaged = disk.copy();
                damaged.put(path, bytes[..len].to_vec());
                match reopen(&damaged) {
                    Err(WalError::Corruption { segment, .. }) => {
                        assert_eq!(segment, *path, "at {len}")
                    }
                    other => panic!("cut at {len}: {other:?}"),
                }
            }
        }
    }
}

/// A disk may report a write as done but lose it or write it elsewhere. In seed 21000265 of the
/// whole-server simulation, a seal was at the place of the lost write, and a seal looks like a
/// batch.
#[test]
fn a_write_that_the_disk_lost_is_found_once_the_log_is_closed() {
    for sealed in [false, true] {
        for later in 0..3 {
            let disk = MemDisk::default();
            let options = WalOptions { segment_bytes: 8192, unsynced: false };
            let mut s = Session::create(&disk, options).expect("created");
            s.append(&[entry(1, 1, 50)]).expect("pending");
            s.sync().expect("synced");
            if sealed {
                s.log.as_mut().expect("open").seal().expect("written");
            }
            let path = files(&disk).pop().expect("there is a segment");
            let before = disk.read(&path);
            let start = s.log().current.tail;
            s.append(&[entry(2, 1, 90)]).expect("pending");
            s.sync().expect("synced");
            let end = s.log().current.tail;
            for index in 3..3 + later {
                s.append(&[entry(index, 1, 10)]).expect("pending");
                s.sync().expect("synced");
            }
            s.log.take().expect("open").close().expect("closed");
            let place =
                usize::try_from(start).expect("small")..usize::try_from(end).expect("small");
            let mut bytes = disk.read(&path);
            bytes[place.clone()].copy_from_slice(&before[place]);
            disk.put(&path, bytes);
            let found = reopen(&disk);
            assert!(
                matches!(found, Err(WalError::Corruption { .. })),
                "sealed {sealed}, {later} later: {:?}",
                found.map(|found| Model::of(&found))
            );
        }
    }
}

#[test]
fn a_lost_segment_is_rejected() {
    let disk = MemDisk::default();
    sample(&disk, false);
    let paths = files(&disk);
    let found: Vec<String> = paths
        .iter()
        .map(|path| {
            let damaged = disk.copy();
            damaged.lose(path);
            match reopen(&damaged) {
                Err(WalError::MissingSegment { number, .. }) => format!("segment {number}"),
                Err(WalError::MissingEntries { from, upto, .. }) => format!("{from} to {upto}"),
                Err(other) => panic!("{other}"),
                Ok(recovered) => format!("ends at {}", recovered.last()),
            }
        })
        .collect();
    // If the first segment is missing, the mark may or may not cover its entries. If the last
    // segment is missing, the log can only notice it by the commit index. The applied index of the
    // store gives more certainty.
    assert_eq!(found, ["i3 to i4", "segment 2", "ends at i8@t3"]);
}

#[test]
fn a_commit_index_beyond_the_end_is_rejected() {
    let disk = MemDisk::default();
    let mut s = Session::create(&disk, OPTIONS).expect("created");
    s.append(&[entry(1, 1, 5)]).expect("pending");
    s.hard_state(HardState { term: Term(1), vote: None, commit: Index(2) }).expect("pending");
    s.sync().expect("synced");
    s.log = None;
    let Err(WalError::TooShort { known, .. }) = reopen(&disk) else { panic!("opened") };
    assert_eq!(known.index, Index(2));
}

#[test]
fn arbitrary_bytes_are_rejected_without_a_panic() {
    let mut dice = Dice::new(5);
    let disk = MemDisk::default();
    sample(&disk, true);
    for path in files(&disk) {
        for _ in 0..200 {
            let damaged = disk.copy();
            let mut bytes = damaged.read(&path);
            for _ in 0..1 + dice.roll(20) {
                let at = usize::try_from(dice.roll(bytes.len() as u64)).expect("small");
                bytes[at] = u8::try_from(dice.roll(256)).expect("a byte");
            }
            let keep = usize::try_from(dice.roll(bytes.len() as u64 + 1)).expect("small");
            if dice.roll(3) == 0 {
                bytes.truncate(keep);
            }
            damaged.put(&path, bytes);
            let _ = reopen(&damaged);
        }
    }
}

#[test]
fn a_scrub_finds_a_damaged_or_lost_batch_and_a_trim_removes_it() {
    let damaged = |log: &Wal| -> Vec<u64> {
        let fails = |number: &u64| {
            let mut job = log.scrub_job(*number).expect("the segment is there");
            let mut steps = std::iter::repeat_with(|| job.step());
            matches!(steps.find(|step| !matches!(step, Ok(false))), Some(Err(_)))
        };
        log.segment_numbers().filter(fails).collect()
    };
    let disk = MemDisk::default();
    let mut s = Session::create(&disk, OPTIONS).expect("created");
    for index in 1..=7 {
        s.append(&[entry(index, 1, 1000)]).and_then(|()| s.sync()).expect("synced");
        s.log().seal().expect("sealed");
    }
    let stale = disk.read(&segment(3));
    s.append(&[entry(8, 1, 10)]).and_then(|()| s.sync()).expect("synced");
    assert!(damaged(s.log()).is_empty());
    disk.flip(&segment(1), 2000, 0);
    disk.put(&segment(3), stale);
    assert_eq!(damaged(s.log()), [1, 3]);
    s.log().retain(Some(Index(1)));
    s.log().retire(3).expect("a segment begins");
    s.trim(8).and_then(|()| s.sync()).and_then(|()| s.trim(8)).expect("trimmed");
    assert_eq!(files(&disk), [segment(4)], "no damaged file is recycled");
    assert_eq!(Model::of(&reopen(&disk.copy()).expect("opened")), s.synced);
}
