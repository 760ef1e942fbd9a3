//! Flips one bit of every byte in a small member's files. After each flip, it starts the member,
//! asks it everything, gives it its last entries, and starts it again.
//!
//! A flip may be *harmless*: then every response is right. Or it is *noticed*: the start rejects, a
//! read is rejected, or the member stops. There must never be a *wrong* response. A flip that the
//! start skips in the log is harmless.
//!
//! LMDB reads its pages without checksums, and may follow a damaged page number even out of its
//! map. So each test runs in a process of its own, which may crash ([`probe`]). A crash is noticed
//! as well, but it explains nothing, so it is counted separately.
//!
//! Left out: deep trees, flips after the start, and copies of a damaged store. The store's test
//! `random_flips` covers them.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use mainstay_runtime::files::Files;
use mainstay_store::datadir::{self, DataDirPaths};
use mainstay_store::machine::Machine;
use mainstay_store::mvcc::CompactionProgress;
use mainstay_types::FormatLevel;

use super::member::{BLOCK_BYTES, LOG, Reference, Stage, close, image};
use super::{Machine as Computer, operations};

/// The result of one flipped bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Every response is right, even after more entries and a restart.
    Harmless,
    /// The member refuses to start.
    Rejected,
    /// A read is rejected, or the member stops.
    Noticed,
    /// The process dies of a signal, or hangs and must be killed.
    Died,
    /// The damage is noticed only after more entries and a restart.
    NoticedLater,
    /// A response is wrong.
    Wrong,
    /// A response is wrong after more entries and a restart.
    WrongLater,
}

impl Verdict {
    /// All results.
    pub const ALL: [Self; 7] = [
        Self::Harmless,
        Self::Rejected,
        Self::Noticed,
        Self::NoticedLater,
        Self::Died,
        Self::Wrong,
        Self::WrongLater,
    ];

    /// Returns the name of the result.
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

    /// Tells whether the result is a failure.
    pub fn is_wrong(self) -> bool {
        matches!(self, Self::Wrong | Self::WrongLater)
    }
}

/// The counts for one file.
#[derive(Clone, Debug, Default)]
pub struct FlipCounts {
    /// The format level, and the file relative to the data directory.
    pub file: String,
    /// Its length.
    pub bytes: u64,
    /// How many bits were flipped, one at a time.
    pub flips: u64,
    /// How often each result occurred.
    pub verdicts: BTreeMap<Verdict, u64>,
    /// The places where a response was wrong or the process died, with the details.
    pub places: Vec<(u64, Verdict, String)>,
}

/// Flips bits in the files of a small member, one in every `step`-th byte of the store and the log.
/// `program` is this program, whose hidden command runs [`probe`].
pub fn sweep(program: &Path, step: u64) -> Vec<FlipCounts> {
    let dir = crate::temporary_dir();
    let mut sweeps = Vec::new();
    for level in [FormatLevel::NEWEST, FormatLevel::FIRST] {
        let template = dir.path().join(format!("level-{level}"));
        std::fs::create_dir(&template).expect("the directory is new");
        prepare(&template, level);
        // Only the store differs between the levels.
        let files = files(&template)
            .into_iter()
            .filter(|file| level == FormatLevel::NEWEST || file.ends_with("data.mdb"));
        sweeps.extend(files.map(|file| FlipCounts {
            file: format!("level {level}: {file}"),
            ..sweep_file(program, &template, &file, step)
        }));
    }
    sweeps
}

/// Creates the member to be damaged. The store holds most of the history, the log holds all of it,
/// and the member was closed in an orderly way.
fn prepare(root: &Path, level: FormatLevel) {
    super::in_simulation(|| {
        let reference = Reference::new();
        let computer = Computer::new(None);
        let mut stage = Stage::new(&computer.host, &reference);
        stage.level = level;
        operations::mostly_stored(&mut stage);
        drop(stage);
        super::copy(&computer.root(), root);
    });
}

