//! Makes bases (full backups), and notices if the archive loses objects.
//!
//! A backup goes to a temporary file first, so that a slow bucket does not keep the member's
//! snapshot open, and so that the archiver can check the whole backup before it stores any of it.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use mainstay_etcdfile::rows::{self, MetaBucket};
use mainstay_etcdfile::{self as etcdfile, Image};
use mainstay_proto::etcdserverpb::StatusRequest;
use mainstay_runtime::{Backoff, DiskFile, Instant};
use tracing::{error, info};

use super::{Archiver, End, RETRY_PAUSE, WriterEpoch};
use crate::cluster::{self, CALL_LIMIT};
use crate::format::{self, BASES, Base, PART_BYTES, WAIVERS, encode_object};
use crate::verify::accounts_hash;
use crate::{Archive, Defect, Error, Spool, offload};

/// How often the archiver checks whether a base is due, and whether the newest one exists.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How often the archiver checks that the objects needed for the latest state still exist.
const LIST_INTERVAL: Duration = Duration::from_secs(300);

/// The minimum time between two bases that are triggered by changes of users, roles or revocations.
const AUTH_PAUSE: Duration = Duration::from_secs(60);

/// The maximum length of `Base::earlier`, the list of older bases that each base records.
const EARLIER_MAX: usize = 64;

/// The longest wait for the next byte of a backup.
const STALL_LIMIT: Duration = Duration::from_secs(120);

/// Mainstay reads its whole store before the first byte, to lay the file out. We allow for a disk
/// this slow, which gives a store of 30 GB another 100 minutes.
const LAYOUT_BYTES_PER_SECOND: u64 = 5_000_000;

