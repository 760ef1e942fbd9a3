//! Writes an archive. The archiver changes no key in the cluster, and it keeps no state on its own
//! machine.
//!
//! **Conditional writes elect the writer.** The archiver that creates the next segment is the
//! writer. An archiver that finds the segment's number taken stands by until the log stops growing.
//! Wrongly assuming that the writer is dead therefore costs one request, and never mixes two
//! histories.
//!
//! One uninterrupted period as the writer is an *epoch*. It starts from the last segment, and it
//! ends when the watch breaks. During an epoch, these loops run side by side, so a slow one does
//! not delay the segments:
//! - `follow` reads the events, and gives them their times.
//! - `proof` compares the cluster's history with the log's.
//! - `leases` asks for leases.
//! - `segments` writes what the others have collected.
//! - `bases` makes bases.
//! - `checks` records the cluster's hashes and the version of its users, and verifies the archive.

mod bases;
mod checks;
mod follow;
mod leases;
mod proof;
mod segments;

use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use mainstay_client::Client;
use mainstay_metrics::{Counter, Gauge};
use mainstay_runtime::{LogLimit, Runtime, Worker, timeout};
use tracing::{info, warn};

use self::follow::{Collected, Probe};
use self::proof::Proof;
use crate::format::{
    ArchiveIdentity, Base, Header, IDENTITY, LOG, Label, Loss, Position, Segment, Upkeep,
    encode_object, segment_name,
};
use crate::reader::Head;
use crate::{Archive, Bucket, Defect, Error, Keys, Scratch, TOLERANCE_MS, cluster, millis};

/// The pause before anything that has failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The longest time between two segments. An empty segment proves that the archiver is alive and
/// that nothing has changed.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a stopping archiver tries to store its last segment.
const STOP_LIMIT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The time between two segments of the log, as long as there are changes to store.
    pub interval: Duration,
    /// The longest time between two bases (full backups).
    pub base_interval: Duration,
    /// A new base is made once the events since the last base exceed both this size and the size of
    /// that base.
    pub base_bytes: u64,
    /// Whether to make a base at startup, even if none is needed.
    pub new_base: bool,
    /// The retention period: how long each point in time stays restorable. With `None`, the
    /// archiver deletes nothing.
    pub keep: Option<Duration>,
    pub verify_interval: Duration,
    /// Whether the archiver may create the archive if the bucket has none.
    pub may_init: bool,
}

/// The state of an archiver, for monitoring.
#[derive(Debug, Default)]
pub struct Metrics {
    /// 1 while this archiver is the writer.
    pub is_writer: Gauge,
    pub cluster_revision: Gauge,
    /// The last revision in the log.
    pub revision: Gauge,
    /// The time up to which this archiver has made the archive restorable, in seconds since the
    /// Unix epoch.
    pub restorable: Gauge,
    /// The time of the newest base, in seconds since the Unix epoch.
    pub last_base: Gauge,
    /// 1 while the next base is late.
    pub is_base_overdue: Gauge,
    /// The time of the last successful verification, in seconds since the Unix epoch.
    pub verified: Gauge,
    /// The archive's health as a [`Problem::code`](crate::Problem::code): 0 is healthy, 1 a
    /// warning, 2 an error. It ignores how far the archive lags behind the cluster.
    pub status: Gauge,
    /// The bytes that this archiver has stored.
    pub stored_bytes: Counter,
    /// Failed attempts of any kind.
    pub failures: Counter,
}

pub struct Archiver {
    runtime: Runtime,
    client: Client,
    bucket: Arc<dyn Bucket>,
    keys: Keys,
    scratch: Scratch,
    options: Options,
    /// Forces a new base. It is set by `Options::new_base`, or if the cluster was restored.
    owes_base: AtomicBool,
    /// Whether the last listing of the whole archive has shown an unacknowledged loss.
    has_old_losses: AtomicBool,
    /// Wall time minus monotonic time, in milliseconds, sampled when this archiver last tried to
    /// become the writer.
    clock_offset: AtomicU64,
    /// The last log position that this archiver has written or read. It is used to detect that the
    /// bucket has lost the newest segments.
    seen: Mutex<Option<Seen>>,
    metrics: Arc<Metrics>,
    problems: LogLimit,
    segment_worker: Worker,
    base_worker: Worker,
    verify_worker: Worker,
}

