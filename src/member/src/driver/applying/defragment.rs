//! Defragments the store while the member serves. `storage/src/defrag.rs` says why the copy is
//! correct. This module decides when each piece is copied.
//!
//! ```text
//!   Defragment → driver → task: free space? → piece, pause, piece, pause, … → switch → delete the old file
//!                            └────────── jobs of the store's worker ─────────────┘
//! ```
//!
//! No request waits for the store's worker, so none waits for a piece. The pause after each piece
//! is as long as the piece took. So the log has the disk for itself half of the time, and the
//! store's batches are written in between.
//!
//! Invariants:
//! - There is one copy at a time. Requests that come meanwhile share one further run, which begins
//!   after the current one. So each run shows the result of everything that was deleted before its
//!   requests.
//! - The copy never takes the space that the log and the store keep in reserve. If the disk becomes
//!   short, the copy is given up.
//! - A client that gives up does not stop a run that it has asked for, as in etcd.
//! - When the member stops, the run ends after the current piece. The next start deletes the
//!   incomplete copy.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mainstay_datadir::{DataDirPaths, quarantine};
use mainstay_errors::ServeError;
use mainstay_metrics::Metrics;
use mainstay_runtime::{Executor, Runtime, Worker, buggify};
use mainstay_storage::{Copied, Storage, StorageError, StorageOptions, closing, generations};
use mainstay_store::machine::Reader;
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

use crate::disk_space::DiskSpace;
use crate::driver::Settings;
use crate::driver::event::Event;
use crate::driver::store_cleanup::remove_when_closed;

/// The bytes that one step copies. Writing and syncing them takes tens of milliseconds. With
/// smaller steps, the copy takes longer and delays WAL syncs more often.
const PIECE_BYTES: usize = 4 << 20;

/// The longest pause between two copy steps. Writes during a pause are buffered in memory, and make
/// the next step longer.
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// The pause before the next attempt to begin while a snapshot is being installed.
const INSTALL_PAUSE: Duration = Duration::from_millis(50);

/// The channel to a caller that waits for the end of a defragmentation.
pub(crate) type Reply = oneshot::Sender<Result<(), ServeError>>;

/// Runs one defragmentation at a time, and tracks the callers that wait for one.
pub(in crate::driver) struct Defragmentation {
    parts: Parts,
    metrics: Arc<Metrics>,
    /// The callers that wait for the running defragmentation. `None` if none is running.
    current: Option<Vec<Reply>>,
    /// The callers that arrived during the running defragmentation. They share the next one.
    waiting: Vec<Reply>,
}

impl Defragmentation {
    pub(in crate::driver) fn new(
        runtime: &Runtime,
        worker: Worker,
        remover: Worker,
        stores: PathBuf,
        events: mpsc::UnboundedSender<Event>,
        settings: &Settings,
    ) -> Self {
        let runtime = runtime.clone();
        let disk_space = settings.disk_space.clone();
        Self {
            parts: Parts {
                runtime,
                worker,
                remover,
                stores,
                paths: settings.paths.clone(),
                disk_space,
                events,
            },
            metrics: settings.metrics.clone(),
            current: None,
            waiting: Vec::new(),
        }
    }

    /// Begins a defragmentation, or lets the caller wait for the next one.
    pub(in crate::driver) fn request(&mut self, reply: Reply, reader: &Reader) {
        self.waiting.push(reply);
        self.begin(reader);
    }

    /// Responds to the callers, and begins the next defragmentation if a caller waits for it.
    /// Returns an error if the run has left the store in an unknown state.
    pub(in crate::driver) fn ended(
        &mut self,
        result: &Result<(), ServeError>,
        took: Duration,
        reader: &Reader,
    ) -> Result<(), String> {
        self.metrics.defragmentations.set(0);
        if result.is_ok() {
            self.metrics.defragmentation.observe(took);
        }
        for reply in self.current.take().expect("a run has ended that did not begin") {
            // The client may have given up.
            let _ = reply.send(result.clone());
        }
        if let Some(why) = reader.store().storage().poisoned() {
            return Err(why.to_owned());
        }
        self.begin(reader);
        Ok(())
    }

    /// Starts a defragmentation for the waiting callers, unless one is running or all have given
    /// up.
    fn begin(&mut self, reader: &Reader) {
        if self.current.is_some() {
            return;
        }
        self.waiting.retain(|reply| !reply.is_closed());
        if self.waiting.is_empty() {
            return;
        }

        self.current = Some(std::mem::take(&mut self.waiting));
        self.metrics.defragmentations.set(1);
        let run = Run { parts: self.parts.clone(), storage: reader.store().storage().clone() };
        drop(self.parts.runtime.spawn(Executor::Serve, "defragment", async move {
            let began = run.parts.runtime.now();
            let result = run.run().await;
            let took = run.parts.runtime.now() - began;
            run.log(&result, took);
            // An error means that the driver has ended. Then it has dropped the callers' channels
            // too.
            let _ = run.parts.events.send(Event::Defragmented { result, took });
        }));
    }

    /// Asserts that callers are queued only while a defragmentation is running.
    pub(in crate::driver) fn check(&self) {
        let waits = self.waiting.len();
        assert!(self.current.is_some() || waits == 0, "{waits} callers wait for no run");
    }
}

