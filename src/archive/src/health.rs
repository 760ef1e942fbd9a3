//! Decides whether an archive is healthy. `archive status`, `doctor` and the archiver's metrics all
//! use these rules.
//!
//! **The guarantee:** if the report finds no problem at [`Depth::Latest`], a restore of the latest
//! state works. Its keys are those of the cluster at [`Report::restorable_ms`] or later, and its
//! users are those at [`Report::users_ms`] or later.

use std::time::Duration;

use mainstay_client::Client;
use mainstay_stats::units;

use crate::format::{Base, Position};
use crate::reader::LostHistory;
use crate::{Archive, Error, Inventory, RestorePoint, Scratch, TOLERANCE_MS, cluster, millis};

/// The minimum grace period before a base or a verification counts as overdue.
const GRACE_MS: u64 = 15_000;

/// It is an error if the archived users and roles were last confirmed longer ago than this.
const USERS_AGE_MAX_MS: u64 = 300_000;

/// How far the archive's last timestamp may be in the future before that is an error. Some slack is
/// needed, because the archive grows during the check and clocks differ a little.
const FUTURE_MAX_MS: u64 = 60_000;

/// How much of an archive a health check reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Relies on the bucket's listings. They reveal missing objects, and objects of the wrong size.
    Listings,
    /// Also rebuilds the latest state, and compares it with the cluster's archived HashKV result.
    Latest,
    /// Also reads all older objects.
    All,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// `true` for an error, `false` for a warning.
    pub is_error: bool,
    /// What is wrong, and what to do.
    pub text: String,
}

impl Problem {
    fn error(text: impl Into<String>) -> Self {
        Self { is_error: true, text: text.into() }
    }

    fn warning(text: impl Into<String>) -> Self {
        Self { is_error: false, text: text.into() }
    }

    /// Returns 0 without problems, 1 with only warnings, and otherwise 2.
    pub fn code(problems: &[Self]) -> u8 {
        problems.iter().map(|it| if it.is_error { 2 } else { 1 }).max().unwrap_or(0)
    }
}

/// The state of an archive. Times are milliseconds since the Unix epoch, or 0 for never.
#[derive(Debug, Default)]
pub struct Report {
    pub inventory: Inventory,
    pub problems: Vec<Problem>,
    pub cluster_id: u64,
    /// The latest restore point.
    pub restorable_ms: u64,
    /// The time of the newest usable base.
    pub base_ms: u64,
    pub is_base_overdue: bool,
    /// When the cluster was last seen to have the users and roles of the newest usable base.
    pub users_ms: u64,
    /// When the archiver last restored the archive and found it equal to the cluster.
    pub verified_ms: u64,
    /// Whether the cluster has responded to [`Archive::compare`].
    pub is_compared: bool,
    /// How many revisions the archive lags behind the cluster. `None` if the two were not compared.
    pub lag_revisions: Option<i64>,
}