#[derive(Clone)]
struct Seen {
    identity: ArchiveIdentity,
    position: Position,
}

/// An epoch's finding that the log can only continue after a gap.
struct FoundGap {
    /// The number of the log's last segment at that time.
    sequence: u64,
    reason: String,
}

/// The state shared by the loops of one epoch: an uninterrupted period as the archive's writer.
struct WriterEpoch<'a> {
    archiver: &'a Archiver,
    identity: ArchiveIdentity,
    collected: Mutex<Collected>,
}

/// Why an archiver's epoch (its uninterrupted period as the writer) has ended.
enum End {
    /// The cluster's history cannot be proven to continue the log. The string says why.
    Gap(String),
    /// Another archiver has written the next segment.
    Deposed,
    Stopped,
    Failed(Error),
}

impl<E: Into<Error>> From<E> for End {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

impl Archiver {
    /// Makes an archiver. It does nothing before [`Archiver::run`].
    pub fn new(
        client: Client,
        bucket: Arc<dyn Bucket>,
        keys: Keys,
        scratch: Scratch,
        options: Options,
    ) -> Self {
        let runtime = client.runtime().clone();
        Self {
            owes_base: options.new_base.into(),
            has_old_losses: AtomicBool::default(),
            clock_offset: AtomicU64::default(),
            seen: Mutex::default(),
            metrics: Arc::default(),
            problems: LogLimit::new(&runtime, Duration::from_secs(30)),
            segment_worker: runtime.worker("segments"),
            base_worker: runtime.worker("bases"),
            verify_worker: runtime.worker("verification"),
            runtime,
            client: client.patient(),
            bucket,
            keys,
            scratch,
            options,
        }
    }

    pub fn metrics(&self) -> Arc<Metrics> {
        self.metrics.clone()
    }

    /// Archives until `stop` completes. Failures of the cluster and the bucket are logged and tried
    /// again.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the archive is missing, has another history than the cluster or needs
    /// other keys, or if the bucket has no conditional writes.
    pub async fn run(
        &self,
        mut stop: Pin<&mut (dyn Future<Output = ()> + Send)>,
    ) -> Result<(), Error> {
        let mut is_deposed = false;
        let mut gap = None;
        loop {
            let begun = tokio::select! {
                biased;
                () = &mut stop => return Ok(()),
                begun = self.begin_epoch(is_deposed, gap.as_ref()) => begun,
            };
            // The number of the log's last segment, or `None` if no epoch began.
            let mut reached = None;
            let end = match begun {
                Ok((epoch, proof)) => {
                    let end = epoch.run(proof, stop.as_mut()).await;
                    reached = Some(epoch.collected().head.position.sequence);
                    end
                }
                Err(error) => End::Failed(error),
            };

            self.metrics.is_writer.set(0);
            // After losing to another writer, keep standing by until `begin_epoch` succeeds.
            is_deposed = matches!(end, End::Deposed) || (is_deposed && reached.is_none());
            match end {
                End::Stopped => return Ok(()),
                End::Failed(error @ Error::Rejected(_)) => return Err(error),
                End::Failed(error) => self.failed("follow the cluster", &error).await,
                End::Gap(reason) => gap = reached.map(|sequence| FoundGap { sequence, reason }),
                End::Deposed => {
                    let Metrics {
                        restorable, last_base, is_base_overdue, verified, status, ..
                    } = &*self.metrics;
                    for gauge in [restorable, last_base, is_base_overdue, verified, status] {
                        gauge.set(0);
                    }
                    info!("somebody else has changed the archive, so this archiver stands by")
                }
            }
        }
    }

