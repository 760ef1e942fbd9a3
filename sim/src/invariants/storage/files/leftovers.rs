//! A member's directory contains only known files, and a bounded number of temporary ones. Opening
//! the WAL and the store must remove all temporary files that a crash left behind, except for a
//! partially transferred store that a repair can resume.

use mainstay_wal::is_segment;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// The store generations that can coexist: the active one, two old ones being deleted, an incoming
/// snapshot, and a defragmentation's copy.
const GENERATIONS_MAX: usize = 5;

/// The WAL keeps this many preallocated segments ready.
const SPARES_MAX: usize = 2;

/// The files in a member's directory, by kind.
#[derive(Debug, Default)]
struct Inventory {
    segments: Vec<u64>,
    spares: usize,
    unfinished_segments: usize,
    generations: std::collections::BTreeSet<String>,
    unfinished_current_files: usize,
    transfer_markers: usize,
    unknown: Vec<String>,
}

impl Inventory {
    fn of(files: &[String]) -> Self {
        let mut found = Self::default();
        let hex = |text: &str| u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16);
        for file in files {
            // A blank member keeps its repair record in `member`, and others keep it in `snap`.
            let parts: Vec<&str> = file.strip_prefix("snap/").unwrap_or(file).split('/').collect();
            match parts.as_slice() {
                ["lock" | "db" | "db.new" | "db.replaced"]
                | ["wal", "lock" | "OWNER"]
                | ["store", "CURRENT" | "OWNER"] => {}
                ["repair" | "scrub" | "spans"] | [_, "quarantine", ..] => {}
                // After an import, etcd's files remain.
                ["switch", "ballot" | "objection"] => {}
                ["before-switch", _] | ["wal", "before-switch", _] => {}
                ["store", _, "transfer"] => found.transfer_markers += 1,
                ["store", "CURRENT.new"] => found.unfinished_current_files += 1,
                ["store", generation, "data.mdb" | "lock.mdb"] if hex(generation).is_some() => {
                    found.generations.insert((*generation).to_owned());
                }
                ["wal", name] if name.starts_with("spare.") => found.spares += 1,
                ["wal", name] if name.starts_with("new.") => found.unfinished_segments += 1,
                ["wal", name] => match name.get(..16).filter(|_| is_segment(name)).and_then(hex) {
                    Some(number) => found.segments.push(number),
                    None => found.unknown.push(file.clone()),
                },
                _ => found.unknown.push(file.clone()),
            }
        }
        found.segments.sort_unstable();
        found
    }

    /// Returns `true` if no file is unknown, the segment numbers are consecutive, and the counts
    /// are within their limits. The limits are stricter right after the WAL and store were
    /// `opened`.
    fn is_tidy(&self, opened: bool) -> bool {
        let (generations, in_progress) =
            if opened { (1 + self.transfer_markers.min(2), 0) } else { (GENERATIONS_MAX, 1) };
        let gapless = self.segments.windows(2).all(|pair| pair[0] + 1 == pair[1]);
        gapless
            && self.unknown.is_empty()
            && self.generations.len() <= generations
            && self.spares <= SPARES_MAX + in_progress
            && self.unfinished_segments <= in_progress
            && self.unfinished_current_files <= in_progress
    }
}

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let looks = [(false, &image.files), (true, &image.files_opened)];
    for (opened, files) in looks {
        let found = Inventory::of(files);
        if !found.is_tidy(opened) {
            let when = if opened { "after reopening" } else { "as it was left" };
            let text = format!("{}, {when}: {found:?}", image.name);
            return Some(Violation::new("leftovers", text));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use crate::invariants::storage::tests::failed_checks;

    #[test]
    fn leftover_files_are_detected() {
        let with = |opened: bool, more: &'static [&'static str]| {
            failed_checks(move |image| {
                let files = if opened { &mut image.files_opened } else { &mut image.files };
                files.extend(more.iter().map(|file| (*file).to_owned()));
            })
        };
        let generation = &["snap/store/00000000000000aa/data.mdb"];
        assert!(with(false, generation).is_empty());
        assert_eq!(with(true, generation), ["leftovers"]);
        assert!(with(false, &["wal/new.7", "snap/store/CURRENT.new"]).is_empty());
        assert_eq!(with(true, &["wal/new.7"]), ["leftovers"]);
        assert_eq!(with(true, &["snap/store/CURRENT.new"]), ["leftovers"]);
        assert_eq!(
            with(false, &["wal/spare.1", "wal/spare.2", "wal/spare.3", "wal/spare.4"]),
            ["leftovers"]
        );
        assert_eq!(with(false, &["snap/store/snapshot.tmp"]), ["leftovers"]);
        assert_eq!(with(false, &["wal/00000000000000f0.wal"]), ["leftovers"]);
    }
}
