//! Follows one request, and decides which lines it gets.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use mainstay_command::{
    AlarmAction, AuthOp, KeyRange, Later, LaterOf, Op, OpOutcome, Outcome, RangeEnd, Rejection,
    Txn, TxnOp, TxnOutcome,
};
use mainstay_errors::ServeError;
use mainstay_store::machine::RELEASED_KEYS_MAX;
use mainstay_types::Revision;

use super::denials::Kind;
use super::json::Access;
use super::{Fields, Log, lock};

/// About how many bytes of keys a line lists one by one. Without a limit, a few transactions could
/// push the lines of other clients out of the queue.
const LISTED_BYTES_MAX: usize = 16 << 10;

/// What a listed key counts against `LISTED_BYTES_MAX` beyond its own bytes.
const KEY_OVERHEAD_BYTES: usize = 16;

/// A longer denial gets the short form, which JSON's escapes can blow up to about 3 KB.
const DENIAL_BYTES_MAX: usize = 1024;

/// The initial capacity of a line. Most lines need no more.
const LINE_BYTES: usize = 320;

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

/// What is known about a request when it arrives.
#[derive(Default)]
pub struct Source {
    /// The fields that all its lines have.
    pub fields: Fields,
    /// The caller's address without the port.
    pub host: String,
    pub method: String,
    /// Whether it gets no line unless it is denied or opens an [`Entry`].
    pub is_routine: bool,
    /// Whether the member serves only known callers.
    pub needs_user: bool,
}

struct Request {
    log: Arc<Log>,
    source: Source,
    /// Set once the caller is known. It is empty if authentication is off.
    user: OnceLock<String>,
    /// The arguments, once the request is admitted.
    details: OnceLock<Details>,
    has_entry: AtomicBool,
    is_announced: AtomicBool,
    is_strict: AtomicBool,
}

#[derive(Default)]
struct Details {
    fields: Fields,
    /// The name with which the caller tries to log in.
    login: String,
}

/// A line that is not formatted yet.
struct Line<'a> {
    op: Option<&'a Op>,
    keys: Vec<Access>,
    ending: &'a Ending,
}

impl Request {
    fn is_from_stranger(&self) -> bool {
        self.source.needs_user && self.user.get().is_none()
    }

    /// Returns the name of a login, or else that of the caller.
    fn user_name(&self) -> &str {
        let login = self.details.get().map(|it| &it.login).filter(|it| !it.is_empty());
        login.or(self.user.get()).map_or("", String::as_str)
    }

    /// Sends the last line of an access to the output where it belongs.
    fn record(&self, mut line: Line<'_>) {
        // A member that lags may take a new user for a stranger, whose deletions must not get lost.
        let is_strangers = self.is_from_stranger() && line.ending.released.is_empty();
        if line.ending.verdict != Verdict::Denied && !is_strangers {
            return self.log.main.push(&self.format(&mut line));
        }

        let is_listed = lock(&self.log.tally).note(Kind {
            host: self.source.host.clone(),
            user: self.user.get().cloned().unwrap_or_default(),
            method: self.source.method.clone(),
        });
        if is_listed {
            let whole = self.format(&mut line);
            let fits = whole.bytes() <= DENIAL_BYTES_MAX;
            self.log.denials.push(&if fits { whole } else { self.format_short(&line) });
        }
    }

    /// In strict mode, writes a line with the outcome `started`, and waits for the output.
    async fn announce(&self, op: Option<&Op>, keys: Vec<Access>) -> Result<(), ServeError> {
        let ending = &Ending { verdict: Verdict::Started, ..Ending::default() };
        self.log.main.write(&self.format(&mut Line { op, keys, ending })).await
    }

    fn must_announce(&self) -> bool {
        self.is_strict.load(Relaxed) && !self.is_from_stranger()
    }