/// Returns the store's file and the log's segments.
fn files(root: &Path) -> Vec<String> {
    let paths = DataDirPaths::new(&Files, &root.join("data"), None);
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
        below(&paths.log).into_iter().filter(|p| p.extension().is_some_and(|e| e == "raft")),
    );
    let name = |path: PathBuf| {
        path.strip_prefix(root).expect("it is below").to_str().expect("plain names").to_owned()
    };
    found.into_iter().map(name).collect()
}

/// How long one test may take. Most take some milliseconds.
const TIMEOUT: Duration = Duration::from_secs(20);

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
        while let Ok(line) = lines_in_time.recv_timeout(TIMEOUT) {
            let mut words = line.splitn(3, ' ');
            let (Some(at), Some(verdict)) = (words.next(), words.next()) else { break };
            let at: u64 = at.parse().expect("a probe tells its place first");
            let verdict = Verdict::ALL.into_iter().find(|v| v.name().replace(' ', "-") == verdict);
            let verdict = verdict.expect("a probe tells one of the verdicts");
            sweep.add(at, verdict, words.next().unwrap_or_default().to_owned());
            next = at + step;
        }
        // The process has ended, or it hangs.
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
    fn add(&mut self, at: u64, verdict: Verdict, words: String) {
        self.flips += 1;
        *self.verdicts.entry(verdict).or_default() += 1;
        if verdict.is_wrong() || verdict == Verdict::Died {
            self.places.push((at, verdict, words));
        }
    }
}

/// Flips a bit in each byte of a file from `from` on, one at a time, and prints each result.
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
            let (verdict, words) = judge(&computer, &reference);
            println!("{at} {} {words}", verdict.name().replace(' ', "-"));
            at += step;
        }
    });
}

fn judge(computer: &Computer, reference: &Reference) -> (Verdict, String) {
    let verdict = match look(computer, reference, true) {
        Ok(Seen::Right) => match look(computer, reference, false) {
            Ok(Seen::Right) => Verdict::Harmless,
            Ok(Seen::Wrong(words)) => return (Verdict::WrongLater, words),
            _ => Verdict::NoticedLater,
        },
        Ok(Seen::Wrong(words)) => return (Verdict::Wrong, words),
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

/// Starts the member and asks it everything. With `goes_on`, it then applies the rest of the
/// history and writes it to the file. `Err` is a panic, which means that the member stops.
fn look(computer: &Computer, reference: &Reference, goes_on: bool) -> std::thread::Result<Seen> {
    let disk = computer.host.boot();
    let paths = DataDirPaths::new(&Files, &computer.root().join("data"), None);
    let act = AssertUnwindSafe(|| {
        let Ok(lock) = datadir::take(&disk, &paths) else { return Seen::Rejected };
        let Ok(booted) = datadir::boot(&disk, &paths, lock, LOG, 1, true) else {
            return Seen::Rejected;
        };
        drop(booted.log);
        let mut machine = booted.machine;
        machine.storage().set_block_bytes(BLOCK_BYTES);
        let (log, applied) = (booted.restored, machine.applied().index);
        let is_whole = log.base.index <= applied
            && log.entries.last() == reference.entries.last()
            && reference.entries.ends_with(&log.entries)
            && log.hard_state.vote.is_some();
        let seen = match booted.skipped_damage {
            Some(damage) if !is_whole => Seen::Wrong(format!("the repair lost promises: {damage}")),
            _ => asked(&machine, reference),
        };
        let seen = match seen {
            Seen::Right if goes_on => go_on(&mut machine, reference),
            seen => seen,
        };
        close(machine);
        seen
    });
    let seen = catch_unwind(act);
    computer.host.freeze();
    seen
}

/// Compares every response with the right one. A rejection does not count as wrong.
fn asked(machine: &Machine, reference: &Reference) -> Seen {
    let (seen, wanted) = (image(machine), reference.image(machine.applied().index));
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

fn go_on(machine: &mut Machine, reference: &Reference) -> Seen {
    if reference.entries.iter().any(|entry| machine.try_apply(entry).is_err()) {
        return Seen::Noticed;
    }
    let (storage, store) = (machine.storage(), machine.reader().store());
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
    asked(machine, reference)
}
