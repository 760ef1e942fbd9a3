//! `v3lockpb.Lock`: locks with a queue of waiting clients. See [`queue`](super::concurrency).

use mainstay_command::{Op, Outcome, Rejection};
use mainstay_errors::status;
use mainstay_proto::v3lockpb::lock_server::Lock;
use mainstay_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::{Request, Response, Status};

use super::concurrency::{Queue, delete, relayed};
use super::{Api, ServedBy, fail};

/// The error for a client whose key was deleted while it waited, because its lease has ended or
/// somebody deleted the key.
const EXPIRED: &str = "mutex: session is expired";

#[tonic::async_trait]
impl Lock for Api {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let LockRequest { name, lease } = request.into_inner();
        let owned = self.queue_up(caller, Queue::new(&name), lease, None, EXPIRED).await;
        let (place, revision) = owned.map_err(relayed)?;
        Ok(Response::new(LockResponse { header: self.header(revision), key: place.key }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let UnlockRequest { key } = request.into_inner();
        if key.is_empty() {
            return Err(relayed(status::rejected(&Rejection::KeyNotProvided)));
        }
        let deleted = self.handle.propose(&caller, Op::DeleteRange(delete(&key))).await;
        match deleted.map_err(|error| relayed(fail(error)))? {
            Outcome::DeleteRange { revision, .. } => {
                Ok(Response::new(UnlockResponse { header: self.header(revision) }))
            }
            other => Err(Status::internal(format!("mainstay: {other:?}"))),
        }
    }
}
