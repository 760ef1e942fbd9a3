//! How long requests take, by their kind. etcd's names of the kinds are the labels.

use std::time::Duration;

use super::{Buckets, Histogram, Outcomes};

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
    kinds: [Outcomes<Histogram>; KINDS.len()],
}

/// The durations of the requests of one kind that have all succeeded, or all failed.
#[derive(Debug)]
pub struct RequestTimes<'a> {
    pub kind: &'static str,
    pub is_ok: bool,
    pub took: &'a Histogram,
}

impl Requests {
    pub fn new(buckets: Buckets) -> Self {
        Self { kinds: std::array::from_fn(|_| Outcomes::new(buckets)) }
    }

    /// Records a request's duration, and whether it succeeded (`ok`). A `kind` that is not in
    /// `KINDS` counts as `Unknown`.
    pub fn observe(&self, kind: &str, ok: bool, took: Duration) {
        self.observe_each(kind, ok, took, 1);
    }

    /// Like `observe`, for `n` requests that each took `took`.
    pub fn observe_each(&self, kind: &str, ok: bool, took: Duration, n: u64) {
        let at = KINDS.iter().position(|known| *known == kind).unwrap_or(KINDS.len() - 1);
        self.kinds[at].of(ok).observe_each(took, n);
    }

    /// Returns each non-empty histogram.
    pub fn read(&self) -> impl Iterator<Item = RequestTimes<'_>> {
        let all = KINDS.into_iter().zip(&self.kinds).flat_map(|(kind, outcomes)| {
            [true, false].map(|is_ok| RequestTimes { kind, is_ok, took: outcomes.of(is_ok) })
        });
        all.filter(|times| !times.took.is_empty())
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
        let read = requests.read().map(|it| (it.kind, it.is_ok, it.took.read().count));
        let read: Vec<_> = read.collect();
        assert_eq!(read, [("Put", true, 1), ("Put", false, 3), ("Unknown", true, 1)]);
    }
}
