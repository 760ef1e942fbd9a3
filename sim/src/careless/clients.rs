//! A light load: writes of unique keys, and linearizable reads of all keys through each member.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;

use super::files::{Writes, key, write_of};
use super::oracle::{Identity, Oracle, Read};
use super::outsiders::DRILL_PREFIX;
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::world::World;
use crate::world::admin::Admin;
use crate::world::endpoint::Endpoint;

const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct Client {
    pub(super) admin: Admin,
    endpoint: Endpoint,
    oracle: Rc<RefCell<Oracle>>,
}

/// Returns the host name of slot `i`.
pub(super) fn name(i: usize) -> String {
    format!("m{}", i + 1)
}

impl Client {
    pub(super) fn new(world: &World, host: &str, oracle: Rc<RefCell<Oracle>>) -> Self {
        let endpoint = world.endpoint(host);
        Self { admin: Admin::new(endpoint.clone(), TIMEOUT), endpoint, oracle }
    }

    /// Writes a new key through member `i`, and returns `true` if that was acknowledged.
    pub(super) async fn write(&mut self, i: usize) -> bool {
        if self.oracle.borrow().machines[i].is_scratch {
            return false;
        }
        let write = self.oracle.borrow_mut().next_write();
        let is_done = self.admin.put(&name(i), &key(write), "").await.is_ok();
        let mut oracle = self.oracle.borrow_mut();
        // The machine may have become a scratch server while we were connecting.
        if is_done && !oracle.machines[i].is_scratch {
            oracle.acknowledged.insert(write);
        }
        is_done
    }

    /// Reads all keys linearizably through the process in slot `i`.
    pub(super) async fn range(&mut self, i: usize) -> Option<pb::RangeResponse> {
        let all = Bytes::from_static(b"\0");
        let request = pb::RangeRequest {
            key: all.clone(),
            range_end: all,
            keys_only: true,
            ..pb::RangeRequest::default()
        };
        let response = within(TIMEOUT, self.endpoint.kv(&name(i)).range(request)).await?.ok()?;
        Some(response.into_inner())
    }

    /// Reads the writes through the process in slot `i`, without telling the oracle.
    pub(super) async fn read(&mut self, i: usize) -> Option<Read> {
        let response = self.range(i).await?;
        let writes: Writes = response.kvs.iter().filter_map(|it| write_of(&it.key)).collect();
        let header = response.header?;
        Some(Read {
            identity: Identity::of(&header),
            revision: header.revision,
            writes: &writes - &self.oracle.borrow().keepsakes,
            is_from_drill: response
                .kvs
                .iter()
                .any(|it| it.key.starts_with(DRILL_PREFIX.as_bytes())),
        })
    }

    /// Writes `value` to a key that the oracle ignores, and returns `true` if that succeeded.
    pub(super) async fn put_value(&mut self, i: usize, value: &[u8]) -> bool {
        let request = pb::PutRequest {
            key: Bytes::from_static(b"value"),
            value: Bytes::copy_from_slice(value),
            ..pb::PutRequest::default()
        };
        within(TIMEOUT, self.endpoint.kv(&name(i)).put(request)).await.is_some_and(|it| it.is_ok())
    }

    fn disturbances(&self, i: usize) -> u64 {
        self.oracle.borrow().machines[i].disturbances
    }

    pub(super) async fn keep_writing(mut self, size: usize, mut rng: Rng) {
        loop {
            sleep(Duration::from_millis(rng.between(50, 600))).await;
            let i = rng.index(size);
            if self.oracle.borrow().machines[i].is_serving {
                self.write(i).await;
            }
        }
    }

    /// Shows the oracle what member `i` serves, until the run ends.
    pub(super) async fn keep_reading(mut self, i: usize, mut rng: Rng) {
        loop {
            sleep(Duration::from_millis(rng.between(200, 1_000))).await;
            if self.oracle.borrow().machines[i].is_lent {
                continue;
            }
            let disturbances = self.disturbances(i);
            let before = self.oracle.borrow().acknowledged.clone();
            let read = self.read(i).await;
            if disturbances != self.disturbances(i) {
                continue;
            }
            let Some(read) = read else {
                self.oracle.borrow_mut().machines[i].is_serving = false;
                continue;
            };
            self.oracle.borrow_mut().check_read(i, &before, &read);
            let is_calm =
                self.oracle.borrow().machines.iter().all(|it| it.is_healthy || it.is_stopped);
            if !is_calm
                && let Ok(members) = self.admin.member_list(&name(i)).await
                && disturbances == self.disturbances(i)
                && !self.oracle.borrow().machines[i].is_scratch
            {
                self.oracle.borrow_mut().check_members(i, &members);
            }
        }
    }

    /// Returns a backup from member `i`.
    pub(super) async fn backup(mut self, i: usize) -> Option<Vec<u8>> {
        let mut client = self.endpoint.maintenance(&name(i));
        let download = async {
            let mut pieces = client.snapshot(pb::SnapshotRequest {}).await.ok()?.into_inner();
            let mut file = Vec::new();
            while let Some(piece) = pieces.message().await.ok()? {
                file.extend_from_slice(&piece.blob);
            }
            Some(file)
        };
        within(2 * TIMEOUT, download).await?
    }
}
