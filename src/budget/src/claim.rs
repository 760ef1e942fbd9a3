//! The handles through which connections and requests use a shared pool. Dropping a handle returns
//! its bytes to the pool.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use bytes::Bytes;
use mainstay_runtime::timeout;
use mainstay_types::IdentityId;
use tokio::sync::oneshot;

use crate::ledger::{AccountId, ClaimId, Ledger, PREPAID, Place, Signals, Waiter};
use crate::rules::{REVIEW_INTERVAL, TOO_MUCH_HELD};
use crate::{Budget, Pool, Shortage};

/// The properties of a request that affect its admission.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestKind {
    /// The request stays open as long as its client wants, like a watch stream.
    pub is_long_lived: bool,
    /// The request is a lease renewal or a health probe, so it may use a reserve that others
    /// cannot.
    pub is_vital: bool,
}

/// The account through which one connection draws memory from a pool. Clones share the account.
#[derive(Clone)]
pub struct Account(Arc<OpenAccount>);

struct OpenAccount {
    budget: Budget,
    pool: Pool,
    identity: IdentityId,
    id: AccountId,
}

impl Drop for OpenAccount {
    fn drop(&mut self) {
        self.budget.ledger().close_account(self.id);
    }
}

impl Account {
    pub(crate) fn open(budget: &Budget, pool: Pool, identity: &str) -> Self {
        let mut ledger = budget.ledger();
        let id = ledger.open_account(pool, identity);
        let identity = ledger.accounts[id].identity;
        Self(Arc::new(OpenAccount { budget: budget.clone(), pool, identity, id }))
    }

    /// Opens a claim whose request needs `bytes` from its beginning to its end.
    ///
    /// # Errors
    /// If the memory is used up.
    pub fn admit(&self, bytes: usize, kind: RequestKind) -> Result<Claim, Shortage> {
        let mut ledger = self.0.budget.ledger();
        let bytes = bytes + PREPAID;
        if kind.is_long_lived {
            ledger.admit_held(self.0.id, bytes, kind.is_vital)?;
            let claim = self.open_claim(&mut ledger, bytes, 0);
            claim.note_renewals(kind);
            Ok(claim)
        } else {
            ledger.admit(self.0.id, bytes, kind.is_vital)?;
            Ok(self.open_claim(&mut ledger, 0, bytes))
        }
    }

    /// Makes this account pay for `connection`, the claim for the connection's own buffers. Does
    /// nothing unless the account belongs to a known client. If the account cannot afford the
    /// claim, the connection stays in the unauthenticated pool. The connection can still make short
    /// calls there, until newer connections displace it.
    ///
    /// # Errors
    /// If the connection could not be transferred, and the request is long-lived.
    pub fn adopt(&self, connection: &Claim, kind: RequestKind) -> Result<(), Shortage> {
        if self.0.pool == Pool::Clients {
            connection.transfer_for(self, kind);
            connection.note_renewals(kind);
            if kind.is_long_lived && connection.pool() != Some(Pool::Clients) {
                self.0.budget.ledger().note_rejection(self.0.id, TOO_MUCH_HELD);
                return Err(Shortage::Busy);
            }
        }
        Ok(())
    }

    /// Opens a claim without an admission check, for memory that is already allocated.
    pub fn claim(&self) -> Claim {
        self.open_claim(&mut self.0.budget.ledger(), 0, PREPAID)
    }

    /// Opens the claim of a new connection, which holds `bytes`. If the pool is full, other
    /// connections are shed.
    ///
    /// # Panics
    /// In [`Pool::Clients`]. A connection gets there with [`Account::adopt`].
    pub fn connect(&self, bytes: usize) -> Claim {
        assert_ne!(self.0.pool, Pool::Clients, "a new connection has no known client");
        self.open_claim(&mut self.0.budget.ledger(), bytes + PREPAID, 0)
    }

