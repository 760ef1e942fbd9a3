//! Checks recorded histories of an etcd-compatible store for consistency violations.
//!
//! The simulator and the tests on real clusters both record their clients' requests and responses
//! in the same format ([`history`]). [`check`] compares such a history with a sequential model of
//! etcd ([`model`]), and reports each violation under the name of the check that found it
//! ([`verdict`]). The crate uses no clocks, threads or files, so the same history always gets the
//! same verdict.
//!
//! | property | approach | modules |
//! |---|---|---|
//! | strict serializability | sort the writes by revision, replay them on the model, compare every reply | `linear`, `realtime`, `compare`, `explain` |
//! | linearizability per key | search for a valid order, ignoring revisions | [`registers`], [`wgl`] |
//! | no dependency cycles | build a graph from the versions that transactions read and wrote | [`serial`] |
//! | watch guarantees | compare the delivered events with the replayed changes | `watch` |
//! | lease guarantees | compare expiries with the times of grants and renewals | `lease`, `lease_expiry` |
//!
//! The docs of `linear`, `realtime`, `compare`, `watch` and `lease` list the names of their checks.
//! The others are `register`, `serial`, and `history` (the recording itself is malformed).
//!
//! The checks are designed to have no false positives: where the history leaves something open,
//! such as the outcome of a request that timed out, they assume that the store behaved correctly.
//! If a search runs out of budget, its question is listed in [`Verdict::undecided`]. Given a
//! [`GroundTruth`] (the simulator's apply log), the checks don't have to guess what each revision
//! contained. Liveness, auth and membership are not checked.
//!
//! # Module order
//!
//! Outside of tests, a module imports only from those listed before it:
//!
//! 1. Plain data: `blob`, `op`, `history`, `wire`, `abuse`.
//! 2. The sequential model: `timeline`, `model`.
//! 3. What the checks share: `verdict`, `ops`, `compare`, `wgl`, `generate` (for their tests).
//! 4. Attribution of unclaimed revisions: `witness`, `lookahead`, `explain`.
//! 5. The checks: `realtime`, `linear`, `lease_expiry`, `lease`, `watch`, `registers`, `serial`.
//! 6. The entry points, which run them all: `checks`.
//!
//! # Example
//!
//! ```
//! use checker::{Options, check, history};
//!
//! let lines = r#"
//! {"time":10,"process":1,"node":1,"what":{"invoke":{"put":{"key":"a","value":"1"}}}}
//! {"time":20,"process":1,"node":1,"what":{"ok":{"put":{"header":{"revision":2,"member":1,"term":4}}}}}
//! {"time":30,"process":2,"node":3,"what":{"invoke":{"put":{"key":"a","value":"2"}}}}
//! {"time":40,"process":2,"node":3,"what":{"info":"context deadline exceeded"}}
//! {"time":50,"process":1,"node":2,"what":{"invoke":{"range":{"key":"a"}}}}
//! {"time":60,"process":1,"node":2,"what":{"ok":{"range":{"header":{"revision":3,"member":2,"term":4},
//!     "kvs":[{"key":"a","value":"2","create_revision":2,"mod_revision":3,"version":2}],"count":1}}}}
//! "#;
//! let lines = lines.replace(",\n    ", ",");
//! let records = history::read(lines.as_bytes()).unwrap();
//! // The second put got no response, and the read shows that it happened.
//! assert!(check(&records, &Options::default()).is_ok());
//!
//! // Had the read not seen the first put, an acknowledged write would be lost.
//! let stale = lines.replace(r#""revision":3"#, r#""revision":2"#);
//! let stale = stale.replace(
//!     r#""kvs":[{"key":"a","value":"2","create_revision":2,"mod_revision":3,"version":2}],"count":1"#,
//!     r#""count":0"#,
//! );
//! let verdict = check(&history::read(stale.as_bytes()).unwrap(), &Options::default());
//! assert!(verdict.found("lost-write"));
//! let lost = verdict.violations.iter().find(|found| found.checker == "lost-write").unwrap();
//! assert_eq!(lost.evidence, [4, 5]);
//! ```

pub mod abuse;
pub mod blob;
mod checks;
mod compare;
mod explain;
#[cfg(test)]
mod generate;
pub mod history;
mod lease;
mod lease_expiry;
mod linear;
mod lookahead;
pub mod model;
pub mod op;
mod ops;
mod realtime;
pub mod registers;
pub mod serial;
pub mod timeline;
pub mod verdict;
mod watch;
pub mod wgl;
pub mod wire;
mod witness;

pub use blob::Blob;
pub use checks::{check, check_with_truth};
pub use history::{Record, WatchRecord, WatchRequest, What};
pub use model::{Etcd, Rejection};
pub use verdict::{FinalState, GroundTruth, Options, Stats, Verdict, Violation};

#[cfg(test)]
mod tests {
    mod generated;
    pub(crate) mod history_builder;
    mod mutate;
    mod violations;
    mod watch_violations;
}
