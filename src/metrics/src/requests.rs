//! How long requests take, by their kind. etcd's names of the kinds are the labels.

use std::time::Duration;

use super::{Buckets, Histogram};

/// The kinds of requests that are measured. Frequent ones come first.
const KINDS: [&str; 27] = [
    "Put",
    "Range",
    "Txn",
    "ReadonlyTxn",
    "DeleteRange",
    "LeaseGrant",
    "LeaseRevoke",
    "LeaseCheckpoint",
    "Compaction",
    "Alarm",
    "Authenticate",
    "AuthEnable",
    "AuthDisable",
    "AuthStatus",
    "AuthUserAdd",
    "AuthUserDelete",
    "AuthUserChangePassword",
    "AuthUserGrantRole",
    "AuthUserRevokeRole",
    "AuthRoleAdd",
    "AuthRoleDelete",
    "AuthRoleGrantPermission",
    "AuthRoleRevokePermission",
    "ClusterVersionSet",
    "ClusterMemberAttrSet",
    "DowngradeInfoSet",
    "Unknown",
];

#[derive(Debug)]
pub struct Requests {
    /// For each kind, the successful requests and the failed ones.
    kinds: [[Histogram; 2]; KINDS.len()],
}

impl Requests {
    pub fn new(buckets: Buckets) -> Self {
        let histogram = || Histogram::new(buckets);
        Self { kinds: std::array::from_fn(|_| [histogram(), histogram()]) }
    }

    /// Records a request's duration, and whether it succeeded (`ok`). A `kind` that is not in
    /// `KINDS` counts as `Unknown`.
    pub fn observe(&self, kind: &str, ok: bool, took: Duration) {
        self.observe_each(kind, ok, took, 1);
    }

    /// Like `observe`, for `n` requests that each took `took`.
    pub fn observe_each(&self, kind: &str, ok: bool, took: Duration, n: u64) {
        let at = KINDS.iter().position(|known| *known == kind).unwrap_or(KINDS.len() - 1);
        self.kinds[at][usize::from(!ok)].observe_each(took, n);
    }

    /// Returns each non-empty histogram, with its request kind and whether it counts successes.
    pub fn read(&self) -> impl Iterator<Item = (&'static str, bool, &Histogram)> {
        let each = KINDS.iter().zip(&self.kinds);
        each.flat_map(|(kind, [ok, failed])| [(*kind, true, ok), (*kind, false, failed)])
            .filter(|(_, _, histogram)| !histogram.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_kept_apart_by_kind_and_success() {
        let requests = Requests::new(Buckets::millis([1]));
        requests.observe("Put", true, Duration::from_millis(1));
        requests.observe_each("Put", false, Duration::from_millis(2), 3);
        requests.observe("something new", true, Duration::ZERO);
        let read = requests.read().map(|(kind, ok, histogram)| (kind, ok, histogram.read().count));
        let read: Vec<_> = read.collect();
        assert_eq!(read, [("Put", true, 1), ("Put", false, 3), ("Unknown", true, 1)]);
    }
}
