//! Replaces the store with a copy from another member ([`rebuild`]).
//!
//! The member prefers the leader. Without one, any member will do, because the cluster may need
//! this one for its quorum. A member whose own data is damaged or wrong sends no copy.
//! The last source is the member's own store, if only its index is damaged.
//!
//! After a broken connection or a restart, the member first asks the same peer for the rest.

use std::path::PathBuf;
use std::time::Duration;

use mainstay_datadir::BootError;
use mainstay_datadir::findings::{Finding, Record, Repair};
use mainstay_datadir::quarantine::{self, Tag};
use mainstay_datadir::rebuild::{self, LogOutline};
use mainstay_identity::Comparison::Forked;
use mainstay_identity::{History, Report};
use mainstay_member::disk_space::Shares;
use mainstay_member::driver::{Destination, Incoming, Label, budget_bytes};
use mainstay_member::outbox::STALL_MAX;
use mainstay_peer::transport::{client_at, show_life};
use mainstay_peer::{PARTS_HEADER, TRANSFER_HEADER, number_in};
use mainstay_proto::etcdserverpb::AlarmType;
use mainstay_proto::internal::{CopyStateRequest, SnapshotChunk};
use mainstay_runtime::timeout;
use mainstay_storage::{Storage, generations};
use mainstay_store::codec::chunks::decode_chunk;
use mainstay_store::machine::snapshot::Sender;
use mainstay_store::machine::terms;
use mainstay_types::Index;
use tonic::{Request, Status, Streaming};
use tracing::{info, warn};

use crate::hex;
use crate::recovery::{Obstacle, Recovery};

/// How long to wait for the beginning of a copy.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(60);

type Copied = Result<Storage, Box<dyn std::error::Error + Send + Sync>>;

/// A partly received copy of a peer's state, kept across reconnections.
#[derive(Default)]
struct Partial {
    /// The transfer id that the sender assigned. Without one, the copy cannot be resumed.
    id: Option<u64>,
    incoming: Option<Incoming>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Position {
    transfer: u64,
    /// The number of parts that have been received.
    parts: u64,
}

impl Partial {
    /// Returns where to resume, or `None` if the copy cannot be resumed.
    fn position(&self) -> Option<Position> {
        Some(Position { transfer: self.id?, parts: self.incoming.as_ref()?.taken() })
    }

    async fn close(&mut self) {
        if let Some(incoming) = self.incoming.take() {
            incoming.close().await;
        }
    }
}

impl Recovery<'_> {
    /// Makes one attempt to replace the store with the copy of one of the `sources`, or failing
    /// that, with one built from this member's own rows. `reason` is saved in the repair record.
    pub(crate) async fn rebuild(
        &mut self,
        own: &Report,
        sources: &[&Report],
        reason: &str,
    ) -> Result<(), Obstacle> {
        let disk = &*self.runtime.disk();
        let paths = &self.repairs.paths;
        let identity = self.identity()?;
        let from_peer = self.copy_from(sources, &identity).await;
        let is_from_peer = from_peer.is_ok();
        let storage = match from_peer {
            Ok(storage) => storage,
            Err(obstacle) => self.copy_own_rows(&identity).await.ok_or(obstacle)?,
        };
        let dir = storage.dir();
        let copied = terms::stored(&storage);
        storage.close().wait();

        // The source may have been rolled back since its report, so compare the copy too.
        if own.history.as_ref().is_some_and(|it| matches!(it.compare(&copied), Forked { .. })) {
            disk.remove_dir_all(&dir)?;
            let text = "the copy of a peer lacks entries that this member has committed";
            return self.condemn(Finding::Forked, text).await;
        }
        self.runtime.crash_point("copy_complete");

        // Diverged keys have the same history as the majority's, so that proves nothing about them.
        let has_diverged = self.repairs.finding() == Some(Finding::Diverged);
        let is_contained = is_from_peer && !has_diverged && contains_store_of(&copied, own);
        if is_contained {
            quarantine::revoke_pending_proofs(disk, paths)?;
        } else {
            quarantine::revoke_proofs(disk, paths)?;
        }
        rebuild::switch(disk, paths, &dir, Tag::new(self.runtime, own.revision, is_contained))?;
        self.runtime.crash_point("store_rebuilt");
        info!("rebuilt the store");

        // The repair counts as unfinished until the member has caught up (`finish`).
        let now = self.runtime.wall().as_secs();
        let repaired = |record: &mut Record| {
            record.finding = None;
            record.unfinished = Some(Repair::Rebuild);
            record.confirmed = 0;
            record.write_failed = 0;
            record.count(Repair::Rebuild, reason, now);
        };
        self.repairs.update(repaired).await?;
        Ok(rebuild::end_request(disk, paths)?)
    }

