//! Creates, opens and repairs a member's data directory, as the table of `mainstay-identity` says.
//! This crate only gathers facts and carries out steps. `docs/repair.md` lists all cases, and
//! `docs/design/histories.md` has the reasons.
//!
//! A running member asks the table when a peer disagrees with it ([`identity`]), and watches for
//! damage ([`triggers`]). It only records a *finding* in `member/snap/repair`, and executes itself
//! again. The start does the repair ([`recovery`]), so a kill at any point needs no other code.
//! Meanwhile, its peer port serves a *report* of what it holds.
//!
//! - A missing or outdated store is first computed from the WAL's trimmed entries, if they still
//!   reach back that far (`inspect`). That gives up nothing, so it needs no decision.
//! - With an intact WAL, the member *rebuilds* its store from a peer, and keeps its id (`rebuild`).
//! - If votes or entries may be lost, it *rejoins* (`new_member`). One entry replaces its id with
//!   that of a new learner, if the leader agrees. For Raft, the old member has stopped forever, so
//!   no rule of Raft changes.
//! - A new member with `--join` or `unanimous` rejoins in the place of the learner that an operator
//!   has added. The chart's controller builds on that.
//! - Old files with writes stay in use until the new state has arrived, and then go into
//!   quarantine. They are deleted only if a history name proves that the cluster contains them, and
//!   only after a week of running or for lack of room ([`old_files`]).
//! - Without a quorum, members wait. `mainstayctl recover` plans from the same reports, and gives
//!   each member a durable *order*. All stop, one continues alone with a higher revision, and the
//!   others rejoin it (`steps`). Until then, that member can cancel the recovery.
//! - If no repair is possible, the member refuses to start and names a [`remedy`]. A salvage always
//!   yields a new cluster, because the lost part may have held votes.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod addresses;
pub mod boot;
mod error;
pub mod finish;
pub mod identity;
pub mod old_files;
pub mod recovery;
pub mod remedy;
pub mod triggers;

pub use error::StartError;

fn hex(id: u64) -> String {
    format!("{id:x}")
}
