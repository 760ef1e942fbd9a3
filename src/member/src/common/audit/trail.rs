//! Follows one request, and decides which lines it gets.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use mainstay_command::{
    AlarmAction, AuthOp, KeyRange, Later, LaterOf, Op, OpOutcome, Outcome, RangeEnd, Rejection,
    Txn, TxnOp, TxnOutcome,
};
use mainstay_store::machine::RELEASED_KEYS_MAX;
use mainstay_types::Revision;

use super::{Fields, Log, lock};
use crate::common::error::ServeError;

/// About how many bytes of keys a line lists one by one. Without a limit, a few transactions could
/// push the lines of other clients out of the queue.
const LISTED_BYTES_MAX: usize = 16 << 10;

/// The field `outcome`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    Ok,
    Denied,
    Failed,
    /// The request may still take effect.
    #[default]
    Unknown,
    /// In strict mode: the request is about to run.
    Started,
}

impl Verdict {
    pub fn of(error: &ServeError) -> Self {
        match error {
            ServeError::InvalidToken
            | ServeError::PasswordChanged
            | ServeError::Rejected(
                Rejection::PermissionDenied
                | Rejection::UserEmpty
                | Rejection::AuthOldRevision
                | Rejection::AuthFailed
                | Rejection::NoPasswordUser,
                _,
            ) => Self::Denied,
            ServeError::Timeout
            | ServeError::TimeoutLeaderFailed
            | ServeError::TimeoutConnectionLost
            | ServeError::TimeoutNotApplied
            | ServeError::Deadline
            | ServeError::Stopped => Self::Unknown,
            _ => Self::Failed,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Denied => "denied",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
            Self::Started => "started",
        }
    }
}

/// The record of one request. Clones share it, and the default records nothing.
#[derive(Clone, Default)]
pub struct Trail(Option<Arc<Request>>);

struct Request {
    log: Arc<Log>,
    origin: Fields,
    is_routine: bool,
    user: OnceLock<String>,
    /// The arguments, once the request is admitted.
    details: OnceLock<Fields>,
    has_entry: AtomicBool,
    is_strict: AtomicBool,
}

impl Request {
    fn fields(&self) -> Fields {
        let fields = Fields::with_capacity(320)
            .and(&self.origin)
            .text("user", self.user.get().map_or("", |it| it));
        self.details.get().into_iter().fold(fields, Fields::and)
    }
}

impl std::fmt::Debug for Trail {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Trail")
    }
}

impl Trail {
    pub(super) fn new(log: &Arc<Log>, origin: Fields, is_routine: bool) -> Self {
        let (user, details, has_entry) = Default::default();
        let is_strict = log.is_strict.into();
        Self(Some(Arc::new(Request {
            is_strict,
            log: log.clone(),
            origin,
            is_routine,
            user,
            details,
            has_entry,
        })))
    }

    /// Adds the user to all later lines. A member that lags may only recognise it on a retry.
    pub fn identify(&self, user: &str) {
        if let Some(request) = self.0.as_ref().filter(|_| !user.is_empty()) {
            request.user.get_or_init(|| user.to_owned());
        }
    }

    /// Adds the arguments to all later lines.
    pub fn describe(&self, details: Fields) {
        if let Some(request) = &self.0 {
            request.details.get_or_init(|| details);
        }
    }

    /// In strict mode, records that a request is about to run.
    ///
    /// # Errors
    /// If the output does not take the line. The request must not run then.
    pub async fn announce(&self) -> Result<(), ServeError> {
        match self.0.as_ref().filter(|it| it.log.is_strict && !it.is_routine) {
            Some(it) => it.log.write(&it.fields().text("outcome", Verdict::Started.name())).await,
            None => Ok(()),
        }
    }

    /// Records that the request begins to follow the changes of `range`.
    pub fn watches(&self, range: KeyRange, revision: Revision) {
        self.open(|| Subject::Watch(range)).inspect(|it| it.served(revision, None));
    }

    /// Lets the member clean up after the request even while a strict log cannot be written.
    pub fn stop_waiting(&self) {
        self.0.iter().for_each(|it| it.is_strict.store(false, Relaxed));
    }

    /// Records the end of the request, unless its entries speak for it.
    pub fn end(&self, verdict: Verdict, error: &str, revision: impl FnOnce() -> Revision) {
        if let Some(request) = self.0.as_ref().filter(|it| !it.has_entry.load(Relaxed))
            && (!request.is_routine || verdict == Verdict::Denied)
        {
            let fields = request.fields().text("outcome", verdict.name()).text("error", error);
            request.log.push(&fields.number("revision", revision().0), None);
        }
    }

    /// Begins the line for an access to keys, or for a command. `None` if the log is off.
    pub(crate) fn open(&self, subject: impl FnOnce() -> Subject) -> Option<Arc<Entry>> {
        let request = self.0.clone()?;
        request.has_entry.store(true, Relaxed);
        Some(Arc::new(Entry { request, subject: subject(), ending: Mutex::default() }))
    }
}

