//! Makes bases, and deletes what `--keep` no longer needs.
//!
//! A backup goes to a temporary file first. So a slow bucket does not keep the member's snapshot open, and the archiver checks
//! the whole backup before it stores any of it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use mainstay_proto::etcdserverpb::AuthStatusRequest;
use mainstay_runtime::{DiskFile, timeout};
use mainstay_store::etcdfile::rows::Facts;
use mainstay_store::etcdfile::{self, Image};
use tonic::Code;
use tracing::info;

use super::{Archiver, CALL_LIMIT, End, RETRY_PAUSE, WriterEpoch, offload};
use crate::format::{self, BASES, Base, FOREIGN, PARTS, encode_object, label_of, segment_name};
use crate::{Archive, Error, Spool, millis};

/// The size of a part before compression.
const PART_BYTES: usize = 8 << 20;

/// How often the archiver checks whether a base is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How often it checks that the objects of the latest state still exist.
const LIST_INTERVAL: Duration = Duration::from_secs(600);

/// The least age of a base before changed users cause the next one.
const AUTH_PAUSE: Duration = Duration::from_secs(60);

/// The longest wait for the next piece of a backup.
const PIECE_LIMIT: Duration = Duration::from_secs(120);

/// Parts without a base are deleted at this age. Until then, a deposed archiver might still complete them.
const ORPHAN_AGE: Duration = Duration::from_secs(3600);

