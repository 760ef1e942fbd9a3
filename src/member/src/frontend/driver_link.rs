//! The link from one serving thread to the driver. It sends events, such as proposals and read
//! barriers, and waits for the replies.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_audit::Entry;
use mainstay_budget::Charge;
use mainstay_command::{Command, Op, Outcome, Sender};
use mainstay_datadir::findings::Finding;
use mainstay_errors::ServeError;
use mainstay_runtime::{Executor, Instant, Runtime};
use mainstay_store::auth::Requester;
use mainstay_types::{Index, LeaseId, NodeId, Origin};
use mainstay_wal::{Wal, WalError};
use tokio::sync::{mpsc, oneshot};

use super::context::MemberContext;
use crate::driver::event::{Forwarder, Replication, StateCopy};
use crate::driver::requests::replies::Reply;
use crate::driver::{Event, Proposed};
use crate::request_ids::RequestIds;

const BATCH_EVENTS_MAX: usize = 256;

/// The driver's queues, as one serving thread uses them.
#[derive(Clone)]
pub struct DriverLink {
    /// The member's own events. The driver handles them first.
    events: mpsc::UnboundedSender<Event>,
    /// The requests of clients.
    requests: mpsc::UnboundedSender<Event>,
    /// The lease renewals of this thread's clients. They are batched and then sent to `events`.
    renewals: mpsc::UnboundedSender<Event>,
    ids: Arc<RequestIds>,
    context: Arc<MemberContext>,
    runtime: Runtime,
    /// The number of the thread, see [`Runtime::for_clients`].
    thread: usize,
}

impl DriverLink {
    pub fn new(
        runtime: &Runtime,
        context: Arc<MemberContext>,
        events: mpsc::UnboundedSender<Event>,
        requests: mpsc::UnboundedSender<Event>,
        ids: Arc<RequestIds>,
    ) -> Self {
        Self {
            renewals: events.clone(),
            events,
            requests,
            ids,
            context,
            runtime: runtime.clone(),
            thread: 0,
        }
    }

    /// Returns a copy of this link for one serving thread, which batches that thread's requests and
    /// lease renewals.
    pub(super) fn for_thread(&self, thread: usize, runtime: Runtime) -> Self {
        let requests = batched(&runtime, self.requests.clone());
        let renewals = batched(&runtime, self.events.clone());
        Self { requests, renewals, runtime, thread, ..self.clone() }
    }

    /// Renews a lease on this member's lease clock. See [`Event::Renew`].
    pub(super) async fn renew(
        &self,
        id: LeaseId,
        arrived: Instant,
        via: Option<Forwarder>,
    ) -> Result<i64, ServeError> {
        // Forwarded renewals skip the batching queue, because they arrive on the driver's thread.
        let queue = if via.is_some() { &self.events } else { &self.renewals };
        call(queue, |reply| Event::Renew { id, arrived, via, reply: self.reply(reply) }).await
    }

    /// Sends an event on the driver's priority queue, and waits for the reply. `event` builds it
    /// from the reply channel.
    pub(super) async fn ask<T>(
        &self,
        event: impl FnOnce(oneshot::Sender<Result<T, ServeError>>) -> Event,
    ) -> Result<T, ServeError> {
        call(&self.events, event).await
    }

    /// Tags a reply channel with this serving thread, so that the driver can batch its replies per
    /// thread.
    fn reply<T>(&self, to: oneshot::Sender<Result<T, ServeError>>) -> Reply<T> {
        Reply::new(self.thread, to)
    }

    /// Builds a command with a new request id. It carries `who`, so that the state machine can
    /// check the client's permissions when it applies the command.
    pub(super) fn command(&self, sender: Sender, who: Requester, op: Op) -> Command {
        Command { id: self.ids.next(), sender, user: who.user, auth_revision: who.revision, op }
    }

    /// Proposes a command of the member itself.
    pub(super) async fn submit_own(&self, op: Op) -> Result<Outcome, ServeError> {
        let command = self.command(Sender::Member, Requester::default(), op);
        let data = command.encode();
        let outcome =
            self.submit(Origin::Internal, &command, data, Charge::default(), None).await?;
        self.context.audit.note_command(&command.op, &outcome);
        Ok(outcome)
    }

    /// Hands a command to the driver and waits for its outcome. Does not check the quota or the
    /// disk space. `data` is the encoded command, and `charge` pays for applying it.
    pub(super) async fn submit(
        &self,
        of: Origin,
        command: &Command,
        data: Bytes,
        charge: Charge,
        audited: Option<Arc<Entry>>,
    ) -> Result<Outcome, ServeError> {
        if data.len() > self.context.limits.request_bytes_max + Command::EXTRA_BYTES_MAX {
            return Err(ServeError::TooLarge);
        }

        // Alarms bypass the clients' queue, so that an operator can list and clear them in an
        // overloaded cluster.
        let of = if matches!(command.op, Op::Alarm { .. }) { Origin::Internal } else { of };
        let queue = if of == Origin::Internal { &self.events } else { &self.requests };
        // As in etcd, a revocation may overtake other proposals, because it can free many keys.
        let urgent = matches!(command.op, Op::LeaseRevoke { .. });
        let id = command.id;
        let began = self.runtime.now();
        let deadline = began + self.context.limits.request_timeout;
        let propose = |reply| {
            let proposed =
                Proposed { id, data, charge, urgent, deadline, reply: self.reply(reply), audited };
            Event::Propose { of, proposed }
        };
        let outcome = call(queue, propose).await;

        let took = self.runtime.now() - began;
        // As in etcd, the metrics count a rejection by the state machine as a success.
        let has_result = matches!(outcome, Ok(_) | Err(ServeError::Rejected(..)));
        self.context.metrics.requests.observe(command.op.kind(), has_result, took);
        outcome
    }

