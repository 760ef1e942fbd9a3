//! Where a member's directories lie. A blank directory in another place is more likely a missing
//! mount than a lost disk.
//!
//! The member list stores a place as the sentence that operators see, such as "/data/etcd on the
//! volume at /data and /wal on the volume at /". That text must not change, or each member would
//! look misplaced after an upgrade.

use std::fmt;

const AND: &str = " and ";
const ON_VOLUME: &str = " on the volume at ";
const IN_FOLDER: &str = " in the folder mounted at ";

/// The data directory, and then the `--wal-dir` if there is one. It is empty if it is not known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Place(Vec<Location>);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Location {
    path: String,
    mount: Option<Mount>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Mount {
    point: String,
    /// Whether a whole file system is mounted, rather than a folder of one.
    is_whole: bool,
}

impl Place {
    /// Combines the descriptions that `Disk::place` gives for a member's directories.
    pub fn of(directories: &[String]) -> Self {
        Self::parse(&directories.join(AND))
    }

    /// Reads a stored place. Any text is accepted, and `Display` gives it back unchanged.
    pub fn parse(text: &str) -> Self {
        if text.is_empty() {
            return Self::default();
        }
        // A path may contain " and " too, but hardly before a slash.
        let Some(at) = text.find(" and /") else { return Self(vec![Location::parse(text)]) };
        let data = Location::parse(&text[..at]);
        let log = Location::parse(&text[at + AND.len()..]);
        Self(vec![data, log])
    }

    pub(crate) fn is_known(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns `true` if `above` has the same paths, on the same volumes or on ones that are
    /// mounted over them. "/data on the volume at /" lies beneath "/data on the volume at /data".
    pub(crate) fn lies_beneath(&self, above: &Self) -> bool {
        let mut pairs = self.0.iter().zip(&above.0);
        self.0.len() == above.0.len() && pairs.all(|(below, above)| below.lies_beneath(above))
    }
}

impl Location {
    fn parse(text: &str) -> Self {
        for (phrase, is_whole) in [(ON_VOLUME, true), (IN_FOLDER, false)] {
            if let Some((path, point)) = text.rsplit_once(phrase) {
                let mount = Mount { point: point.to_owned(), is_whole };
                return Self { path: path.to_owned(), mount: Some(mount) };
            }
        }
        Self { path: text.to_owned(), mount: None }
    }

    fn lies_beneath(&self, above: &Self) -> bool {
        let Some(lower) = &self.mount else { return self == above };
        let Some(upper) = &above.mount else { return self == above };
        let is_covered = upper.point.len() > lower.point.len();
        self.path == above.path && (lower == upper || is_covered)
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, Location { path, mount }) in self.0.iter().enumerate() {
            let separator = if number == 0 { "" } else { AND };
            write!(f, "{separator}{path}")?;
            if let Some(Mount { point, is_whole }) = mount {
                let phrase = if *is_whole { ON_VOLUME } else { IN_FOLDER };
                write!(f, "{phrase}{point}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_text_stays_as_it_is() {
        for stored in [
            "",
            "/var/lib/etcd",
            "/data/etcd on the volume at /data",
            "/data in the folder mounted at /data and /wal on the volume at /",
            "/this and that/etcd on the volume at /this and that",
            " and ",
        ] {
            assert_eq!(Place::parse(stored).to_string(), stored);
        }
        let directories = ["/a on the volume at /".to_owned(), "/b".to_owned()];
        assert_eq!(Place::of(&directories).to_string(), "/a on the volume at / and /b");
    }

    #[test]
    fn only_the_same_path_lies_beneath_a_volume() {
        let lies_beneath = |below, above| Place::parse(below).lies_beneath(&Place::parse(above));
        assert!(lies_beneath("/a and b on the volume at /", "/a and b on the volume at /a and b"));
        assert!(!lies_beneath("/a on the volume at /a", "/a on the volume at /"));
        assert!(!lies_beneath("/my a on the volume at /", "/my b on the volume at /my b"));
        assert!(!lies_beneath("/a on the volume at /", "/a on the volume at /a and /b"));
    }
}
