//! Properties of the log: how it is replicated, made durable and committed.

pub(super) mod appends_are_earned;
pub(super) mod commit_is_durable;
pub(super) mod commit_is_of_this_term;
pub(super) mod commit_only_grows;
pub(super) mod commits_agree;
pub(super) mod durable_is_on_disk;
pub(super) mod hard_state_only_grows;
pub(super) mod leader_append_only;
pub(super) mod log_matching;
pub(super) mod promises_are_durable;
pub(super) mod promises_survive;