    /// Prepares to become the writer: finds the end of the log, and chooses how to prove that the
    /// cluster continues it. If `is_deposed`, it first waits for the current writer to go silent.
    ///
    /// `gap` is set if an earlier attempt could not continue the log. It is ignored if the log has
    /// grown since.
    async fn begin_epoch(
        &self,
        is_deposed: bool,
        gap: Option<&FoundGap>,
    ) -> Result<(WriterEpoch<'_>, Proof), Error> {
        if is_deposed {
            self.stand_by().await?;
        }
        let archive = self.open_or_begin().await?;
        let identity = archive.identity.expect("it is checked");
        let mut head = archive.head().await?;
        archive.check_keys(&head)?;
        self.note_lost_end(identity, &mut head);
        self.clock_offset.store(self.current_offset(), Ordering::Relaxed);

        // NB: Ask the cluster after the archive. Otherwise, another writer could make the archive
        // seem ahead of the cluster.
        let mut probe = self.probe(identity, head.position.revision).await?;
        let mut upkeep = self.upkeep(&archive, &head.position, probe.asked_ms);
        let has_history = !archive.bases.is_empty();
        let proof = match gap.filter(|gap| gap.sequence == head.position.sequence) {
            Some(gap) => Proof::Gap(gap.reason.clone()),
            None if head.hash.is_empty() => Proof::Gap("the last segment is not usable".to_owned()),
            None => self.choose_proof(archive, &head.position, probe.revision).await?,
        };

        let went_back = cluster::check_raft_index(&self.client, head.position.raft_index).await;
        if let Proof::Gap(reason) = &proof {
            went_back?;
            self.check_last_hash(&head.position).await?;
            probe = self.probe(identity, head.position.revision).await?;
            let after = head.position.revision;
            let until = probe.revision;
            if has_history {
                warn!(after, until, reason, "the archive gets a gap and a new base");
                let text = format!(
                    "the archive has a gap after revision {after}, because {reason}. If the \
                     cluster was restored, it needs an archive of its own"
                );
                upkeep.add_loss(Loss::before(Label::of_segment(head.position.sequence + 1), text));
            }
            head.begin_run(&probe);
        } else if let Err(Error::Rejected(_)) = went_back {
            // The Raft index went back, so the cluster was restored. Even if its keys match, its
            // users and leases may differ, so force a new base.
            self.owes_base.store(true, Ordering::Relaxed);
        }

        head.position.set_clock(probe.asked_ms);
        let expected = if let Proof::Checkpoint(it) = &proof { Some(it.clone()) } else { None };
        let collected = Mutex::new(Collected::new(head, probe, expected, upkeep));
        Ok((WriterEpoch { archiver: self, identity, collected }, proof))
    }

    /// Creates the archive if the bucket has none, and returns it.
    ///
    /// # Errors
    /// If the bucket or the cluster fails. [`Error::Rejected`] if another attempt would not help.
    pub async fn init(&self) -> Result<Archive, Error> {
        let archive = self.open_or_begin().await?;
        if let Some(identity) = archive.identity
            && archive.bases.is_empty()
        {
            // Write an empty segment 0, to distinguish a new archive from one that has lost
            // everything but its header.
            let name = segment_name(0);
            let first = Segment { identity, ..Segment::default() };
            let stored = self.keys.seal(&name, encode_object(&first));
            self.bucket.create(&name, stored).await.map_err(Error::Bucket)?;
        }
        Ok(archive)
    }

    /// Opens the archive, and writes its header if that is missing. Writing the header also tests
    /// that the bucket supports conditional writes.
    async fn open_or_begin(&self) -> Result<Archive, Error> {
        let archive = self.open().await?;
        let seen = self.seen().as_ref().map(|seen| seen.identity);
        if !self.options.may_init
            && seen.is_none()
            && archive.bases.is_empty()
            && (archive.identity.is_none() || archive.list(LOG, "").await?.is_empty())
        {
            let text = "there is no archive at this URL. If there was one, its history is lost. \
                        `archive init` begins a new one";
            return Err(Error::Rejected(text.to_owned()));
        }

        let identity = match archive.identity.or(seen) {
            Some(identity) => identity,
            None => ArchiveIdentity {
                cluster_id: cluster::present(&self.client).await?.cluster_id,
                archive_id: self.runtime.random_u64(),
            },
        };
        if seen.is_none() || archive.lacks_header() {
            self.create_header(identity).await?;
        }

        let archive = if archive.identity.is_some() { archive } else { self.open().await? };
        match archive.identity {
            Some(_) => Ok(archive),
            None => Err(Error::object(IDENTITY, Defect::Unreadable)),
        }
    }