    /// Opens a claim that starts with `held` long-lived bytes and `base` transient bytes.
    fn open_claim(&self, ledger: &mut Ledger, held: usize, base: usize) -> Claim {
        let signals = Arc::new(Signals::default());
        let id = ledger.open_claim(self.0.id, signals.clone());
        ledger.update(id, |row| {
            row.held = held;
            row.base = base;
        });
        let first = self.clone();
        let transferred = OnceLock::new();
        Claim(Some(Arc::new(OpenClaim { first, transferred, id, signals })))
    }
}

/// The memory of one request or connection. Clones share it. The default has no limit, and is for
/// the member's own work.
///
/// One task must wait for [`Claim::shed`], and then drop everything that the request holds.
#[derive(Clone, Default)]
pub struct Claim(Option<Arc<OpenClaim>>);

struct OpenClaim {
    /// The account that pays, unless the claim was transferred.
    first: Account,
    transferred: OnceLock<Account>,
    id: ClaimId,
    signals: Arc<Signals>,
}

impl Drop for OpenClaim {
    fn drop(&mut self) {
        self.budget().ledger().close_claim(self.id);
    }
}

impl OpenClaim {
    fn budget(&self) -> &Budget {
        &self.first.0.budget
    }

    fn account(&self) -> &OpenAccount {
        &self.transferred.get().unwrap_or(&self.first).0
    }

    /// Charges `bytes` if that is possible without waiting. Returns whether it did.
    fn try_add(&self, bytes: usize) -> bool {
        if bytes == 0 {
            return true;
        }
        let within_prepaid =
            |before: usize| before.checked_add(bytes).filter(|sum| *sum <= PREPAID);
        let prepaid =
            self.signals.charged.try_update(Ordering::Relaxed, Ordering::Relaxed, within_prepaid);
        if prepaid.is_ok() {
            return true;
        }
        self.budget().ledger().try_reserve(self.id, bytes)
    }

    /// Charges `bytes` unconditionally. The ledger already counts the first `PREPAID` bytes of each
    /// claim, so it needs an update only when the total exceeds them.
    fn add(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let before = self.signals.charged.fetch_add(bytes, Ordering::Relaxed);
        if before + bytes > PREPAID {
            self.budget().ledger().update(self.id, |_| ());
        }
    }

    /// Frees `bytes`. Updates the ledger only if the total exceeded the `PREPAID` bytes.
    fn remove(&self, bytes: usize) {
        let before = self.signals.charged.fetch_sub(bytes, Ordering::Relaxed);
        if before > PREPAID {
            self.budget().ledger().update(self.id, |_| ());
        }
    }

    /// Queues a reservation of `bytes`, and waits until the ledger grants or rejects it. Meanwhile,
    /// regularly makes the ledger check whether the queue is stuck.
    async fn wait(&self, bytes: usize) -> Result<(), Shortage> {
        let runtime = &self.budget().0.runtime;
        let (reply, result) = oneshot::channel();
        let place = self.budget().ledger().enqueue(Waiter { claim: self.id, bytes, reply })?;
        let mut waiting = Waiting { claim: self, bytes, place, result };
        loop {
            match timeout(runtime, REVIEW_INTERVAL, &mut waiting.result).await {
                Ok(result) => return result.expect("the ledger responds to each waiter"),
                Err(_) => self.budget().ledger().review(self.account().pool, runtime.now()),
            }
        }
    }
}

/// The guard of a queued reservation. Dropping it dequeues the reservation, and frees the bytes if
/// they were granted just before the wait was cancelled.
struct Waiting<'a> {
    claim: &'a OpenClaim,
    bytes: usize,
    place: Place,
    result: oneshot::Receiver<Result<(), Shortage>>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut ledger = self.claim.budget().ledger();
        ledger.dequeue(self.place);
        if self.result.try_recv() == Ok(Ok(())) {
            self.claim.signals.charged.fetch_sub(self.bytes, Ordering::Relaxed);
        }
        ledger.update(self.claim.id, |_| ());
    }
}