    fn format(&self, Line { op, keys, ending }: &mut Line<'_>) -> Fields {
        let mut fields = Fields::with_capacity(LINE_BYTES).and(&self.source.fields);
        fields = fields.text("user", self.user_name());
        if let Some(details) = self.details.get() {
            fields = fields.and(&details.fields);
        }
        if let Some(op) = op {
            fields = describe(fields, op);
        }
        let is_summarised = summarise(keys);
        fields = fields.keys(keys);
        if is_summarised || ending.may_lack_released_keys() {
            fields = fields.number("truncated", true);
        }
        if ending.deleted > 0 {
            fields = fields.number("deleted", ending.deleted);
        }
        fields = fields.text("outcome", ending.verdict.name()).text("error", &ending.error);
        if let Some(revision) = ending.revision {
            fields = fields.number("revision", revision.0);
        }
        fields
    }

    fn format_short(&self, Line { keys, ending, .. }: &Line<'_>) -> Fields {
        let fields = self.source.fields.clone().short_text("user", self.user_name());
        let fields = fields.first_key(keys).number("truncated", true);
        fields.text("outcome", ending.verdict.name()).short_text("error", &ending.error)
    }
}

impl std::fmt::Debug for Trail {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Trail")
    }
}

impl Trail {
    pub(super) fn new(log: &Arc<Log>, source: Source) -> Self {
        Self(Some(Arc::new(Request {
            log: log.clone(),
            source,
            user: OnceLock::new(),
            details: OnceLock::new(),
            has_entry: AtomicBool::new(false),
            is_announced: AtomicBool::new(false),
            is_strict: AtomicBool::new(log.is_strict),
        })))
    }

    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Adds a `user` who exists to all later lines. An empty one means that authentication is off.
    /// A member that lags may only recognise the user on a retry.
    pub fn identify(&self, user: &str) {
        if let Some(request) = &self.0
            && (request.source.needs_user || !user.is_empty())
        {
            request.user.get_or_init(|| user.to_owned());
        }
    }

    /// Adds the arguments to all later lines. `login` is a name that the caller has yet to prove.
    pub fn describe(&self, fields: Fields, login: String) {
        if let Some(request) = &self.0 {
            request.details.get_or_init(|| Details { fields, login });
        }
    }

    /// In strict mode, records that a request is about to run. Call it only after the caller has
    /// been authorised, or any client could fill the log. For a command, [`announce`] does this.
    ///
    /// # Errors
    /// If the output does not take the line. The request must not run then.
    pub async fn announce(&self) -> Result<(), ServeError> {
        let Some(request) = &self.0 else { return Ok(()) };
        let is_due = !request.source.is_routine && !request.is_announced.load(Relaxed);
        if is_due && request.must_announce() {
            Box::pin(request.announce(None, Vec::new())).await?;
            request.is_announced.store(true, Relaxed);
        }
        Ok(())
    }

    /// Records that the request begins to follow the changes of `range`.
    pub fn watches(&self, range: KeyRange, revision: Revision) {
        if let Some(entry) = self.open(|| Subject::Watch(range)) {
            entry.served(revision, None);
        }
    }

    /// Lets the member clean up after the request even while a strict log cannot be written.
    pub fn stop_waiting(&self) {
        if let Some(request) = &self.0 {
            request.is_strict.store(false, Relaxed);
        }
    }

    /// Records the end of the request, unless its entries speak for it.
    pub fn end(&self, verdict: Verdict, error: &str, revision: impl FnOnce() -> Revision) {
        if let Some(request) = &self.0
            && !request.has_entry.load(Relaxed)
            && (!request.source.is_routine || verdict == Verdict::Denied)
        {
            let error = error.to_owned();
            let revision = Some(revision());
            let ending = &Ending { verdict, error, revision, ..Ending::default() };
            request.record(Line { op: None, keys: Vec::new(), ending });
        }
    }

    /// Begins the line for an access to keys, or for a command. `None` if the log is off.
    pub fn open(&self, subject: impl FnOnce() -> Subject) -> Option<Arc<Entry>> {
        let request = self.0.clone()?;
        request.has_entry.store(true, Relaxed);
        Some(Arc::new(Entry { request, subject: subject(), ending: Mutex::default() }))
    }
}

pub enum Subject {
    /// A write, or a transaction that only reads.
    Command(Op),
    Read(KeyRange),
    Watch(KeyRange),
}