    /// Stores the header unless it exists. If it was missing, this also tests conditional writes: a
    /// second attempt must find the name taken.
    async fn create_header(&self, identity: ArchiveIdentity) -> Result<(), Error> {
        let create = || self.bucket.create(IDENTITY, Header::encoded(identity, self.keys.ids()));
        let is_created = create().await.map_err(Error::Bucket)?;
        if !is_created {
            return Ok(());
        }
        let is_created_again = create().await.map_err(Error::Bucket)?;
        if is_created_again {
            let text = "the bucket ignores conditional writes (If-None-Match), so two archivers \
                        could overwrite each other";
            return Err(Error::Rejected(text.to_owned()));
        }
        Ok(())
    }

    async fn open(&self) -> Result<Archive, Error> {
        Archive::open(self.bucket.clone(), self.keys.clone()).await
    }

    /// Records a loss in `head` if the archive was replaced, its last segment is unusable, or
    /// segments that this archiver has seen have disappeared. In the last case, it also advances
    /// `head` to the last position seen.
    fn note_lost_end(&self, identity: ArchiveIdentity, head: &mut Head) {
        let last = head.position.sequence;
        let text = match self.seen().clone() {
            Some(seen) if seen.identity != identity => {
                "the archive was replaced by a new one".to_owned()
            }
            Some(Seen { position, .. }) if position.sequence > last => {
                *head = Head { position, hash: Bytes::new() };
                format!("the objects after {} have disappeared", segment_name(last))
            }
            _ if head.hash.is_empty() && last > 0 => {
                format!("the object {} is not usable", segment_name(last))
            }
            _ => return,
        };
        let loss = Loss::before(Label::of_segment(head.position.sequence + 1), text);
        head.position.upkeep.get_or_insert_default().note_loss(loss);
    }

    /// Returns the `Upkeep` record for a new epoch: the one stored at `end`, updated with this
    /// archiver's intervals and the newest base.
    fn upkeep(&self, archive: &Archive, end: &Position, now_ms: u64) -> Upkeep {
        let mut upkeep = end.upkeep.clone().unwrap_or_default();
        let newest = archive.bases.last();
        if upkeep.began_ms == 0 {
            upkeep.began_ms = now_ms;
            upkeep.promised_after = archive.bases.first().map_or(0, |base| base.after.sequence);
            upkeep.auth_version = newest.map_or(0, |base| base.auth_version);
            upkeep.revocations = newest.map(|base| base.revocations.clone()).unwrap_or_default();
        }
        Upkeep {
            interval_ms: millis(self.options.interval),
            base_interval_ms: millis(self.options.base_interval),
            verify_interval_ms: millis(self.options.verify_interval),
            base: newest.map(Base::name).unwrap_or_default().max(upkeep.base.clone()),
            ..upkeep
        }
    }

    /// Follows the log until the current writer seems dead. That is the case after three segment
    /// intervals without a new segment while the cluster has new revisions. If the cluster is idle,
    /// it takes at least three times `IDLE_INTERVAL`.
    async fn stand_by(&self) -> Result<(), Error> {
        let archive = self.open().await?;
        let mut position = archive.head().await?.position;
        let interval = self.options.interval;
        let mut grown_at = self.runtime.now();
        let mut synced_at = self.runtime.now();
        loop {
            let now = self.runtime.now();
            match archive.segment(position.sequence + 1).await {
                Ok((segment, _)) => {
                    position = segment.end;
                    grown_at = self.runtime.now();
                    synced_at = self.runtime.now();
                    *self.seen() =
                        Some(Seen { identity: segment.identity, position: position.clone() });
                    set(&self.metrics.revision, position.revision);
                    continue;
                }
                Err(Error::Object { .. }) => {}
                Err(error @ Error::Bucket(_)) => self.failed("read the archive", &error).await,
                Err(error) => return Err(error),
            }
            if now - synced_at > 3 * interval || now - grown_at > 3 * IDLE_INTERVAL.max(interval) {
                return Ok(());
            }
            if cluster::present(&self.client).await?.revision == position.revision {
                synced_at = self.runtime.now();
            }
            self.runtime.sleep(interval).await;
        }
    }