impl Claim {
    /// Charges memory before it is allocated. Waits while the pool is short of memory.
    ///
    /// # Errors
    /// If the bytes cannot fit beside the long-lived memory.
    pub async fn reserve(&self, bytes: usize) -> Result<Charge, Shortage> {
        if let Some(open) = &self.0
            && !open.try_add(bytes)
        {
            // The box keeps the futures of all callers small.
            Box::pin(open.wait(bytes)).await?;
        }
        Ok(self.added(bytes))
    }

    /// Charges long-lived memory. It fails instead of waiting, because other long-lived memory is
    /// unlikely to be freed soon.
    ///
    /// # Errors
    /// If the long-lived memory is used up.
    pub fn hold(&self, bytes: usize) -> Result<Hold, Shortage> {
        if let Some(open) = &self.0 {
            let mut ledger = open.budget().ledger();
            ledger.admit_held(open.account().id, bytes, /* is_vital */ false)?;
            ledger.update(open.id, |row| row.held += bytes);
        }
        Ok(Hold { claim: self.clone(), bytes })
    }

    /// Tells whether the pool can spare `bytes` for an optional buffer that only speeds up the
    /// request.
    pub fn has_spare(&self, bytes: usize) -> bool {
        self.0.as_ref().is_none_or(|open| open.budget().ledger().has_spare(open.id, bytes))
    }

    /// Counts and logs that the caller has rejected the request for lack of memory.
    pub fn note_rejection(&self, reason: &'static str) {
        if let Some(open) = &self.0 {
            open.budget().ledger().note_rejection(open.account().id, reason);
        }
    }

    /// Charges memory that cannot be refused, such as data that has arrived. A full pool sheds its
    /// heaviest users.
    pub fn charge(&self, bytes: usize) -> Charge {
        if let Some(open) = &self.0 {
            open.add(bytes);
        }
        self.added(bytes)
    }

    /// Wraps bytes that are already counted in a `Charge`, which frees them when it is dropped.
    fn added(&self, bytes: usize) -> Charge {
        self.note_progress();
        Charge { claim: self.clone(), bytes }
    }

    /// Records that the request has made progress, so that it does not count as stalled.
    pub fn note_progress(&self) {
        if let Some(open) = &self.0 {
            open.signals.progress.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Completes when the claim is shed, which means that its owner must abort and free its memory.
    /// Only the task that polled last is woken.
    pub fn poll_shed(&self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(open) = &self.0 else { return Poll::Pending };
        open.signals.on_shed.register(cx.waker());
        if open.signals.is_shed.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// See [`Claim::poll_shed`].
    pub async fn shed(&self) {
        std::future::poll_fn(|cx| self.poll_shed(cx)).await;
    }

    /// Returns the pool that pays for the claim, or `None` for an unlimited claim.
    pub fn pool(&self) -> Option<Pool> {
        self.0.as_ref().map(|open| open.account().pool)
    }

    /// Returns the identity (user or address) that pays, or `None` for an unlimited claim.
    pub fn identity(&self) -> Option<IdentityId> {
        self.0.as_ref().map(|open| open.account().identity)
    }

    /// Returns the name of the paying identity. Unlike its id, the name is never reused for another
    /// identity.
    pub fn identity_name(&self) -> Option<Arc<str>> {
        self.0.as_ref().map(|open| open.budget().ledger().owner(open.account().id).name.clone())
    }

    /// Moves the claim to another account of the same budget, once the client's real identity is
    /// known. Does nothing if the claim was transferred before, or if `to` cannot afford its
    /// long-lived memory.
    pub fn transfer(&self, to: &Account) {
        self.transfer_for(to, RequestKind::default());
    }

    fn note_renewals(&self, kind: RequestKind) {
        if let Some(open) = &self.0
            && kind.is_vital
            && kind.is_long_lived
        {
            open.signals.renews.store(true, Ordering::Relaxed);
        }
    }

    /// Like `transfer`. If `kind` is vital, the transfer may also use the pool's reserve.
    fn transfer_for(&self, to: &Account, kind: RequestKind) {
        let Some(open) = self.0.as_ref().filter(|it| it.transferred.get().is_none()) else {
            return;
        };
        let mut ledger = open.budget().ledger();
        let held = ledger.claims[open.id].held;
        let has_room = held == 0 || ledger.make_room_to_hold(to.0.id, held, kind.is_vital);
        if has_room && open.transferred.set(to.clone()).is_ok() {
            ledger.refile(open.id, |row| row.account = to.0.id);
        }
        ledger.serve_waiters();
    }
}

impl std::fmt::Debug for Claim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Claim")
    }
}

/// A guard for long-lived bytes that are charged to a claim.
#[derive(Debug)]
#[must_use = "dropping a hold frees its bytes"]
pub struct Hold {
    claim: Claim,
    bytes: usize,
}

impl Drop for Hold {
    fn drop(&mut self) {
        if let Some(open) = &self.claim.0 {
            open.budget().ledger().update(open.id, |row| row.held -= self.bytes);
        }
    }
}

/// A guard for transient bytes that are charged to a claim. Keep it with the allocation that it
/// accounts for. The default has no bytes and no limit.
#[derive(Debug, Default)]
#[must_use = "dropping a charge frees its bytes"]
pub struct Charge {
    claim: Claim,
    bytes: usize,
}

impl Charge {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the claim that pays.
    pub fn claim(&self) -> &Claim {
        &self.claim
    }

