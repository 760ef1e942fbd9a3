//! The messages that wait for one connection.
//!
//! Invariants:
//! - A queue takes no large message once it has its limit in bytes, and no message at twice the
//!   limit. So small requests still pass when large ones fill the link.
//! - A batch has at most [`BATCH_BYTES`], or one message. The receiver needs memory for a whole
//!   batch.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mainstay_budget::{Budget, Pool};
use mainstay_raft::{Envelope, Message, Payload};
use mainstay_runtime::buggify;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::SendError;

/// The maximum size of a batch, unless it is a single message.
const BATCH_BYTES: usize = 256 << 10;

/// The memory of a message or an entry beside its payload.
const OVERHEAD_BYTES: usize = 64;

/// Messages up to this size are still accepted by a full queue, until it reaches twice its limit.
const SMALL_BYTES: usize = 64 << 10;

/// The maximum bytes in flight on a connection. That is enough to saturate 1 Gbit/s at a round-trip
/// time of 130 ms.
pub(super) const WINDOW_BYTES_MAX: usize = 16 << 20;

/// One of the two connections to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    /// For small messages that must not wait.
    Control,
    /// For messages with entries. Empty appends use it too, because they must not overtake the
    /// others.
    Bulk,
}

impl Lane {
    pub(super) const BOTH: [Self; 2] = [Self::Control, Self::Bulk];

    pub(super) fn of(message: &Message) -> Self {
        match message {
            Message::Append { .. } | Message::Propose { .. } => Self::Bulk,
            _ => Self::Control,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Bulk => "bulk",
        }
    }
}

/// The memory of all queues of a member.
pub(super) struct Queues {
    budget: Budget,
    bytes: AtomicUsize,
}

impl Queues {
    pub(super) fn new(budget: Budget) -> Arc<Self> {
        Arc::new(Self { budget, bytes: AtomicUsize::new(0) })
    }

    /// Returns how many bytes may be in flight to one peer. It is small enough to fit the peer's
    /// bulk queue.
    pub(super) fn window_bytes(&self) -> usize {
        (self.budget.limit(Pool::Peers) / 4).min(WINDOW_BYTES_MAX)
    }

    pub(super) fn open(self: &Arc<Self>, lane: Lane) -> (Sender, Receiver) {
        let limit = match lane {
            Lane::Control => self.window_bytes() / 16,
            Lane::Bulk => self.budget.limit(Pool::Peers) / 2,
        };
        let (messages, waiting) = mpsc::unbounded_channel();
        let level = Arc::new(Level { all: self.clone(), bytes: AtomicUsize::new(0) });
        (Sender { messages, level, limit }, Receiver { waiting, next: None })
    }
}

/// Counts the bytes in one queue.
struct Level {
    all: Arc<Queues>,
    bytes: AtomicUsize,
}

/// Counts a queued message against its queue and the memory budget, until it is dropped.
struct Held {
    level: Arc<Level>,
    bytes: usize,
}

impl Held {
    fn new(level: &Arc<Level>, bytes: usize) -> Self {
        level.bytes.fetch_add(bytes, Ordering::Relaxed);
        let all = level.all.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        level.all.budget.report(Pool::Peers, all);
        Self { level: level.clone(), bytes }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let Self { level, bytes } = self;
        level.bytes.fetch_sub(*bytes, Ordering::Relaxed);
        let all = level.all.bytes.fetch_sub(*bytes, Ordering::Relaxed) - *bytes;
        level.all.budget.report(Pool::Peers, all);
    }
}

struct Queued {
    envelope: Envelope,
    held: Held,
}

/// The end of a queue that the driver fills.
pub(super) struct Sender {
    messages: mpsc::UnboundedSender<Queued>,
    level: Arc<Level>,
    limit: usize,
}

