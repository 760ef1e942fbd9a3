//! Asks for leases, because a watch only shows their ids.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::try_join_all;
use mainstay_proto::etcdserverpb::{LeaseLeasesRequest, LeaseTimeToLiveRequest};

use super::{Archiver, WriterEpoch};
use crate::Error;
use crate::cluster::CALL_LIMIT;
use crate::format::LeaseNote;

/// The time between two lists of all leases. Only a list shows leases without keys, and the end of a lease.
const LIST_INTERVAL: Duration = Duration::from_secs(8);

/// The pause between two rounds of requests, and the maximum number of requests in a round. They limit the load on the cluster.
const ROUND: (Duration, usize) = (Duration::from_millis(50), 100);

#[derive(Default)]
struct Leases {
    /// The leases whose TTL is in the log.
    noted: BTreeSet<i64>,
    /// The leases to ask for. The last one is the most urgent.
    wanted: Vec<i64>,
}

impl WriterEpoch<'_> {
    pub(super) async fn note_leases(&self) -> Infallible {
        let runtime = &self.archiver.runtime;
        let (mut leases, mut list_at) = (Leases::default(), runtime.now());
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
            runtime.sleep(ROUND.0).await;
        }
    }

    async fn list_leases(&self, leases: &mut Leases) -> Result<(), Error> {
        let listed =
            self.archiver.client.lease_leases(LeaseLeasesRequest {}, Some(CALL_LIMIT)).await?;
        let (alive, seen_ms): (BTreeSet<i64>, _) =
            (listed.leases.iter().map(|it| it.id).collect(), self.archiver.wall_ms());
        let ended =
            leases.noted.difference(&alive).map(|id| LeaseNote { id: *id, ttl: 0, seen_ms });
        self.collected().leases.extend(ended);
        leases.noted.retain(|id| alive.contains(id));
        leases.wanted = alive.difference(&leases.noted).copied().collect();
        Ok(())
    }

    async fn ask_for_ttls(&self, leases: &mut Leases) -> Result<(), Error> {
        let Archiver { client, .. } = self.archiver;
        let named = std::mem::take(&mut self.collected().named_leases);
        leases.wanted.extend(named.difference(&leases.noted));
        let rest = leases.wanted.len().saturating_sub(ROUND.1);
        let ask = |id: &i64| {
            client.lease_time_to_live(
                LeaseTimeToLiveRequest { id: *id, keys: false },
                Some(CALL_LIMIT),
            )
        };
        let questions: Vec<_> = leases.wanted[rest..].iter().map(ask).collect();
        for lease in try_join_all(questions).await? {
            if lease.granted_ttl > 0 && leases.noted.insert(lease.id) {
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
