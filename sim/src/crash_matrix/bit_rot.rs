//! Bit-rot sweep: flips one bit in each byte of a small member's files, one byte at a time. After
//! each flip we boot the member, read everything, apply the remaining entries, and restart it.
//!
//! A flip may be harmless (every read is correct, if necessary because the boot skipped a damaged
//! part of the log) or detected (the boot fails, a read returns an error, or the member stops). It
//! must never produce a wrong response.
//!
//! LMDB doesn't checksum its pages, and may follow a corrupt page number out of its memory map. The
//! flips therefore run in a child process ([`probe`]), which we restart whenever it crashes. A
//! crash serves no wrong data but gives the operator no diagnosis, so it has its own [`Verdict`].
//!
//! Deep B-trees, flips while the member is running, and copies of a damaged store are covered by
//! the store's `random_flips` test instead.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use mainstay_datadir::{self as datadir, DataDirPaths};
use mainstay_store::machine::Machine;
use mainstay_store::mvcc::CompactionProgress;

use super::member::{BLOCK_BYTES, LOG, Reference, Stage, close, image};
use super::{Machine as Computer, operations};

/// The result of one flipped bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Every read is correct, even after applying more entries and restarting.
    Harmless,
    /// The member refuses to start.
    Rejected,
    /// A read or write reports the damage, or the member panics.
    Noticed,
    /// The process is killed by a signal, or hangs until we kill it.
    Died,
    /// The damage is only detected after applying more entries and restarting.
    NoticedLater,
    /// A read returns wrong data.
    Wrong,
    /// A read returns wrong data, but only after applying more entries and restarting.
    WrongLater,
}

impl Verdict {
    pub const ALL: [Self; 7] = [
        Self::Harmless,
        Self::Rejected,
        Self::Noticed,
        Self::NoticedLater,
        Self::Died,
        Self::Wrong,
        Self::WrongLater,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Harmless => "harmless",
            Self::Rejected => "rejected",
            Self::Noticed => "noticed",
            Self::NoticedLater => "noticed later",
            Self::Died => "died",
            Self::Wrong => "wrong",
            Self::WrongLater => "wrong later",
        }
    }

    pub fn is_wrong(self) -> bool {
        matches!(self, Self::Wrong | Self::WrongLater)
    }
}

/// The counts for one file.
#[derive(Clone, Debug, Default)]
pub struct FlipCounts {
    /// The file, relative to the data directory.
    pub file: String,
    pub bytes: u64,
    /// How many bits were flipped, one at a time.
    pub flips: u64,
    /// The number of flips with each verdict.
    pub verdicts: BTreeMap<Verdict, u64>,
    /// Byte offset, verdict and details of each flip that caused a wrong response or a crash.
    pub places: Vec<(u64, Verdict, String)>,
}

/// Flips a bit in every `step`-th byte of a small member's store and log. `program` is the `sim`
/// binary, whose hidden `flip-probe` subcommand runs [`probe`].
pub fn sweep(program: &Path, step: u64) -> Vec<FlipCounts> {
    let dir = crate::temporary_dir();
    let template = dir.path().join("template");
    std::fs::create_dir(&template).expect("the directory is new");
    prepare(&template);
    files(&template).iter().map(|file| sweep_file(program, &template, file, step)).collect()
}

/// Creates the undamaged member in `root`: cleanly shut down, with the whole history in its log and
/// most of it in its store.
fn prepare(root: &Path) {
    super::in_simulation(|| {
        let reference = Reference::new();
        let computer = Computer::new(None);
        let mut stage = Stage::new(&computer.host, &reference);
        operations::mostly_stored(&mut stage);
        drop(stage);
        super::copy(&computer.root(), root);
    });
}

/// Lists the files of the store and the log's segments, relative to `root`.
fn files(root: &Path) -> Vec<String> {
    let paths = DataDirPaths::new(&root.join("data"), None);
    let below = |dir: &Path| {
        let entries = std::fs::read_dir(dir).expect("the directory is there");
        let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("one").path()).collect();
        paths.sort();
        paths
    };
    let mut found = Vec::new();
    for path in below(&paths.stores) {
        if path.is_dir() {
            found.push(path.join("data.mdb"));
        } else {
            found.push(path);
        }
    }
    found.extend(
        below(&paths.log).into_iter().filter(|p| p.extension().is_some_and(|e| e == "wal")),
    );
    let name = |path: PathBuf| {
        path.strip_prefix(root).expect("it is below").to_str().expect("plain names").to_owned()
    };
    found.into_iter().map(name).collect()
}

/// A flip that takes longer than this counts as a hang. Most take a few milliseconds.
const FLIP_TIMEOUT: Duration = Duration::from_secs(20);

fn sweep_file(program: &Path, template: &Path, file: &str, step: u64) -> FlipCounts {
    let bytes = std::fs::metadata(template.join(file)).expect("it was just listed").len();
    let mut sweep = FlipCounts { file: file.to_owned(), bytes, ..FlipCounts::default() };
    let mut next = 0;
    while next < bytes {
        let mut child = Command::new(program)
            .args(["flip-probe", "--template"])
            .arg(template)
            .args(["--file", file, "--from", &next.to_string(), "--step", &step.to_string()])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("this program can start itself");
        let lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        let (send, lines_in_time) = mpsc::channel();
        let reader = std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                if send.send(line).is_err() {
                    return;
                }
            }
        });
        while let Ok(line) = lines_in_time.recv_timeout(FLIP_TIMEOUT) {
            let mut fields = line.splitn(3, ' ');
            let Some(at) = fields.next() else { break };
            let Some(verdict) = fields.next() else { break };
            let at: u64 = at.parse().expect("a probe tells its place first");
            let verdict = Verdict::ALL.into_iter().find(|v| v.name().replace(' ', "-") == verdict);
            let verdict = verdict.expect("a probe tells one of the verdicts");
            sweep.add(at, verdict, fields.next().unwrap_or_default().to_owned());
            next = at + step;
        }
        // The child has exited or is hanging. If bytes remain, the flip at `next` is to blame.
        let _ = child.kill();
        let status = child.wait().expect("it was started here");
        drop(lines_in_time);
        let _ = reader.join();
        if next < bytes {
            sweep.add(next, Verdict::Died, status.to_string());
            next += step;
        }
    }
    sweep
}