    /// Builds a new store from this member's own rows, which repairs a damaged index. Does nothing
    /// if the keys may have diverged, or if this start has already tried it.
    async fn copy_own_rows(&mut self, identity: &LogOutline) -> Option<Storage> {
        let disk = &*self.runtime.disk();
        let paths = &self.repairs.paths;
        if self.notes.has_failed_rebuild || self.repairs.finding() == Some(Finding::Diverged) {
            return None;
        }
        let source = rebuild::own_source(disk, paths, identity.cluster_id)?;
        if source.reader().has_alarm(AlarmType::Corrupt as i32) {
            return None;
        }
        let sender = Sender::new(&source);
        drop(source);

        info!("rebuilding the index from the rows of this member");
        let copied = self.receive_own_rows(identity, sender).await;
        copied.inspect_err(|error| warn!(%error, "the index was not rebuilt")).ok()
    }

    async fn receive_own_rows(&self, identity: &LogOutline, mut sender: Sender) -> Copied {
        let mut incoming = Incoming::begin(self.destination(identity), None).await?;
        while let Some(part) = sender.next_chunk() {
            self.repairs.show_received(&part);
            incoming.take(part).await?;
        }
        Ok(incoming.finish().await?)
    }

    /// Asks each of the `sources` in turn for a copy of its state, and returns the first usable
    /// one.
    pub(crate) async fn copy_from(
        &self,
        sources: &[&Report],
        identity: &LogOutline,
    ) -> Result<Storage, Obstacle> {
        if !self.settings.knows_peers {
            return Err(Obstacle::Permanent("no other member is known".to_owned()));
        }
        let mut interrupted = Label::find(&*self.runtime.disk(), &self.repairs.paths.stores);
        let sender = interrupted.as_ref().map(|(_, label)| label.envelope.from);
        // Try the sender of an interrupted copy first (`false` sorts first), so that it can resume.
        let mut sources = sources.to_vec();
        sources.sort_by_key(|it| Some(it.member) != sender);
        let mut obstacle = "no other member responds with this history".to_owned();
        for Report { url, member, .. } in sources {
            let resumable = if Some(*member) == sender { interrupted.take() } else { None };
            match self.copy(identity, url, resumable).await {
                Ok(storage) => return Ok(storage),
                Err(error) => {
                    obstacle = format!("the member at {url} sent no usable state: {error}")
                }
            }
        }
        Err(Obstacle::Temporary(obstacle))
    }

    /// Reads the member's identity from the WAL. That is slow, so the result is cached.
    pub(crate) fn identity(&mut self) -> Result<LogOutline, BootError> {
        if let Some(identity) = self.identity {
            return Ok(identity);
        }
        let disk = &*self.runtime.disk();
        let paths = &self.repairs.paths;
        // Called for its side effect: if the current store is known, it deletes the incomplete
        // copies of earlier starts.
        let _ = generations::current(disk, &paths.stores);
        let identity = rebuild::identity(disk, paths, self.log_options)?;
        self.identity = Some(identity);
        Ok(identity)
    }