impl WriterEpoch<'_> {
    pub(super) async fn keep_bases(&self) -> Result<Infallible, End> {
        let (runtime, mut pause) = (&self.archiver.runtime, RETRY_PAUSE);
        while !self.collected().has_written {
            runtime.sleep(RETRY_PAUSE / 5).await;
        }
        loop {
            let began = runtime.now();
            match self.next_base().await {
                Ok(()) => pause = RETRY_PAUSE,
                Err(End::Failed(error)) => {
                    self.archiver.failed("keep a current base", &error).await;
                    if runtime.now() - began > LIST_INTERVAL / 2 {
                        pause = RETRY_PAUSE;
                    }
                    // Each attempt can cost the cluster a whole backup.
                    runtime.sleep(pause).await;
                    pause = (pause * 2).min(LIST_INTERVAL);
                }
                Err(end) => return Err(end),
            }
        }
    }

    /// Looks at the archive, and makes a base if one becomes due before the next look.
    async fn next_base(&self) -> Result<(), End> {
        let Archiver { runtime, metrics, options, .. } = self.archiver;
        let archive = self.open_as_writer().await?;
        let newest = self.complete_base(&archive).await?;
        self.collected().has_base = newest.is_some();
        let Some(newest) = newest else {
            return self.make_base("the latest revisions have none").await;
        };
        metrics.last_base.set_seconds(Duration::from_millis(newest.time_ms));
        metrics
            .restorable
            .set_seconds(Duration::from_millis(self.collected().head.position.complete_ms));
        if let Err(error) = self.delete_old(&archive).await {
            self.archiver.failed("delete old objects", &error).await;
        }
        let until = runtime.now() + LIST_INTERVAL;
        while runtime.now() < until {
            // Somebody may have emptied the bucket. The metrics must not stay green then.
            if self.archiver.bucket.get(&newest.name()).await.map_err(Error::Bucket)?.is_none() {
                self.collected().has_base = false;
                metrics.restorable.set(0);
                return Err(Error::object(&newest.name(), format::MISSING).into());
            }
            if let Some(reason) = self.reason_after(newest).await? {
                return self.make_base(reason).await;
            }
            runtime.sleep(CHECK_INTERVAL.min(options.base_interval / 4)).await;
        }
        Ok(())
    }

    /// NB: After a very long pause, the numbers of this archiver's next segments can be free again, because `--keep` has deleted
    /// them. No reader follows such segments, as long as no base is tied to them.
    async fn open_as_writer(&self) -> Result<Archive, End> {
        let archive = Archive::open(self.archiver.bucket.clone()).await?;
        let own = self.collected().head.position.sequence;
        let is_passed = archive.bases.last().is_some_and(|base| base.after.sequence > own);
        if is_passed || archive.identity != Some(self.identity) {
            Err(End::Deposed)
        } else {
            Ok(archive)
        }
    }

    /// Returns the newest base, if all objects between it and the end of the log exist.
    async fn complete_base<'b>(&self, archive: &'b Archive) -> Result<Option<&'b Base>, Error> {
        let end = self.collected().head.position.clone();
        let Some(base) = archive.bases.last().filter(|base| base.after.run == end.run) else {
            return Ok(None);
        };
        let parts = archive.list(&base.parts_folder(), "").await?;
        let has_part =
            |number| parts.binary_search_by_key(&&base.part_name(number), |it| &it.name).is_ok();
        let sequences = archive.sequences(base.after.sequence).await?;
        let has_log =
            (base.after.sequence + 1..=end.sequence).all(|it| sequences.binary_search(&it).is_ok());
        Ok((has_log && (0..base.parts.len()).all(has_part)).then_some(base))
    }

    /// Returns why the next base is due, if it is.
    async fn reason_after(&self, newest: &Base) -> Result<Option<&'static str>, Error> {
        let (options, started_ms) = (&self.archiver.options, self.archiver.started_ms);
        let age = Duration::from_millis(self.archiver.wall_ms().abs_diff(newest.time_ms));
        let grown =
            self.collected().head.position.event_bytes.saturating_sub(newest.after.event_bytes);
        Ok(if options.new_base && newest.time_ms < started_ms {
            Some("the operator has asked for it")
        } else if age >= options.base_interval {
            Some("it is time")
        } else if grown >= options.base_bytes.max(newest.file_bytes) {
            Some("much has changed")
        } else if age >= AUTH_PAUSE && self.auth_version().await? != newest.auth_version {
            Some("users or roles have changed")
        } else {
            None
        })
    }

    async fn auth_version(&self) -> Result<u64, Error> {
        match self.archiver.client.auth_status(AuthStatusRequest {}, Some(CALL_LIMIT)).await {
            Ok(status) => Ok(status.auth_revision << 1 | u64::from(status.enabled)),
            // etcd 3.4 does not report it.
            Err(error) if error.code() == Code::Unimplemented => Ok(0),
            Err(error) => Err(error.into()),
        }
    }

    async fn make_base(&self, reason: &str) -> Result<(), End> {
        let (archiver, head) = (self.archiver, self.collected().head.clone());
        info!(reason, "making a base");
        let auth_version = self.auth_version().await?;
        // After this read, the member has applied everything in the log.
        archiver.probe().await?.check(self.identity, head.position.revision)?;
        let (file, time_ms) = self.download().await?;
        let checked = file.clone();
        let revision = offload(&archiver.base_worker, move || revision_of(checked)).await?;
        if revision < head.position.revision {
            return Err(Error::Cluster("the backup comes from a member that lags".into()).into());
        }
        let (identity, after, after_hash, file_bytes) =
            (self.identity, head.position, head.hash, file.len()?);
        let mut base = Base {
            identity,
            after,
            after_hash,
            revision,
            time_ms,
            file_bytes,
            parts: Vec::new(),
            auth_version,
        };
        for offset in (0..file_bytes).step_by(PART_BYTES) {
            let (file, name) = (file.clone(), base.part_name(base.parts.len()));
            let pack = move || {
                file.read(offset, PART_BYTES)
                    .map(|bytes| format::compress(&bytes))
                    .map(|part| (format::hash(&part), part))
            };
            let (hash, part) = offload(&archiver.base_worker, pack).await?;
            if !archiver.store(&name, &part).await {
                return Err(Error::object(&name, FOREIGN).into());
            }
            base.parts.push(hash);
        }
        // A base never runs ahead of the log. So the log's last revision vouches for the history of all bases.
        while self.collected().head.position.revision < revision {
            archiver.runtime.sleep(RETRY_PAUSE / 5).await;
        }
        self.open_as_writer().await?;
        if !archiver.store(&base.name(), &encode_object(&base)).await {
            return Err(Error::object(&base.name(), FOREIGN).into());
        }
        info!(name = base.name(), revision, file_bytes, "stored a base");
        Ok(())
    }

    /// Returns a backup, and the time of its first bytes.
    async fn download(&self) -> Result<(Spool, u64), Error> {
        let Archiver { client, runtime, scratch, base_worker, .. } = self.archiver;
        let stalled = |_| Error::Cluster("the backup has stalled".into());
        let (file, mut time_ms) = (scratch()?, None);
        let mut snapshot =
            timeout(runtime, PIECE_LIMIT, client.snapshot(CALL_LIMIT)).await.map_err(stalled)??;
        while let Some(piece) =
            timeout(runtime, PIECE_LIMIT, snapshot.next()).await.map_err(stalled)??
        {
            time_ms.get_or_insert(self.archiver.wall_ms());
            let file = file.clone();
            offload(base_worker, move || file.append(&piece.blob)).await?;
        }
        Ok((file, time_ms.unwrap_or(0)))
    }

    /// Counts the first bases that are older than `keep`, both by the archivers' clocks and by the bucket's. So one wrong clock
    /// deletes nothing.
    async fn expired_bases(&self, archive: &Archive, keep: Duration) -> Result<usize, Error> {
        let before_last = segment_name(self.collected().head.position.sequence - 1);
        let bucket_ms =
            archive.list(format::LOG, &before_last).await?.first().map_or(0, |it| it.stored_ms);
        let listed = archive.list(BASES, "").await?;
        let is_expired = |base: &&Base| {
            let stored = listed.iter().find(|object| object.name == base.name());
            let ages = [
                self.archiver.wall_ms().saturating_sub(base.time_ms),
                stored.map_or(0, |it| bucket_ms.saturating_sub(it.stored_ms)),
            ];
            ages.iter().all(|age| *age >= millis(keep))
        };
        Ok(archive.bases.iter().take_while(is_expired).count())
    }

    /// Deletes everything before the last base that is older than `keep`, and parts without a base.
    async fn delete_old(&self, archive: &Archive) -> Result<(), Error> {
        let Some(keep) = self.archiver.options.keep else { return Ok(()) };
        let ago = |age| self.archiver.wall_ms().saturating_sub(millis(age));
        let delete = async |names| self.archiver.bucket.delete(names).await.map_err(Error::Bucket);
        let expired = self.expired_bases(archive, keep).await?;
        let oldest = &archive.bases[expired.saturating_sub(1)];
        let is_old = |label| label < (oldest.after.sequence, oldest.time_ms);
        let names = async |folder| {
            let listed = archive.list(folder, "").await?.into_iter();
            Ok::<Vec<_>, Error>(
                listed.filter_map(|it| Some((label_of(&it.name)?, it.name))).collect(),
            )
        };
        let (parts, bases) = (names(PARTS).await?, names(BASES).await?);
        let old: Vec<String> = bases
            .iter()
            .filter(|(label, _)| is_old(*label))
            .map(|(_, name)| name.clone())
            .collect();
        if expired == 0 && !old.is_empty() {
            // An unreadable base covers the beginning of the period, and somebody may still repair it.
            return Ok(());
        }
        if !old.is_empty() {
            // Everything will depend on this base, so it must be sound.
            archive.parts(oldest, |_| Ok(())).await?;
            info!(before = crate::date(oldest.time_ms), "deleting old bases and segments");
            delete(old).await?;
        }
        // The parts go last. So after a crash, they show that segments may be left.
        if parts.iter().any(|(label, _)| is_old(*label)) {
            let sequences = archive.sequences(0).await?.into_iter();
            delete(sequences.filter(|it| *it < oldest.after.sequence).map(segment_name).collect())
                .await?;
        }
        let labels: BTreeSet<_> = bases.into_iter().map(|(label, _)| label).collect();
        let is_useless = |label: (u64, u64)| match labels.contains(&label) {
            true => is_old(label),
            false => label.1 < ago(ORPHAN_AGE),
        };
        delete(
            parts
                .into_iter()
                .filter(|(label, _)| is_useless(*label))
                .map(|(_, name)| name)
                .collect(),
        )
        .await
    }
}

/// Checks a whole backup, and returns its revision.
fn revision_of(file: Spool) -> Result<i64, Error> {
    let image = Image::open(Box::new(file), "the cluster's backup")?;
    if !image.has_hash() {
        return Err(Error::Cluster("the backup has ended without its hash".into()));
    }
    image.check_hash()?;
    let compacted = Facts::read(&image)?.compact().unwrap_or_default();
    Ok(etcdfile::status(&image)?.revision.max(compacted.0).max(1))
}
