//! Mutants: known defects, each in a file `edits/SUBJECT/NAME.edit`. A test suite proves something
//! only if it fails on code that is known to be wrong.
//!
//! The server's source contains no defect. `scripts/long/mutation` copies the source, applies all
//! mutants to the copy, and builds the copy once. Each mutant has a switch there, because one build
//! per mutant would take too long.
//!
//! `R16.edit` describes the mutant R16:
//!
//! ```text
//! description: a response to an older heartbeat confirms a newer read round
//! levels: L0
//! checks: reads_are_linearizable
//!
//! @ src/raft/src/node/replication.rs
//! - let Some(peer) = self.peers.get_mut(&from) else { return };
//! + let round = if crate::mutants::active("R16") { self.reads.round() } else { round };
//! + let Some(peer) = self.peers.get_mut(&from) else { return };
//! ```
//!
//! The header has one fact per line:
//! - `description`: what is wrong.
//! - `levels`: where the mutant is tested. A mutant without levels has no edits, and `note` says
//!   why.
//! - `checks`: the simulator's checks that describe exactly this defect.
//! - `tests`: the unit tests that must fail with the mutant. They belong to the level `unit`.
//! - `draws`: the rare situations without which no seed of the level L1 can show the defect, such
//!   as `users`. A trial runs only seeds that draw them. With a situation such as `gzip-watches`,
//!   the seeds have plans with limits.
//! - `missed`: why seeds did not find it at first, for a mutant that once survived.
//! - `note`: anything else that a reader should know.
//!
//! An edit names a file, the text to find (`-`), and the text that replaces it (`+`):
//! - The text to find must occur exactly once in the file. White space and lines of comments do not
//!   count.
//! - Only the difference between the two texts changes the file, so the texts of several mutants
//!   may overlap. Several mutants may insert text at the same place. They do so in the order of
//!   their names.
//! - With every switch off, the copy must behave like the source.

mod edit;
mod file;

use std::collections::BTreeMap;
use std::path::Path;

pub use edit::{Edit, apply};

/// Where a mutant is tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// The Raft core alone, under random faults (L0).
    RaftSim,
    /// Whole servers under random faults (L1).
    Server,
    /// Unit tests.
    Unit,
}

impl Level {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::RaftSim, Self::Server, Self::Unit];

    /// Returns the name that edit files and tables use.
    pub fn name(self) -> &'static str {
        match self {
            Self::RaftSim => "L0",
            Self::Server => "L1",
            Self::Unit => "unit",
        }
    }
}

/// One mutant: a known defect and the edits that cause it.
#[derive(Clone, Debug, Default)]
pub struct Mutant {
    /// The name of its file and of its switch. The first letter tells the origin: E is a mistake
    /// that etcd had, R is one of Raft implementations, S is one of disks, A is one of
    /// authentication, L is a missing limit, and M and Q are mistakes that are specific to
    /// Mainstay.
    pub id: String,
    /// What is wrong.
    pub description: String,
    /// Where the mutant is tested.
    pub levels: Vec<Level>,
    /// The checks that describe exactly this defect.
    pub checks: Vec<String>,
    /// The unit tests that fail with the mutant, each with its crate and module.
    pub tests: Vec<String>,
    /// The rare situations that a seed of whole servers must draw. Empty for most mutants.
    pub draws: Vec<String>,
    /// Why seeds did not find it at first. Empty for most mutants.
    pub missed: String,
    /// Anything else that a reader of the table should know.
    pub note: String,
    /// The changes that cause the defect.
    pub edits: Vec<Edit>,
}