impl Archive {
    /// Examines the archive. The report has an error if, at `now`, the latest restore point is
    /// older than `lag_max` plus the archiver's segment interval.
    ///
    /// # Errors
    /// If the bucket fails.
    pub async fn report(
        &self,
        depth: Depth,
        now: Duration,
        lag_max: Duration,
        scratch: &Scratch,
    ) -> Result<Report, Error> {
        let (inventory, restore) = self.examine(depth, scratch).await?;
        let end = &inventory.end;
        let mut problems = Vec::new();
        problems.extend(restore_problem(restore, inventory.has_latest)?);

        let mut restorable_ms = inventory.windows.last().map_or(0, |window| window.last_ms);
        if restorable_ms > millis(now) + FUTURE_MAX_MS {
            let text = "the archive ends in the future: the archiver's clock or this one is wrong";
            problems.push(Problem::error(text));
        }
        // Cap the time at the bucket's timestamp of the last segment, so that an archiver whose
        // clock is ahead cannot make the archive look fresh.
        let stored_ms = inventory.stored_ms.map_or(u64::MAX, |it| it + TOLERANCE_MS);
        let is_ahead = restorable_ms > stored_ms.saturating_add(millis(lag_max) / 2);
        restorable_ms = restorable_ms.min(stored_ms);
        let due_ms = restorable_ms + end.upkeep.as_ref().map_or(0, |upkeep| upkeep.interval_ms);
        if inventory.has_latest && due_ms + millis(lag_max) < millis(now) {
            let clocks = if is_ahead { ", and the clocks of archiver and bucket" } else { "" };
            problems.push(Problem::error(format!(
                "the archive has not grown for {}. Check `archive run` and its log{clocks}",
                period(millis(now) - restorable_ms)
            )));
        }

        let base = inventory.newest.as_ref();
        if let Some(base) = base {
            problems.extend(upkeep_problems(end, base));
        }
        for loss in inventory.losses.values().flatten() {
            let remedy = match loss {
                LostHistory::Recorded(_) => "When you have dealt with that, run",
                _ => "Repair that, or accept the loss with",
            };
            problems.push(Problem::error(format!("{loss}. {remedy} `archive acknowledge`")));
        }
        for text in &inventory.strays {
            problems.push(Problem::warning(format!("{text}. No restore needs it")));
        }

        Ok(Report {
            problems,
            cluster_id: self.cluster_id().unwrap_or(0),
            restorable_ms,
            base_ms: base.map_or(0, |base| base.time_ms),
            is_base_overdue: base.is_some_and(|base| is_base_overdue(end, base)),
            users_ms: base.map_or(0, |base| users_ms(end, base).min(stored_ms)),
            verified_ms: end.upkeep.as_ref().map_or(0, |upkeep| upkeep.verified_ms),
            lag_revisions: None,
            is_compared: false,
            inventory,
        })
    }

    /// Returns the inventory, and the result of the attempt to rebuild the latest state.
    pub(crate) async fn examine(
        &self,
        depth: Depth,
        scratch: &Scratch,
    ) -> Result<(Inventory, Result<(), Error>), Error> {
        // NB: Find the end of the log once, for both the rebuild and the inventory. Otherwise, the
        // report could count a newer segment as restorable that the rebuild never read.
        let end = self.head().await?.position;
        let restore = match depth {
            Depth::Listings => Ok(()),
            _ => {
                let state = self.rebuild(&end, RestorePoint::Latest, scratch).await;
                state.and_then(|state| state.check())
            }
        };
        Ok((self.survey(end, 0, depth == Depth::All).await?, restore))
    }

    /// Compares the archive with the live cluster's id, revision, Raft index and auth version, and
    /// adds the results to `report`.
    pub async fn compare(&self, report: &mut Report, client: &Client) {
        let Inventory { end, newest, .. } = &report.inventory;
        let problems = &mut report.problems;
        let ask = async {
            // Check the cluster id with Status first, which needs neither a quorum nor permission
            // to read keys.
            let status = client.status(Default::default(), Some(cluster::CALL_LIMIT)).await?;
            let identity = self.identity.unwrap_or_default();
            cluster::check(&status.header.unwrap_or_default(), identity, 0)?;
            let found = cluster::present(client).await?;
            cluster::check(&found, identity, end.revision)?;
            report.lag_revisions = Some(found.revision - end.revision);
            cluster::check_raft_index(client, end.raft_index).await?;
            let Some(base) = newest else { return Ok(false) };
            let has_other_users = cluster::auth_version(client).await? != base.auth_version;
            // Only root may list them. Other users rely on what the archiver has seen.
            let revocations = cluster::revocations(client).await;
            Ok(has_other_users || revocations.is_ok_and(|it| it != base.revocations))
        };
        match ask.await {
            Ok(false) => {}
            // The archiver has noticed the change too, so `report` already lists it.
            Ok(true) if newest.as_ref().is_some_and(|base| have_users_changed(end, base)) => {}
            Ok(true) => problems.push(Problem::warning(format!("{USERS_CHANGED}. {NEXT_BASE}"))),
            Err(Error::Rejected(text)) => problems.push(Problem::error(text)),
            // The report on the archive itself is still valid if the cluster is unreachable.
            Err(_) => return,
        }
        report.is_compared = true;
    }
}

const USERS_CHANGED: &str = "revocations, users or roles have changed since the newest base";
const NEXT_BASE: &str = "A restore has the old ones until the archiver has stored the next base";

