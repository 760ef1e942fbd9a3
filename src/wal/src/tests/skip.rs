//! A repair either keeps every promise of the log, or it changes nothing.

use super::*;

/// Writes a log of several segments with votes, truncations, trims, snapshots and restarts.
fn history(seed: u64) -> Session {
    let mut dice = Dice::new(seed);
    let mut term = 1;
    let mut s = Session::create(&MemDisk::default(), OPTIONS).expect("created");
    for _ in 0..60 {
        let marked = s.next.marked();
        let last = s.next.last();
        let vote = |term| HardState { term: Term(term), vote: Some(NodeId(7)), commit: Index(0) };
        let kind = dice.roll(20);
        term += u64::from(kind < 6);
        let done = match kind {
            0..4 => s.hard_state(vote(term)),
            4..6 => s.append(&[entry((marked + 1).max(last.saturating_sub(2)), term, 99)]),
            6 => s.trim(last.min(marked + 2)),
            7 if seed.is_multiple_of(3) => s.install(last + 3, term),
            8..10 => {
                s.log = None;
                s.boots += 1;
                Wal::open(&s.disk, dir(), OPTIONS).map(|(log, _)| s.log = Some(log))
            }
            _ => s.append(&[entry(last + 1, term, 150)]),
        };
        done.and_then(|()| s.sync()).and_then(|()| s.log().seal()).expect("written");
    }
    s
}

/// Returns a closed log that ends with a vote and two entries, and the first of these.
fn repairable() -> (Session, LogPosition) {
    let mut s = history(1);
    let last = s.next.last();
    s.hard_state(HardState { term: Term(99), vote: Some(NodeId(3)), commit: Index(last) })
        .and_then(|()| s.append(&[entry(last + 1, 99, 9), entry(last + 2, 99, 9)]))
        .and_then(|()| s.sync())
        .and_then(|()| s.log.take().expect("open").close())
        .expect("written");
    (s, LogPosition::new(Index(last + 1), Term(99)))
}

fn segments(disk: &MemDisk) -> Vec<PathBuf> {
    segment_numbers(disk, dir()).expect("listed").into_iter().map(segment).collect()
}

fn skip(disk: &MemDisk, applied: LogPosition) -> Result<bool, WalError> {
    Suffix::read(disk, dir())?.map_or(Ok(false), |suffix| suffix.replace_log(applied, OPTIONS))
}

fn assert_promises(disk: &MemDisk, s: &Session, applied: LogPosition) {
    let (_, found) = Wal::open(disk, dir(), OPTIONS).expect("the repaired log opens");
    let model = Model::of(&found);
    assert_eq!((model.hard_state, model.last()), (s.synced.hard_state, s.synced.last()));
    assert!(model.marked() <= applied.index.0 && s.synced.entries.ends_with(&model.entries));
    assert!(found.metadata.boot > s.boots, "boot {} is used again", found.metadata.boot);
}

#[test]
fn no_damage_makes_a_repair_lose_a_vote_an_entry_or_a_boot() {
    let mut outcomes = [[0; 2]; 6];
    for seed in 0..40 {
        let mut s = history(seed);
        let mut dice = Dice::new(seed);
        s.log.take().expect("open").close().expect("closed");
        let Some(applied) = s.synced.entries.iter().rev().nth(seed as usize % 9) else { continue };
        let applied = LogPosition::new(applied.index, applied.term);
        let paths = segments(&s.disk);
        for kind in (0..outcomes.len()).cycle().take(300) {
            let disk = s.disk.copy();
            let path = &paths[dice.roll(paths.len() as u64) as usize];
            let mut bytes = disk.read(path);
            let at = dice.roll(bytes.len() as u64) as usize;
            let sector =
                bytes.chunks_mut(mem_disk::SECTOR).nth(at / mem_disk::SECTOR).expect("inside");
            match kind {
                0 => bytes[at] ^= 4,
                1 => sector.fill(0),
                2 => sector.fill_with(|| dice.roll(256) as u8),
                3 => bytes.truncate(at),
                _ => {}
            }
            disk.put(path, bytes);
            match kind {
                4 => disk.make_unreadable(path, at),
                5 => disk.lose(path),
                _ => {}
            }
            if reopen(&disk.copy()).is_ok() {
                continue;
            }
            let is_repaired = skip(&disk, applied).expect("the disk works");
            outcomes[kind][usize::from(is_repaired)] += 1;
            if is_repaired {
                assert_promises(&disk, &s, applied);
            } else {
                assert_eq!(disk.operations(), s.disk.operations(), "a refusal has written");
            }
        }
    }
    let is_mixed = |[refused, repaired]: &[u32; 2]| *refused > 0 && repaired > refused;
    assert!(outcomes.iter().all(is_mixed), "{outcomes:?}");
}

#[test]
fn a_repair_survives_every_power_loss() {
    let (s, applied) = repairable();
    s.disk.flip(&segments(&s.disk)[1], 200, 0);
    assert!(reopen(&s.disk).is_err());
    let mut dice = Dice::new(3);
    for fuse in 0.. {
        let disk = s.disk.copy();
        disk.set_fuse(Some(fuse));
        let is_done = skip(&disk, applied).is_ok();
        for names in (0..=disk.unsynced().names).cycle().take(12) {
            let sector = &mut || dice.roll(2) == 0;
            let lost = disk.power_loss(mem_disk::Survives::Sectors { sector, names });
            if reopen(&lost).is_err() {
                assert!(!is_done && skip(&lost, applied).expect("read"), "after {fuse} calls");
            }
            assert_promises(&lost, &s, applied);
        }
        if is_done {
            break;
        }
    }
}

#[test]
fn a_store_with_another_history_covers_nothing() {
    let (s, applied) = repairable();
    s.disk.flip(&segments(&s.disk)[0], 200, 0);
    for (index, term) in [(applied.index.0, 98), (applied.index.0 + 2, 99)] {
        assert!(!skip(&s.disk, LogPosition::new(Index(index), Term(term))).expect("read"));
    }
    assert!(skip(&s.disk, applied).expect("read"));
}

#[test]
fn an_unreadable_last_batch_is_not_taken_for_a_torn_write() {
    let options = WalOptions { segment_bytes: 4 * 4096, ..OPTIONS };
    let mut s = Session::create(&MemDisk::default(), options).expect("created");
    s.hard_state(HardState { term: Term(1), ..HardState::default() }).expect("pending");
    for index in 1..=2 {
        s.append(&[entry(index, 1, 3000)]).and_then(|()| s.sync()).expect("synced");
    }
    let applied = LogPosition::new(Index(1), Term(1));
    for (at, is_unused) in [(5000, false), (9000, true)] {
        let disk = s.disk.copy();
        disk.make_unreadable(&segment(1), at);
        assert!(matches!(reopen(&disk), Err(WalError::Corruption { .. })));
        assert_eq!(skip(&disk, applied).expect("read"), is_unused);
    }
}
