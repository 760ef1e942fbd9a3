//! Golden scripts for the overlay, batches and views. Each file in `testscripts/` shows one
//! situation.
//!
//! Commands:
//! - `apply key=value key= …` writes keys, and an empty value removes a key. `table:key` names a
//!   table other than `keys`. `~n` in a key repeats its last letter n times.
//! - `begin` and `commit` are the two halves of a flush. `abandon` drops the job instead.
//! - `get k`, `scan from to` and `rev from to` read. `-` means no bound.
//! - `physical_compaction k` deletes a key from LMDB only. `layers k` shows which layer has which
//!   value for a key.
//! - `state` shows the positions, and `reopen` restarts the store.

use std::fmt::Write as _;

use mainstay_golden::{Interpreter, Line, check_all};

use super::*;

struct Script {
    dir: tempfile::TempDir,
    storage: Option<Storage>,
    job: Option<FlushJob>,
}

/// A table whose entries are in its own tree, so that scripts reach LMDB's limit on the key length.
const DEFAULT_TABLE: Table = Table::Counts;

/// Parses `table:key`.
fn place(word: &str) -> (Table, Bytes) {
    let (table, key) = match word.split_once(':') {
        Some((table, key)) => (Table::from_name(table).expect("a table's name"), key),
        None => (DEFAULT_TABLE, word),
    };
    let mut bytes = Vec::new();
    let mut parts = key.split('~');
    bytes.extend(parts.next().expect("there is a first part").bytes());
    for part in parts {
        let digits = part.find(|c: char| !c.is_ascii_digit()).unwrap_or(part.len());
        let count: usize = part[..digits].parse().expect("a number after ~");
        let last = *bytes.last().expect("a letter before ~");
        bytes.resize(bytes.len() + count - 1, last);
        bytes.extend(part[digits..].bytes());
    }
    (table, bytes.into())
}

/// Prints a key in the form that scripts use.
fn show(key: &[u8]) -> String {
    let mut out = String::new();
    for run in key.chunk_by(|a, b| a == b) {
        let letter = char::from(run[0]);
        match run.len() {
            1..=3 => out.extend(std::iter::repeat_n(letter, run.len())),
            n => write!(out, "{letter}~{n}").expect("a string takes everything"),
        }
    }
    out
}

impl Script {
    fn storage(&self) -> &Storage {
        self.storage.as_ref().expect("open")
    }

    fn state(&self) -> String {
        let storage = self.storage();
        storage.check();
        let applied = storage.applied();
        let durable = storage.durable();
        format!("applied {applied}, durable {durable}, trim below {}", storage.trim_floor())
    }
}

impl Interpreter for Script {
    fn run(&mut self, line: &Line) -> String {
        let words: Vec<&str> = line.text.split_whitespace().collect();
        match words[0] {
            "apply" => {
                let writes = words[1..].iter().map(|word| {
                    let (key, value) = word.split_once('=').expect("key=value");
                    let (table, key) = place(key);
                    let value = Some(Bytes::copy_from_slice(value.as_bytes()));
                    Write { table, key, value: value.filter(|v| !v.is_empty()) }
                });
                apply(self.storage(), writes.collect());
                self.state()
            }
            "begin" => {
                match self.storage().begin_flush() {
                    Some(job) => self.job = Some(job),
                    None => return "nothing to begin".into(),
                }
                self.state()
            }
            "commit" => {
                let job = self.job.take().expect("begun");
                format!("committed {}\n{}", job.run().expect("written"), self.state())
            }
            "abandon" => {
                self.job = None;
                self.state()
            }
            "state" => self.state(),
            "get" => {
                let (table, key) = place(words[1]);
                match self.storage().view().get(table, &key) {
                    Some(Data::Shared(value)) => format!("{} (overlay)", show(value)),
                    Some(value) => format!("{} (stored)", show(&value)),
                    None => "none".into(),
                }
            }
            "scan" | "rev" => {
                let bounds = [words[1], words[2]].map(|word| (word != "-").then(|| place(word)));
                let table =
                    bounds.iter().flatten().next().map_or(DEFAULT_TABLE, |(table, _)| *table);
                let [from, to] = &bounds;
                let from = from.as_ref().map_or(Bound::Unbounded, |(_, k)| Bound::Included(&k[..]));
                let to = to.as_ref().map_or(Bound::Unbounded, |(_, k)| Bound::Excluded(&k[..]));
                let view = self.storage().view();
                let scan = match words[0] {
                    "scan" => view.scan(table, from, to),
                    _ => view.scan_rev(table, from, to),
                };
                let entries: Vec<String> =
                    scan.map(|(k, v)| format!("{}={}", show(&k), show(&v))).collect();
                if entries.is_empty() { "nothing".into() } else { entries.join(" ") }
            }
            "physical_compaction" => {
                let (table, key) = place(words[1]);
                self.storage().maintenance(|txn| txn.delete(table, &key)).expect("written");
                String::new()
            }
            "stored" => {
                let all = self.storage().maintenance(|txn| {
                    let all = Bound::Unbounded;
                    let rows = txn.raw.scan(DEFAULT_TABLE, all, all, lmdb::Order::Ascending);
                    Vec::from_iter(rows.map(|(k, v)| format!("{}={}", show(k), show(v))))
                });
                format!("stored: {}", all.expect("read").join(" "))
            }
            "reopen" => {
                self.job = None;
                let storage = self.storage.take().expect("open");
                self.storage = Some(reopen(storage, self.dir.path()));
                self.state()
            }
            other => panic!("no command {other}"),
        }
    }
}

#[test]
fn scripts_print_what_they_did() {
    check_all(concat!(env!("CARGO_MANIFEST_DIR"), "/src/testscripts"), || {
        let dir = tempfile::tempdir().expect("a directory");
        let storage = Some(open(dir.path()));
        Script { dir, storage, job: None }
    });
}
