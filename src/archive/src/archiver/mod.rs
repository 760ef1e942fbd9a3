//! Writes an archive. The archiver changes no key in the cluster, and it keeps no state on its own machine.
//!
//! **The bucket holds the election.** The archiver that creates the next segment is the writer. One that finds the number taken
//! stands by, until the log stops growing. So a wrong guess about a dead writer costs one request, and never mixes two histories.
//!
//! The time as the writer is an *epoch*. It starts from the last segment, and it ends when the watch breaks. During an epoch, these
//! loops run side by side, so a slow one does not delay the segments:
//! - `follow` reads the events, and asks for the cluster's revision to give them their times.
//! - `leases` asks for leases.
//! - `segments` writes what the first two have collected.
//! - `bases` makes bases and deletes old objects.

mod bases;
mod follow;
mod leases;
mod segments;

use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use mainstay_client::Client;
use mainstay_metrics::{Counter, Gauge};
use mainstay_runtime::{LogLimit, Runtime, Worker, timeout};
use tracing::{info, warn};

pub use self::follow::compact_revision;
use self::follow::{Collected, Probe};
use crate::format::{IDENTITY, Identity, encode_object};
use crate::reader::Head;
use crate::{Archive, Bucket, Error, Scratch, millis};

/// The time limit of a short call to the cluster.
const CALL_LIMIT: Duration = Duration::from_secs(5);

/// The pause before anything that has failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The longest time between two segments. An empty segment proves that the archiver lives and that nothing has changed.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a stopping archiver tries to store its last segment.
const STOP_LIMIT: Duration = Duration::from_secs(10);

/// The settings of an archiver.
#[derive(Clone, Debug)]
pub struct Options {
    /// The time between two segments while the cluster changes.
    pub interval: Duration,
    /// The longest time between two bases.
    pub base_interval: Duration,
    /// A new base is due when the events since the last one have this size, and are larger than that base.
    pub base_bytes: u64,
    /// Whether the archiver makes a base at its start in any case.
    pub new_base: bool,
    /// How long each restore point stays restorable. `None` means for ever.
    pub keep: Option<Duration>,
}

/// The state of an archiver, for monitoring.
#[derive(Debug, Default)]
pub struct Metrics {
    /// 1 while this archiver is the writer.
    pub is_writer: Gauge,
    /// The cluster's last known revision.
    pub cluster_revision: Gauge,
    /// The last revision in the log.
    pub revision: Gauge,
    /// The time up to which this archiver has made the archive restorable, in seconds since the Unix epoch.
    pub restorable: Gauge,
    /// The time of the newest base, in seconds since the Unix epoch.
    pub last_base: Gauge,
    /// The bytes that this archiver has stored.
    pub stored_bytes: Counter,
    /// Failed attempts of any kind.
    pub failures: Counter,
}

/// An archiver. See the module docs.
pub struct Archiver {
    runtime: Runtime,
    client: Client,
    bucket: Arc<dyn Bucket>,
    scratch: Scratch,
    options: Options,
    /// The wall time of the start, in milliseconds.
    started_ms: u64,
    metrics: Arc<Metrics>,
    problems: LogLimit,
    segment_worker: Worker,
    base_worker: Worker,
}

/// What the loops of one epoch share.
struct WriterEpoch<'a> {
    archiver: &'a Archiver,
    identity: Identity,
    collected: Mutex<Collected>,
}

