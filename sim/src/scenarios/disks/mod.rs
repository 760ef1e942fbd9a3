//! Scenarios in which a disk fills up, loses data or returns wrong data.

pub(super) mod damaged_store;
pub(super) mod disk_loss;
pub(super) mod durability;
pub(super) mod forgotten_write;
pub(super) mod full_disk;
pub(super) mod maintenance;
pub(super) mod wrong_value;
