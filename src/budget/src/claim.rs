//! The handles through which connections and requests use a shared pool. Dropping a handle gives back what it stands for.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use mainstay_runtime::Instant;

use crate::ledger::{Mark, Signals};
use crate::{Budget, Pool, Shortage};

/// A claim pays for this many bytes of charges in advance. So a small request needs the ledger only to begin and to end.
const PREPAID: usize = 4 << 10;
/// The first request of an account that waits looks for memory at least this often. The others wait behind it.
const POLL_MAX: Duration = Duration::from_millis(16);
/// When it has waited this long, the pool is not just busy, and other claims have to give way.
const PATIENCE: Duration = Duration::from_millis(250);
/// The longest wait in a line that does not move. It is shorter than the usual deadlines of clients, so that they learn the reason.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The use of a pool by one connection. Clones share it.
#[derive(Clone)]
pub struct Account(Arc<OpenAccount>);

struct OpenAccount {
    budget: Budget,
    pool: Pool,
    id: usize,
    /// The requests that wait for memory, in their order, and when the last one of them got it.
    line: tokio::sync::Mutex<Instant>,
}

impl Drop for OpenAccount {
    fn drop(&mut self) {
        self.budget.ledger().close_account(self.id);
    }
}

impl Account {
    pub(crate) fn open(budget: &Budget, pool: Pool, identity: &str) -> Self {
        let id = budget.ledger().open_account(pool, identity);
        Self(Arc::new(OpenAccount { budget: budget.clone(), pool, id, line: Default::default() }))
    }

    /// Tells whether both are the same account.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Opens a claim whose request needs `bytes` from its beginning to its end.
    ///
    /// # Errors
    /// If the pool is nearly full and the account is above its fair share.
    pub fn admit(&self, bytes: usize) -> Result<Claim, Shortage> {
        self.open_claim(bytes, Some(Mark::Reject)).ok_or(Shortage::Busy)
    }

    /// Like [`Account::admit`], but a full pool sheds its heaviest users instead.
    pub fn claim(&self, bytes: usize) -> Claim {
        self.open_claim(bytes, None).unwrap_or_default()
    }

    fn open_claim(&self, bytes: usize, mark: Option<Mark>) -> Option<Claim> {
        let signals = Arc::new(Signals::default());
        let mut ledger = self.0.budget.ledger();
        if mark.is_some_and(|mark| !ledger.allows(self.0.id, bytes + PREPAID, mark)) {
            ledger.count_rejection(self.0.id);
            return None;
        }
        let id = ledger.open_claim(self.0.id, signals.clone());
        ledger.set(id, bytes + PREPAID);
        drop(ledger);
        let (first, transferred) = (self.clone(), OnceLock::new());
        Some(Claim(Some(Arc::new(OpenClaim { first, transferred, id, base: bytes, signals }))))
    }
}

/// The memory of one request or connection. Clones share it. The default has no limit, and is for the member's own work.
///
/// One task must wait for [`Claim::shed`], and then drop everything that the request holds.
#[derive(Clone, Default)]
pub struct Claim(Option<Arc<OpenClaim>>);

struct OpenClaim {
    /// The account that pays, unless the claim was transferred.
    first: Account,
    transferred: OnceLock<Account>,
    id: usize,
    base: usize,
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

    /// Adds bytes if the mark allows it. Without a mark, it always does.
    fn add(&self, bytes: usize, mark: Option<Mark>) -> bool {
        let charged = &self.signals.charged;
        let prepaid = |before: usize| before.checked_add(bytes).filter(|sum| *sum <= PREPAID);
        if bytes == 0 || charged.fetch_update(Ordering::Relaxed, Ordering::Relaxed, prepaid).is_ok()
        {
            return true;
        }
        let mut ledger = self.budget().ledger();
        if mark.is_some_and(|mark| !ledger.allows(ledger.claim(self.id).0, bytes, mark)) {
            return false;
        }
        let sum = charged.fetch_add(bytes, Ordering::Relaxed) + bytes;
        ledger.set(self.id, self.base + sum.max(PREPAID));
        true
    }

    fn remove(&self, bytes: usize) {
        let charged = &self.signals.charged;
        if charged.fetch_sub(bytes, Ordering::Relaxed) > PREPAID {
            let mut ledger = self.budget().ledger();
            ledger.set(self.id, self.base + charged.load(Ordering::Relaxed).max(PREPAID));
        }
    }

    /// Waits in the account's line, and then adds bytes as soon as there is room.
    async fn wait(&self, bytes: usize) -> Result<(), Shortage> {
        let (account, runtime) = (self.account(), &self.budget().0.runtime);
        {
            let mut ledger = self.budget().ledger();
            let needed = ledger.claim(self.id).1.saturating_add(bytes);
            let most = ledger.account_max(account.id);
            if needed > most {
                ledger.count_rejection(account.id);
                return Err(Shortage::TooLarge { needed, most });
            }
            ledger.count_wait(account.id);
        }
        let _waiting = Waiting::new(&self.signals);
        let began = runtime.now();
        let mut moved = account.line.lock().await;
        let (since, mut pause) = (began.max(*moved), Duration::from_millis(1));
        while !self.add(bytes, Some(Mark::Wait)) {
            let now = runtime.now();
            if now - since >= WAIT_MAX {
                self.budget().ledger().count_rejection(account.id);
                return Err(Shortage::Busy);
            }
            if now - since >= PATIENCE {
                self.budget().ledger().make_room(self.id, bytes, now);
            }
            runtime.sleep(pause).await;
            pause = POLL_MAX.min(2 * pause);
        }
        *moved = runtime.now();
        Ok(())
    }
}

