//! The watchers of one client's stream. The watch service uses this type.

use std::sync::{Arc, Mutex, MutexGuard};

use mainstay_store::auth::Known;
use mainstay_store::command::{Event, KeyValue, Rejection};
use mainstay_store::watch::{Hub, RegisterError, Registered, StreamId, Taken, WatchSpec};
use mainstay_types::Revision;
use tokio::sync::Notify;

use super::handle::{Caller, Handle};
use crate::common::error::ServeError;

/// The reason for not adding a watcher.
#[derive(Debug)]
pub enum WatchError {
    /// The user may not read that range, or the caller cannot be identified.
    Denied(ServeError),
    /// The request is invalid.
    Unusable(RegisterError),
}

/// One stream of watchers. Its watchers end when it is dropped.
///
/// Invariant: the stream delivers an event only if its user may read it at that moment. A change of permissions is
/// applied before any later event is published. So the stream checks the permissions after it has taken events,
/// and drops the events of a watcher that has lost its permission.
///
/// The stream holds no lock between two calls.
pub struct WatchStream {
    handle: Handle,
    /// The caller that opened the stream.
    caller: Caller,
    id: StreamId,
    auth_state: Mutex<AuthState>,
}

/// The basis of the last check of the stream's permissions.
#[derive(Default)]
struct AuthState {
    /// The user, if one has authenticated. It is stored because a token may expire before the watchers end.
    user: Option<Known>,
    /// Whether authentication was on, and the auth revision.
    by: (bool, u64),
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.hub().close_stream(self.id);
    }
}

impl WatchStream {
    pub(super) fn open(handle: Handle, caller: Caller, due: Arc<Notify>) -> Self {
        let waker = handle.local.stream_waker(due);
        let id = handle.local.resources().hub().open_stream(Arc::new(waker));
        let auth = handle.local.reader().auth();
        let auth_state = Mutex::new(AuthState { user: None, by: auth.version() });
        Self { handle, caller, id, auth_state }
    }

    fn hub(&self) -> MutexGuard<'_, Hub> {
        self.handle.local.resources().hub()
    }

    /// Locks the hub for a request of the client. The response will not be older than anything that the client has read here.
    fn hub_for_request(&self) -> MutexGuard<'_, Hub> {
        let stored = self.handle.local.reader().revision();
        let mut hub = self.hub();
        hub.note_stored(stored);
        hub
    }

    /// Adds a watcher. Also returns the member's revision.
    pub fn register(&self, spec: WatchSpec) -> (Result<Registered, WatchError>, Revision) {
        let permitted = if spec.start < 0 { Ok(()) } else { self.may_watch(&spec) };
        let mut hub = self.hub_for_request();
        let registered = match permitted {
            Ok(()) => hub.register(self.id, spec).map_err(WatchError::Unusable),
            Err(error) => Err(WatchError::Denied(error)),
        };
        (registered, hub.newest())
    }

    fn may_watch(&self, spec: &WatchSpec) -> Result<(), ServeError> {
        let auth = self.handle.local.reader().auth();
        let who = self.handle.identify(&self.caller, &auth)?;
        let known = auth.recognise(&who, &spec.range);
        let known = known.map_err(|rejection| ServeError::Rejected(rejection, Revision(0)))?;
        if known.is_some() {
            self.auth_state().user = known;
        }
        Ok(())
    }

    fn auth_state(&self) -> MutexGuard<'_, AuthState> {
        self.auth_state.lock().expect("a panic with this lock held ends the process")
    }

    /// Ends a watcher, and returns the member's revision. Returns `None` if there is no such watcher.
    pub fn cancel(&self, watch_id: i64) -> Option<Revision> {
        let mut hub = self.hub_for_request();
        hub.cancel(self.id, watch_id).then(|| hub.newest())
    }

    /// Takes up to about `bytes_max` bytes of due events and reports. Also returns the watchers that have just
    /// ended because their user may not read their range any more.
    pub fn take(&self, bytes_max: usize) -> (Taken, Vec<(i64, Rejection)>) {
        let mut taken = self.hub().take(self.id, bytes_max);
        let ended = self.recheck_permissions();
        if !ended.is_empty() {
            let has_ended = |id: i64| ended.iter().any(|(ended, _)| *ended == id);
            taken.deliveries.retain(|delivery| !delivery.watch_id().is_some_and(has_ended));
        }
        (taken, ended)
    }

    /// Ends the watchers that have lost their permission, if permissions have changed.
    fn recheck_permissions(&self) -> Vec<(i64, Rejection)> {
        let auth = self.handle.local.reader().auth();
        let mut auth_state = self.auth_state();
        if auth_state.by == auth.version() {
            return Vec::new();
        }
        auth_state.by = auth.version();
        let who = match &auth_state.user {
            Some(known) => auth.renewed(known),
            // The watchers began while authentication was off.
            None => self.handle.identify(&self.caller, &auth).unwrap_or_default(),
        };
        drop(auth_state);
        let (mut user, mut ended) = (None, Vec::new());
        let mut hub = self.hub();
        for (id, range) in hub.ranges(self.id) {
            match auth.recognise(&who, &range) {
                Ok(known) => user = user.or(known),
                Err(rejection) => {
                    hub.cancel(self.id, id);
                    ended.push((id, rejection));
                }
            }
        }
        drop(hub);
        if user.is_some() {
            self.auth_state().user = user;
        }
        ended
    }

    /// Makes progress reports due for the watchers that requested them at regular intervals.
    pub fn progress_tick(&self) {
        self.hub().progress_tick(self.id);
    }

    /// Makes a progress report for the whole stream due.
    pub fn request_progress(&self) {
        self.hub_for_request().request_progress(self.id);
    }

    /// Returns the key-value pair that an event replaced, unless a compaction has removed it.
    pub fn previous(&self, event: &Event) -> Option<KeyValue> {
        self.handle.local.reader().store().previous(event).ok().flatten()
    }
}
