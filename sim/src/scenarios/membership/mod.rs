//! Scenarios in which members are added, removed or replaced.

pub(super) mod learner;
pub(super) mod leaving;
pub(super) mod removed;
pub(super) mod removed_leader;
pub(super) mod replaced;
pub(super) mod stored_id;