/// Why an epoch has ended.
enum End {
    /// The cluster no longer has the revisions after the one in the log.
    Overtaken,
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
        scratch: Scratch,
        options: Options,
    ) -> Self {
        let runtime = client.runtime().clone();
        Self {
            started_ms: millis(runtime.wall()),
            metrics: Arc::default(),
            problems: LogLimit::new(&runtime, Duration::from_secs(30)),
            segment_worker: runtime.worker("segments"),
            base_worker: runtime.worker("bases"),
            runtime,
            client,
            bucket,
            scratch,
            options,
        }
    }

    /// Returns the metrics of this archiver.
    pub fn metrics(&self) -> Arc<Metrics> {
        self.metrics.clone()
    }

    /// Archives until `stop` completes. Failures of the cluster and the bucket are logged and tried again.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the archive has another history than the cluster, or if the bucket has no conditional writes.
    pub async fn run(
        &self,
        mut stop: Pin<&mut (dyn Future<Output = ()> + Send)>,
    ) -> Result<(), Error> {
        let (mut is_deposed, mut overtaken_at) = (false, None);
        loop {
            let begun = tokio::select! {
                biased;
                () = &mut stop => return Ok(()),
                begun = self.begin_epoch(is_deposed, overtaken_at) => begun,
            };
            let (end, reached) = match begun {
                Ok(epoch) => (epoch.run(stop.as_mut()).await, Some(epoch.collected().revision)),
                Err(error) => (End::Failed(error), None),
            };
            self.metrics.is_writer.set(0);
            is_deposed = matches!(end, End::Deposed) || (is_deposed && reached.is_none());
            match end {
                End::Stopped => return Ok(()),
                End::Failed(error @ Error::Rejected(_)) => return Err(error),
                End::Failed(error) => self.failed("follow the cluster", &error).await,
                End::Overtaken => overtaken_at = reached,
                End::Deposed => {
                    info!("somebody else has changed the archive, so this archiver stands by")
                }
            }
        }
    }

    /// `overtaken_at` is a revision at which the log cannot continue.
    async fn begin_epoch(
        &self,
        is_deposed: bool,
        overtaken_at: Option<i64>,
    ) -> Result<WriterEpoch<'_>, Error> {
        if is_deposed {
            self.stand_by().await?;
        }
        let archive = Archive::open(self.bucket.clone()).await?;
        let mut head = archive.head().await?;
        // NB: Ask the cluster after the archive. Otherwise, another writer could make the archive seem ahead of the cluster.
        let probe = self.probe().await?;
        let identity = self.claim(&archive, &probe).await?;
        probe.check(identity, head.position.revision)?;
        if head.hash.is_empty() || overtaken_at == Some(head.position.revision) {
            if head.position.sequence > 0 {
                self.check_raft_index(head.position.raft_index).await?;
                let reason = if head.hash.is_empty() {
                    "its last segment is not usable"
                } else {
                    "a compaction has overtaken it"
                };
                warn!(
                    after = head.position.revision,
                    until = probe.revision,
                    reason,
                    "the archive gets a gap and a new base"
                );
            }
            head.begin_run(&probe);
        }
        Ok(WriterEpoch {
            archiver: self,
            identity,
            collected: Mutex::new(Collected::new(head, probe)),
        })
    }

    /// Returns the identity of the archive, and makes one for a new archive. It also tests the bucket's conditional writes.
    async fn claim(&self, archive: &Archive, probe: &Probe) -> Result<Identity, Error> {
        let new = Identity { archive_id: self.runtime.random_u64(), cluster_id: probe.cluster_id };
        let identity = archive.identity.unwrap_or(new);
        let create = || self.bucket.create(IDENTITY, encode_object(&identity));
        let is_created = create().await.map_err(Error::Bucket)?;
        if is_created && create().await.map_err(Error::Bucket)? {
            let text = "the bucket ignores conditional writes (If-None-Match), so two archivers could overwrite each other";
            return Err(Error::Rejected(text.to_owned()));
        }
        if !is_created && archive.identity.is_none() {
            return Err(Error::object(IDENTITY, "has just appeared, or is not readable"));
        }
        Ok(identity)
    }

    /// Waits until the writer has missed three segments.
    async fn stand_by(&self) -> Result<(), Error> {
        let archive = Archive::open(self.bucket.clone()).await?;
        let (mut position, interval) = (archive.head().await?.position, self.options.interval);
        let (mut grown, mut level) = (self.runtime.now(), self.runtime.now());
        loop {
            let now = self.runtime.now();
            match archive.segment(position.sequence + 1).await {
                Ok((segment, _)) => {
                    (position, grown, level) =
                        (segment.end, self.runtime.now(), self.runtime.now());
                    set(&self.metrics.revision, position.revision);
                    continue;
                }
                Err(Error::Object { .. }) => {}
                Err(error @ Error::Bucket(_)) => self.failed("read the archive", &error).await,
                Err(error) => return Err(error),
            }
            if now - level > 3 * interval || now - grown > 3 * IDLE_INTERVAL.max(interval) {
                return Ok(());
            }
            if self.probe().await?.revision == position.revision {
                level = self.runtime.now();
            }
            self.runtime.sleep(interval).await;
        }
    }

    /// Stores an object, however long that takes. Returns `false` if another object has its name.
    async fn store(&self, name: &str, content: &Bytes) -> bool {
        let is_stored = loop {
            let found = match self.bucket.create(name, content.clone()).await {
                Ok(true) => break true,
                // The object may come from an earlier attempt whose response was lost.
                Ok(false) => self.bucket.get(name).await,
                Err(error) => Err(error),
            };
            match found.and_then(|found| {
                found.ok_or_else(|| std::io::Error::other("two writes have collided"))
            }) {
                Ok(found) => break found == content,
                Err(error) => self.failed("store an object", &Error::Bucket(error)).await,
            }
        };
        self.metrics.stored_bytes.add_len(if is_stored { content.len() } else { 0 });
        is_stored
    }

    /// Reports a failure, and pauses.
    async fn failed(&self, work: &str, error: &Error) {
        self.metrics.failures.inc();
        let error = error.to_string();
        // The end of a bucket's error has the id of the request, so it differs each time.
        let kind: String = error.chars().take(60).collect();
        self.problems.log(work, &kind, |since, left_out| {
            warn!(work, error, since, left_out, "the archiver has failed and tries again");
        });
        self.runtime.sleep(RETRY_PAUSE).await;
    }

    fn wall_ms(&self) -> u64 {
        millis(self.runtime.wall())
    }
}

impl Head {
    /// Lets the log continue at the cluster's present revision.
    fn begin_run(&mut self, probe: &Probe) {
        let position = &mut self.position;
        (position.run, position.revision) = (position.sequence + 1, probe.revision);
        (position.fingerprint, self.hash) = (Bytes::new(), Bytes::new());
    }
}

impl WriterEpoch<'_> {
    async fn run(&self, mut stop: Pin<&mut (dyn Future<Output = ()> + Send)>) -> End {
        let mut writing = pin!(self.write_segments());
        let end = tokio::select! {
            biased;
            () = &mut stop => End::Stopped,
            () = &mut writing => return End::Deposed,
            Err(end) = self.read_events() => end,
            Err(end) = self.probe_often() => end,
            Err(end) = self.keep_bases() => end,
            never = self.note_progress() => match never {},
            never = self.note_leases() => match never {},
        };
        // If the cluster is lost, these are its last writes.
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

    /// NB: Never hold this lock across an await.
    fn collected(&self) -> MutexGuard<'_, Collected> {
        self.collected.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn set(gauge: &Gauge, revision: i64) {
    gauge.set(usize::try_from(revision).unwrap_or(0));
}

/// Runs long work on a worker, so that the archiver goes on reading events.
async fn offload<T: Send + 'static>(
    worker: &Worker,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    worker.ask(work).await.expect("a worker lives as long as its archiver")
}
