//! Replaces the store with a copy from another member ([`rebuild`]).
//!
//! The member prefers the leader. If nobody leads, any member will do, because the cluster may need
//! this one for its quorum. A member whose own data is damaged or wrong sends no copy.

use std::time::Duration;

use mainstay_proto::internal::CopyStateRequest;
use mainstay_runtime::timeout;
use mainstay_store::codec::chunks::decode_chunk;
use mainstay_store::datadir::read_store_id;
use mainstay_store::datadir::rebuild::{self, Identity};
use mainstay_store::datadir::repair::Repair;
use mainstay_store::storage::{Storage, generations};
use tonic::Status;
use tracing::info;

use super::recovery::{Obstacle, Recovery};
use super::{StartError, hex};
use crate::common::Shares;
use crate::driver::Incoming;
use crate::transport::STALL_MAX;
use crate::transport::grpc::{client_at, show_life};

/// How long to wait for the beginning of a copy.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(60);

impl Recovery<'_> {
    /// Asks each peer once for a copy, until one sends it.
    pub(super) async fn rebuild(&mut self, reason: &str) -> Result<(), Obstacle> {
        let (disk, paths) = (&*self.runtime.disk(), &self.repairs.paths);
        // A rebuild needs an intact WAL and store id. So their errors never lead back here.
        let store_id = read_store_id(disk, paths)?;
        let identity = self.identity()?;
        let mut peers = self.survey(Some(identity.id)).await?;
        peers.retain(|(_, peer)| peer.cluster_id == identity.cluster_id.0);
        let mut obstacle = "no other member responds".to_owned();
        for (url, peer) in peers {
            if peer.replaced_store_id == store_id {
                return Err(Obstacle::Other(StartError::replaced()));
            }
            let own = peer.members.iter().find(|member| member.id == identity.id.0);
            if peer.is_subject_removed && peer.replaced_store_id == 0 {
                return Err(Obstacle::Other(StartError::Removed(identity.id.0)));
            }
            if own.is_none_or(|own| own.store_id != 0 && own.store_id != store_id) {
                obstacle = format!("the member at {url} does not know this data directory");
                continue;
            }
            match self.copy(&identity, &url).await {
                Ok(storage) => {
                    let dir = storage.dir();
                    storage.close().wait();
                    self.runtime.crash_point("copy_complete");
                    rebuild::switch(disk, paths, &dir, self.runtime.random_u64())?;
                    self.runtime.crash_point("store_rebuilt");
                    info!(url, "rebuilt the store");
                    return Ok(self.repaired(Repair::Rebuild, reason).await?);
                }
                Err(error) => {
                    obstacle = format!("the member at {url} sent no usable state: {error}")
                }
            }
        }
        Err(Obstacle::Temporary(obstacle))
    }

    /// Reads the identity from the WAL. That takes long, so the attempts share the result.
    fn identity(&mut self) -> Result<Identity, Obstacle> {
        if let Some(identity) = self.identity {
            return Ok(identity);
        }
        let (disk, paths) = (&*self.runtime.disk(), &self.repairs.paths);
        // This deletes the incomplete copies of earlier starts, if the current store is known.
        let _ = generations::current(disk, &paths.stores);
        Ok(*self.identity.insert(rebuild::identity(disk, paths, self.log_options)?))
    }

    /// Receives the state of the member at a URL into a new generation.
    async fn copy(
        &self,
        identity: &Identity,
        url: &str,
    ) -> Result<Storage, Box<dyn std::error::Error + Send + Sync>> {
        let (runtime, disk, paths) = (self.runtime, &*self.runtime.disk(), &self.repairs.paths);
        let text = |status: Status| status.message().to_owned();
        let mut client = client_at(runtime, url, self.repairs.tls.as_ref()).map_err(text)?;
        let request = CopyStateRequest {
            cluster_id: identity.cluster_id.0,
            member_id: identity.id.0,
            least_index: identity.base.0,
            from_leader: false,
        };
        let response = timeout(runtime, BEGIN_TIMEOUT, client.copy_state(request)).await?;
        let mut parts = response.map_err(text)?.into_inner();
        info!(
            "local-member-id" = hex(identity.id.0),
            url, "rebuilding the store from another member"
        );
        self.make_room()?;
        let reserve_bytes = Shares::of(disk, paths).reserve_bytes;
        let mut incoming =
            Incoming::begin(runtime, paths.stores.clone(), reserve_bytes, identity.cluster_id)
                .await?;
        let received = async {
            while let Some(part) =
                timeout(runtime, STALL_MAX, parts.message()).await?.map_err(text)?
            {
                let (part, _) = decode_chunk(part)?;
                self.repairs.show_received(&part);
                incoming.take(part).await?;
            }
            Ok(incoming.finish().await?)
        };
        tokio::select! {
            biased;
            received = received => received,
            never = show_life(runtime, client) => never,
        }
    }
}
