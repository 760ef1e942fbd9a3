//! Leases delete keys when their owner stops renewing them.
//!
//! A lease has a time to live (TTL) in seconds, and its owner renews it. If the owner stops, the
//! keys that are attached to the lease are deleted. Two separate parts do this:
//!
//! - [`Leases`] is the **table**. It contains the existing leases, their TTLs, and the times at
//!   which some of them end. It is part of the replicated state, so only log entries change it, and
//!   it is equal on every member. It has no clock. A second stored table contains the keys of each
//!   lease ([`keys`]). It is ordered by lease and never read completely.
//! - [`Clock`] exists only at the leader. It knows when each lease ends *by its own clock*, and it
//!   handles renewals. It never changes the table. It only returns proposals for the log.
//!
//! ```text
//!   keep-alive → Clock.renew ─┬→ renewed            entries → machine → Leases ─→ Change ─┐
//!                             └→ wait, ask again         ▲                                 │
//!   time → Clock.poll → proposals: expire, checkpoint ───┘        Clock.on(change) ←───────┘
//! ```
//!
//! # How long a lease lives
//!
//! The invariant: **After a change of the leader, each lease still lives at least as long as its
//! owner was told. It lives longer by at most the time without a leader plus a known delay.**
//!
//! *Lease time* is the time that leaders have counted. It stops while there is no leader. The table
//! contains the lease time when it was last stored. For some leases, it also contains the lease
//! time at which they expire, their checkpointed *deadline*. The others were renewed recently and
//! have no deadline in the table. A new leader gives them their whole TTL.
//!
//! - **Never shorter than promised.** A renewal is confirmed only if no expiry of the lease is
//!   pending, and only if a new leader would grant at least the same time. So if the table contains
//!   a deadline for the lease, that deadline is removed first. All rounding makes leases longer:
//!   the lease time in the table is rounded down and is never ahead, and the remaining time is
//!   rounded up. A new leader continues to count from the stored lease time.
//! - **Longer only by a known delay.** A lease's deadline is stored when half of its TTL has passed
//!   without a renewal, and after a minute at the latest. So an owner that renews after each third
//!   of its TTL causes no log entries. From then on, the stored lease time is enough to compute the
//!   remaining time of *all* these leases. It is stored again after an eighth of their shortest
//!   TTL, but at least every 30 seconds and at most once per second. The delay is therefore:
//!   - for a lease whose deadline is stored: at most an eighth of its TTL, but between one second
//!     and half a minute;
//!   - for a lease that was granted or renewed recently: the time since then, at most half of its
//!     TTL and at most a minute. In addition, the time of the checkpoint is rounded up by up to
//!     1/32 of the TTL (at most ten seconds), so that similar leases share an entry;
//!   - nothing if leadership is transferred in an orderly way ([`Clock::hand_over`]).
//! - **Few log entries.** Ten thousand leases without renewals cause one small entry every half
//!   minute. Leases with a TTL of up to two minutes cause none if they are renewed after each third
//!   of it. For longer TTLs, each renewal appears in two entries, which all renewals within the
//!   same twentieth of a second share.
//! - **Only the current leader ends leases.** An expiry takes effect only if its entry has the term
//!   in which it was proposed, and only for the same grant of the lease. A leader that was paused
//!   or cut off cannot end leases, because its entries are not committed, and its forwarded
//!   proposals get another term.
//! - **A renewal counts when it arrives.** If it reaches the leader in time, the lease does not end
//!   before it is confirmed.
//! - If a lease is past its deadline but its expiry is not committed yet, a renewal is neither
//!   granted nor rejected. It waits for the outcome.
//!
//! The delay for leases in use cannot be shorter without more log entries. If a renewal is
//! confirmed without an entry, every later leader has to assume that such a renewal happened.
//!
//! Left out: permissions and the choice of ids (`api` does both), and the proof that this member
//! still leads when it responds to a renewal. The server gets that proof from a quorum after the
//! clock has decided.

pub mod clock;
pub mod table;
#[cfg(test)]
mod tests;

pub use crate::mvcc::lease_keys as keys;
pub use clock::{Clock, ClockOptions, Proposal, Renewal};
pub use table::{Change, GrantError, Lease, Leases, TTL_SECONDS_MAX, by_remaining};
