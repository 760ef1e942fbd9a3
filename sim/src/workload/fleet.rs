//! A fleet of well-behaved clients that grows until the member rejects one, to check that its
//! memory accounting matches reality.
//!
//! | checker | rule |
//! |---|---|
//! | `memory-is-free` | at the first rejection, the member's heap is at least half of its budget |
//! | `charges-match-heap` | by then, charged memory has grown by 90 to 140 % of the heap's growth |
//! | `stable-overload` | admitted clients keep their streams and can list concurrently, and a new client is admitted once they have left |

use std::sync::Arc;
use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc::UnboundedSender;
use tonic::{Status, Streaming};

use super::neighbour::put;
use crate::invariants::Violation;
use crate::plan::FleetLoad;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::World;
use crate::world::endpoint::{Endpoint, PROBE_PORT, Requests};

/// Every watch stream watches this key, so one put tests them all.
const KEY: &str = "fleet";
/// `use_all` runs `LISTS` concurrent lists, each of `LIST_KEYS` values of 20 KB.
const LISTS: usize = 150;
const LIST_KEYS: usize = 12;
const TIME_LIMIT: Duration = Duration::from_secs(60);

pub struct Fleet {
    pub world: Arc<World>,
    /// The slot of the member under test.
    pub slot: usize,
    /// The member's memory budget in bytes.
    pub budget: usize,
    /// What each client keeps open.
    pub load: FleetLoad,
    /// The number of client machines. Without authentication, the member treats each machine as one
    /// identity.
    pub machines: usize,
}

struct MemoryBytes {
    heap: usize,
    charged: usize,
}

#[derive(Default)]
struct Open {
    clients: Vec<Endpoint>,
    watches: Vec<(UnboundedSender<pb::WatchRequest>, Streaming<pb::WatchResponse>)>,
    leases: Vec<(
        i64,
        UnboundedSender<pb::LeaseKeepAliveRequest>,
        Streaming<pb::LeaseKeepAliveResponse>,
    )>,
}

/// Returns an error unless the stream's next message satisfies `is_good`.
async fn expect<M: std::fmt::Debug>(
    stream: &mut Streaming<M>,
    is_good: fn(&M) -> bool,
) -> Result<(), Status> {
    match stream.message().await? {
        Some(message) if is_good(&message) => Ok(()),
        other => Err(Status::unknown(format!("a stream had {other:?}"))),
    }
}

impl Fleet {
    /// Adds clients until one is rejected, then runs the checks in the module's table.
    pub async fn run(self) -> Result<(), Violation> {
        let machines =
            Vec::from_iter((0..self.machines).map(|n| self.world.endpoint(&format!("fleet{n}"))));
        let before = self.memory(&machines[0]).await;
        let mut open = Open::default();
        let rejection = loop {
            let client = machines[open.clients.len() % self.machines].clone();
            if let Err(status) = self.join(client, &mut open).await {
                break status;
            }
        };
        let after = self.memory(&machines[0]).await;
        let heap = after.heap.saturating_sub(before.heap);
        let charged = after.charged.saturating_sub(before.charged);
        let clients = open.clients.len();
        let text = format!("{clients} clients use {heap} bytes and pay for {charged}: {rejection}");
        if after.heap < self.budget / 2 {
            return Err(Violation::new("memory-is-free", text));
        } else if !(90..=140).contains(&(100 * charged / heap)) {
            return Err(Violation::new("charges-match-heap", text));
        }
        let is_stable = async {
            self.use_all(open).await?;
            sleep(Duration::from_secs(1)).await;
            self.join(machines[0].clone(), &mut Open::default()).await
        };
        match within(TIME_LIMIT, is_stable).await {
            Some(Ok(())) => Ok(()),
            other => {
                Err(Violation::new("stable-overload", format!("{clients} clients got {other:?}")))
            }
        }
    }

    fn member(&self) -> &str {
        &self.world.slots[self.slot].name
    }

    /// Reads the member's real heap usage from the simulator, and its own accounting from
    /// `/metrics`.
    async fn memory(&self, from: &Endpoint) -> MemoryBytes {
        let (_, page) = from.get(self.member(), PROBE_PORT, "/metrics").await.unwrap_or_default();
        let pools = page.lines().filter(|line| line.starts_with("mainstay_memory_used_bytes"));
        let charged: f64 =
            pools.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum();
        let cpu = lock(&self.world.slots[self.slot].machine).cpu.expect("the run has limits");
        MemoryBytes { heap: cpu.heap.usage().bytes, charged: charged as usize }
    }

    /// Adds a client to `open`. We ignore send errors, because a broken stream fails the next read.
    async fn join(&self, mut client: Endpoint, open: &mut Open) -> Result<(), Status> {
        let (streams, watchers) = match self.load {
            FleetLoad::Sessions => (0, 0),
            FleetLoad::Connections => (1, 1),
            FleetLoad::Watchers => (1, 500),
            FleetLoad::Streams => (20, 1),
        };
        for _ in 0..streams {
            let (send, requests) = Requests::new();
            let mut responses = client.watch(self.member()).watch(requests).await?.into_inner();
            for n in 0..watchers {
                let key = if n == 0 { KEY.into() } else { format!("{}/{n}", open.clients.len()) };
                let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
                let request_union = Some(RequestUnion::CreateRequest(create));
                let _ = send.send(pb::WatchRequest { request_union });
            }
            for _ in 0..watchers {
                expect(&mut responses, |it| it.created && !it.canceled).await?;
            }
            open.watches.push((send, responses));
        }
        if streams == 0 {
            let mut leases = client.lease(self.member());
            let (send, requests) = Requests::new();
            let id = leases
                .lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 600 })
                .await?
                .into_inner()
                .id;
            let _ = send.send(pb::LeaseKeepAliveRequest { id });
            let mut responses = leases.lease_keep_alive(requests).await?.into_inner();
            expect(&mut responses, |it| it.ttl > 0).await?;
            open.leases.push((id, send, responses));
        }
        open.clients.push(client);
        Ok(())
    }

    /// Runs concurrent lists, then checks that every watch and keep-alive stream still works.
    async fn use_all(&self, mut open: Open) -> Result<(), Status> {
        let mut kv = open.clients[0].kv(self.member());
        for n in 0..LIST_KEYS {
            kv.put(put(format!("list/{n}"), 20_000)).await?;
        }
        let list = |mut client: Endpoint| {
            let mut kv = client.kv(self.member());
            let all = pb::RangeRequest {
                key: "list/".into(),
                range_end: "list0".into(),
                ..Default::default()
            };
            crate::runtime::spawn(async move { kv.range(all).await.map(drop) })
        };
        for list in Vec::from_iter(open.clients.iter().cycle().take(LISTS).cloned().map(list)) {
            list.await.expect("the task is never aborted")?;
        }
        kv.put(put(KEY.into(), 5_000)).await?;
        for (_, responses) in &mut open.watches {
            expect(responses, |it| it.events.len() == 1).await?;
        }
        for (id, send, responses) in &mut open.leases {
            let _ = send.send(pb::LeaseKeepAliveRequest { id: *id });
            expect(responses, |it| it.ttl > 0).await?;
        }
        Ok(())
    }
}
