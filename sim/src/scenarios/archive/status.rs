//! The main invariant: whenever `archive status` exits with 0, a restore yields a state that the
//! cluster really had, and that is no older than the status claims. We check this only against the
//! recorded [`Note`]s and the true time, never against the archive's own data.
//!
//! Times may be off by `TOLERANCE_MS`. A clock error smaller than `--max-lag` adds to that, because
//! a reader can't tell it from a slow bucket. Even then, the status may not claim a time after the
//! last segment was stored.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use mainstay_archive::{Archive, Depth, Report, RestorePoint, State, millis};
use mainstay_etcdfile::{Image, hash_kv, rows};
use mainstay_proto::authpb::{Role, User};
use mainstay_proto::leasepb::Lease;
use prost::Message;

use super::source::{Note, TTL_MIN};
use super::{Run, SimBucket, scratch, violation};
use crate::invariants::Violation;
use crate::scenarios::{Act, must};

/// The value of `--max-lag`.
const LAG_MAX: Duration = Duration::from_secs(30);

pub(super) const TOLERANCE_MS: u64 = 1000;

/// A lease that has no keys and is younger than this may be missing from a restore.
const LEASE_DELAY_MS: u64 = 10_000;

/// Counts the verdicts of `archive status`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// The archive looked healthy, so the invariant was checked.
    pub green: u32,
    /// It also looked healthy when compared with the live cluster.
    pub green_with_cluster: u32,
    /// The status reported a problem in the archive.
    pub red: u32,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { green, green_with_cluster, red } = self;
        write!(
            f,
            "status {green} times green ({green_with_cluster} with the cluster), {red} times red"
        )
    }
}

/// The result of `archive status`, including its comparison with the live cluster.
pub(super) enum Verdict {
    Green {
        verified_ms: u64,
    },
    /// The problems that it reported.
    Red(String),
}

/// The content of the backup that a restore writes.
pub(super) struct Restored<'a> {
    /// The recorded states with the same revision, keys and hash. Never empty.
    pub notes: Vec<&'a Note>,
    ttls: BTreeMap<i64, i64>,
    accounts: BTreeSet<String>,
}

fn promised(holds: bool, what: impl fmt::Display) -> Act {
    let text = || format!("the status is good, but {what}");
    if holds { Ok(()) } else { Err(Violation::new("green-means-restorable", text())) }
}

impl Run {
    /// Checks the invariant on a snapshot of the bucket and, with `damages`, on three damaged
    /// copies of it.
    pub(super) async fn sample(&mut self, damages: bool) -> Result<Verdict, Violation> {
        let bucket = self.bucket.frozen();
        let lost = self.harm.lost.clone();
        let time_ms = self.now_ms() - self.rng.below(40_000);
        self.restore_time(&bucket, time_ms).await?;
        self.check_expiry(&bucket)?;
        let (archive, mut report) = match self.status(&bucket).await? {
            Ok(green) => green,
            Err(problems) => {
                let has_gap = self.source.compacts && problems.contains("has a gap");
                let is_false_alarm = !(self.harm.is_damaged || self.harm.is_restored || has_gap)
                    && (problems.contains("acknowledge") || problems.contains("differ"));
                return must(!is_false_alarm, format!("a false alarm: {problems}"))
                    .map(|()| Verdict::Red(problems));
            }
        };
        promised(!lost.is_some_and(|it| it.is_open(&bucket)), "nobody has acknowledged a loss")?;
        for _ in 0..if damages { 3 } else { 0 } {
            let copy = bucket.frozen();
            let (what, lost) = self.damage(&copy);
            let explain = |found: Violation| Violation {
                message: format!("{what}: {}", found.message),
                ..found
            };
            let is_green = self.status(&copy).await.map_err(explain)?.is_ok();
            promised(!is_green || lost.is_none(), format!("history is lost: {what}"))?;
        }
        archive.compare(&mut report, &self.source.client).await;
        if report.is_compared && report.problems.is_empty() {
            self.tally.green_with_cluster += 1;
            return Ok(Verdict::Green { verified_ms: report.verified_ms });
        }
        Ok(Verdict::Red(format!("with the cluster: {:?}", report.problems)))
    }

    /// Runs `archive status` on a frozen bucket. The outer `Err` is a violation of the invariant;
    /// the inner one holds the problems of a red status.
    async fn status(
        &mut self,
        bucket: &SimBucket,
    ) -> Result<Result<(Archive, Report), String>, Violation> {
        let now = Duration::from_millis(self.now_ms());
        let examine = async {
            let archive = self.open(bucket).await.map_err(|error| error.to_string())?;
            let report = archive.report(Depth::Latest, now, LAG_MAX, &scratch()).await;
            match report.map_err(|error| error.to_string())? {
                report if report.problems.is_empty() => Ok((archive, report)),
                report => Err(format!("{:?}", report.problems)),
            }
        };
        let verdict = examine.await;
        match &verdict {
            Ok((_, report)) => {
                self.tally.green += 1;
                self.check_promise(bucket, report).await?;
            }
            Err(_) => self.tally.red += 1,
        }
        Ok(verdict)
    }

