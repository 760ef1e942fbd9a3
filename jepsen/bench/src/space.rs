//! Measures the store's size with its full history, after a compaction, and after a
//! defragmentation.
//!
//! Both servers receive the same writes, one per revision. The sizes are those reported by
//! `Status`.

use std::path::Path;

use anyhow::{Context, Result};
use mainstay_proto::etcdserverpb as pb;

use super::corpus::{Write, mix, random_bytes};
use super::subject::{Subject, put, until_steady};
use super::{Bench, NAMES};

/// The substring of these cases' names that selects them with `--only`.
pub(super) const SPACE_CASE: &str = "space";

const HEADING: &str = "| data | state | MB in use ours | etcd | × | MB in the file ours | etcd | \
                       × |\n|---|---|--:|--:|--:|--:|--:|--:|";

/// Value sizes in bytes. 2,100 and 4,200 are just over half a page and a whole page.
const SIZES: [usize; 9] = [16, 100, 500, 1_000, 2_100, 4_200, 17_000, 100_000, 1_000_000];

impl Bench {
    pub(super) async fn space(&mut self, directory: &Path) -> Result<()> {
        let case = format!("{SPACE_CASE} for objects");
        if self.wants(&case)
            && let Some(corpus) = self.corpus_for(&case)?
        {
            self.sizes("recorded objects", &corpus.writes, directory).await?;
        }
        let bytes = if self.options.quick { 4_000_000 } else { 40_000_000 };
        for size in SIZES {
            let keys = (bytes / size.max(1_000)) as u64;
            for (every, replaced) in [(1, "all replaced"), (5, "a fifth replaced")] {
                let name = format!("{keys} random values of {size} bytes, {replaced}");
                if self.wants(&format!("{SPACE_CASE} for {name}")) {
                    let again = (0..keys).filter(|it| mix(*it).is_multiple_of(every));
                    let writes =
                        (0..keys).chain(again).map(|it| (key(it).into(), Some(random_bytes(size))));
                    self.sizes(&name, &writes.collect::<Vec<_>>(), directory).await?;
                }
            }
        }
        Ok(())
    }

    async fn sizes(&mut self, name: &str, writes: &[Write], directory: &Path) -> Result<()> {
        let own = directory.join(SPACE_CASE);
        let mut both = Vec::new();
        for (binary, who) in [&self.options.server, &self.options.reference].into_iter().zip(NAMES)
        {
            both.push(
                sizes_by_stage(binary, &own, writes)
                    .await
                    .with_context(|| format!("{name}, {who}"))?,
            );
            std::fs::remove_dir_all(&own)?;
        }
        for (stage, state) in ["with history", "compacted", "defragmented"].iter().enumerate() {
            let [used, file] = [0, 1].map(|column| {
                let [ours, theirs] = [0, 1].map(|who| both[who][stage][column] as f64 / 1e6);
                format!("{ours:.2} | {theirs:.2} | **{:.2}**", theirs / ours)
            });
            self.report(HEADING, format!("| {name} | {state} | {used} | {file} |"));
        }
        Ok(())
    }
}

/// Returns a key shaped like that of a Kubernetes secret (whose value is incompressible when
/// encrypted). Consecutive numbers give keys in random order.
fn key(number: u64) -> String {
    let application = mix(number) % 500;
    let suffix = mix(!number) >> 24;
    format!(
        "/registry/secrets/team-{}/service-{:08x}-{suffix:010x}",
        application % 20,
        mix(application) >> 32
    )
}

/// Replays `writes` on a new server. Returns `[db_size_in_use, db_size]` with the history, after a
/// compaction, and after a defragmentation.
async fn sizes_by_stage(
    binary: &Path,
    directory: &Path,
    writes: &[Write],
) -> Result<[[i64; 2]; 3]> {
    let subject = Subject::single(binary, directory).await?;
    let sizes = async || {
        // Both servers count a freed page as free only after later commits, so force a few.
        for _ in 0..3 {
            subject.kv().put(put("compact_rev_key".into())).await?;
            tokio::time::sleep(std::time::Duration::from_millis(250)).await;
        }
        until_steady(async || subject.status().await.map(|it| [it.db_size_in_use, it.db_size]))
            .await
    };
    subject.replay(writes.iter().cloned(), 1).await?;
    let history = sizes().await?;
    subject.compact().await?;
    let compacted = sizes().await?;
    subject.maintenance().defragment(pb::DefragmentRequest {}).await?;
    Ok([history, compacted, sizes().await?])
}
