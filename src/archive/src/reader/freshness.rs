//! Tells whether an archive has the cluster's latest changes. They may still be on their way, or
//! the archiver may have died.

use std::time::Duration;

use mainstay_proto::etcdserverpb::ResponseHeader;
use mainstay_runtime::Runtime;

use super::{Archive, LogEnd, RestorePoint};
use crate::{Error, millis};

/// A running archiver writes a segment within this time plus its configured interval.
const ARRIVAL_LIMIT: Duration = Duration::from_secs(12);

/// If the cluster is unreachable, an archive counts as current until its end is this old (plus the
/// segment interval). Even an idle archiver writes every 10 s.
const CURRENT_AGE_MAX: Duration = Duration::from_secs(30);

/// Why an archive may lack the latest changes of a cluster.
#[derive(Debug, thiserror::Error)]
pub enum Staleness {
    #[error("the endpoints belong to another cluster")]
    OtherCluster,
    /// The cluster has this revision, which is before the end of the archive.
    #[error("the cluster has only revision {0}, so it was restored or replaced")]
    ClusterWentBack(i64),
    /// The cluster has this revision, which has not reached the archive.
    #[error("the cluster is at revision {0}")]
    Behind(i64),
}

impl Archive {
    /// Waits briefly for the archive to reach the revision in the response header `cluster`.
    /// Returns `None` if it does, and otherwise why the archive is stale. `end_revision` is the
    /// archive's last revision, which the caller must read before it queries the cluster.
    ///
    /// # Errors
    /// If the bucket fails.
    pub async fn staleness(
        &self,
        runtime: &Runtime,
        end_revision: i64,
        cluster: &ResponseHeader,
    ) -> Result<Option<Staleness>, Error> {
        let revision = cluster.revision;
        if self.cluster_id() != Some(cluster.cluster_id) {
            return Ok(Some(Staleness::OtherCluster));
        } else if revision < end_revision {
            return Ok(Some(Staleness::ClusterWentBack(revision)));
        }
        let has_arrived = revision == end_revision
            || self.wait_for(runtime, RestorePoint::Revision(revision)).await?;
        Ok((!has_arrived).then_some(Staleness::Behind(revision)))
    }

    /// Tells whether an archive that ends at `end_ms` counts as current at `now`. This is the
    /// fallback for when the cluster is unreachable.
    pub fn is_recent(&self, end_ms: u64, now: Duration) -> bool {
        millis(now).abs_diff(end_ms) <= millis(CURRENT_AGE_MAX + self.interval())
    }

    /// Waits briefly for the archiver to store `point`. Returns whether the log has reached it.
    ///
    /// # Errors
    /// If the bucket fails.
    pub async fn wait_for(&self, runtime: &Runtime, point: RestorePoint) -> Result<bool, Error> {
        let limit = ARRIVAL_LIMIT + self.interval();
        let until = runtime.now() + limit;
        loop {
            let LogEnd { revision, complete_ms } = self.end().await?;
            let now_ms = millis(runtime.wall());
            match point {
                RestorePoint::Time(time) if time > now_ms => return Ok(false),
                RestorePoint::Time(time) if time > complete_ms => {}
                RestorePoint::Revision(wanted) if wanted > revision => {}
                _ => return Ok(true),
            }
            // Give up early if the log ended so long ago that no archiver seems to be running.
            if runtime.now() > until || complete_ms + millis(limit) < now_ms {
                return Ok(false);
            }
            runtime.sleep(Duration::from_millis(500)).await;
        }
    }
}