impl WriterEpoch<'_> {
    /// Makes a base (a full backup) whenever one is needed. It starts once this writer has stored
    /// its first segment, because each base must refer to a stored segment.
    pub(super) async fn keep_bases(&self) -> Result<Infallible, End> {
        let runtime = &self.archiver.runtime;
        let longest = LIST_INTERVAL.min(self.archiver.options.base_interval);
        let mut backoff = Backoff::new(RETRY_PAUSE, longest);
        let mut users_at = runtime.now();
        while !self.collected().has_written {
            runtime.sleep(RETRY_PAUSE / 5).await;
        }
        loop {
            let began = runtime.now();
            match self.next_base(&mut users_at).await {
                Ok(()) => backoff.reset(),
                Err(End::Failed(error @ (Error::Rejected(_) | Error::Clock))) => {
                    return Err(error.into());
                }
                Err(End::Failed(error)) => {
                    self.archiver.failed("keep a current base", &error).await;
                    if runtime.now() - began > LIST_INTERVAL / 2 {
                        backoff.reset();
                    }
                    // Back off exponentially, because each attempt can cost the cluster a whole
                    // backup.
                    runtime.sleep(backoff.pause()).await;
                }
                Err(end) => return Err(end),
            }
        }
    }

    /// Checks the archive for losses, and expires old history. Then waits up to `LIST_INTERVAL` for
    /// a reason to make a base, and makes it. A change of users or roles does not trigger a base
    /// before `users_at`.
    async fn next_base(&self, users_at: &mut Instant) -> Result<(), End> {
        let Archiver { runtime, options, .. } = self.archiver;
        let archive = self.open_as_writer().await?;
        let waivers = archive.list(WAIVERS, "").await?;
        let Some(newest) = self.survey(&archive).await? else {
            return self.try_base("the latest revisions have none").await;
        };
        if let Some(keep) = options.keep {
            self.expire(&archive, keep).await;
        }

        let until = runtime.now() + LIST_INTERVAL;
        let name = newest.name();
        // `list` returns only names greater than its argument. Drop the last character of the
        // newest base's name, so that the listing includes that base.
        let from_newest = async || archive.list(BASES, &name[..name.len() - 1]).await;
        let bases = from_newest().await?;
        while runtime.now() < until {
            if let Some(reason) = self.reason_for_new_base(&newest) {
                return self.try_base(reason).await;
            } else if runtime.now() >= *users_at
                && !self.collected().upkeep.has_access_rules_of(&newest)
            {
                self.try_base("revocations, users or roles have changed").await?;
                *users_at = runtime.now() + AUTH_PAUSE;
                break;
            }
            self.collected().upkeep.base_failure.clear();
            runtime.sleep(CHECK_INTERVAL.min(options.base_interval / 4)).await;
            // Check the archive again early if the bases or waivers have changed, to keep the
            // metrics current. That happens if an operator empties the bucket or acknowledges a
            // loss, or if an earlier writer's base arrives late.
            let has_losses = self.collected().has_losses;
            if bases.is_empty()
                || from_newest().await? != bases
                || (has_losses && archive.list(WAIVERS, "").await? != waivers)
            {
                break;
            }
        }
        Ok(())
    }

    /// Deletes the history that is older than `keep`. A failure is only logged.
    async fn expire(&self, archive: &Archive, keep: Duration) {
        let now = Duration::from_millis(self.archiver.wall_ms());
        match archive.expire(now, keep, /* is_dry_run */ false).await {
            Ok(it) if it.bases == 0 => {}
            Ok(it) => info!(bases = it.bases, segments = it.segments, "deleted old objects"),
            Err(error) => self.archiver.failed("delete old objects", &error).await,
        }
    }

    /// Opens the archive. Fails with `End::Deposed` if it was replaced, or has a base beyond this
    /// archiver's last segment.
    ///
    /// NB: Conditional writes alone are not enough. After a very long pause, this archiver's next
    /// segment numbers can be free again, because another writer has used and expired them. Readers
    /// ignore such stale segments, as long as no base refers to them.
    async fn open_as_writer(&self) -> Result<Archive, End> {
        let archive = self.archiver.open_or_begin().await?;
        let own = self.collected().head.position.sequence;
        let is_overtaken = archive.bases.last().is_some_and(|base| base.after.sequence > own);
        if is_overtaken || archive.identity != Some(self.identity) {
            Err(End::Deposed)
        } else {
            Ok(archive)
        }
    }

    /// Lists the archive, records any lost history, and updates the metrics. Returns the newest
    /// base, or `None` if the latest state cannot be restored from it and a new one is needed.
    async fn survey(&self, archive: &Archive) -> Result<Option<Base>, Error> {
        let mut end = self.collected().head.position.clone();
        end.upkeep = Some(self.collected().upkeep.clone());
        // List only the segments since the newest base, because the whole log can have millions.
        let first = archive.bases.last().map_or(0, |base| base.after.sequence);
        let found = archive.survey(end, first, /* verify */ false).await?;
        let has_other_users = self.has_other_users(found.newest.as_ref()).await?;
        let mut collected = self.collected();
        collected.is_surveyed = true;
        collected.has_losses = !found.losses.is_empty();
        if let Some(loss) = found.last_loss() {
            error!(loss = loss.text, "history is lost; see `archive status`");
            collected.upkeep.note_loss(loss);
        }
        // A base is usable only if it is later in the history than every recorded loss.
        let is_sound = |base: &Base| {
            found.has_latest && !has_other_users && base.label() >= collected.upkeep.loss_label()
        };
        collected.base = found.newest.clone().filter(is_sound);
        self.publish(&collected);
        Ok(collected.base.clone())
    }

    /// Tells whether the cluster's users and roles have diverged from those of the base `newest`. A
    /// restored cluster can have different users under the same auth version, so this compares
    /// their hash too. Returns `false` without checking if this writer already has a usable base.
    async fn has_other_users(&self, newest: Option<&Base>) -> Result<bool, Error> {
        let is_unchecked = self.collected().base.is_none();
        let Some(base) = newest else { return Ok(false) };
        if !is_unchecked || base.accounts.is_empty() {
            return Ok(false);
        }
        let accounts = accounts_hash(&self.archiver.client).await;
        let version = cluster::auth_version(&self.archiver.client).await?;
        Ok(version < base.auth_version
            || (version == base.auth_version && accounts != base.accounts))
    }

    /// Returns why a new base is needed, or `None` if `newest` is still good enough.
    fn reason_for_new_base(&self, newest: &Base) -> Option<&'static str> {
        let Archiver { options, keys, owes_base, .. } = self.archiver;
        let collected = self.collected();
        let age = Duration::from_millis(self.archiver.wall_ms().abs_diff(newest.time_ms));
        let grown = collected.head.position.event_bytes.saturating_sub(newest.after.event_bytes);
        if owes_base.load(Ordering::Relaxed) {
            Some("the operator has asked for it, or the cluster was restored")
        } else if newest.label() < collected.upkeep.loss_label() {
            Some("the newest one has failed a verification")
        } else if newest.keys != keys.ids() {
            Some("the keys have changed")
        } else if age >= options.base_interval {
            Some("it is time")
        } else if grown >= options.base_bytes.max(newest.file_bytes) {
            Some("much has changed")
        } else {
            None
        }
    }

    /// Makes a base. A failure is recorded in the next segment, so that `archive status` can show
    /// it.
    async fn try_base(&self, reason: &str) -> Result<(), End> {
        info!(reason, "making a base");
        let made = self.make_base().await;
        if let Err(End::Failed(error)) = &made {
            self.collected().upkeep.base_failure = error.to_string();
        }
        made
    }

    /// Downloads and checks a backup, and uploads it in parts. The base's description is stored
    /// last, so readers never see an incomplete base.
    async fn make_base(&self) -> Result<(), End> {
        let archiver = self.archiver;
        let head = self.collected().head.clone();
        assert!(!head.hash.is_empty(), "the base would be tied to no stored segment");
        let users_ms = archiver.wall_ms();
        let auth_version = cluster::auth_version(&archiver.client).await?;
        let accounts = accounts_hash(&archiver.client).await;

        // `probe` is a linearizable read. It makes the member apply all archived revisions before
        // it takes the backup.
        archiver.probe(self.identity, head.position.revision).await?;
        let (file, time_ms) = self.download().await?;
        let checked = file.clone();
        let Summary { revision, revocations } =
            offload(&archiver.base_worker, move || summarise(checked)).await?;
        if revision < head.position.revision {
            return Err(Error::Cluster("the backup comes from a member that lags".into()).into());
        }
        let checkpoint = cluster::checkpoint(&archiver.client, revision).await?;

        let mut base = Base {
            identity: self.identity,
            after: head.position,
            after_hash: head.hash,
            revision,
            time_ms,
            file_bytes: file.len()?,
            auth_version,
            accounts,
            revocations,
            checkpoint,
            previous: self.collected().upkeep.base.clone(),
            keys: archiver.keys.ids(),
            ..Base::default()
        };
        self.store_parts(&mut base, &file).await?;
        self.wait_until_logged(revision).await;
        self.store_description(&mut base).await?;

        archiver.owes_base.store(false, Ordering::Relaxed);
        let collected = &mut *self.collected();
        collected.upkeep.base = base.name();
        collected.upkeep.base_failure = String::new();
        // Do not overwrite a newer auth version that `note_users` has seen during the backup.
        if collected.upkeep.auth_version <= auth_version || collected.base.is_none() {
            collected.upkeep.auth_version = auth_version;
        }
        // Hashes have no order. If this one is outdated already, the next poll corrects it.
        collected.upkeep.revocations = base.revocations.clone();
        collected.users_ms = users_ms;
        collected.base = Some(base);
        Ok(())
    }

    /// Uploads the backup in `file`, and records the hash and the size of each part in `base`.
    async fn store_parts(&self, base: &mut Base, file: &Spool) -> Result<(), End> {
        let archiver = self.archiver;
        for offset in (0..base.file_bytes).step_by(PART_BYTES) {
            let file = file.clone();
            let name = base.part_name(base.parts.len());
            let keys = archiver.keys.clone();
            let pack = move || {
                let part = keys.encrypt(format::compress(&file.read(offset, PART_BYTES)?));
                std::io::Result::Ok((format::hash(&part), part))
            };
            let (hash, part) = offload(&archiver.base_worker, pack).await?;
            if !archiver.store(&name, &part).await {
                return Err(Error::object(&name, Defect::Foreign).into());
            }
            base.parts.push(hash);
            base.part_bytes.push(part.len() as u64);
        }
        Ok(())
    }

    /// Waits until the stored log has reached a new base's `revision`, so that checking the log's
    /// history also covers the base. Also waits until the log records all known losses, so that the
    /// new base cannot hide one.
    async fn wait_until_logged(&self, revision: i64) {
        let is_logged = || {
            let collected = self.collected();
            let end = &collected.head.position;
            end.revision >= revision
                && end.upkeep.as_ref().is_some_and(|it| it.losses == collected.upkeep.losses)
        };
        while !is_logged() {
            self.archiver.runtime.sleep(RETRY_PAUSE / 5).await;
        }
    }

    /// Fills in `base.earlier`, and stores `base` itself, which makes it visible to readers.
    async fn store_description(&self, base: &mut Base) -> Result<(), End> {
        let archiver = self.archiver;
        let earlier = self.open_as_writer().await?.bases;
        base.earlier = earlier
            .iter()
            .rev()
            .skip_while(|it| it.name() == base.previous)
            .take(EARLIER_MAX)
            .map(Base::name)
            .collect();

        let name = base.name();
        let revision = base.revision;
        let logged = self.collected().head.position.revision;
        let parts = base.parts.len() as u64;
        assert!(revision <= logged, "{name} has revision {revision}, and the log only {logged}");
        assert_eq!(parts, base.file_bytes.div_ceil(PART_BYTES as u64), "{name} lacks parts");

        let sealed = archiver.keys.seal(&name, encode_object(&*base));
        if !archiver.store(&name, &sealed).await {
            return Err(Error::object(&name, Defect::Foreign).into());
        }
        info!(name, revision, file_bytes = base.file_bytes, "stored a base");
        Ok(())
    }

    /// Streams a backup from the cluster into a temporary file. Returns the file, and the wall time
    /// in milliseconds at which the first bytes arrived.
    async fn download(&self) -> Result<(Spool, u64), Error> {
        let Archiver { client, scratch, base_worker, .. } = self.archiver;
        let stalled = |_| Error::Cluster("the backup has stalled".into());
        let file = scratch()?;
        let mut time_ms = None;
        let store_bytes = client.status(StatusRequest {}, Some(CALL_LIMIT)).await?.db_size;
        let layout_seconds = store_bytes.unsigned_abs() / LAYOUT_BYTES_PER_SECOND;
        let mut limit = STALL_LIMIT + Duration::from_secs(layout_seconds);
        let mut snapshot =
            client.unless_silent(limit, client.snapshot(CALL_LIMIT)).await.map_err(stalled)??;
        while let Some(piece) =
            client.unless_silent(limit, snapshot.next()).await.map_err(stalled)??
        {
            limit = STALL_LIMIT;
            time_ms.get_or_insert(self.archiver.wall_ms());
            let file = file.clone();
            offload(base_worker, move || file.append(&piece.blob)).await?;
        }
        Ok((file, time_ms.unwrap_or(0)))
    }
}

/// The fields of a [`Base`] that come from its backup.
struct Summary {
    revision: i64,
    revocations: Bytes,
}

/// Checks a whole backup, and describes it.
fn summarise(file: Spool) -> Result<Summary, Error> {
    let image = Image::open(Box::new(file), "the cluster's backup")?;
    if !image.has_hash() {
        return Err(Error::Cluster("the backup has ended without its hash".into()));
    }
    image.check_hash()?;
    let compacted = MetaBucket::read(&image)?.compact().unwrap_or_default();
    let revision = etcdfile::status(&image)?.revision.max(compacted.0).max(1);
    let mut ids = Vec::new();
    for row in image.walk()?.bucket(rows::REVOKED)? {
        ids.push(row?.key);
    }
    Ok(Summary { revision, revocations: format::revocations_hash(&ids) })
}