impl Sender {
    /// Queues a message. Adds what does not fit to `refused`.
    pub(super) fn push(&self, mut envelope: Envelope, refused: &mut Vec<Envelope>) {
        let bytes = bytes(&envelope.message);
        // Split a large batch of proposals, so that each one is accepted or refused by its own
        // size.
        if let Message::Propose { proposals } = &mut envelope.message
            && proposals.len() > 1
            && bytes > SMALL_BYTES
        {
            for proposal in std::mem::take(proposals) {
                let message = Message::Propose { proposals: vec![proposal] };
                self.push(Envelope { message, ..envelope }, refused);
            }
            return;
        }

        let limit = if bytes > SMALL_BYTES { self.limit } else { 2 * self.limit };
        if self.level.bytes.load(Ordering::Relaxed) >= limit || buggify!("transport_queue_is_full")
        {
            refused.push(envelope);
            return;
        }
        let queued = Queued { envelope, held: Held::new(&self.level, bytes) };
        if let Err(SendError(unsent)) = self.messages.send(queued) {
            refused.push(unsent.envelope);
        }
    }
}

/// The end of a queue that the connection empties.
pub(super) struct Receiver {
    waiting: mpsc::UnboundedReceiver<Queued>,
    /// The message that did not fit into the last batch.
    next: Option<Queued>,
}

impl Receiver {
    /// Waits for a message, and batches it with further queued ones, up to `BATCH_BYTES`. Returns
    /// `None` when the queue is closed. Cancel-safe.
    pub(super) async fn batch(&mut self) -> Option<Vec<Envelope>> {
        let first = match self.next.take() {
            Some(next) => next,
            None => self.waiting.recv().await?,
        };
        let mut batch = vec![first.envelope];
        let mut bytes = first.held.bytes;
        while let Ok(queued) = self.waiting.try_recv() {
            bytes += queued.held.bytes;
            if bytes > BATCH_BYTES || buggify!("transport_sends_one_by_one") {
                self.next = Some(queued);
                break;
            }
            batch.push(queued.envelope);
        }
        Some(batch)
    }

    /// Drops the next message. Returns false if there is none.
    pub(super) fn discard(&mut self) -> bool {
        self.next.take().is_some() || self.waiting.try_recv().is_ok()
    }
}

fn bytes(message: &Message) -> usize {
    let of = |payload: &Payload| {
        OVERHEAD_BYTES + usize::try_from(payload.bytes()).expect("it is in memory")
    };
    let payloads: usize = match message {
        Message::Append { entries, .. } => entries.iter().map(|entry| of(&entry.payload)).sum(),
        Message::Propose { proposals } => proposals.iter().map(|one| of(&one.payload)).sum(),
        _ => 0,
    };
    OVERHEAD_BYTES + payloads
}

#[cfg(test)]
mod tests {
    use mainstay_raft::{Proposal, ProposalId};
    use mainstay_runtime::Runtime;
    use mainstay_runtime::tokio::{Settings, Tokio};
    use mainstay_types::{NodeId, Term};

    use super::*;

    fn propose(count: usize, bytes: usize) -> Envelope {
        let id = ProposalId { boot: 1, sequence: 1 };
        let payload = Payload::Command(vec![0; bytes].into());
        let message = Message::Propose { proposals: vec![Proposal { id, payload }; count] };
        Envelope { from: NodeId(1), to: NodeId(2), term: Term(1), message }
    }

    #[test]
    fn a_queue_and_its_batches_are_limited_in_bytes() {
        let test = async |runtime: Runtime| {
            let budget = Budget::new(&runtime, 200 << 20, 0);
            let (sender, mut receiver) = Queues::new(budget.clone()).open(Lane::Bulk);
            let mut refused = Vec::new();
            sender.push(propose(30, 1 << 20), &mut refused);
            sender.push(propose(1, 10), &mut refused);
            sender.push(propose(1, 20), &mut refused);
            assert_eq!(refused.len(), 20, "half of the pool has ten, and small ones still fit");
            assert_eq!(budget.used(Pool::Peers) >> 20, 10);
            for _ in 0..10 {
                assert!(receiver.batch().await == Some(vec![propose(1, 1 << 20)]));
            }
            assert_eq!(receiver.batch().await, Some(vec![propose(1, 10), propose(1, 20)]));
            assert_eq!(budget.used(Pool::Peers), 0);
        };
        Tokio::start(Settings::default(), test).expect("a runtime");
    }
}
