//! A member's directory holds only files with known names, and few unfinished ones. After a start,
//! there are no unfinished files at all, because the next opening removes what a crash has left
//! (`storage::generations`, `wal`). The exception is the store of a transfer that a repair can
//! continue.

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// How many generations of the store may exist at once: the active one, two old ones that are being
/// removed, a snapshot that arrives, and the copy of a defragmentation.
const GENERATIONS_MAX: usize = 5;

/// How many preallocated segments of the log may exist. The log keeps two ready.
const SPARES_MAX: usize = 2;

/// The files in a member's directory.
#[derive(Debug, Default)]
struct Inventory {
    segments: Vec<u64>,
    spares: usize,
    being_filled: usize,
    generations: std::collections::BTreeSet<String>,
    switches: usize,
    labels: usize,
    unknown: Vec<String>,
}

impl Inventory {
    fn of(files: &[String]) -> Self {
        let mut found = Self::default();
        let hex = |text: &str| u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16);
        for file in files {
            let parts: Vec<&str> = file.split('/').collect();
            match parts.as_slice() {
                ["lock" | "store-id" | "level-3"] | ["log", "lock"] | ["store", "CURRENT"] => {}
                ["repair"] | [_, "quarantine", ..] => {}
                // After the log was renamed, a barrier keeps older releases from starting.
                ["raft", "lock"] | ["log", "0000000000000000.raft"] => {}
                // After an import, the files of etcd stay, and keep etcd from starting.
                ["taken-over"] | ["snap", "db"] => {}
                ["snap", "db.before-import"] | ["snap", "db", "README"] => {}
                ["wal", name] if name.ends_with(".wal") => {}
                ["snap", name] if name.ends_with(".snap") => {}
                ["scrub"] => {}
                ["store", _, "transfer"] => found.labels += 1,
                ["store", "CURRENT.new"] => found.switches += 1,
                ["store", generation, "data.mdb" | "lock.mdb"] if hex(generation).is_some() => {
                    found.generations.insert((*generation).to_owned());
                }
                ["log" | "raft", name] if name.starts_with("spare.") => found.spares += 1,
                ["log" | "raft", name] if name.starts_with("new.") => found.being_filled += 1,
                ["log" | "raft", name] => match name.strip_suffix(".raft").and_then(hex) {
                    Some(number) => found.segments.push(number),
                    None => found.unknown.push(file.clone()),
                },
                _ => found.unknown.push(file.clone()),
            }
        }
        found.segments.sort_unstable();
        found
    }

    /// Says whether there are no more files than allowed. A member may have more while it runs than
    /// directly after it was opened.
    fn is_tidy(&self, opened: bool) -> bool {
        let (generations, under_way) =
            if opened { (1 + self.labels.min(2), 0) } else { (GENERATIONS_MAX, 1) };
        let gapless = self.segments.windows(2).all(|pair| pair[0] + 1 == pair[1]);
        gapless
            && self.unknown.is_empty()
            && self.generations.len() <= generations
            && self.spares <= SPARES_MAX + under_way
            && self.being_filled <= under_way
            && self.switches <= under_way
    }
}

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let looks = [(false, &image.files), (true, &image.files_opened)];
    for (opened, files) in looks {
        let found = Inventory::of(files);
        if !found.is_tidy(opened) {
            let when = if opened { "after an opening" } else { "as it was left" };
            let text = format!("{}, {when}: {found:?}", image.name);
            return Some(Violation::new("leftovers", text));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use crate::invariants::storage::tests::fires;

    #[test]
    fn what_nobody_clears_away_is_seen() {
        let with = |opened: bool, more: &'static [&'static str]| {
            fires(move |image| {
                let files = if opened { &mut image.files_opened } else { &mut image.files };
                files.extend(more.iter().map(|file| (*file).to_owned()));
            })
        };
        let generation = &["store/00000000000000aa/data.mdb"];
        assert!(with(false, generation).is_empty());
        assert_eq!(with(true, generation), ["leftovers"]);
        assert!(with(false, &["log/new.7", "store/CURRENT.new"]).is_empty());
        assert_eq!(with(true, &["log/new.7"]), ["leftovers"]);
        assert_eq!(with(true, &["store/CURRENT.new"]), ["leftovers"]);
        assert_eq!(
            with(false, &["log/spare.1", "log/spare.2", "log/spare.3", "log/spare.4"]),
            ["leftovers"]
        );
        assert_eq!(with(false, &["store/snapshot.tmp"]), ["leftovers"]);
        assert_eq!(with(false, &["log/00000000000000f0.raft"]), ["leftovers"]);
    }
}