impl Subject {
    /// Returns the keys that it reads or writes. `branches` is [`Ending::branches`].
    fn keys(&self, branches: &[bool]) -> Vec<Access> {
        match self {
            Self::Command(Op::Put(put)) => vec![Access::new("put", KeyRange::One(put.key.clone()))],
            Self::Command(Op::DeleteRange(delete)) => {
                vec![Access::new("delete", delete.range.clone())]
            }
            Self::Command(Op::Txn(txn)) => {
                let mut keys = Vec::new();
                add_keys(&mut keys, txn, &mut branches.iter());
                keys
            }
            Self::Command(_) => Vec::new(),
            Self::Read(range) => vec![Access::new("read", range.clone())],
            Self::Watch(range) => vec![Access::new("watch", range.clone())],
        }
    }

    fn op(&self) -> Option<&Op> {
        match self {
            Self::Command(op) => Some(op),
            Self::Read(_) | Self::Watch(_) => None,
        }
    }

    fn is_read(&self) -> bool {
        match self {
            Self::Command(op) => !has_effect(op),
            Self::Read(_) => true,
            Self::Watch(_) => false,
        }
    }
}

/// Writes its line when it is dropped.
pub struct Entry {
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
    /// The keys that were deleted with a lease, in byte order. The machine lists only the first
    /// [`RELEASED_KEYS_MAX`], so a list of that length may be incomplete.
    released: Vec<Bytes>,
}

impl Ending {
    fn may_lack_released_keys(&self) -> bool {
        self.released.len() >= RELEASED_KEYS_MAX
    }

    /// Adds a deletion for each released key to `keys`. If the list may be incomplete, also adds
    /// the open range from its last key, which covers the missing ones.
    fn add_released(&self, keys: &mut Vec<Access>) {
        let delete = |range| Access::new("delete", range);
        keys.extend(self.released.iter().map(|key| delete(KeyRange::One(key.clone()))));
        if self.may_lack_released_keys() {
            let last_listed = self.released[RELEASED_KEYS_MAX - 1].clone();
            keys.push(delete(KeyRange::Span { start: last_listed, end: RangeEnd::Open }));
        }
    }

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
pub async fn announce(entry: Option<&Arc<Entry>>) -> Result<(), ServeError> {
    let Some(entry) = entry.filter(|it| it.request.must_announce()) else { return Ok(()) };
    let keys = entry.subject.keys(&[]);
    if !entry.is_wanted(&keys) {
        return Ok(());
    }
    Box::pin(entry.request.announce(entry.subject.op(), keys)).await
}

impl Entry {
    pub fn served(&self, revision: Revision, txn: Option<&TxnOutcome>) {
        let mut ending = lock(&self.ending);
        *ending = Ending { verdict: Verdict::Ok, revision: Some(revision), ..Ending::default() };
        if let Some(txn) = txn {
            ending.follow(txn);
        }
    }