    fn destination(&self, identity: &LogOutline) -> Destination {
        Destination {
            runtime: self.runtime.clone(),
            repairs: self.repairs.clone(),
            stores: self.repairs.paths.stores.clone(),
            reserve_bytes: Shares::of(&*self.runtime.disk(), &self.repairs.paths).reserve_bytes,
            budget_bytes: budget_bytes(self.config, self.runtime),
            cluster_id: identity.cluster_id,
        }
    }

    /// Copies the state of the member at `url` into a new store, or resumes the `interrupted` copy.
    /// Reconnects for as long as each attempt makes progress.
    async fn copy(
        &self,
        identity: &LogOutline,
        url: &str,
        interrupted: Option<(PathBuf, Label)>,
    ) -> Copied {
        let mut partial = Partial::default();
        if let Some((dir, label)) = interrupted {
            partial.id = Some(label.id);
            partial.incoming = Incoming::resume(self.destination(identity), dir, label).await;
        }
        loop {
            let before = partial.position();
            let copied = self.attempt_copy(identity, url, &mut partial).await;
            let can_go_on = partial.position().is_some() && partial.position() != before;
            if !can_go_on {
                partial.close().await;
                return copied;
            }
        }
    }

    /// Receives parts until the copy is complete or the connection breaks.
    async fn attempt_copy(
        &self,
        identity: &LogOutline,
        url: &str,
        partial: &mut Partial,
    ) -> Copied {
        let runtime = self.runtime;
        let mut client = client_at(runtime, url, self.tls.as_ref()).map_err(text)?;
        let request = copy_request(identity, partial.position());
        let response = timeout(runtime, BEGIN_TIMEOUT, client.copy_state(request)).await?;
        let (headers, parts, _) = response.map_err(text)?.into_parts();

        // A different id means that the peer has started a new copy, so abandon the partial one.
        let id = number_in(&headers, TRANSFER_HEADER);
        if partial.id != id {
            partial.id = id;
            partial.close().await;
        }
        info!(
            "local-member-id" = hex(identity.id.0),
            url, "rebuilding the store from another member"
        );
        tokio::select! {
            biased;
            received = self.receive(identity, parts, partial) => received,
            never = show_life(runtime, client) => never,
        }
    }

    /// Adds `parts` to `partial`. If a part cannot be stored, `partial` is left empty, so that the
    /// copy is not resumed.
    async fn receive(
        &self,
        identity: &LogOutline,
        mut parts: Streaming<SnapshotChunk>,
        partial: &mut Partial,
    ) -> Copied {
        loop {
            let next = timeout(self.runtime, STALL_MAX, parts.message()).await?;
            let Some(chunk) = next.map_err(text)? else { break };
            let (part, envelope) = decode_chunk(chunk)?;
            self.repairs.show_received(&part);
            let mut incoming = match partial.incoming.take() {
                Some(incoming) => incoming,
                None => {
                    let label = partial.id.and_then(|id| Label::new(id, &part, envelope));
                    Incoming::begin(self.destination(identity), label).await?
                }
            };
            incoming.take(part).await?;
            partial.incoming = Some(incoming);
        }
        let incoming = partial.incoming.take().ok_or("the copy is empty")?;
        Ok(incoming.finish().await?)
    }
}

/// Returns `true` if `copied` provably has all entries that the store of `own` has applied. The end
/// of the log does not matter, because a rebuild keeps the log.
fn contains_store_of(copied: &History, own: &Report) -> bool {
    let Some(history) = &own.history else { return false };
    copied.contains(&History { last_write: Index(0), ..history.clone() })
}

fn copy_request(identity: &LogOutline, resume_at: Option<Position>) -> Request<CopyStateRequest> {
    let mut request = Request::new(CopyStateRequest {
        cluster_id: identity.cluster_id.0,
        member_id: identity.id.0,
        least_index: identity.base.index.0,
        from_leader: false,
    });
    if let Some(position) = resume_at {
        request.metadata_mut().insert(TRANSFER_HEADER, position.transfer.into());
        request.metadata_mut().insert(PARTS_HEADER, position.parts.into());
    }
    request
}

fn text(status: Status) -> String {
    status.message().to_owned()
}
