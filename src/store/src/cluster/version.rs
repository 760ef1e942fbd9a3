//! A version with three numbers, for members and for the storage, and the rules for a downgrade.
//!
//! A downgrade lowers the version of the cluster by one minor number, as in etcd. It changes no
//! stored format, because that of Mainstay does not depend on this version.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A version such as `3.7.0`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    pub major: u64,
    pub minor: u64,
    /// The patch version. It is always 0 in a cluster version.
    pub patch: u64,
}

impl Version {
    pub const fn new(major: u64, minor: u64, patch: u64) -> Self {
        Self { major, minor, patch }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a version of the form X.Y.Z")]
pub struct NotAVersion;

impl FromStr for Version {
    type Err = NotAVersion;

    /// Parses `X.Y.Z`. It ignores a suffix like `-pre` or `+build`.
    fn from_str(text: &str) -> Result<Self, NotAVersion> {
        let numbers = text.split(['-', '+']).next().unwrap_or_default();
        let mut parts = numbers.split('.').map(|part| {
            let digits = !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
            let plain = digits && (part.len() == 1 || !part.starts_with('0'));
            if plain { part.parse().map_err(|_| NotAVersion) } else { Err(NotAVersion) }
        });
        let mut next = || parts.next().unwrap_or(Err(NotAVersion));
        let version = Self::new(next()?, next()?, next()?);
        if parts.next().is_some() { Err(NotAVersion) } else { Ok(version) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DowngradeError {
    /// The string is not a version.
    #[error("the target is not a version")]
    Format,
    /// The target is not the minor version below that of the cluster.
    #[error("the target is not one minor version lower")]
    Target,
    /// A downgrade was started before, and nobody has cancelled it.
    #[error("a downgrade was already started")]
    Running,
    /// The members have not agreed on a version yet.
    #[error("the cluster has no version")]
    NoVersion,
    #[error("no downgrade was started")]
    NotRunning,
}

/// Parses the target of a downgrade, `X.Y` or `X.Y.Z`.
///
/// # Errors
/// [`DowngradeError::Format`].
pub fn downgrade_target(text: &str) -> Result<Version, DowngradeError> {
    let parsed = text.parse().or_else(|_| format!("{text}.0").parse());
    parsed.map_err(|NotAVersion| DowngradeError::Format)
}

/// The stored form of a downgrade, which is that of etcd.
#[derive(Serialize, Deserialize)]
struct Downgrade {
    #[serde(rename = "target-version", default)]
    target: String,
    #[serde(default)]
    enabled: bool,
}

/// Returns the stored form of a downgrade.
pub(super) fn downgrade_row(target: Version) -> String {
    let downgrade = Downgrade { target: target.to_string(), enabled: true };
    serde_json::to_string(&downgrade).expect("the fields are plain")
}

/// Decodes the downgrade row. Returns `None` if it is invalid, and `Some(None)` if it says that no
/// downgrade is enabled, which etcd stores explicitly.
pub(super) fn read_downgrade(row: &[u8]) -> Option<Option<Version>> {
    let downgrade: Downgrade = serde_json::from_slice(row).ok()?;
    if downgrade.enabled { downgrade.target.parse().ok().map(Some) } else { Some(None) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_three_plain_numbers_are_a_version() {
        assert_eq!("3.7.0".parse(), Ok(Version::new(3, 7, 0)));
        assert_eq!("3.7.1-alpha.0+git".parse(), Ok(Version::new(3, 7, 1)));
        for bad in ["", "3", "3.7", "3.7.", "3.7.0.0", "v3.7.0", "3.+7.0", "3.07.0", "3.7.x"] {
            assert_eq!(bad.parse::<Version>(), Err(NotAVersion), "{bad}");
        }
        assert!(Version::new(3, 10, 0) > Version::new(3, 9, 9));
    }

    #[test]
    fn a_downgrade_has_a_short_or_a_long_target_and_the_row_of_etcd() {
        let version = Version::new(3, 6, 0);
        assert_eq!(downgrade_target("3.6"), Ok(version));
        assert_eq!(downgrade_target("3.6.4"), Ok(Version::new(3, 6, 4)));
        for bad in ["", "v3.6", "3", "x"] {
            assert_eq!(downgrade_target(bad), Err(DowngradeError::Format), "{bad}");
        }
        let row = r#"{"target-version":"3.6.0","enabled":true}"#;
        assert_eq!(downgrade_row(version), row);
        assert_eq!(read_downgrade(row.as_bytes()), Some(Some(version)));
        assert_eq!(read_downgrade(br#"{"target-version":"","enabled":false}"#), Some(None));
        assert_eq!(read_downgrade(b"{"), None);
    }
}