    /// Stores an object, and retries until the bucket responds. Returns `false` if the name is
    /// taken by an object with different content.
    async fn store(&self, name: &str, content: &Bytes) -> bool {
        let is_stored = loop {
            let found = match self.bucket.create(name, content.clone()).await {
                Ok(true) => break true,
                // The name is taken, perhaps by our own earlier attempt whose response was lost.
                // Fetch the object to compare its content.
                Ok(false) => self.bucket.get(name).await,
                Err(error) => Err(error),
            };
            let error = match found {
                Ok(Some(found)) => break found == content,
                Ok(None) => std::io::Error::other("two writes have collided"),
                Err(error) => error,
            };
            self.failed("store an object", &Error::Bucket(error)).await;
        };
        if is_stored {
            self.metrics.stored_bytes.add_len(content.len());
        }
        is_stored
    }

    /// Counts and logs a failure of `work`, and then sleeps before the caller retries.
    async fn failed(&self, work: &str, error: &Error) {
        self.metrics.failures.inc();
        let error = error.to_string();
        // Rate-limit the log by the start of the message only. A bucket's error ends with a request
        // id, which differs each time.
        let kind: String = error.chars().take(60).collect();
        self.problems.log(work, &kind, |since, left_out| {
            warn!(work, error, since, left_out, "the archiver has failed and tries again");
        });
        self.runtime.sleep(RETRY_PAUSE).await;
    }

    fn seen(&self) -> MutexGuard<'_, Option<Seen>> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns wall time minus monotonic time, in milliseconds. It changes when the clock is set.
    fn current_offset(&self) -> u64 {
        millis(self.runtime.wall()).wrapping_sub(millis(self.runtime.now().0))
    }

    /// Returns the wall time, derived from the monotonic clock and `clock_offset`. It never jumps
    /// within one writer epoch, even if the system clock is set.
    fn wall_ms(&self) -> u64 {
        millis(self.runtime.now().0).wrapping_add(self.clock_offset.load(Ordering::Relaxed))
    }

    /// Fails if the system clock has jumped since this writer epoch began.
    fn check_clock(&self) -> Result<(), Error> {
        let step = self.current_offset().wrapping_sub(self.clock_offset.load(Ordering::Relaxed));
        let has_jumped = step.cast_signed().unsigned_abs() > TOLERANCE_MS / 4;
        if has_jumped { Err(Error::Clock) } else { Ok(()) }
    }
}

impl Head {
    /// Leaves a gap in the log: the next segment starts a new hash chain at the cluster's current
    /// revision.
    fn begin_run(&mut self, probe: &Probe) {
        let position = &mut self.position;
        let after = position.revision;
        let next = probe.revision;
        assert!(next >= after, "a new run goes back from revision {after} to {next}");
        position.run = position.sequence + 1;
        position.revision = next;
        position.checkpoint = None;
        self.hash = Bytes::new();
    }
}

impl WriterEpoch<'_> {
    /// Runs all loops until one ends or `stop` completes, and then stores the remaining revisions.
    async fn run(&self, proof: Proof, mut stop: Pin<&mut (dyn Future<Output = ()> + Send)>) -> End {
        let mut writing = pin!(self.write_segments());
        let end = tokio::select! {
            biased;
            () = &mut stop => End::Stopped,
            () = &mut writing => return End::Deposed,
            Err(end) = self.read_events() => end,
            Err(end) = self.prove(proof) => end,
            Err(end) = self.probe_often() => end,
            Err(end) = self.keep_bases() => end,
            never = self.note_progress() => match never {},
            never = self.note_leases() => match never {},
            never = self.note_hashes() => match never {},
            never = self.note_users() => match never {},
            never = self.verify_often() => match never {},
            never = self.list_often() => match never {},
        };
        // Store the revisions that are still buffered. If the cluster is gone, they are the only
        // copy of its last writes.
        self.collected().is_closed = true;
        if !matches!(end, End::Stopped) {
            tokio::select! {
                biased;
                () = &mut writing => return end,
                () = stop => {}
            }
        }
        if timeout(&self.archiver.runtime, STOP_LIMIT, writing).await.is_err() {
            warn!("the last revisions were not stored; the next archiver fetches them again");
        }
        End::Stopped
    }

    /// Locks the writer's in-memory state. NB: Never hold this lock across an await.
    fn collected(&self) -> MutexGuard<'_, Collected> {
        self.collected.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn set(gauge: &Gauge, revision: i64) {
    gauge.set(usize::try_from(revision).unwrap_or(0));
}