    /// Waits until this member has applied everything that was committed when it was called.
    pub async fn read_barrier(&self) -> Result<(), ServeError> {
        self.ask(|reply| Event::Read { reply: self.reply(reply) }).await
    }

    /// Like [`DriverLink::read_barrier`], but uses the clients' queue. Returns at once if this is
    /// the only member and it has applied all committed entries.
    pub(super) async fn read_barrier_for_client(&self) -> Result<(), ServeError> {
        if self.context.status.borrow().barrier_is_open {
            return Ok(());
        }
        call(&self.requests, |reply| Event::Read { reply: self.reply(reply) }).await
    }

    /// Starts a copy of this member's whole state, for another member.
    ///
    /// # Errors
    /// When the member stops, or when its state is known to be wrong.
    pub async fn copy_state(&self, to: NodeId) -> Result<StateCopy, ServeError> {
        let is_damaged = self.context.reader.store().storage().damage().is_some();
        if is_damaged || self.context.status.borrow().is_corrupt {
            return Err(ServeError::CorruptMember);
        }
        self.ask(|reply| Event::CopyState { to, reply }).await
    }

    /// Replaces this member's store with a compact copy, while the member serves.
    ///
    /// # Errors
    /// When the disk has no space for the copy, a disk error occurs, or the member stops.
    pub async fn defragment(&self) -> Result<(), ServeError> {
        self.ask(|reply| Event::Defragment { reply }).await
    }

    /// Makes the driver record a fault of the data directory (`finding`) and stop the member, so
    /// that the next start can repair it.
    pub fn stop_for(&self, finding: Finding, reason: String) {
        // An error means that the driver has stopped already.
        let _ = self.events.send(Event::Found(finding, reason));
    }

    /// Tells the driver that `peer` knows of this member's removal.
    pub fn told_removed(&self, peer: NodeId) {
        // An error means that the driver has stopped already.
        let _ = self.events.send(Event::ToldRemoved(peer));
    }

    /// Makes the member stop and start again, so that its start carries out an order.
    pub fn restart(&self, reason: &str) {
        // An error means that the driver has stopped already.
        let _ = self.events.send(Event::Restart(reason.to_owned()));
    }

    /// Runs `give_up`, which disowns the data, and restarts the member on success. Fails if the
    /// WAL has grown beyond `last`, because a quorum may rely on an entry that the caller has not
    /// seen. The WAL waits meanwhile, and the driver ignores its syncs after the restart's event.
    pub async fn restart_without_data(
        &self,
        last: Index,
        reason: &'static str,
        give_up: impl FnOnce() -> Result<(), String> + Send + 'static,
    ) -> Result<(), String> {
        let events = self.events.clone();
        let job = self.on_wal(move |wal| {
            if wal.last() > last {
                return Err("its log has just grown".to_owned());
            }
            give_up()?;
            let _ = events.send(Event::Restart(reason.to_owned()));
            Ok(())
        });
        job.await.map_err(|error| error.to_string())?
    }

    /// Returns how far the member `of` has replicated the log. This member must be the leader.
    pub async fn progress(&self, of: NodeId) -> Result<Replication, ServeError> {
        self.ask(|reply| Event::Progress { of, reply }).await
    }

    /// Runs a short job on the WAL's worker, between two batches of writes.
    pub(crate) async fn on_wal<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Wal) -> T + Send + 'static,
    ) -> Result<T, ServeError> {
        self.ask(|reply| {
            Event::WalJob(Box::new(move |wal| {
                let output = work(wal);
                // An error means that the caller has given up.
                let _ = reply.send(Ok(output));
            }))
        })
        .await
    }

    /// Like [`Self::on_wal`], for a step of a defragmentation.
    pub(crate) async fn try_on_wal<T: Send + 'static>(
        &self,
        work: fn(&mut Wal) -> Result<T, WalError>,
    ) -> Result<T, ServeError> {
        self.on_wal(work).await?.map_err(|error| ServeError::NotDefragmented(error.to_string()))
    }

    /// Drops the applied entries up to `index` from the log in memory.
    pub(crate) fn forget_entries(&self, index: Index) {
        // An error means that the driver has stopped already.
        let _ = self.events.send(Event::ForgetEntries(index));
    }

    /// Transfers leadership to another voter. This member must lead.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), ServeError> {
        self.ask(|reply| Event::Transfer { to, reply }).await
    }
}

/// Returns a queue that forwards events to the driver in batches. The forwarding task runs after
/// the tasks that are already runnable, so their events share a batch. Otherwise, the first request
/// of each packet would wake the driver and be processed alone.
fn batched(
    runtime: &Runtime,
    driver: mpsc::UnboundedSender<Event>,
) -> mpsc::UnboundedSender<Event> {
    let (queue, mut queued) = mpsc::unbounded_channel();
    drop(runtime.spawn(Executor::Serve, "batch requests", async move {
        let mut batch = Vec::new();
        while queued.recv_many(&mut batch, BATCH_EVENTS_MAX).await > 0 {
            // If the driver has stopped, the batch is dropped. That closes the reply channels,
            // which tells the callers.
            let _ = driver.send(Event::Batch(std::mem::take(&mut batch)));
        }
    }));
    queue
}

/// Sends an event with a channel for the reply, and waits for the reply.
async fn call<T>(
    queue: &mpsc::UnboundedSender<Event>,
    event: impl FnOnce(oneshot::Sender<Result<T, ServeError>>) -> Event,
) -> Result<T, ServeError> {
    let (reply, outcome) = oneshot::channel();
    queue.send(event(reply)).map_err(|_| ServeError::Stopped)?;
    outcome.await.unwrap_or(Err(ServeError::Stopped))
}
