//! The transport as the driver sees it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_member::outbox::{Outbox, PeerAddress};
use mainstay_proto::internal::DescribeRequest;
use mainstay_raft::Envelope;
use mainstay_runtime::{BoxFuture, Instant, Runtime, Worker};
use mainstay_store::machine::snapshot::Sender;
use mainstay_types::{Index, NodeId};

use super::{Peer, Transport, lock, send_snapshot};
use crate::queue::Lane;

impl Outbox for Transport {
    fn send(&self, messages: Vec<Envelope>) {
        let peers = lock(&self.inner.peers);
        let mut refused = Vec::new();
        for envelope in messages {
            let Some(peer) = peers.get(&envelope.to) else {
                self.inner.inbox.unreachable(envelope.to);
                continue;
            };
            peer.queue(Lane::of(&envelope.message)).push(envelope, &mut refused);
            for envelope in refused.drain(..) {
                peer.peer_metrics.sent_failures.inc();
                self.inner.refused(envelope);
            }
        }
    }

    fn set_peers(&self, mut addresses: BTreeMap<NodeId, PeerAddress>) {
        self.inner.changes.fetch_add(1, Ordering::Release);
        let mut introduced = lock(&self.inner.introduced);
        // Forget an introduced peer once it is in the configuration, or once another member has its
        // URLs, which means that it was removed or replaced.
        introduced.retain(|id, known| {
            !addresses.contains_key(id) && addresses.values().all(|address| address != known)
        });
        addresses.extend(introduced.iter().map(|(id, address)| (*id, address.clone())));
        drop(introduced);
        let mut peers = lock(&self.inner.peers);
        peers.retain(|id, peer| addresses.get(id) == Some(&peer.address));
        for (id, address) in addresses {
            peers.entry(id).or_insert_with(|| self.start_peer(id, address));
        }
    }

    fn is_arbiter(&self, member: NodeId) -> bool {
        let own = &self.inner.own;
        if member == own.member_id {
            return own.is_arbiter;
        }
        lock(&self.inner.arbiters).contains(&member)
    }

    fn connected(&self) -> BTreeMap<NodeId, Instant> {
        let peers = lock(&self.inner.peers);
        let backs = lock(&self.inner.backs);
        let since = |id: &NodeId, peer: &Peer| {
            let dialled = lock(&peer.link).as_ref().map(|link| link.since);
            let accepted = backs.get(&(*id, Lane::Control)).map(|back| back.since);
            dialled.into_iter().chain(accepted).min()
        };
        peers.iter().filter_map(|(id, peer)| Some((*id, since(id, peer)?))).collect()
    }

    fn send_snapshot(
        &self,
        envelope: Envelope,
        sender: Sender,
        reading: Worker,
    ) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let sent = send_snapshot::send(self, envelope, sender, reading).await;
            sent.map_err(|status| status.message().to_owned())
        })
    }

    fn applied_after(&self, peer: NodeId, pause: Duration) -> BoxFuture<'_, Option<Index>> {
        Box::pin(async move {
            let mut client = self.client(peer)?;
            self.runtime().sleep(pause).await;
            let found = self.call(client.describe(DescribeRequest::default())).await.ok()?;
            Some(Index(found.applied_index))
        })
    }

    fn window_bytes(&self) -> usize {
        self.inner.queues.window_bytes()
    }

    fn runtime(&self) -> &Runtime {
        &self.inner.runtime
    }
}
