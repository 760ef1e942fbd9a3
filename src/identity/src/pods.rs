//! Decides how many pods of a StatefulSet run, what a blank one may do, and which one restarts.
//!
//! Pods are numbered from 0, and Kubernetes runs the first `size` of them. Invariants:
//! - The size changes only while there is a quorum. Pods with different lists could each
//!   find their own list blank, and create two clusters.
//! - After the first quorum, no pod may create a cluster.
//! - Each member has a pod, so a member leaves before its pod stops.

/// What the controller remembers between its runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    pub size: usize,
    /// Whether a quorum has ever responded.
    pub is_founded: bool,
}

/// What a pod without data does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// It creates an empty cluster if all pods are blank, and otherwise joins.
    Unanimous,
    /// It is the only pod, and restores a backup.
    Restore,
    Join,
}

#[derive(Clone, Copy, Debug)]
pub struct Facts {
    /// The number of members in the operator's values.
    pub wanted: usize,
    /// Whether the values name a backup to restore.
    pub restores: bool,
    /// Whether the values or an archive say that the cluster exists already.
    pub exists: bool,
    /// The least size that includes each pod with a volume.
    pub volumes: usize,
    /// The least size that includes each member, or `None` without a quorum.
    pub members: Option<usize>,
}

/// Returns the layout that follows `before`, and what it permits.
pub fn lay_out(before: Option<Layout>, facts: Facts) -> (Layout, Start) {
    let size = match (facts.members, before) {
        (Some(size), _) => size.max(facts.wanted),
        (None, Some(before)) => before.size,
        // Further pods would get volumes, and so rule out a restore.
        (None, None) if facts.restores && facts.volumes <= 1 => 1,
        (None, None) => facts.wanted.max(facts.volumes),
    };
    let is_founded = facts.members.is_some() || before.is_some_and(|it| it.is_founded);
    let start = match facts.restores {
        _ if is_founded || facts.exists => Start::Join,
        true if size > 1 => Start::Join,
        true => Start::Restore,
        false => Start::Unanimous,
    };
    (Layout { size, is_founded }, start)
}

/// A pod. One that is missing or stopping has the default.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pod {
    /// Whether it lacks the newest image or settings.
    pub is_outdated: bool,
    pub is_running: bool,
    pub is_ready: bool,
}

/// Returns the pod to replace now. A ready one must wait until all are ready, and until the
/// membership `is_stable`. Kubernetes' own rolling update ignores the pods with lower numbers.
pub fn next_restart(pods: &[Pod], is_stable: bool) -> Option<usize> {
    let has_spare = is_stable && pods.iter().all(|it| it.is_ready);
    // If new pods cannot run, a brief loss of the quorum must not cost us the old ones.
    let new_ones_run = pods.iter().all(|it| it.is_outdated || it.is_running);
    let is_useless = |it: &Pod| !it.is_ready && (new_ones_run || !it.is_running);
    pods.iter().rposition(|it| it.is_outdated && (has_spare || is_useless(it)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries each sequence of values and observations. `lists` are the sizes with which a pod was
    /// permitted to create a cluster, and `members` is the last known membership.
    fn explore(before: Option<Layout>, volumes: usize, lists: &[usize], members: usize, depth: u8) {
        for choice in 0..12 {
            let wanted = choice / 4 * 2 + 1;
            let restores = choice & 1 != 0;
            let exists = choice & 2 != 0;
            for seen in [None, Some(1), Some(volumes)] {
                let (layout, start) =
                    lay_out(before, Facts { wanted, restores, exists, volumes, members: seen });
                let members = seen.unwrap_or(members);
                let mut lists = lists.to_vec();
                assert!(layout.size >= members, "a member has no pod");
                if start != Start::Join {
                    lists.push(if start == Start::Restore { 1 } else { layout.size });
                    assert_eq!(members, 0, "a second cluster is permitted");
                    assert!(lists.iter().all(|it| *it == layout.size && *it >= volumes));
                }
                if depth > 0 {
                    explore(Some(layout), volumes.max(layout.size), &lists, members, depth - 1);
                }
            }
        }
    }

    #[test]
    fn no_sequence_of_values_permits_a_cluster_that_ignores_a_volume() {
        [1, 3, 5].into_iter().for_each(|volumes| explore(None, volumes, &[], 0, 2));
    }

    #[test]
    fn a_serving_pod_restarts_only_if_all_serve() {
        let pod = |is_outdated, is_ready| Pod { is_outdated, is_running: true, is_ready };
        let old = pod(true, true);
        let new = pod(false, true);
        assert_eq!(next_restart(&[old, old, new], true), Some(1));
        assert_eq!(next_restart(&[old, old, new], false), None);
        assert_eq!(next_restart(&[Pod::default(), old, old], true), None);
        assert_eq!(next_restart(&[pod(true, false), old, old], false), Some(0));
        assert_eq!(next_restart(&[pod(true, false), pod(true, false), Pod::default()], true), None);
    }
}
