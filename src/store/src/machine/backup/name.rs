//! The file names of automatic backups, which members write and `mainstayctl` reads.

use std::fmt;
use std::time::Duration;

/// The parts of `auto-MEMBER-rREVISION-SECONDS-STORE.db`. Names sort by their time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    /// When the backup began, in whole seconds since the Unix epoch.
    pub time: Duration,
    pub revision: i64,
    /// The store id of the member's data directory.
    pub store: u64,
    /// The result of [`BackupName::prefix_of`].
    pub prefix: String,
}

impl BackupName {
    /// Returns how the names of all files of `member` begin.
    pub fn prefix_of(member: &str) -> String {
        format!("auto-{}-", member.replace('/', "_"))
    }

    /// Returns `None` for any other file. It reads from the end, because a member's name may
    /// contain dashes.
    pub fn parse(name: &str) -> Option<Self> {
        let rest = name.strip_prefix("auto-")?.strip_suffix(".db")?;
        let (rest, store) = rest.rsplit_once('-')?;
        let (rest, seconds) = rest.rsplit_once('-')?;
        let (member, revision) = rest.rsplit_once("-r")?;
        Some(Self {
            time: Duration::from_secs(seconds.parse().ok()?),
            revision: revision.parse().ok()?,
            store: u64::from_str_radix(store, 16).ok()?,
            prefix: Self::prefix_of(member),
        })
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { time, revision, store, prefix } = self;
        write!(f, "{prefix}r{revision}-{}-{store:x}.db", time.as_secs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_members_name_may_look_like_the_numbers() {
        let text = "auto-db-r1-2-r17-1700000000-af.db";
        let name = BackupName::parse(text).expect("a backup");
        assert_eq!(name.prefix, BackupName::prefix_of("db-r1-2"));
        assert_eq!(name.revision, 17);
        assert_eq!(name.to_string(), text);
        assert_eq!(BackupName::parse("auto-db-00000000000000af.part"), None);
    }
}
