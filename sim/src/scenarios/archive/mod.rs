//! Archivers follow a cluster while they are killed again and again, the bucket fails, and members lose their power.
//!
//! The seed decides the number of archivers, the bucket's faults, and whether there are compactions and a retention. The only
//! client notes what the cluster holds after each write. At the end, `judge` compares the archive with these notes.

mod bucket;
mod judge;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use madsim::task::JoinHandle;
use mainstay_archive::archiver::{self, Archiver};
use mainstay_archive::{Error, Scratch, Spool, millis};
use mainstay_client::{self as client, Client};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::KeyValue;

use self::bucket::SimBucket;
use super::{Act, Held, Scene, calm, must, play};
use crate::invariants::Violation;
use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::world::endpoint::CLIENT_PORT;

/// The number of times that an archiver is killed in one run.
pub const KILLS: u32 = 50;

const LIMIT: Option<Duration> = Some(Duration::from_secs(10));

/// Each lease lives for this many seconds plus its id, so that the judge knows its TTL.
const TTL_MIN: i64 = 10_000;

/// What the cluster held at one revision.
struct Note {
    /// When the client sent the write, and when it had the response.
    times_ms: (u64, u64),
    keys: Vec<KeyValue>,
    /// The result of HashKV, and its compact revision.
    hash: (u32, i64),
}

struct Run {
    rng: Rng,
    client: Client,
    bucket: SimBucket,
    options: archiver::Options,
    compacts: bool,
    leases: Vec<i64>,
    notes: BTreeMap<i64, Note>,
}

/// Plays one seed.
pub fn run(seed: u64, options: &Options) -> Held {
    let options = Options { scenario: Some(format!("archive --seed {seed}")), ..options.clone() };
    play(calm(if seed % 5 == 0 { 3 } else { 1 }, seed), &options, async move |scene| {
        scene.unrecorded = true;
        scene.raise().await?;
        let mut rng = Rng::new(seed, "archive");
        let mut run = Run {
            client: client(scene, "writer"),
            bucket: SimBucket::new(Rng::new(seed, "bucket"), *rng.pick(&[0, 10_000, 30_000])),
            options: archiver::Options {
                interval: Duration::from_millis(800),
                base_interval: Duration::from_secs(*rng.pick(&[10, 30, 3600])),
                base_bytes: 0,
                new_base: false,
                verify_interval: Duration::from_secs(20),
                may_init: true,
                keep: (seed % 3 == 0).then_some(Duration::from_secs(60)),
            },
            compacts: seed % 2 == 1,
            leases: Vec::new(),
            notes: BTreeMap::new(),
            rng,
        };
        run.inject_faults(scene).await?;
        let summary = run.judge().await?;
        println!("archive, seed {seed}: {KILLS} kills, {summary}");
        if run.compacts { Ok(()) } else { run.another_history(scene).await }
    })
}

fn client(scene: &Scene, machine: &str) -> Client {
    let endpoints = scene.names.iter().map(|name| format!("{name}:{CLIENT_PORT}")).collect();
    let options = client::Options { endpoints, ..client::Options::default() };
    Client::new(scene.world.endpoint(machine).runtime(), &options).expect("the endpoints are valid")
}

fn scratch() -> Scratch {
    Arc::new(|| Ok(Spool::new(tempfile::tempfile()?)))
}

fn broken(error: impl std::fmt::Display) -> Violation {
    Violation::new("scenario", error.to_string())
}

impl Run {
    fn start_archiver(&self, scene: &Scene, number: usize) -> JoinHandle<Result<(), Error>> {
        let client = client(scene, &format!("archiver{number}"));
        let archiver = Archiver::new(
            client,
            Arc::new(self.bucket.clone()),
            Default::default(),
            scratch(),
            self.options.clone(),
        );
        madsim::task::spawn_local(async move { archiver.run(pin!(std::future::pending())).await })
    }