    pub fn applied(&self, outcome: &Outcome, released: Vec<Bytes>) {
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

    pub fn failed(&self, error: &ServeError) {
        self.ended(Verdict::of(error), error.to_string());
    }

    pub fn ended(&self, verdict: Verdict, error: String) {
        *lock(&self.ending) = Ending { verdict, error, ..Ending::default() };
    }

    /// Returns `true` if the settings ask for a line about this access to `keys`.
    fn is_wanted(&self, keys: &[Access]) -> bool {
        let is_read = self.subject.is_read();
        if keys.is_empty() {
            return !is_read;
        }
        let log = &self.request.log;
        keys.iter().any(|Access { range, .. }| {
            let is_selected = !is_read || log.reads.iter().any(|prefix| prefix.meets(range));
            is_selected && !log.ignored.iter().any(|prefix| prefix.covers(range))
        })
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let ending = &*lock(&self.ending);
        let mut keys = self.subject.keys(&ending.branches);
        ending.add_released(&mut keys);
        if self.is_wanted(&keys) || ending.verdict == Verdict::Denied {
            self.request.record(Line { op: self.subject.op(), keys, ending });
        }
    }
}

/// Replaces the keys beyond [`LISTED_BYTES_MAX`] with one range for each kind of access that covers
/// them, so that a client cannot hide a key among many. Returns `true` if it has replaced any.
fn summarise(keys: &mut Vec<Access>) -> bool {
    let listed = count_listable(keys);
    if listed == keys.len() {
        return false;
    }

    let mut hulls: BTreeMap<&str, Hull> = BTreeMap::new();
    for Access { op, range } in keys.split_off(listed) {
        let mut hull = Hull::of(range);
        if let Some(earlier) = hulls.remove(op) {
            hull = hull.union(earlier);
        }
        hulls.insert(op, hull);
    }
    for (op, Hull { start, end }) in hulls {
        keys.push(Access::new(op, KeyRange::Span { start, end }));
    }
    true
}

/// Returns how many of the first `keys` fit into [`LISTED_BYTES_MAX`].
fn count_listable(keys: &[Access]) -> usize {
    let mut bytes = 0;
    for (count, access) in keys.iter().enumerate() {
        let (start, end) = access.range.to_wire();
        bytes += KEY_OVERHEAD_BYTES + start.len() + end.len();
        if bytes > LISTED_BYTES_MAX {
            return count;
        }
    }
    keys.len()
}

/// The smallest span that covers some ranges.
struct Hull {
    start: Bytes,
    end: RangeEnd,
}

impl Hull {
    fn of(range: KeyRange) -> Self {
        match range {
            KeyRange::One(key) => {
                let next_key = [&key[..], &[0]].concat();
                Self { start: key, end: RangeEnd::Before(next_key.into()) }
            }
            KeyRange::Span { start, end } => Self { start, end },
        }
    }

    fn union(self, other: Self) -> Self {
        let end = match (self.end, other.end) {
            (RangeEnd::Before(own), RangeEnd::Before(other)) => RangeEnd::Before(own.max(other)),
            _ => RangeEnd::Open,
        };
        Self { start: self.start.min(other.start), end }
    }
}

/// Adds the keys of the branches that have run, or of all branches if that is not known.
fn add_keys(keys: &mut Vec<Access>, txn: &Txn, branches: &mut std::slice::Iter<'_, bool>) {
    keys.extend(txn.compares.iter().map(|it| Access::new("compare", it.range.clone())));
    let succeeded = branches.next().copied();
    let success: &[TxnOp] = if succeeded == Some(false) { &[] } else { &txn.success };
    let failure: &[TxnOp] = if succeeded == Some(true) { &[] } else { &txn.failure };
    for op in success.iter().chain(failure) {
        match op {
            TxnOp::Range(it) => keys.push(Access::new("read", it.range.clone())),
            TxnOp::Put(it) => keys.push(Access::new("put", KeyRange::One(it.key.clone()))),
            TxnOp::DeleteRange(it) => keys.push(Access::new("delete", it.range.clone())),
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
        Op::RevocationChange(change) => {
            let revoked = Vec::from_iter(change.revoked.iter().map(|it| it.id.as_str()));
            let fields = fields.text("revoked", &revoked.join(","));
            fields.text("reinstated", &change.reinstated.join(","))
        }
        Op::Auth(op) => describe_auth(fields, op),
        _ => fields,
    }
}

fn describe_auth(fields: Fields, op: &AuthOp) -> Fields {
    match op {
        AuthOp::UserAdd { user, .. }
        | AuthOp::UserDelete { user }
        | AuthOp::UserChangePassword { user, .. } => fields.text("target", user),
        AuthOp::UserGrantRole { user, role } | AuthOp::UserRevokeRole { user, role } => {
            fields.text("target", user).text("role", role)
        }
        AuthOp::RoleGrantPermission { role, permission: Some(permission) } => {
            let access = format!("{:?}", permission.access);
            let fields = fields.text("role", role).text("access", &access);
            fields.keys(&[Access::new("grant", permission.range.clone())])
        }
        AuthOp::RoleRevokePermission { role, range } => {
            fields.text("role", role).keys(&[Access::new("revoke", range.clone())])
        }
        AuthOp::RoleAdd { role } | AuthOp::RoleDelete { role } => fields.text("role", role),
        _ => fields,
    }
}
