//! Mutants are deliberate bugs that test the simulator: if seeds pass on code that we know to be
//! wrong, then passing seeds prove little. Each mutant is a file `edits/SUBJECT/ID.edit`, and is
//! *killed* when a seed fails because of it.
//!
//! The bugs are never in the server's own source. `scripts/long/mutation` copies the workspace,
//! applies all mutants to the copy, and builds it. Since one build per mutant would take too long,
//! each mutant is guarded by a runtime switch, `crate::mutants::active("ID")`. With all switches
//! off, the copy must behave exactly like the original.
//!
//! # File format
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
//! The header consists of `key: value` lines, of which the first three are required:
//! - `description`: the bug.
//! - `levels`: which simulations must kill it: `L0`, `L1` or both (see [`Level`]).
//! - `checks`: the checks that are meant to catch this bug, as `sim invariants` names them.
//! - `draws`: rare situations that an L1 plan must contain for the bug to show, such as `users`.
//!   Seeds without them are skipped. Naming a situation that only plans with resource limits have,
//!   such as `gzip-watches`, selects those plans.
//! - `missed`: for a mutant that once survived, what the simulator lacked at the time.
//! - `note`: anything else that a reader should know.
//!
//! After the header, `@` names a file, `-` lines give the text to find, and `+` lines give its
//! replacement:
//! - The text to find must occur exactly once in the file, ignoring whitespace and comment lines.
//! - Only the part in which the two texts differ is replaced, so different mutants may match
//!   overlapping text. Insertions at the same position are applied in the order of mutant ids.

mod edit;
mod file;

use std::collections::BTreeMap;
use std::path::Path;

pub use edit::{Edit, apply};

/// The simulation in which a mutant is tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// The Raft core alone, under random faults (L0).
    RaftSim,
    /// Whole servers under random faults (L1).
    Server,
}

impl Level {
    pub const ALL: [Self; 2] = [Self::RaftSim, Self::Server];

    /// Returns the name that edit files and tables use.
    pub fn name(self) -> &'static str {
        match self {
            Self::RaftSim => "L0",
            Self::Server => "L1",
        }
    }
}

/// A parsed `.edit` file. The [crate docs](crate) describe the header fields.
#[derive(Clone, Debug, Default)]
pub struct Mutant {
    /// The file stem, which is also the name of the switch. The first letter says where the idea
    /// came from: E is a bug that etcd had, R a typical Raft bug, S a storage bug, A an
    /// authentication bug, and L a missing resource limit. Other letters are specific to Mainstay.
    pub id: String,
    pub description: String,
    pub levels: Vec<Level>,
    pub checks: Vec<String>,
    pub draws: Vec<String>,
    pub missed: String,
    pub note: String,
    pub edits: Vec<Edit>,
}

/// Reads all `.edit` files, sorted by id.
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
            return Err(format!("{}: duplicate mutant id", path.display()));
        }
    }
    Ok(mutants.into_values().collect())
}

/// Applies `mutants` in memory. Returns the new text of each edited file, keyed by its path
/// relative to `root`.
pub fn mutate(root: &Path, mutants: &[Mutant]) -> Result<BTreeMap<String, String>, String> {
    let mut edits: BTreeMap<&str, Vec<(&str, &Edit)>> = BTreeMap::new();
    for mutant in mutants {
        for edit in &mutant.edits {
            edits.entry(&edit.file).or_default().push((&mutant.id, edit));
        }
    }
    let mut mutated = BTreeMap::new();
    let mut failures = Vec::new();
    for (file, edits) in edits {
        let source = std::fs::read_to_string(root.join(file)).unwrap_or_default();
        match apply(&source, &edits) {
            Ok(text) => drop(mutated.insert(file.to_owned(), text)),
            Err(errors) => {
                failures.extend(errors.into_iter().map(|error| format!("{error} {file}")))
            }
        }
    }
    if failures.is_empty() { Ok(mutated) } else { Err(failures.join("\n")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Mutants match source text, so a change to a matched line must be repeated in the `.edit`.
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
}