    async fn check_promise(&self, bucket: &SimBucket, report: &Report) -> Act {
        let now_ms = self.now_ms();
        let notes = &self.source.notes;
        let Report { restorable_ms, users_ms, .. } = *report;
        // Open the archive afresh: a real restore is a separate process, and can't benefit from
        // anything that the status check has cached.
        let state =
            async { self.open(bucket).await?.state(RestorePoint::Latest, &scratch()).await };
        let state = match state.await {
            Ok(state) => state,
            Err(error) => return promised(false, format!("a restore fails: {error}")),
        };
        let restored = match self.compare(&state) {
            Ok(restored) => restored,
            Err(found) => return promised(false, found.message),
        };
        let slack_ms = TOLERANCE_MS + self.skew_ms.0;
        let excess = |claim_ms: u64, last: Option<&Note>| {
            claim_ms.saturating_sub(last.map_or(0, |note| note.until_ms))
        };
        let keys_ms = excess(restorable_ms, restored.notes.last().copied());
        promised(keys_ms <= slack_ms, format!("the keys are {keys_ms} ms older than it claims"))?;
        let accounts = &restored.accounts;
        let accounts_ms = excess(users_ms, notes.iter().rfind(|it| it.accounts == *accounts));
        promised(
            accounts_ms <= slack_ms,
            format!("the users are {accounts_ms} ms older than it claims: {accounts:?}"),
        )?;
        let recent =
            || notes.iter().filter(|it| it.until_ms >= restorable_ms - LEASE_DELAY_MS - slack_ms);
        let old = notes.last().into_iter().flat_map(|it| &it.leases);
        for id in old.filter(|id| recent().all(|it| it.leases.contains(id))) {
            let ttl = restored.ttls.get(id);
            promised(
                ttl == Some(&(TTL_MIN + id)),
                format!("the old lease {id} has the TTL {ttl:?}"),
            )?;
        }
        let has_gap = report.inventory.windows.len() > 1;
        promised(
            !has_gap || !bucket.stored("waivers").is_empty(),
            "nobody has acknowledged a gap",
        )?;
        let newest = |folder| bucket.stored(folder).pop().map_or(0, |(_, stored_ms)| stored_ms);
        promised(
            restorable_ms + millis(LAG_MAX + self.options.interval) >= now_ms,
            "the archive is behind",
        )?;
        promised(
            restorable_ms.max(users_ms) <= newest("log") + TOLERANCE_MS,
            "it claims a time after the last segment",
        )?;
        let interval_ms = millis(self.options.base_interval);
        let due_ms = newest("bases") + interval_ms + (interval_ms / 4).max(15_000);
        promised(restorable_ms <= due_ms + slack_ms + self.skew_ms.1, "a base is overdue")
    }

    /// Checks that expiry has deleted nothing within the retention period, whatever the clocks did.
    fn check_expiry(&self, bucket: &SimBucket) -> Act {
        let last = bucket.stored("waivers").into_iter().rfind(|it| !it.0.contains('.'));
        let Some((waiver, waived_ms)) = last.filter(|_| !self.harm.is_damaged) else {
            return Ok(());
        };
        let oldest = bucket.stored(&waiver.replace("waivers", "bases")).pop();
        let kept = oldest.zip(self.options.keep);
        let is_kept =
            kept.is_some_and(|((_, stored_ms), keep)| stored_ms + millis(keep) <= waived_ms);
        must(is_kept, "a restore point has expired too early")
    }

    /// Writes `state` as a backup and reads it back. Its keys and hash must match a recorded state,
    /// and every lease that a key refers to must exist.
    pub(super) fn compare(&self, state: &State) -> Result<Restored<'_>, Violation> {
        let revision = state.revision;
        let file = scratch()().map_err(violation)?;
        let keys = state.keys(|_| true).map_err(violation)?;
        let guessed = state.write_backup(&file).map_err(violation)?.guessed_ttls;
        let image = Image::open(Box::new(file), "the backup").map_err(violation)?;
        let found = hash_kv(&image, 0).map_err(violation)?;
        let mut notes: Vec<&Note> = self
            .source
            .notes
            .iter()
            .filter(|it| it.revision == revision && it.keys == keys)
            .collect();
        must(
            !notes.is_empty(),
            format!("revision {revision} has keys that the cluster never had"),
        )?;
        // The hash depends on the compact revision, which the archiver learns of with a delay, so
        // we only compare hashes with the same compact revision.
        let is_comparable =
            |it: &Note| !self.source.compacts || it.hash.1 == found.compact_revision;
        notes.retain(|it| it.hash.0 == found.hash || !is_comparable(it));
        must(
            !notes.is_empty() && found.hash_revision == revision,
            format!("revision {revision} has another hash"),
        )?;
        let leases = table::<Lease>(&image, rows::LEASE)?;
        let ttls: BTreeMap<i64, i64> = leases.iter().map(|it| (it.id, it.ttl)).collect();
        let has_leases = keys.iter().all(|kv| kv.lease == 0 || ttls.contains_key(&kv.lease));
        must(has_leases, format!("a key of revision {revision} has lost its lease"))?;
        let wrong = leases.iter().filter(|it| it.ttl != TTL_MIN + it.id).count();
        must(wrong == guessed, format!("wrong TTLs: {ttls:?}"))?;
        let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
        let roles = table::<Role>(&image, rows::AUTH_ROLES)?;
        let mut accounts =
            BTreeSet::from_iter(roles.iter().map(|it| format!("role {}", text(&it.name))));
        for User { name, roles, .. } in table(&image, rows::AUTH_USERS)? {
            accounts.insert(format!("user {}", text(&name)));
            accounts.extend(roles.iter().map(|role| format!("{} has {role}", text(&name))));
        }
        Ok(Restored { notes, ttls, accounts })
    }
}

fn table<M: Message + Default>(image: &Image, name: &[u8]) -> Result<Vec<M>, Violation> {
    let mut walk = image.walk().map_err(violation)?;
    let rows = walk.bucket(name).map_err(violation)?;
    rows.map(|row| M::decode(row.map_err(violation)?.value).map_err(violation)).collect()
}
