//! The pages of the manual that findings link to. A test checks that each page and each anchor
//! exists.

use std::fmt;

/// A page below `docs/runbooks`, and possibly an anchor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Runbook(&'static str);

macro_rules! runbooks {
    ($($name:ident = $link:literal,)*) => {
        $(pub(super) const $name: Runbook = Runbook($link);)*
        #[cfg(test)]
        const ALL: &[Runbook] = &[$($name),*];
    };
}

runbooks! {
    ACCESS = "setup.md#the-doctor-cannot-examine-a-member",
    ALL_DAMAGED = "damaged-member.md#all-stores-are-damaged",
    ARCHIVE = "archive.md",
    AUDIT = "setup.md#the-audit-log-blocks-requests",
    BACKUP = "bad-backup.md",
    CA = "expired-certificate.md#the-certificate-of-a-ca",
    CERTIFICATE = "expired-certificate.md#the-certificate-of-a-member-or-a-client",
    CLOCKS = "setup.md#the-clocks-differ",
    CORRUPT = "corrupt.md",
    ELECTIONS = "unstable.md#the-leader-changes-often",
    FENCED = "setup.md#the-cluster-is-fenced",
    FILES = "setup.md#the-file-limit-is-low",
    FULL_DISK = "full-disk.md",
    ETCD_FILES = "setup.md#old-files-of-etcd",
    RESTORED = "setup.md#etcd-serves-after-a-restore",
    KEPT = "damaged-member.md#old-files-are-kept",
    LAGGING = "unstable.md#a-member-lags-or-hangs",
    LOST_MEMBER = "lost-member.md",
    LOST_QUORUM = "lost-quorum.md",
    MEMBERSHIP = "setup.md#a-change-of-the-membership-is-unfinished",
    MEMORY = "setup.md#clients-are-rejected-for-lack-of-memory",
    NETWORK = "unstable.md#members-cannot-reach-each-other",
    NOSPACE = "nospace.md",
    ARBITER = "setup.md#an-arbiter-is-too-small",
    PLACEMENT = "setup.md#a-majority-runs-in-one-place",
    REPAIR = "damaged-member.md#a-repair-runs-or-has-ended",
    REPAIR_WAITS = "damaged-member.md#a-repair-waits",
    REVOCATIONS = "bad-backup.md#a-restore-has-undone-a-revocation",
    SETTINGS = "setup.md#the-settings-differ",
    SLOW_DISK = "unstable.md#a-disk-is-slow",
    SPLIT = "split-cluster.md",
    TWO_HISTORIES = "split-cluster.md#two-histories",
    UPGRADE = "setup.md#an-upgrade-is-not-finalized",
    VERSIONS = "setup.md#the-versions-differ",
    VOLUMES = "setup.md#volumes-are-still-protected",
}

impl fmt::Display for Runbook {
    /// Writes the place where the package installs the page.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/usr/share/doc/mainstay/runbooks/{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_link_has_its_page_and_its_anchor() {
        let exists = |Runbook(link): &&Runbook| {
            let (page, anchor) = link.split_once('#').unwrap_or((link, ""));
            let path = format!("{}/../../docs/runbooks/{page}", env!("CARGO_MANIFEST_DIR"));
            let Ok(text) = std::fs::read_to_string(path) else { return false };
            let mut headings = text.lines().filter_map(|line| line.strip_prefix("## "));
            anchor.is_empty() || headings.any(|it| it.to_lowercase().replace(' ', "-") == anchor)
        };
        let broken: Vec<_> = ALL.iter().filter(|it| !exists(it)).collect();
        assert!(broken.is_empty(), "{broken:?}");
    }
}
