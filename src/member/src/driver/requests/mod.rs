//! The requests that wait in the driver.
//!
//! [`backpressure`] holds proposals back until the log has room. [`pending`] then keeps the callers
//! that wait for the consensus, in [`proposals`], [`reads`] and [`leases`], and [`replies`]
//! delivers the responses.

pub(super) mod backpressure;
pub(crate) mod leases;
pub(super) mod pending;
pub(super) mod proposals;
pub(super) mod reads;
pub(crate) mod replies;