/// Marks a claim as waiting.
struct Waiting<'a>(&'a Signals);

impl<'a> Waiting<'a> {
    fn new(signals: &'a Signals) -> Self {
        signals.waiters.fetch_add(1, Ordering::Relaxed);
        Self(signals)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Claim {
    /// Charges memory before it is allocated. Waits while the pool is short.
    ///
    /// # Errors
    /// If the bytes can never fit, or if no request of the account has got memory for three seconds.
    pub async fn reserve(&self, bytes: usize) -> Result<Charge, Shortage> {
        if let Some(open) = &self.0
            && !open.add(bytes, Some(Mark::Wait))
        {
            // The box keeps the futures of all callers small.
            Box::pin(open.wait(bytes)).await?;
        }
        Ok(self.added(bytes))
    }

    /// Like [`Claim::reserve`], but returns `None` instead of waiting.
    pub fn try_reserve(&self, bytes: usize) -> Option<Charge> {
        self.add(bytes, Some(Mark::Wait)).then(|| self.added(bytes))
    }

    /// Like [`Claim::try_reserve`], for memory without which the request cannot free what it holds. It may fill more of the pool.
    /// Otherwise, requests that hold all the memory would wait for each other.
    pub fn try_finish(&self, bytes: usize) -> Option<Charge> {
        self.add(bytes, Some(Mark::Reject)).then(|| self.added(bytes))
    }

    /// Charges memory that the request can do without, but only while the pool is nearly empty and the identity has little.
    pub fn try_spare(&self, bytes: usize) -> Option<Charge> {
        self.add(bytes, Some(Mark::Spare)).then(|| self.added(bytes))
    }

    /// Charges memory that cannot be refused, such as data that has arrived. A full pool sheds its heaviest users.
    pub fn charge(&self, bytes: usize) -> Charge {
        self.add(bytes, None);
        self.added(bytes)
    }

    fn add(&self, bytes: usize, mark: Option<Mark>) -> bool {
        self.0.as_ref().is_none_or(|open| open.add(bytes, mark))
    }

    fn added(&self, bytes: usize) -> Charge {
        self.note_progress();
        Charge { claim: self.clone(), bytes }
    }

    /// Notes that the request moves, so that it does not count as stalled.
    pub fn note_progress(&self) {
        if let Some(open) = &self.0 {
            open.signals.progress.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Completes when the claim has to give its memory to others. Only the task that polled last is woken.
    pub fn poll_shed(&self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(open) = &self.0 else { return Poll::Pending };
        open.signals.on_shed.register(cx.waker());
        if open.signals.is_shed.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// See [`Claim::poll_shed`].
    pub async fn shed(&self) {
        std::future::poll_fn(|cx| self.poll_shed(cx)).await;
    }

    /// Returns the pool that pays for the claim.
    pub fn pool(&self) -> Option<Pool> {
        self.0.as_ref().map(|open| open.account().pool)
    }

    /// Returns the identity that pays for the claim.
    pub fn identity(&self) -> Option<Arc<str>> {
        self.0.as_ref().map(|open| open.budget().ledger().identity(open.account().id))
    }

    /// Lets another account of the same budget pay for the claim, because the client has turned out to be somebody else.
    /// Only the first call has an effect.
    pub fn transfer(&self, to: &Account) {
        if let Some(open) = &self.0
            && open.transferred.set(to.clone()).is_ok()
        {
            open.budget().ledger().transfer(open.id, to.0.id);
        }
    }
}

impl std::fmt::Debug for Claim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Claim")
    }
}

/// Some bytes of a claim. Keep it with the memory that it stands for. The default has no bytes and no limit.
#[derive(Debug, Default)]
#[must_use = "dropping a charge frees its bytes"]
pub struct Charge {
    claim: Claim,
    bytes: usize,
}

impl Charge {
    /// Returns the number of bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the claim that pays.
    pub fn claim(&self) -> &Claim {
        &self.claim
    }

    /// Grows to at least `bytes`, like [`Claim::try_reserve`]. Returns whether it has that many now.
    pub fn try_cover(&mut self, bytes: usize) -> bool {
        bytes <= self.bytes || self.grow(bytes, Some(Mark::Wait))
    }

    fn grow(&mut self, bytes: usize, mark: Option<Mark>) -> bool {
        let has_grown = self.claim.add(bytes - self.bytes, mark);
        if has_grown {
            self.bytes = bytes;
            self.claim.note_progress();
        }
        has_grown
    }

    /// Grows to at least `bytes`, like [`Claim::reserve`].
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

    /// Grows or shrinks to exactly `bytes`, like [`Claim::charge`].
    pub fn set(&mut self, bytes: usize) {
        if bytes > self.bytes {
            self.grow(bytes, None);
        } else if let Some(open) = self.claim.0.as_ref().filter(|_| bytes < self.bytes) {
            open.remove(self.bytes - bytes);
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

    /// Ties the charge to a buffer. It ends when the last part of the buffer is dropped.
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
        if let Some(open) = self.claim.0.as_ref().filter(|_| self.bytes > 0) {
            open.remove(self.bytes);
        }
    }
}
