//! Collects evidence that the archive is correct: the cluster's HashKV, its auth version, and trial
//! restores.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_runtime::Backoff;
use tracing::{error, info};

use super::bases::CHECK_INTERVAL;
use super::{Archiver, RETRY_PAUSE, WriterEpoch};
use crate::format::{Base, Checkpoint, Loss, WAIVERS};
use crate::{Error, Verified, cluster};

/// The time between two checkpoints (recorded HashKV results) while the cluster changes. It limits
/// the work of a starting archiver, which fetches all events since the last checkpoint.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// HashKV reads the whole store. To limit the load, each call is followed by a pause of this many
/// times its duration.
const CHECKPOINT_REST: u32 = 20;

/// The first pause after a verification that could not be completed. It doubles each time.
const VERIFY_PAUSE: Duration = Duration::from_secs(10);

impl WriterEpoch<'_> {
    /// Records the cluster's HashKV as a checkpoint, periodically and after each compaction.
    pub(super) async fn note_hashes(&self) -> Infallible {
        let Archiver { runtime, client, .. } = self.archiver;
        let mut last = runtime.now();
        loop {
            runtime.sleep(RETRY_PAUSE).await;
            let (revision, digest) = {
                let collected = self.collected();
                let is_due = collected.checkpoint.as_ref().is_some_and(|checkpoint| {
                    let is_old = runtime.now() - last >= CHECKPOINT_INTERVAL;
                    checkpoint.compacted < collected.compacted
                        || (checkpoint.revision < collected.revision && is_old)
                });
                if !is_due || !collected.is_verified() {
                    continue;
                }
                (collected.revision, collected.digest.clone())
            };
            last = runtime.now();
            match cluster::checkpoint(client, revision).await {
                Ok(Some(found)) => {
                    self.collected().checkpoint = Some(Checkpoint { digest, ..found });
                    runtime.sleep((runtime.now() - last) * CHECKPOINT_REST).await;
                }
                // This revision is compacted and cannot be hashed. Wait for the next one, and
                // retry.
                Ok(None) => {
                    while self.collected().revision == revision {
                        runtime.sleep(RETRY_PAUSE).await
                    }
                }
                Err(error) => {
                    self.archiver.failed("ask for the cluster's hash", &error).await;
                    runtime.sleep(CHECK_INTERVAL).await;
                }
            }
        }
    }

    /// Polls the cluster to detect changes of users, roles and revocations. While they equal the
    /// newest base's, `users_ms` records the time of the last poll.
    pub(super) async fn note_users(&self) -> Infallible {
        let Archiver { runtime, client, .. } = self.archiver;
        loop {
            let asked_ms = self.archiver.wall_ms();
            let poll = async {
                Ok((cluster::auth_version(client).await?, cluster::revocations(client).await?))
            };
            match poll.await {
                Ok((version, revocations)) => {
                    let collected = &mut *self.collected();
                    let upkeep = &mut collected.upkeep;
                    upkeep.auth_version = version;
                    upkeep.revocations = revocations;
                    let is_same = collected
                        .base
                        .as_ref()
                        .is_some_and(|base| upkeep.has_access_rules_of(base));
                    if is_same && !self.archiver.owes_base.load(Ordering::Relaxed) {
                        collected.users_ms = asked_ms;
                    }
                }
                Err(error) => {
                    self.archiver.failed("ask for the version of the users", &error).await
                }
            }
            let has_base = self.collected().base.is_some();
            runtime.sleep(if has_base { CHECK_INTERVAL } else { CHECK_INTERVAL / 5 }).await;
        }
    }

    /// Lists the whole archive once per `verify_interval`, to find losses in older history.
    /// `keep_bases` only lists the segments since the newest base.
    pub(super) async fn list_often(&self) -> Infallible {
        let Archiver { runtime, options, bucket, has_old_losses, .. } = self.archiver;
        let mut next = runtime.now();
        let mut waivers = Vec::new();
        let mut list = async || {
            // While there is a loss, list again as soon as the waivers change. An operator has then
            // probably acknowledged it, and the metrics should show that quickly.
            let is_open = has_old_losses.load(Ordering::Relaxed);
            if runtime.now() < next {
                if !is_open {
                    return Ok(());
                }
                let current = bucket.list(WAIVERS, "").await.map_err(Error::Bucket)?;
                if current == waivers {
                    return Ok(());
                }
            }

            let archive = self.archiver.open().await?;
            waivers = archive.list(WAIVERS, "").await?;
            let loss = archive.inventory(/* verify */ false).await?.last_loss();
            if let Some(Loss { text, .. }) = &loss {
                error!(loss = text, "history is lost; see `archive status`");
            }
            has_old_losses.store(loss.is_some(), Ordering::Relaxed);
            next = runtime.now() + options.verify_interval;
            Ok(())
        };
        loop {
            runtime.sleep(CHECK_INTERVAL).await;
            if let Err(error) = list().await {
                self.archiver.failed("list the archive", &error).await;
            }
        }
    }

    /// Verifies the archive once per `verify_interval`, and retries a failure with backoff. After a
    /// loss, it first waits for a base that the loss does not affect.
    pub(super) async fn verify_often(&self) -> Infallible {
        let Archiver { runtime, options, .. } = self.archiver;
        let longest = options.verify_interval;
        let mut backoff = Backoff::new(VERIFY_PAUSE.min(longest), longest);
        loop {
            runtime.sleep(RETRY_PAUSE).await;
            let is_due = {
                let collected = self.collected();
                let upkeep = &collected.upkeep;
                let base = collected.base.as_ref();
                let age =
                    Duration::from_millis(self.archiver.wall_ms().abs_diff(upkeep.verified_ms));
                base.is_some_and(|base| base.label() >= upkeep.loss_label())
                    && (age >= options.verify_interval || !upkeep.verify_failure.is_empty())
            };
            if !is_due {
                continue;
            }
            let began_ms = self.archiver.wall_ms();
            let Err(error) = self.verify().await else {
                let upkeep = &mut self.collected().upkeep;
                upkeep.verified_ms = began_ms;
                upkeep.verify_failure = String::new();
                backoff.reset();
                continue;
            };
            self.collected().upkeep.verify_failure = error.to_string();
            self.archiver.failed("verify the archive", &error).await;
            runtime.sleep(backoff.pause()).await;
        }
    }

    /// Runs one verification. Records damaged objects, or a mismatch with the cluster, as losses.
    async fn verify(&self) -> Result<(), Error> {
        let Archiver { client, scratch, verify_worker, .. } = self.archiver;
        let archive = self.archiver.open().await?;
        let result = archive.verify(Some(client), scratch, verify_worker).await;
        let mut losses = archive.losses(self.collected().head.position.sequence);
        if let Err(Error::Mismatch(text)) = &result {
            // Place the loss just after the newest base, so that a new base is needed.
            let newest = archive.bases.last().map(Base::label).unwrap_or_default();
            losses.push(Loss::before(newest.next(), text.clone()));
        }
        // Record only the losses that affect the newest base. Older ones may have been acknowledged
        // already, so leave them to `keep_bases`, which checks that.
        let mut collected = self.collected();
        let newest = collected.base.as_ref().map(Base::label);
        losses.retain(|loss| Some(loss.label()) > newest);
        for loss in losses {
            error!(loss = loss.text, "the archive has failed its verification");
            collected.upkeep.note_loss(loss);
            collected.has_losses = true;
        }
        let Verified { revision, keys, leases, users, skipped, .. } = result?;
        if !skipped.is_empty() {
            return Err(Error::RestorePoint(skipped.join("; ")));
        }
        info!(revision, keys, leases, users, "verified the archive");
        Ok(())
    }
}
