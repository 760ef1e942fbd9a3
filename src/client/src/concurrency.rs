//! Locks and elections with ordinary keys, as etcd's client libraries make them.
//!
//! Each candidate has a key `NAME/LEASE` on its lease, and the first created key belongs to the
//! owner. The server's lock service uses the same keys. But its calls end when their connection
//! breaks, whereas the waits here survive a reconnect.

use bytes::Bytes;
use mainstay_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use mainstay_proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse, ResponseHeader};
use mainstay_proto::mvccpb::event::EventType;

use super::{Client, Error, WatchSpec};

/// A candidate for a lock or for the leadership of an election.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// The candidate's key, `NAME/LEASE`. The candidate loses its place if the key is deleted.
    pub key: Bytes,
    prefix: Bytes,
    created: i64,
}

/// Builds a request for one key under `prefix`, which must end with a slash. Without `created_max`,
/// it selects the oldest key: the owner. Otherwise, it selects the newest key created at or before
/// that revision: a candidate's predecessor.
fn one_below(prefix: &Bytes, created_max: Option<i64>) -> RangeRequest {
    let mut end = prefix.to_vec();
    end.pop();
    end.push(b'/' + 1);
    let order = if created_max.is_some() { SortOrder::Descend } else { SortOrder::Ascend };
    RangeRequest {
        key: prefix.clone(),
        range_end: end.into(),
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        max_create_revision: created_max.unwrap_or(0),
        ..RangeRequest::default()
    }
}

impl Client {
    /// Joins the queue for the lock or election `name`, by creating a key on `lease`. No other
    /// candidate in this queue may use the same lease.
    ///
    /// # Errors
    /// When the server rejects the key. If the result is unknown, the key may exist until its lease
    /// ends.
    pub async fn queue_up(
        &self,
        name: &[u8],
        lease: i64,
        value: Bytes,
    ) -> Result<Candidate, Error> {
        let prefix: Bytes = [name, b"/"].concat().into();
        let key: Bytes = [&prefix, format!("{lease:x}").as_bytes()].concat().into();
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let created = self.put(put, None).await?.header.map_or(0, |header| header.revision);
        Ok(Candidate { key, prefix, created })
    }

    /// Waits until all earlier candidates are gone, so that `candidate` owns the lock or
    /// leadership. Returns a read of its key. The response is empty if that key was deleted
    /// meanwhile.
    ///
    /// # Errors
    /// When the server permanently rejects the read or the watch.
    pub async fn first_in_queue(&self, candidate: &Candidate) -> Result<RangeResponse, Error> {
        loop {
            let before = one_below(&candidate.prefix, Some(candidate.created - 1));
            let found = self.range(before, None).await?;
            let Some(before) = found.kvs.into_iter().next() else { break };
            self.deleted(before.key, found.header).await?;
        }
        let own = RangeRequest { key: candidate.key.clone(), ..RangeRequest::default() };
        self.range(own, None).await
    }

    /// Waits until `key` is deleted after the revision in `seen`, or until the watch is cancelled.
    async fn deleted(&self, key: Bytes, seen: Option<ResponseHeader>) -> Result<(), Error> {
        let revision = seen.map_or(0, |header| header.revision + 1);
        let mut watcher = self.watch(WatchSpec { key, revision, ..WatchSpec::default() });
        loop {
            let changes = watcher.next().await?;
            let is_delete = |kind: i32| kind == i32::from(EventType::Delete);
            // The watch is cancelled if its revision was compacted. Return then too, so that the
            // caller reads the queue again.
            if changes.canceled || changes.events.iter().any(|event| is_delete(event.r#type)) {
                return Ok(());
            }
        }
    }

    /// Reads the key of an election's leader.
    ///
    /// # Errors
    /// When the server rejects the read.
    pub async fn leader(&self, name: &[u8]) -> Result<RangeResponse, Error> {
        self.range(one_below(&[name, b"/"].concat().into(), None), None).await
    }
}