    async fn inject_faults(&mut self, scene: &mut Scene) -> Act {
        let mut archivers: Vec<_> =
            (0..=self.rng.index(3)).map(|at| self.start_archiver(scene, at)).collect();
        for _ in 0..KILLS {
            for _ in 0..self.rng.below(14) {
                self.write().await?;
            }
            let at = self.rng.index(archivers.len());
            kill(archivers.remove(at)).await?;
            for _ in 0..*self.rng.pick(&[0, 0, 1, 12]) {
                self.write().await?;
            }
            archivers.insert(at, self.start_archiver(scene, at));
            if self.rng.chance(50_000) {
                scene
                    .power_cycle(&[self.rng.pick(&scene.names).clone()], Persistence::Nothing)
                    .await?;
                self.client = client(scene, "writer");
            }
        }
        crate::runtime::trace::lock(&self.bucket.0).faults = 0;
        sleep(Duration::from_secs(15)).await;
        // The last archiver must take over from the others, whichever of them writes.
        for archiver in archivers.split_off(1) {
            kill(archiver).await?;
        }
        self.write().await?;
        sleep(Duration::from_secs(8)).await;
        kill(archivers.remove(0)).await
    }

    /// Changes something, notes the result, and pauses.
    async fn write(&mut self) -> Act {
        let (client, rng) = (&self.client, &mut self.rng);
        let (sent_ms, first) = (millis(client.runtime().wall()), rng.below(20));
        let key = |number: u64| format!("k{number:02}").into();
        let revision = self.notes.last_key_value().map_or(1, |(revision, _)| *revision);
        let done = match rng.below(20) {
            0 => {
                let id = i64::try_from(rng.below(1 << 30)).expect("it fits") + 1;
                self.leases.push(id);
                client
                    .lease_grant(pb::LeaseGrantRequest { id, ttl: TTL_MIN + id }, LIMIT)
                    .await
                    .map(drop)
            }
            1 if self.leases.len() > 2 => client
                .lease_revoke(pb::LeaseRevokeRequest { id: self.leases.remove(0) }, LIMIT)
                .await
                .map(drop),
            2 if self.compacts => {
                let revision = revision - rng.pick(&[0, 5, 40]);
                // The revision may be compacted already.
                let _ = client
                    .compact(
                        pb::CompactionRequest { revision: revision.max(2), physical: false },
                        LIMIT,
                    )
                    .await;
                Ok(())
            }
            3..6 => client
                .delete_range(
                    pb::DeleteRangeRequest {
                        key: key(first),
                        range_end: key(first + 3),
                        prev_kv: false,
                    },
                    LIMIT,
                )
                .await
                .map(drop),
            _ => {
                let puts = (first..=first + rng.below(3)).map(|number| {
                    let lease = self.leases.get(rng.index(8)).copied().unwrap_or(0);
                    let value = sent_ms.to_string().repeat(rng.index(20)).into();
                    let put =
                        pb::PutRequest { key: key(number), value, lease, ..Default::default() };
                    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
                });
                client
                    .txn(pb::TxnRequest { success: puts.collect(), ..Default::default() }, LIMIT)
                    .await
                    .map(drop)
            }
        };
        done.map_err(broken)?;
        let times_ms = (sent_ms, millis(client.runtime().wall()));
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let all = client.range(all, LIMIT).await.map_err(broken)?;
        let hash =
            client.hash_kv(pb::HashKvRequest { revision: 0 }, LIMIT).await.map_err(broken)?;
        let note = Note { times_ms, keys: all.kvs, hash: (hash.hash, hash.compact_revision) };
        self.notes.entry(all.header.unwrap_or_default().revision).or_insert(note);
        sleep(rng.duration(Duration::ZERO, Duration::from_millis(700))).await;
        Ok(())
    }

    /// A new cluster with the same id passes the archive's revision. An archiver must not add its history to the old one.
    async fn another_history(&mut self, scene: &mut Scene) -> Act {
        for name in &scene.names {
            scene.world.wipe(scene.at(name)).await;
        }
        scene.raise().await?;
        let client = client(scene, "writer");
        for _ in 0..self.notes.len() + 5 {
            client
                .put(pb::PutRequest { key: "other".into(), ..Default::default() }, LIMIT)
                .await
                .map_err(broken)?;
        }
        let ended = within(Duration::from_secs(10), self.start_archiver(scene, 0)).await;
        must(
            matches!(ended, Some(Ok(Err(Error::Rejected(_))))),
            "an archiver continues the archive with another history",
        )
    }
}

async fn kill(archiver: JoinHandle<Result<(), Error>>) -> Act {
    archiver.abort();
    archiver
        .await
        .map_or(Ok(()), |ended| must(false, format!("an archiver has ended by itself: {ended:?}")))
}