pub(crate) enum Subject {
    /// A write, or a transaction that only reads.
    Command(Op),
    Read(KeyRange),
    Watch(KeyRange),
}

/// Writes its line when it is dropped.
pub(crate) struct Entry {
    request: Arc<Request>,
    subject: Subject,
    ending: Mutex<Ending>,
}

#[derive(Default)]
struct Ending {
    verdict: Verdict,
    error: String,
    revision: Option<Revision>,
    /// Whether each transaction that has run took its branch `success`, outermost first.
    branches: Vec<bool>,
    deleted: u64,
    /// The keys that were deleted with a lease.
    released: Vec<Bytes>,
}

impl Ending {
    fn follow(&mut self, txn: &TxnOutcome) {
        self.branches.push(txn.succeeded);
        for response in &txn.responses {
            match response {
                OpOutcome::Txn(inner) => self.follow(inner),
                OpOutcome::DeleteRange { deleted, .. } => self.deleted += deleted,
                OpOutcome::Later(Later { of: LaterOf::DeleteRange(count), .. }) => {
                    self.deleted += count
                }
                _ => {}
            }
        }
    }
}

/// Like [`Trail::announce`], for the line of an `entry`.
pub(crate) async fn announce(entry: Option<&Arc<Entry>>) -> Result<(), ServeError> {
    let Some(entry) = entry.filter(|it| it.request.is_strict.load(Relaxed)) else { return Ok(()) };
    let line = entry.line(&Ending { verdict: Verdict::Started, ..Ending::default() });
    let Some(line) = line else { return Ok(()) };
    Box::pin(entry.request.log.write(&line)).await
}

impl Entry {
    pub(crate) fn served(&self, revision: Revision, txn: Option<&TxnOutcome>) {
        let mut ending = lock(&self.ending);
        *ending = Ending { verdict: Verdict::Ok, revision: Some(revision), ..Ending::default() };
        txn.into_iter().for_each(|it| ending.follow(it));
    }

    pub(crate) fn applied(&self, outcome: &Outcome, released: Vec<Bytes>) {
        match outcome {
            Outcome::Rejected(why, at) => self.failed(&ServeError::Rejected(why.clone(), *at)),
            Outcome::Txn(txn) => self.served(txn.revision, Some(txn)),
            other => self.served(other.revision(), None),
        }
        let mut ending = lock(&self.ending);
        ending.released = released;
        if let Outcome::DeleteRange { deleted, .. }
        | Outcome::Later(Later { of: LaterOf::DeleteRange(deleted), .. }) = outcome
        {
            ending.deleted = *deleted;
        }
    }

    pub(crate) fn failed(&self, error: &ServeError) {
        self.ended(Verdict::of(error), error.to_string());
    }

    pub(crate) fn ended(&self, verdict: Verdict, error: String) {
        *lock(&self.ending) = Ending { verdict, error, ..Ending::default() };
    }

    /// Returns `None` if the settings leave this line out.
    fn line(&self, ending: &Ending) -> Option<Fields> {
        let log = &self.request.log;
        let mut keys = Vec::new();
        let mut is_read = false;
        match &self.subject {
            Subject::Command(Op::Put(put)) => keys.push(("put", KeyRange::One(put.key.clone()))),
            Subject::Command(Op::DeleteRange(it)) => keys.push(("delete", it.range.clone())),
            Subject::Command(op) => {
                is_read = !has_effect(op);
                if let Op::Txn(txn) = op {
                    add_keys(&mut keys, txn, &mut ending.branches.iter());
                }
            }
            Subject::Read(range) => {
                is_read = true;
                keys = vec![("read", range.clone())];
            }
            Subject::Watch(range) => keys.push(("watch", range.clone())),
        }
        keys.extend(ending.released.iter().map(|key| ("delete", KeyRange::One(key.clone()))));
        // The keys of a lease are sorted, so any further ones follow the last.
        let unlisted = ending.released.get(RELEASED_KEYS_MAX - 1);
        keys.extend(
            unlisted
                .map(|it| ("delete", KeyRange::Span { start: it.clone(), end: RangeEnd::Open })),
        );
        let is_wanted = |(_, range): &(_, KeyRange)| {
            (!is_read || log.reads.iter().any(|it| it.meets(range)))
                && !log.ignored.iter().any(|it| it.covers(range))
        };
        let matters = keys.iter().any(is_wanted) || (keys.is_empty() && !is_read);
        if !matters && ending.verdict != Verdict::Denied {
            return None;
        }
        let mut fields = self.request.fields();
        if let Subject::Command(op) = &self.subject {
            fields = describe(fields, op);
        }
        let is_summarised = summarise(&mut keys);
        fields = fields.keys(&keys);
        if is_summarised || unlisted.is_some() {
            fields = fields.number("truncated", true);
        }
        if ending.deleted > 0 {
            fields = fields.number("deleted", ending.deleted);
        }
        let fields = fields.text("outcome", ending.verdict.name()).text("error", &ending.error);
        Some(ending.revision.into_iter().fold(fields, |it, at| it.number("revision", at.0)))
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if let Some(line) = self.line(&lock(&self.ending)) {
            self.request.log.push(&line, None);
        }
    }
}