/// Reads all edit files, in the order of their names.
pub fn load() -> Result<Vec<Mutant>, String> {
    let list = |dir: &Path| {
        let paths = std::fs::read_dir(dir)
            .and_then(|all| all.map(|it| Ok(it?.path())).collect::<Result<Vec<_>, _>>());
        paths.map_err(|error| format!("{}: {error}", dir.display()))
    };
    let subjects = list(&Path::new(env!("CARGO_MANIFEST_DIR")).join("edits"))?;
    let paths: Vec<_> = subjects.iter().map(|dir| list(dir)).collect::<Result<_, _>>()?;
    let mut mutants = BTreeMap::new();
    for path in paths.concat() {
        let id = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let text = std::fs::read_to_string(&path).map_err(|error| error.to_string());
        let mutant = text.and_then(|text| file::parse(&id, &text));
        let mutant = mutant.map_err(|error| format!("{}: {error}", path.display()))?;
        if mutants.insert(id, mutant).is_some() {
            return Err(format!("{}: another mutant has this name", path.display()));
        }
    }
    Ok(mutants.into_values().collect())
}

/// Applies all mutants. Returns the new text of each file that changes, by its path below `root`.
pub fn mutate(root: &Path, mutants: &[Mutant]) -> Result<BTreeMap<String, String>, String> {
    let mut edits: BTreeMap<&str, Vec<(&str, &Edit)>> = BTreeMap::new();
    for mutant in mutants {
        for edit in &mutant.edits {
            edits.entry(&edit.file).or_default().push((&mutant.id, edit));
        }
    }
    let mut mutated = BTreeMap::new();
    let mut wrong = Vec::new();
    for (file, edits) in edits {
        let source = std::fs::read_to_string(root.join(file)).unwrap_or_default();
        match apply(&source, &edits) {
            Ok(text) => drop(mutated.insert(file.to_owned(), text)),
            Err(errors) => wrong.extend(errors.into_iter().map(|error| format!("{error} {file}"))),
        }
    }
    if wrong.is_empty() { Ok(mutated) } else { Err(wrong.join("\n")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If this test fails after a change of the source, the edit needs the same change.
    #[test]
    fn every_edit_still_applies_to_the_source() {
        let here = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mutants = load().expect("every edit file can be read");
        assert!(mutants.len() > 80, "{} edit files", mutants.len());
        if let Err(errors) = mutate(&here.join("../.."), &mutants) {
            panic!(
                "mutants no longer fit the source:\n{errors}\nChange the lines with `-` in these \
                 files of sim/mutants to what the source says now, and the lines with `+` so that \
                 they still cause the defect. Then run `scripts/long/mutation --mutant` with their \
                 names."
            );
        }
    }

    /// Reads all sources below some folders.
    fn sources(folders: &[&str]) -> String {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut left: Vec<_> = folders.iter().map(|name| root.join(name)).collect();
        let mut all = String::new();
        while let Some(path) = left.pop() {
            if path.is_dir() {
                let entries = std::fs::read_dir(&path).expect("the folder can be read");
                left.extend(entries.map(|entry| entry.expect("an entry").path()));
            } else if path.extension().is_some_and(|end| end == "rs") {
                all.push_str(&std::fs::read_to_string(&path).expect("a source is text"));
            }
        }
        all
    }

    #[test]
    fn every_test_that_an_edit_names_exists() {
        let source = sources(&[
            "src",
            "sim/src",
            "sim/tests",
            "sim/interleavings/tests",
            "jepsen/checker/src",
        ]);
        let lines: Vec<&str> = source.lines().map(str::trim).collect();
        let is_test = |name: &str| {
            let begin = format!("fn {name}(");
            lines
                .windows(3)
                .any(|part| part[2].starts_with(&begin) && part[..2].contains(&"#[test]"))
                || source.contains(&format!("(\"{name}\", ")) // A check of `sim/interleavings`.
                || source.contains(&format!("    {name} = \"")) // A scenario.
        };
        for mutant in load().expect("edit files can be read") {
            for test in &mutant.tests {
                let name = test.rsplit("::").next().unwrap_or_default();
                assert!(is_test(name), "{} names {test}, but there is no such test", mutant.id);
            }
        }
    }
}
