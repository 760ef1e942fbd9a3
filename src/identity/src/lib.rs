//! Answers the question "is this my cluster, and am I still in it?", without I/O.
//!
//! A member describes itself in a [`Report`], and collects the reports of its peers. [`decide`]
//! turns them into one [`Step`], such as "bootstrap", "rejoin" or "wait". The server only gathers
//! observations and carries out the step. It asks at each start, and again whenever a peer seems to
//! disagree with it.
//!
//! 1. [`Notes`] and [`Files`] say what the directory [`Holds`].
//! 2. [`History`] tells whether two logs have forked.
//! 3. `authority` says whose word counts.
//! 4. `classify` says what one peer means for this member: a [`Peer`].
//! 5. The most important peer and a few other [`Facts`] match exactly one of the [`CASES`].
//!
//! [`grant`] is the leader's side of a rejoin. [`plan`] is the logic of `mainstayctl recover`, and
//! [`obey`] is a member's side of that command.
//!
//! The rules serve these promises (`docs/design/histories.md`):
//! - A. Mainstay never harms a cluster that the operator has left alone.
//! - B. No automatic step starts a new history, or gives up an acknowledged write.
//! - C. If any disk still holds an acknowledged write, at most one command makes the cluster serve
//!   it. Damage to a minority heals without a command.
//! - D. A member obeys its settings, and a repair never hides its cause.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod authority;
mod classify;
mod decide;
mod directory;
mod grant;
mod history;
mod order;
mod place;
pub mod pods;
mod recover;
mod report;
mod settings;
pub mod switch;
mod table;
mod wire;

pub use classify::Peer;
pub use decide::{Clock, Commit, Conflict, Decision, decide, decide_with};
pub use directory::{Ban, Files, Finding, Holds, Notes};
pub use grant::{Address, Application, Grant, grant};
pub use history::{Comparison, History, SPANS_MAX, Span};
pub use order::{Instruction, Order, Orders, Scope, obey};
pub use place::Place;
pub use recover::{Choice, NoPlan, Plan, has_doubtful_leader, plan};
pub use report::{EMPTY_ORIGIN, Report, Seat};
pub use settings::{Founding, Intent, Permit, Settings};
pub use table::{CASES, Case, Command, Facts, Refusal, Step, Wait};
