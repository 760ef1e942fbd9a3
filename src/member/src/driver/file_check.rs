//! Checks once a second that the member's files are still in place, so that even an idle member
//! notices if they are deleted or moved. It also announces the move to the layout of format level
//! 4, as soon as the cluster has that level.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_runtime::{Disk, Instant, Runtime, Worker};
use mainstay_store::datadir::presence::Presence;
use mainstay_store::datadir::{self, DataDirPaths, LAYOUT_LEVEL};
use mainstay_types::FormatLevel;
use tokio::sync::mpsc;
use tracing::warn;

use super::event::Event;

const INTERVAL: Duration = Duration::from_secs(1);

/// The schedule of the checks, and the worker that runs them.
pub(super) struct FileCheck {
    worker: Worker,
    files: Arc<Mutex<Files>>,
    events: mpsc::UnboundedSender<Event>,
    due: Instant,
    /// The cluster's level at the previous check.
    level: FormatLevel,
}

struct Files {
    disk: Arc<dyn Disk>,
    paths: DataDirPaths,
    presence: Presence,
    is_announced: bool,
    has_warned: bool,
}

impl Files {
    /// Announces the move once. After an error, such as a full disk, the next check tries again.
    fn announce(&mut self) {
        if self.is_announced {
            return;
        }
        match datadir::announce(&*self.disk, &self.paths) {
            Ok(()) => self.is_announced = true,
            Err(_) if self.has_warned => {}
            Err(error) => {
                warn!(%error, "could not create the file member/snap/db");
                self.has_warned = true;
            }
        }
    }
}

impl FileCheck {
    pub(super) fn new(
        runtime: &Runtime,
        paths: &DataDirPaths,
        events: mpsc::UnboundedSender<Event>,
    ) -> Self {
        let (disk, presence) = (runtime.disk(), Presence::new(runtime.disk(), paths));
        let files =
            Files { disk, paths: paths.clone(), presence, is_announced: false, has_warned: false };
        Self {
            worker: runtime.worker("file check"),
            files: Arc::new(Mutex::new(files)),
            events,
            due: runtime.now(),
            level: FormatLevel::UNSET,
        }
    }

    /// Starts a check if one is due or the cluster's `level` has changed, and the previous check
    /// has finished. Returns whether it started one.
    pub(super) fn start_if_due(&mut self, now: Instant, level: FormatLevel) -> bool {
        // A running check holds a second reference to `files`.
        if (now < self.due && level == self.level) || Arc::strong_count(&self.files) > 1 {
            return false;
        }
        (self.due, self.level) = (now + INTERVAL, level);
        let (files, events) = (self.files.clone(), self.events.clone());
        self.worker.run(move || {
            let mut files = files.lock().expect("a panic ends the process");
            if let Err(error) = files.presence.check() {
                // An error means that the driver has ended.
                let _ = events.send(Event::FilesGone(error.to_string()));
            } else if level >= LAYOUT_LEVEL {
                files.announce();
            }
        });
        true
    }
}