impl FlipCounts {
    fn add(&mut self, at: u64, verdict: Verdict, detail: String) {
        self.flips += 1;
        *self.verdicts.entry(verdict).or_default() += 1;
        if verdict.is_wrong() || verdict == Verdict::Died {
            self.places.push((at, verdict, detail));
        }
    }
}

/// The child's side of [`sweep`]: tests every `step`-th byte of `file`, starting at offset `from`,
/// and prints one line `<offset> <verdict> <details>` for each.
pub fn probe(template: &Path, file: &str, from: u64, step: u64) {
    std::panic::set_hook(Box::new(|_| {}));
    super::in_simulation(|| {
        let reference = Reference::new();
        let bytes = std::fs::metadata(template.join(file)).expect("the file is there").len();
        let mut at = from;
        while at < bytes {
            let computer = Computer::new(Some(template));
            let bit = u8::try_from(at % 8).expect("below eight");
            computer.host.flip(&computer.root().join(file), at, bit).expect("the file is there");
            let (verdict, detail) = judge(&computer, &reference);
            println!("{at} {} {detail}", verdict.name().replace(' ', "-"));
            at += step;
        }
    });
}

fn judge(computer: &Computer, reference: &Reference) -> (Verdict, String) {
    let verdict = match boot_and_check(computer, reference, true) {
        Ok(Seen::Right) => match boot_and_check(computer, reference, false) {
            Ok(Seen::Right) => Verdict::Harmless,
            Ok(Seen::Wrong(detail)) => return (Verdict::WrongLater, detail),
            _ => Verdict::NoticedLater,
        },
        Ok(Seen::Wrong(detail)) => return (Verdict::Wrong, detail),
        Ok(Seen::Rejected) => Verdict::Rejected,
        Ok(Seen::Noticed) | Err(_) => Verdict::Noticed,
    };
    (verdict, String::new())
}

enum Seen {
    Right,
    Rejected,
    Noticed,
    Wrong(String),
}

/// Boots the member and compares all reads with `reference`. With `apply_rest`, also applies and
/// flushes the rest of the history, and compares again. `Err` is a panic, which would stop a real
/// member.
fn boot_and_check(
    computer: &Computer,
    reference: &Reference,
    apply_rest: bool,
) -> std::thread::Result<Seen> {
    let disk = computer.host.boot();
    let paths = DataDirPaths::new(&computer.root().join("data"), None);
    let act = AssertUnwindSafe(|| {
        let Ok(lock) = datadir::take(&disk, &paths) else { return Seen::Rejected };
        let Ok(booted) = datadir::boot(&disk, &paths, lock, LOG, 1, true) else {
            return Seen::Rejected;
        };
        drop(booted.log);
        let mut machine = booted.machine;
        machine.storage().set_block_bytes(BLOCK_BYTES);
        let log = booted.restored;
        let applied = machine.applied().index;
        let log_is_complete = log.base.index <= applied
            && log.entries.last() == reference.entries.last()
            && reference.entries.ends_with(&log.entries)
            && log.hard_state.vote.is_some();
        let seen = match booted.skipped_damage {
            Some(damage) if !log_is_complete => {
                Seen::Wrong(format!("the repair lost promises: {damage}"))
            }
            _ => compare_reads(&machine, reference),
        };
        let seen = match seen {
            Seen::Right if apply_rest => apply_remaining_entries(&mut machine, reference),
            seen => seen,
        };
        close(machine);
        seen
    });
    let seen = catch_unwind(act);
    computer.host.freeze();
    seen
}

/// Compares every read with the reference. A `Damage` error counts as noticed, not as wrong.
fn compare_reads(machine: &Machine, reference: &Reference) -> Seen {
    let seen = image(machine);
    let wanted = reference.image(machine.applied().index);
    if seen == wanted {
        return Seen::Right;
    }
    let wrong = seen
        .iter()
        .zip(wanted)
        .find(|(seen, wanted)| seen != wanted && !seen.contains("Err(Damage"));
    match wrong {
        Some((seen, wanted)) => Seen::Wrong(format!("{seen} instead of {wanted}")),
        None if seen.len() != wanted.len() => Seen::Wrong("responses are missing".to_owned()),
        None => Seen::Noticed,
    }
}

fn apply_remaining_entries(machine: &mut Machine, reference: &Reference) -> Seen {
    if reference.entries.iter().any(|entry| machine.try_apply(entry).is_err()) {
        return Seen::Noticed;
    }
    let storage = machine.storage();
    let store = machine.reader().store();
    if storage.begin_flush().is_some_and(|job| job.run().is_err()) {
        return Seen::Noticed;
    }
    loop {
        match storage.maintenance(|txn| store.compaction_step(txn, 100)) {
            Ok(Ok(CompactionProgress::Idle)) => break,
            Ok(Ok(_)) => {}
            _ => return Seen::Noticed,
        }
    }
    drop(storage);
    compare_reads(machine, reference)
}
