//! Properties of the WAL and of the data directory as a whole.

pub(super) mod checksums;
pub(super) mod commit;
pub(super) mod contiguous;
pub(super) mod gap;
pub(super) mod leftovers;
pub(super) mod log_matching;
pub(super) mod position;
pub(super) mod term;