/// Describes what went wrong in the attempt to rebuild the latest state. A failure of the bucket
/// says nothing about the archive, so it is returned as an error.
fn restore_problem(restore: Result<(), Error>, has_latest: bool) -> Result<Option<Problem>, Error> {
    let remedy = "If no archiver is making a base now, start `archive run` with --new-base";
    let text = match restore {
        Ok(()) if has_latest => return Ok(None),
        Err(error @ Error::Bucket(_)) => return Err(error),
        Err(error @ Error::Local(_)) => format!("the latest state was not checked: {error}"),
        Err(Error::Mismatch(text)) => format!("{text}. {remedy}"),
        _ => format!("the latest state cannot be restored. {remedy}"),
    };
    Ok(Some(Problem::error(text)))
}

fn period(ms: u64) -> String {
    units::time(ms as f64 / 1000.0)
}

/// Tells whether periodic work that was last done at `done_ms` is overdue at the end of the log. A
/// `done_ms` far in the future, after the clock went back, also counts as overdue.
fn is_late(end: &Position, done_ms: u64, interval_ms: u64) -> bool {
    end.complete_ms.abs_diff(done_ms) > interval_ms + GRACE_MS.max(interval_ms / 4)
}

/// Tells whether the archiver already knew of `base` when it wrote the segment at `end`.
fn knows(end: &Position, base: &Base) -> bool {
    end.upkeep.as_ref().is_some_and(|upkeep| upkeep.base >= base.name())
}

/// Tells whether the archiver has seen the users, roles or revocations change since `base`.
fn have_users_changed(end: &Position, base: &Base) -> bool {
    knows(end, base) && end.upkeep.as_ref().is_some_and(|it| !it.has_access_rules_of(base))
}

/// Returns when the cluster was last known to have the same users and roles as `base`.
fn users_ms(end: &Position, base: &Base) -> u64 {
    if knows(end, base) { end.users_ms } else { base.after.complete_ms }
}

/// Tells whether a successor to `base` is overdue at the log position `end`. Returns `false` if
/// `base` is newer than `end`.
pub(crate) fn is_base_overdue(end: &Position, base: &Base) -> bool {
    let is_newer = base.after.sequence >= end.span_start() && base.time_ms > end.complete_ms;
    !is_newer
        && end.upkeep.as_ref().is_some_and(|it| is_late(end, base.time_ms, it.base_interval_ms))
}

/// Returns the problems of the archiver's periodic work as of `end`: an overdue base, outdated
/// users and roles, or an overdue verification. `base` is the newest usable base.
pub(crate) fn upkeep_problems(end: &Position, base: &Base) -> Vec<Problem> {
    let Some(upkeep) = &end.upkeep else { return Vec::new() };
    let age = |ms: u64| period(end.complete_ms.abs_diff(ms));
    let cause = |failure: &str| match failure {
        "" => "Check `archive run` and its log".to_owned(),
        failure => format!("The last attempt has failed: {failure}"),
    };
    let mut problems = Vec::new();
    if is_base_overdue(end, base) {
        problems.push(Problem::error(format!(
            "a base is overdue: the newest one is {} old. {}",
            age(base.time_ms),
            cause(&upkeep.base_failure)
        )));
    }
    let has_changed = have_users_changed(end, base);
    let is_stale = end.complete_ms > users_ms(end, base) + USERS_AGE_MAX_MS;
    if is_stale || (has_changed && !upkeep.base_failure.is_empty()) {
        let reason = if has_changed { USERS_CHANGED } else { "users and roles were not compared" };
        problems.push(Problem::error(format!(
            "{reason}, so a restore has those of {} earlier. {}",
            age(users_ms(end, base)),
            cause(&upkeep.base_failure)
        )));
    } else if has_changed {
        problems.push(Problem::warning(format!("{USERS_CHANGED}. {NEXT_BASE}")));
    }
    let verified_ms = if upkeep.verified_ms > 0 { upkeep.verified_ms } else { upkeep.began_ms };
    if end.complete_ms > verified_ms && is_late(end, verified_ms, upkeep.verify_interval_ms * 2) {
        problems.push(Problem::warning(format!(
            "the archiver has not verified the archive for {}. {}",
            age(verified_ms),
            cause(&upkeep.verify_failure)
        )));
    }
    problems
}
