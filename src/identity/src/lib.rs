//! Answers the question "is this my cluster, and am I still in it?", without I/O.
//!
//! A member describes itself in a [`Report`], and collects the reports of its peers. [`decide`]
//! turns them into one [`Step`], such as "bootstrap", "rejoin" or "wait". The server only gathers
//! the reports and carries out the step. It asks at each start, and again whenever a peer seems to
//! disagree with it.
//!
//! 1. [`History`] tells whether two logs have forked.
//! 2. `classify` says what one peer means for this member: a [`Peer`].
//! 3. The most important peer and a few other [`Facts`] match exactly one of the [`CASES`].
//!
//! [`grant`] is the leader's side of a rejoin, and [`plan`] is the logic of `mainstayctl recover`.
//!
//! The rules serve these promises:
//! 1. Damage to a minority heals without a command.
//! 2. The server never destroys the last copy of an acknowledged write.
//! 3. No member serves, or creates a cluster, while a member that it can reach knows better.
//! 4. A member never joins a cluster that its own settings contradict.
//! 5. Automation never lowers availability, and never hides its cause.
//! 6. Every wait ends, by itself if nothing can be lost any more, and otherwise with one command.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod classify;
mod decide;
mod grant;
mod history;
pub mod pods;
mod recover;
mod report;
pub mod switch;
mod table;
mod wire;

pub use classify::{Founding, Intent, Peer, Permit, Settings};
pub use decide::{Clock, Decision, decide, decide_with};
pub use grant::{Address, Application, Grant, grant};
pub use history::{Comparison, History, SPANS_MAX, Span};
pub use recover::{NoPlan, Order, Plan, plan};
pub use report::{EMPTY_ORIGIN, Holds, Report, Seat};
pub use table::{CASES, Case, Command, Facts, Refusal, Step, Wait};
