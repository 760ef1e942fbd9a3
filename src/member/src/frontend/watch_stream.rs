//! The watchers of one client's stream. The watch service uses this type.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mainstay_audit::{Subject, Verdict, announce};
use mainstay_budget::{Charge, Claim, Shortage};
use mainstay_command::{Event, KeyValue};
use mainstay_errors::ServeError;
use mainstay_runtime::{Executor, Runtime, yield_now};
use mainstay_store::auth::{Auth, Known, Requester, Version};
use mainstay_types::Revision;
use mainstay_watch::{Hub, Need, RegisterError, Registered, StreamId, Taken, WatchSpec};
use tokio::sync::{Notify, oneshot};

use super::handle::{Caller, Handle};

/// How long a stream that is at its memory limit waits for its client to read. If no memory is
/// freed in that time, the reservation fails.
const READ_PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub enum WatchError {
    /// The user may not read that range, the caller cannot be identified, or there is no memory.
    Denied(ServeError),
    /// The request is invalid.
    Unusable(RegisterError),
}

/// One stream of watchers. Its watchers end when it is dropped.
///
/// Invariant: the stream delivers an event only if its user may read it at that moment. A change of
/// permissions is applied before any later event is published. So the stream checks the permissions
/// after it has taken events, and drops the events of a watcher that has lost its permission.
///
/// The stream holds no lock between two calls.
pub struct WatchStream {
    handle: Handle,
    /// The caller that opened the stream.
    caller: Caller,
    id: StreamId,
    auth_state: Mutex<AuthState>,
    /// Notified when the stream has something to deliver.
    due: Arc<Notify>,
    /// The pending memory reservation for the next events, if any.
    wait: Mutex<Option<Wait>>,
}

/// A handle to the task that reserves memory for the stream's next events. Dropping it cancels the
/// task.
///
/// NB: The stream's own task must not queue for memory. It stalls when its client stops reading,
/// and would then block everyone behind it in the queue.
struct Wait {
    need: Need,
    granted: oneshot::Receiver<Result<Charge, Shortage>>,
}

impl Wait {
    /// Returns the result of the reservation, or `None` if it is still pending.
    fn outcome(&mut self) -> Option<Result<Charge, Refusal>> {
        let result = self.granted.try_recv().ok()?;
        Some(result.map_err(|shortage| Refusal { need: self.need, shortage }))
    }
}

/// A reservation that has failed.
struct Refusal {
    need: Need,
    shortage: Shortage,
}

/// What a stream has got from the hub in one step.
struct Harvest {
    taken: Taken,
    /// The watcher whose next events cannot get memory. The caller must cancel it.
    too_large: Option<Refusal>,
    /// The id of a watcher that the hub has cancelled because its history is damaged.
    unreadable: Option<i64>,
}

/// Reserves memory without a time limit. If `bytes` plus what the stream already holds exceeds the
/// claim's limit, retries for as long as the stream keeps freeing memory.
async fn reserve_patiently(
    clock: &Runtime,
    claim: &Claim,
    bytes: usize,
) -> Result<Charge, Shortage> {
    let mut before = usize::MAX;
    loop {
        match claim.reserve(bytes).await {
            // `bytes` alone would fit, and the client may free memory by reading earlier responses.
            // Retry while the total keeps shrinking.
            Err(Shortage::TooLarge { needed, most }) if bytes <= most && needed < before => {
                before = needed;
                clock.sleep(READ_PAUSE_MAX).await;
            }
            result => return result,
        }
    }
}

/// The user and the auth version with which the stream's permissions were last checked.
#[derive(Default)]
struct AuthState {
    /// The user, if one has authenticated. It is stored because a token may expire before the
    /// watchers end.
    user: Option<Known>,
    /// The `Auth::version` at the last check.
    version: Version,
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.hub().close_stream(self.id);
    }
}

impl WatchStream {
    pub(super) fn open(handle: Handle, caller: Caller, due: Arc<Notify>) -> Self {
        let waker = handle.local.stream_waker(due.clone());
        let id = handle.local.resources().hub().open_stream(Arc::new(waker), &caller.claim);
        let auth = handle.local.reader().auth();
        let auth_state = Mutex::new(AuthState { user: None, version: auth.version() });
        Self { handle, caller, id, auth_state, due, wait: Mutex::default() }
    }

