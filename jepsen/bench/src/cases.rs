//! The basic single-member cases: puts, gets and lists.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;

use super::Bench;
use super::load::closed_loop;
use super::subject::{Subject, get, list_key, put};

/// kube-apiserver's usual page size for lists.
const PAGE_OBJECTS: usize = 500;

impl Bench {
    pub(super) async fn puts(&mut self, both: &[Subject; 2]) -> Result<()> {
        let time = Duration::from_secs(self.options.seconds);
        for in_flight in [1, 100, 1000] {
            let case = format!("puts, 1 member, {in_flight} in flight");
            self.measure(case, both, |who| {
                let kv = both[who].kv();
                closed_loop(in_flight, time, move |number| {
                    let mut kv = kv.clone();
                    async move { kv.put(put(list_key("puts", number % 100_000))).await.map(drop) }
                })
            })
            .await?;
        }
        Ok(())
    }

    /// Measures serializable and linearizable single-key reads over 10,000 keys.
    pub(super) async fn gets(&mut self, both: &[Subject; 2]) -> Result<()> {
        let time = Duration::from_secs(self.options.seconds);
        if self.only_filter_mentions(&["puts", "list", "watch"]) {
            return Ok(());
        }
        for subject in both {
            subject.fill("gets", 10_000, put).await?;
        }
        for serializable in [true, false] {
            let kind = if serializable { "serializable" } else { "linearizable" };
            self.measure(format!("gets, {kind}, 1 member, 100 in flight"), both, |who| {
                let kv = both[who].kv();
                closed_loop(100, time, move |number| {
                    let mut kv = kv.clone();
                    async move {
                        let response =
                            kv.range(get(list_key("gets", number % 10_000), serializable)).await?;
                        expect_count(response.into_inner().kvs.len(), 1)
                    }
                })
            })
            .await?;
        }
        Ok(())
    }

    /// Measures the first page of a large range, and a `count_only` request for it. Both responses
    /// include the total number of keys in the range.
    pub(super) async fn lists(&mut self, both: &[Subject; 2]) -> Result<()> {
        let time = Duration::from_secs(self.options.seconds);
        let keys = self.options.list_keys;
        let all = pb::RangeRequest {
            key: "/registry/list/".into(),
            range_end: "/registry/list0".into(),
            ..Default::default()
        };
        let cases = [
            (
                format!("list, limit=500 of {keys} keys"),
                pb::RangeRequest { limit: 500, ..all.clone() },
                500,
            ),
            (
                format!("list, count_only of {keys} keys"),
                pb::RangeRequest { count_only: true, ..all },
                0,
            ),
        ];
        if !cases.iter().any(|(case, ..)| self.wants(case)) {
            return Ok(());
        }
        for subject in both {
            subject.fill("list", keys, put).await?;
        }
        for (case, request, shown) in cases {
            self.measure(case, both, |who| {
                let kv = both[who].kv();
                let request = request.clone();
                closed_loop(4, time, move |_| {
                    let mut kv = kv.clone();
                    let request = request.clone();
                    async move {
                        let response = kv.range(request).await?.into_inner();
                        expect_count(response.kvs.len(), shown)?;
                        expect_count(
                            usize::try_from(response.count).unwrap_or(0),
                            usize::try_from(keys).unwrap_or(0),
                        )
                    }
                })
            })
            .await?;
        }
        Ok(())
    }

    /// Measures paging through a range of recorded Kubernetes objects.
    pub(super) async fn object_lists(&mut self, both: &[Subject; 2]) -> Result<()> {
        let time = Duration::from_secs(self.options.seconds);
        let count = self.options.list_objects;
        let case = format!("list, pages of {PAGE_OBJECTS} of {count} objects");
        if !self.wants(&case) {
            return Ok(());
        }
        let Some(corpus) = self.corpus_for(&case)? else { return Ok(()) };
        let newest = Vec::from_iter(corpus.objects.iter().filter_map(|it| it.last().copied()));
        let objects = || {
            let copy = |n: usize| {
                corpus.copy(newest[n % newest.len()], (n / newest.len()) as u64, n as u64)
            };
            (0..count.max(PAGE_OBJECTS))
                .map(copy)
                .map(|(key, value)| ([b"/objects", &key[..]].concat().into(), value))
        };
        for subject in both {
            subject.load(objects()).await?;
        }
        let mut keys: Vec<Bytes> = objects().map(|(key, _)| key).collect();
        keys.sort_unstable();
        let (pages, _) = keys.as_chunks::<PAGE_OBJECTS>();
        let pages = Vec::from_iter(pages.iter().map(|page| pb::RangeRequest {
            key: page[0].clone(),
            range_end: "/objects0".into(),
            limit: PAGE_OBJECTS as i64,
            ..Default::default()
        }));
        self.measure(case, both, |who| {
            let kv = both[who].kv();
            let pages = pages.clone();
            closed_loop(4, time, move |number| {
                let mut kv = kv.clone();
                let request = pages[number as usize % pages.len()].clone();
                async move {
                    expect_count(kv.range(request).await?.into_inner().kvs.len(), PAGE_OBJECTS)
                }
            })
        })
        .await
    }
}

fn expect_count(seen: usize, expected: usize) -> Result<(), tonic::Status> {
    if seen == expected {
        return Ok(());
    }
    Err(tonic::Status::data_loss(format!("expected {expected} keys, but got {seen}")))
}
