//! Receives messages and connection events from the transport, and passes them to the driver.

use std::sync::Arc;
use std::time::Duration;

use mainstay_datadir::findings::Finding;
use mainstay_member::driver::event::Event;
use mainstay_raft::Envelope;
use mainstay_repair_state::Repairs;
use mainstay_runtime::{LogLimit, Runtime};
use mainstay_store::cluster::Membership;
use mainstay_store::machine::Reader;
use mainstay_types::{ClusterId, FormatLevel, NodeId};
use tokio::sync::mpsc;
use tracing::warn;

use crate::{Hello, Inbox, OTHER_STORE, REMOVED};

/// The message with which a member of another cluster is rejected.
const OTHER_CLUSTER: &str = "cluster ID mismatch";

/// How often the log says that this member rejects a peer. The peer may try again many times per
/// second.
const REJECTION_INTERVAL: Duration = Duration::from_secs(60);

/// The driver's inbox. It also decides which peers may connect to this member.
pub struct PeerInbox {
    id: NodeId,
    cluster_id: ClusterId,
    store_id: u64,
    repairs: Arc<Repairs>,
    events: mpsc::UnboundedSender<Event>,
    reader: Reader,
    rejections: LogLimit,
    supported_level: FormatLevel,
}

impl PeerInbox {
    /// Makes the inbox of a driver that reads `events`.
    pub fn new(
        runtime: &Runtime,
        own: &Hello,
        repairs: Arc<Repairs>,
        events: mpsc::UnboundedSender<Event>,
        reader: Reader,
        supported_level: FormatLevel,
    ) -> Self {
        let rejections = LogLimit::new(runtime, REJECTION_INTERVAL);
        let Hello { member_id: id, cluster_id, store_id, .. } = *own;
        Self { id, cluster_id, store_id, repairs, events, reader, rejections, supported_level }
    }

    /// Returns the reason why a peer may not send messages to this member, if there is one.
    fn rejection(&self, hello: &Hello) -> Option<&'static str> {
        let note_caller = || self.repairs.note_caller(hello.peer_urls.iter().cloned());
        if let Some(reason) = self.wrong_receiver(hello) {
            note_caller();
            return Some(reason);
        }

        let members = self.reader.members();
        if members.is_replaced(hello.member_id) {
            return Some(OTHER_STORE);
        }
        if let Some(reason) = self.conflicting_data(hello, &members) {
            note_caller();
            return Some(reason);
        }

        // NB: Last, because it stops the peer. A removal in another history does not count.
        if members.is_removed(hello.member_id) {
            return Some(REMOVED);
        }
        if members.member(hello.member_id).is_none() {
            // This member lags or is an old copy, and would otherwise never ask that peer.
            note_caller();
        }
        None
    }

    /// Returns a reason if the peer wants to reach another cluster, member or data directory.
    fn wrong_receiver(&self, hello: &Hello) -> Option<&'static str> {
        if hello.cluster_id != self.cluster_id {
            Some(OTHER_CLUSTER)
        } else if hello.to != self.id {
            Some("the stream was meant for another member")
        } else if hello.to_store_id.is_some_and(|expected| expected != self.store_id) {
            Some("the stream was meant for another data directory of this member")
        } else {
            None
        }
    }

    /// Returns a reason if the peer's data directory, origin or history contradicts ours.
    fn conflicting_data(&self, hello: &Hello, members: &Membership) -> Option<&'static str> {
        let known_store = members.store_of(hello.member_id);
        let has_other_store = known_store.is_some_and(|known| known != hello.store_id);
        if has_other_store && !members.is_removed(hello.member_id) {
            return Some(OTHER_STORE);
        }

        // Members that know each other's directories have met, so their origins no longer matter.
        let have_met = known_store.is_some() || hello.to_store_id.is_some();
        if !have_met
            && let Some(theirs) = hello.origin
            && let Some(own) = self.repairs.origin()
            && theirs != own
        {
            return Some("the two members began with different data, such as different backups");
        }

        let history = hello.history.as_ref()?;
        let has_forked = self.repairs.lineage.has_forked_from(history);
        has_forked.then_some("the two members have different histories")
    }
}

impl Inbox for PeerInbox {
    fn admit(&self, hello: &Hello) -> Result<(), &'static str> {
        let Some(error) = self.rejection(hello) else { return Ok(()) };
        let remote_peer_id = format!("{:x}", hello.member_id.0);
        self.rejections.log(&remote_peer_id, error, |since, left_out| match error {
            OTHER_CLUSTER => warn!(
                remote_peer_id,
                local_cluster_id = format!("{:x}", self.cluster_id.0),
                remote_cluster_id = format!("{:x}", hello.cluster_id.0),
                since,
                left_out,
                "request cluster ID mismatch"
            ),
            _ => warn!(remote_peer_id, error, since, left_out, "rejected stream from remote peer"),
        });
        Err(error)
    }

    fn supported_level(&self) -> FormatLevel {
        self.supported_level
    }

    fn cluster_level(&self) -> FormatLevel {
        self.reader.members().level()
    }

    fn messages(&self, messages: Vec<Envelope>) {
        // An error means that the driver has ended, so nobody reads the event. The same holds
        // below.
        let _ = self.events.send(Event::Messages(messages));
    }

    fn unreachable(&self, peer: NodeId) {
        let _ = self.events.send(Event::Unreachable(peer));
    }

    fn connection_lost(&self, peer: NodeId) {
        let _ = self.events.send(Event::ConnectionLost(peer));
    }

    fn unreadable(&self, what: String) {
        let _ = self.events.send(Event::NotUnderstood(what));
    }

    fn store_of(&self, member: NodeId) -> Option<u64> {
        self.reader.members().store_of(member)
    }

    fn disputed(&self, url: &str) {
        self.repairs.note_caller([url.to_owned()]);
    }

    fn rolled_back(&self, proof: String) {
        let _ = self.events.send(Event::Found(Finding::LostPromises, proof));
    }

    fn committed_elsewhere(&self) {
        let _ = self.events.send(Event::CommittedElsewhere);
    }

    fn removed(&self, peer: NodeId) {
        let _ = self.events.send(Event::ToldRemoved(peer));
    }
}