    /// Grows the charge to at least `bytes` if that is possible without waiting. Returns whether it
    /// now covers `bytes`.
    pub fn try_cover(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes {
            return true;
        }
        let is_added = self.claim.0.as_ref().is_none_or(|open| open.try_add(bytes - self.bytes));
        if is_added {
            self.bytes = bytes;
            self.claim.note_progress();
        }
        is_added
    }

    /// Grows the charge to at least `bytes`. Waits for the memory, like [`Claim::reserve`].
    ///
    /// # Errors
    /// As for [`Claim::reserve`].
    pub async fn cover(&mut self, bytes: usize) -> Result<(), Shortage> {
        if bytes > self.bytes {
            let more = self.claim.reserve(bytes - self.bytes).await?;
            self.merge(more);
        }
        Ok(())
    }

    /// Sets the charge to exactly `bytes`. Like [`Claim::charge`], it never waits or fails.
    pub fn set(&mut self, bytes: usize) {
        if let Some(open) = &self.claim.0 {
            if bytes > self.bytes {
                open.add(bytes - self.bytes);
                self.claim.note_progress();
            } else if bytes < self.bytes {
                open.remove(self.bytes - bytes);
            }
        }
        self.bytes = bytes;
    }

    /// Moves up to `bytes` to a charge of their own.
    pub fn split(&mut self, bytes: usize) -> Self {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Self { claim: self.claim.clone(), bytes }
    }

    /// Keeps the bytes charged until the claim ends.
    pub fn keep(mut self) {
        self.bytes = 0;
    }

    /// Ties the charge to a buffer. The charge is freed when the last clone or slice of the buffer
    /// is dropped.
    pub fn attach(self, buffer: Bytes) -> Bytes {
        struct Charged {
            buffer: Bytes,
            _charge: Charge,
        }
        impl AsRef<[u8]> for Charged {
            fn as_ref(&self) -> &[u8] {
                &self.buffer
            }
        }
        Bytes::from_owner(Charged { buffer, _charge: self })
    }

    /// Takes over another charge of the same claim.
    pub fn merge(&mut self, mut other: Self) {
        let address = |charge: &Self| charge.claim.0.as_ref().map(Arc::as_ptr);
        assert!(
            other.bytes == 0 || address(self) == address(&other),
            "the charges have different claims"
        );
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some(open) = &self.claim.0
            && self.bytes > 0
        {
            open.remove(self.bytes);
        }
    }
}