/// The parts of the member that a defragmentation needs.
#[derive(Clone)]
struct Parts {
    runtime: Runtime,
    worker: Worker,
    /// The worker that deletes directories.
    remover: Worker,
    stores: PathBuf,
    paths: DataDirPaths,
    disk_space: Arc<DiskSpace>,
    events: mpsc::UnboundedSender<Event>,
}

struct Run {
    parts: Parts,
    storage: Storage,
}

impl Run {
    async fn run(&self) -> Result<(), ServeError> {
        let file = self.storage.file_bytes();
        let used = self.storage.used_bytes();
        info!(
            path = %self.storage.dir().display(),
            "current-db-size-bytes" = file,
            "current-db-size-in-use-bytes" = used,
            "defragmenting"
        );
        let new = self.begin().await?;
        let old = self.storage.dir();
        let switched = self.copy().await;
        // Delete the old directory after a switch, and the abandoned copy otherwise.
        let useless = match switched {
            Ok(true) => old,
            Ok(false) | Err(_) => new,
        };
        // After a stop or a failed switch, leave the deletion to the next start.
        if self.storage.poisoned().is_none() && switched != Err(ServeError::Stopped) {
            remove_when_closed(
                &self.parts.runtime,
                &self.parts.remover,
                closing(&useless),
                useless,
            );
        }
        switched.map(drop)
    }

    /// Checks the free space, and begins a copy in a new directory, which it returns. Retries while
    /// a snapshot is replacing the store.
    async fn begin(&self) -> Result<PathBuf, ServeError> {
        loop {
            let disk = self.parts.runtime.disk();
            let stores = self.parts.stores.clone();
            let paths = self.parts.paths.clone();
            let reserve = self.parts.disk_space.reserve_bytes();
            let begun = self.on_worker(move |storage| {
                let needed = storage.used_bytes() + reserve;
                let free = quarantine::make_room(&*disk, &paths, &stores, needed)?;
                if free < needed {
                    return Err(StorageError::NoSpace { needed, free });
                }
                let dir = generations::fresh(&*disk, &stores)?;
                match storage.begin_copy(&dir, StorageOptions::default()) {
                    Ok(()) => Ok(dir),
                    Err(error) => {
                        disk.remove_dir_all(&dir)?;
                        Err(error)
                    }
                }
            });
            match begun.await? {
                Err(StorageError::Replaced) => self.parts.runtime.sleep(INSTALL_PAUSE).await,
                begun => return begun.map_err(failed),
            }
        }
    }

    /// Copies the store step by step, and switches to the copy. Returns `false` if a snapshot
    /// replaced the store meanwhile. No retry is needed then, because a store built from a snapshot
    /// is already compact.
    async fn copy(&self) -> Result<bool, ServeError> {
        loop {
            if self.parts.disk_space.is_short() {
                self.on_worker(Storage::abandon_copy).await?;
                let text = "the disk became nearly full, so the copy was given up";
                return Err(ServeError::NotDefragmented(text.to_owned()));
            }

            let began = self.parts.runtime.now();
            let bytes = buggify!("defragment_copies_little", 100, PIECE_BYTES);
            let copied = self.on_worker(move |storage| storage.copy_piece(bytes)).await?;
            match copied.map_err(failed)? {
                Copied::Piece => {}
                Copied::All => return self.switch_to_copy().await,
                Copied::Ended => return Ok(false),
            }

            let pause = (self.parts.runtime.now() - began).min(PAUSE_MAX);
            let pause = buggify!("defragment_waits", Duration::from_secs(1), pause);
            self.parts.runtime.sleep(pause).await;
        }
    }

    /// Makes the complete copy the current store. Returns `false` if a snapshot has replaced the
    /// store meanwhile.
    async fn switch_to_copy(&self) -> Result<bool, ServeError> {
        let disk = self.parts.runtime.disk();
        let stores = self.parts.stores.clone();
        let finish = move |storage: &Storage| {
            storage.finish_copy(
                |dir| generations::prepare(&*disk, &stores, dir),
                || generations::switch_prepared(&*disk, &stores),
            )
        };
        match self.on_worker(finish).await? {
            Ok(_) => Ok(true),
            Err(StorageError::Replaced) => Ok(false),
            Err(error) => Err(failed(error)),
        }
    }

    /// Runs a job on the store's worker, unless the member has stopped.
    async fn on_worker<O: Send + 'static>(
        &self,
        job: impl FnOnce(&Storage) -> O + Send + 'static,
    ) -> Result<O, ServeError> {
        if self.parts.events.is_closed() {
            return Err(ServeError::Stopped);
        }
        let storage = self.storage.clone();
        self.parts.worker.ask(move || job(&storage)).await.ok_or(ServeError::Stopped)
    }

    fn log(&self, result: &Result<(), ServeError>, took: Duration) {
        match result {
            Ok(()) => info!(
                path = %self.storage.dir().display(),
                "current-db-size-bytes" = self.storage.file_bytes(),
                "current-db-size-in-use-bytes" = self.storage.used_bytes(),
                ?took,
                "finished defragmenting directory"
            ),
            Err(error) => warn!(%error, ?took, "failed to defragment"),
        }
    }
}

fn failed(error: StorageError) -> ServeError {
    match error {
        StorageError::NoSpace { needed, free } => ServeError::NoSpaceForCopy { needed, free },
        other => ServeError::NotDefragmented(other.to_string()),
    }
}