/// Replaces the keys beyond [`LISTED_BYTES_MAX`] with one range for each kind of access that covers
/// them, so that a client cannot hide a key among many. Returns `true` if it has replaced any.
fn summarise(keys: &mut Vec<(&'static str, KeyRange)>) -> bool {
    let mut bytes = 0;
    let is_beyond = |(_, range): &(_, KeyRange)| {
        let (start, end) = range.to_wire();
        bytes += 16 + start.len() + end.len();
        bytes > LISTED_BYTES_MAX
    };
    let Some(listed) = keys.iter().position(is_beyond) else { return false };
    let mut hulls = std::collections::BTreeMap::new();
    for (op, range) in keys.split_off(listed) {
        let (start, end) = match range {
            KeyRange::One(key) => (key.clone(), Some([&key[..], &[0]].concat().into())),
            KeyRange::Span { start, end: RangeEnd::Before(end) } => (start, Some(end)),
            KeyRange::Span { start, end: RangeEnd::Open } => (start, None),
        };
        let (first, last) = hulls.remove(op).unwrap_or((start.clone(), end.clone()));
        hulls.insert(op, (start.min(first), end.zip(last).map(|(a, b)| a.max(b))));
    }
    for (op, (start, end)) in hulls {
        keys.push((
            op,
            KeyRange::Span { start, end: end.map_or(RangeEnd::Open, RangeEnd::Before) },
        ));
    }
    true
}

/// Adds the keys of the branches that have run, or of all branches if that is not known.
fn add_keys(
    keys: &mut Vec<(&'static str, KeyRange)>,
    txn: &Txn,
    branches: &mut std::slice::Iter<'_, bool>,
) {
    keys.extend(txn.compares.iter().map(|it| ("compare", it.range.clone())));
    let taken = branches.next();
    let both = [(true, &txn.success), (false, &txn.failure)].into_iter();
    for op in both.filter(|(it, _)| taken.is_none_or(|taken| taken == it)).flat_map(|it| it.1) {
        match op {
            TxnOp::Range(it) => keys.push(("read", it.range.clone())),
            TxnOp::Put(it) => keys.push(("put", KeyRange::One(it.key.clone()))),
            TxnOp::DeleteRange(it) => keys.push(("delete", it.range.clone())),
            TxnOp::Txn(inner) => add_keys(keys, inner, branches),
        }
    }
}

pub(super) fn has_effect(op: &Op) -> bool {
    match op {
        Op::Txn(txn) => !txn.is_read_only(),
        Op::Alarm { action, .. } => *action != AlarmAction::Get,
        _ => true,
    }
}

/// Adds the arguments of a command, except for the keys that it reads or writes.
pub(super) fn describe(fields: Fields, op: &Op) -> Fields {
    let with_range = |it: Fields, op, range: &KeyRange| it.keys(&[(op, range.clone())]);
    match op {
        Op::Put(put) => fields.id("lease", put.lease.0.cast_unsigned()),
        Op::Compact { revision, .. } => fields.number("before", revision),
        Op::LeaseGrant { id, ttl } => fields.id("lease", id.0.cast_unsigned()).number("ttl", ttl),
        Op::LeaseRevoke { id } => fields.id("lease", id.0.cast_unsigned()),
        Op::Alarm { action, member, alarm } => {
            let kind =
                mainstay_proto::etcdserverpb::AlarmType::try_from(*alarm).unwrap_or_default();
            let fields = fields.text("action", &format!("{action:?}")).id("target", *member);
            fields.text("alarm", kind.as_str_name())
        }
        Op::DowngradeSet { target } => fields.text("target", target.as_deref().unwrap_or_default()),
        Op::FenceChange(change) => fields.number("fenced", change.new.is_some()),
        Op::Auth(op) => match op {
            AuthOp::UserAdd { user, .. }
            | AuthOp::UserDelete { user }
            | AuthOp::UserChangePassword { user, .. } => fields.text("target", user),
            AuthOp::UserGrantRole { user, role } | AuthOp::UserRevokeRole { user, role } => {
                fields.text("target", user).text("role", role)
            }
            AuthOp::RoleGrantPermission { role, permission: Some(it) } => {
                let fields = fields.text("role", role).text("access", &format!("{:?}", it.access));
                with_range(fields, "grant", &it.range)
            }
            AuthOp::RoleRevokePermission { role, range } => {
                with_range(fields.text("role", role), "revoke", range)
            }
            AuthOp::RoleAdd { role } | AuthOp::RoleDelete { role } => fields.text("role", role),
            _ => fields,
        },
        _ => fields,
    }
}
