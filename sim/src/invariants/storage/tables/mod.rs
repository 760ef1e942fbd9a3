//! Properties of the store's tables.

pub(super) mod chains;
pub(super) mod compact;
pub(super) mod counts;
pub(super) mod finished_compaction;
pub(super) mod index;
pub(super) mod lease_keys;
pub(super) mod leases;
pub(super) mod members;
pub(super) mod owner;
pub(super) mod revisions;
pub(super) mod versions;
