//! Checks once a second that the member's files are still in place, so that even an idle member
//! notices if they are deleted or moved.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_datadir::DataDirPaths;
use mainstay_datadir::presence::Presence;
use mainstay_runtime::{Instant, Runtime, Worker};
use tokio::sync::mpsc;

use super::event::Event;

const INTERVAL: Duration = Duration::from_secs(1);

/// The schedule of the checks, and the worker that runs them.
pub(super) struct FileCheck {
    worker: Worker,
    presence: Arc<Mutex<Presence>>,
    events: mpsc::UnboundedSender<Event>,
    due: Instant,
}

impl FileCheck {
    pub(super) fn new(
        runtime: &Runtime,
        paths: &DataDirPaths,
        events: mpsc::UnboundedSender<Event>,
    ) -> Self {
        Self {
            worker: runtime.worker("file check"),
            presence: Arc::new(Mutex::new(Presence::new(runtime.disk(), paths))),
            events,
            due: runtime.now(),
        }
    }

    /// Starts a check if one is due and the previous check has finished. Returns whether it started
    /// one.
    pub(super) fn start_if_due(&mut self, now: Instant) -> bool {
        // A running check holds a second reference to `presence`.
        if now < self.due || Arc::strong_count(&self.presence) > 1 {
            return false;
        }
        self.due = now + INTERVAL;
        let presence = self.presence.clone();
        let events = self.events.clone();
        self.worker.run(move || {
            let mut presence = presence.lock().expect("a panic ends the process");
            if let Err(error) = presence.check() {
                // An error means that the driver has ended.
                let _ = events.send(Event::FilesGone(error.to_string()));
            }
        });
        true
    }
}