    fn hub(&self) -> MutexGuard<'_, Hub> {
        self.handle.local.resources().hub()
    }

    /// Locks the hub and tells it the store's revision, which may be ahead of the hub's. So the
    /// response to a watch request is never older than what the client has read from this member.
    fn hub_for_request(&self) -> MutexGuard<'_, Hub> {
        let stored = self.handle.local.reader().revision();
        let mut hub = self.hub();
        hub.note_stored(stored);
        hub
    }

    /// Like [`WatchStream::register`], with a line in the audit log.
    pub async fn create(&self, spec: WatchSpec) -> (Result<Registered, WatchError>, Revision) {
        let entry = self.caller.trail.open(|| Subject::Watch(spec.range.clone()));
        let announced = match &entry {
            Some(entry) if self.may_watch(&spec).is_ok() => Some(entry),
            _ => None,
        };
        let (result, revision) = match announce(announced).await {
            Ok(()) => self.register(spec),
            Err(error) => (Err(WatchError::Denied(error)), self.handle.revision()),
        };
        if let Some(entry) = entry {
            match &result {
                Ok(_) => entry.served(revision, None),
                Err(WatchError::Denied(error)) => entry.failed(error),
                Err(WatchError::Unusable(error)) => entry.ended(Verdict::Failed, error.to_string()),
            }
        }
        (result, revision)
    }

    /// Adds a watcher. Also returns this member's revision, which the header of an error response
    /// needs.
    pub fn register(&self, spec: WatchSpec) -> (Result<Registered, WatchError>, Revision) {
        // Skip the permission check for a negative start revision, so that the client gets the
        // hub's error about the revision instead.
        let permitted = if spec.start < 0 { Ok(()) } else { self.may_watch(&spec) };
        let mut hub = self.hub_for_request();
        let registered = match permitted {
            Ok(()) => hub.register(self.id, spec).map_err(|error| match error {
                RegisterError::NoMemory => WatchError::Denied(Shortage::Busy.into()),
                error => WatchError::Unusable(error),
            }),
            Err(error) => Err(WatchError::Denied(error)),
        };
        (registered, hub.newest())
    }

    /// Checks that the caller may read the range, and remembers the user for later checks.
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

    /// Fails if the stream's user has a new password. The whole stream must then end, because
    /// clients log in again for a new stream, but give up on a cancelled watcher.
    pub fn check_password(&self) -> Result<(), ServeError> {
        match self.auth_state().user.as_ref() {
            Some(user) if self.handle.local.reader().auth().has_new_password(user) => {
                Err(ServeError::PasswordChanged)
            }
            _ => Ok(()),
        }
    }

    fn auth_state(&self) -> MutexGuard<'_, AuthState> {
        self.auth_state.lock().expect("a panic with this lock held ends the process")
    }

    /// Ends a watcher, and returns the member's revision. Returns `None` if there is no such
    /// watcher.
    pub fn cancel(&self, watch_id: i64) -> Option<Revision> {
        let mut hub = self.hub_for_request();
        let existed = hub.cancel(self.id, watch_id);
        existed.then(|| hub.newest())
    }

    pub(crate) fn claim(&self) -> &Claim {
        &self.caller.claim
    }

    /// Reserves additional memory for events that the stream has already taken, waiting if
    /// necessary.
    ///
    /// # Errors
    /// If the bytes can never fit.
    pub async fn reserve_rest(&self, bytes: usize) -> Result<Charge, Shortage> {
        reserve_patiently(self.handle.runtime(), self.claim(), bytes).await
    }

    /// Takes about `bytes_max` bytes of pending events and progress reports from the hub. Also
    /// returns the watchers that were just cancelled, each with its reason: a lost permission, a
    /// revision too large for the budget, or damaged history.
    ///
    /// If memory is short, the stream is woken once some is available. This is not cancel-safe:
    /// dropping the future loses events.
    pub async fn take(&self, bytes_max: usize) -> (Taken, Vec<(i64, ServeError)>) {
        let Harvest { mut taken, too_large, unreadable } = self.take_with_memory(bytes_max);
        // `ended` stays sorted by watcher id, for the binary search below.
        let mut ended = self.recheck_permissions().await;
        let mut add_ended = |id: i64, error: ServeError| {
            let position = ended.partition_point(|(other, _)| *other < id);
            ended.insert(position, (id, error));
        };
        if let Some(Refusal { need, shortage }) = too_large {
            let existed = self.cancel(need.watch_id).is_some();
            if existed {
                add_ended(need.watch_id, shortage.into());
            }
        }
        if let Some(id) = unreadable {
            let failure = self.handle.local.reader().store().read_failure();
            add_ended(id, ServeError::Rejected(failure, Revision(0)));
        }

        if !ended.is_empty() {
            let has_ended = |id: i64| ended.binary_search_by_key(&id, |(id, _)| *id).is_ok();
            taken.deliveries.retain(|delivery| !delivery.watch_id().is_some_and(has_ended));
        }
        (taken, ended)
    }

    /// Takes deliveries from the hub. Beforehand, gives the hub the memory of a completed
    /// reservation. Afterwards, starts a new reservation if the hub needs more.
    fn take_with_memory(&self, bytes_max: usize) -> Harvest {
        let mut wait = self.wait.lock().expect("a panic with this lock held ends the process");
        let outcome = wait.as_mut().and_then(Wait::outcome);
        if outcome.is_some() {
            *wait = None;
        }

        let mut hub = self.hub();
        let mut refused = None;
        match outcome {
            Some(Ok(charge)) => hub.grant(self.id, charge),
            Some(Err(refusal)) => refused = Some(refusal),
            None => {}
        }
        let taken = hub.take(self.id, bytes_max);
        let unreadable = hub.cancel_unreadable(self.id);
        drop(hub);

        // A failed reservation matters only if the hub still needs the same memory.
        let too_large = refused.filter(|refusal| taken.need == Some(refusal.need));
        let awaited = wait.as_ref().map(|wait| wait.need);
        if too_large.is_none() && taken.need != awaited {
            *wait = taken.need.map(|need| self.start_waiting(need));
        }
        Harvest { taken, too_large, unreadable }
    }

    /// Spawns a task that reserves the memory for `need` and then wakes the stream.
    fn start_waiting(&self, need: Need) -> Wait {
        let claim = self.claim().clone();
        let due = self.due.clone();
        let clock = self.handle.runtime().clone();
        let (mut grant, granted) = oneshot::channel();
        let task = async move {
            let result = tokio::select! {
                biased;
                () = grant.closed() => return,
                result = reserve_patiently(&clock, &claim, need.bytes) => result,
            };
            if grant.send(result).is_ok() {
                due.notify_one();
            }
        };
        drop(self.handle.runtime().spawn(Executor::Serve, "watch memory", task));
        Wait { need, granted }
    }

    /// If users or roles have changed, cancels the watchers that have lost their permission.
    /// Returns them in ascending order of id.
    ///
    /// If any watcher passes the check, this also updates the stream's remembered user. That is how
    /// a stream that began with authentication off gets a user, and so outlives its token.
    async fn recheck_permissions(&self) -> Vec<(i64, ServeError)> {
        let auth = self.handle.local.reader().auth();
        let Some(requester) = self.begin_recheck(&auth) else { return Vec::new() };

        // Go through the watchers in batches. `next` is the first watcher id of the next batch.
        let mut user_to_remember = None;
        let mut ended = Vec::new();
        let mut next = Some(i64::MIN);
        while let Some(from) = next {
            let page = self.hub().ranges(self.id, from);
            next = page.next;
            for (id, range) in page.ranges {
                match auth.recognise(&requester, &range) {
                    Ok(user) => user_to_remember = user_to_remember.or(user),
                    Err(rejection) => {
                        self.hub().cancel(self.id, id);
                        ended.push((id, ServeError::Rejected(rejection, Revision(0))));
                    }
                }
            }
            if next.is_some() {
                yield_now().await;
            }
        }

        if user_to_remember.is_some() {
            self.auth_state().user = user_to_remember;
        }
        ended
    }

    /// Records that the stream is being checked against `auth`, and returns whose permissions to
    /// check. Returns `None` if users and roles have not changed since the last check.
    fn begin_recheck(&self, auth: &Auth) -> Option<Requester> {
        let mut auth_state = self.auth_state();
        if auth_state.version == auth.version() {
            return None;
        }
        auth_state.version = auth.version();

        let requester = match &auth_state.user {
            Some(user) => auth.renewed(user),
            // The watchers were created while authentication was off, so identify the user now.
            None => self.handle.identify(&self.caller, auth).unwrap_or_default(),
        };
        Some(requester)
    }

    /// Triggers the periodic progress reports of the watchers with `progress_notify`.
    pub async fn progress_tick(&self) {
        // Go through the watchers in batches, and release the hub's lock in between.
        let mut next = Some(i64::MIN);
        while let Some(from) = next {
            next = self.hub().progress_tick(self.id, from);
            yield_now().await;
        }
    }

    /// Asks the hub for a progress report for the whole stream.
    pub fn request_progress(&self) {
        self.hub_for_request().request_progress(self.id);
    }

    /// Returns the key-value pair that an event replaced, unless a compaction has removed it.
    ///
    /// # Errors
    /// If the pair is damaged.
    pub fn previous(&self, event: &Event) -> Result<Option<KeyValue>, ServeError> {
        let previous = self.handle.local.reader().store().previous(event);
        previous.map_err(|rejection| ServeError::Rejected(rejection, Revision(0)))
    }
}
