//! Polls the cluster for leases and their TTLs, because watch events only carry lease ids.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::try_join_all;
use mainstay_proto::etcdserverpb::{LeaseLeasesRequest, LeaseTimeToLiveRequest};
use mainstay_runtime::Instant;

use super::{Archiver, WriterEpoch};
use crate::Error;
use crate::cluster::CALL_LIMIT;
use crate::format::LeaseNote;

/// The time between two listings of all leases. Only a listing reveals leases that have no keys, or
/// that have ended.
const LIST_INTERVAL: Duration = Duration::from_secs(8);

/// The pause between two batches of TTL requests. It limits the load on the cluster.
const BATCH_PAUSE: Duration = Duration::from_millis(50);

/// The maximum number of TTL requests in a batch.
const BATCH_MAX: usize = 100;

/// The minimum time before the TTL of an already archived lease is fetched again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Leases {
    /// The TTL of each lease that has been recorded for the archive, by lease id.
    noted: BTreeMap<i64, i64>,
    /// The leases in `noted` that have appeared in events again. Their TTLs are rechecked, because
    /// an id can be granted anew with another TTL.
    used: BTreeSet<i64>,
    recheck_at: Instant,
    /// The leases whose TTLs are still to be fetched. The last one is fetched first.
    wanted: Vec<i64>,
}

impl WriterEpoch<'_> {
    /// Keeps the log's leases current: lists them periodically, and fetches TTLs in between.
    pub(super) async fn note_leases(&self) -> Infallible {
        let runtime = &self.archiver.runtime;
        let mut leases = Leases::default();
        let mut list_at = runtime.now();
        loop {
            let done = if runtime.now() >= list_at {
                list_at = runtime.now() + LIST_INTERVAL;
                self.list_leases(&mut leases).await
            } else {
                let done = self.ask_for_ttls(&mut leases).await;
                self.collected().has_asked_leases = true;
                done
            };
            if let Err(error) = done {
                self.archiver.failed("ask for leases", &error).await;
            }
            runtime.sleep(BATCH_PAUSE).await;
        }
    }

    /// Lists the cluster's leases, records those that have ended, and queues new ones in `wanted`.
    async fn list_leases(&self, leases: &mut Leases) -> Result<(), Error> {
        let listed =
            self.archiver.client.lease_leases(LeaseLeasesRequest {}, Some(CALL_LIMIT)).await?;
        let alive: BTreeSet<i64> = listed.leases.iter().map(|it| it.id).collect();
        let seen_ms = self.archiver.wall_ms();
        let ended = leases.noted.keys().filter(|id| !alive.contains(id)).map(|id| LeaseNote {
            id: *id,
            ttl: 0,
            seen_ms,
        });
        self.collected().leases.extend(ended);
        leases.noted.retain(|id, _| alive.contains(id));
        leases.used.extend(leases.wanted.iter().filter(|id| leases.noted.contains_key(id)));
        leases.wanted = alive.into_iter().filter(|id| !leases.noted.contains_key(id)).collect();
        Ok(())
    }

    /// Fetches the TTLs of one batch of leases, and records those that are new or have changed.
    /// Known leases are rechecked only when no others are waiting.
    async fn ask_for_ttls(&self, leases: &mut Leases) -> Result<(), Error> {
        let Archiver { client, runtime, .. } = self.archiver;
        let named = std::mem::take(&mut self.collected().named_leases);
        let (used, new): (Vec<i64>, Vec<i64>) =
            named.iter().partition(|id| leases.noted.contains_key(id));
        leases.used.extend(used);
        leases.wanted.extend(new);
        if leases.wanted.is_empty() && runtime.now() >= leases.recheck_at {
            leases.wanted.extend(std::mem::take(&mut leases.used));
            leases.recheck_at = runtime.now() + RECHECK_INTERVAL;
        }
        let rest = leases.wanted.len().saturating_sub(BATCH_MAX);
        let ask = |id: &i64| {
            client.lease_time_to_live(
                LeaseTimeToLiveRequest { id: *id, keys: false },
                Some(CALL_LIMIT),
            )
        };
        let questions: Vec<_> = leases.wanted[rest..].iter().map(ask).collect();
        for lease in try_join_all(questions).await? {
            if lease.granted_ttl <= 0 {
                continue;
            }
            let noted_ttl = leases.noted.insert(lease.id, lease.granted_ttl);
            if noted_ttl != Some(lease.granted_ttl) {
                let note = LeaseNote {
                    id: lease.id,
                    ttl: lease.granted_ttl,
                    seen_ms: self.archiver.wall_ms(),
                };
                self.collected().leases.push(note);
            }
        }
        leases.wanted.truncate(rest);
        Ok(())
    }
}
