//! Streams a backup from a server.

use std::time::Duration;

use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use mainstay_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use tonic::{Request, Streaming};

use super::auth::signed;
use super::{Client, Error};

/// A backup stream: the chunks of a database file, followed by its hash.
pub struct Snapshot(Streaming<SnapshotResponse>);

impl Client {
    /// Asks for a backup. `limit` applies only to the connection, not to the transfer.
    ///
    /// # Errors
    /// When there is no connection, or the server rejects the request.
    pub async fn snapshot(&self, limit: Duration) -> Result<Snapshot, Error> {
        let deadline = Some(self.runtime().now() + limit);
        self.until(deadline, self.connected()).await?;
        let open = |channel, token| async move {
            let request = signed(Request::new(SnapshotRequest {}), token);
            MaintenanceClient::new(channel).snapshot(request).await
        };
        let (response, _) = self.open_signed(&mut 0, open).await?;
        Ok(Snapshot(response.into_inner()))
    }
}

impl Snapshot {
    /// Returns the next chunk, or `None` after the last one.
    ///
    /// # Errors
    /// When the server ends the stream early, or the connection breaks. There is no retry, because
    /// the rest would belong to another file.
    pub async fn next(&mut self) -> Result<Option<SnapshotResponse>, Error> {
        self.0.message().await.map_err(Error::of)
    }
}
