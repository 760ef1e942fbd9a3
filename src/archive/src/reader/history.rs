//! Lists the changes of some keys.

use futures_util::StreamExt;
use mainstay_proto::mvccpb::KeyValue;

use super::state::{base_rows, rows_of};
use super::{Archive, RestorePoint};
use crate::{Error, Scratch};

/// One put or delete, without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub key: Vec<u8>,
    pub revision: i64,
    /// The key's version after the change. It is 1 for a creation and 0 for a deletion.
    pub version: i64,
    pub value_bytes: usize,
    /// The lease, or 0.
    pub lease: i64,
    /// When the archiver saw the change, in milliseconds since the Unix epoch. `None` if the change
    /// was read from a server, which stores no timestamps.
    pub seen_ms: Option<u64>,
    /// Whether the change happened at most a second before `seen_ms`.
    pub is_exact: bool,
}

impl Change {
    /// Creates a change from the `kv` of a watch event or a stored MVCC row.
    pub fn new(revision: i64, kv: &KeyValue, seen_ms: Option<u64>) -> Self {
        Self {
            key: kv.key.to_vec(),
            revision,
            version: kv.version,
            value_bytes: kv.value.len(),
            lease: kv.lease,
            seen_ms,
            is_exact: false,
        }
    }
}

impl Archive {
    /// Calls `each` for every change of a key that `is_wanted` accepts, in revision order. It
    /// starts at the last base before `from`, or else at the oldest base. After a gap or an
    /// unusable object, it continues with the next base. Returns a message for each skipped part of
    /// the history.
    ///
    /// # Errors
    /// If the bucket or a temporary file fails.
    pub async fn history(
        &self,
        from: RestorePoint,
        is_wanted: impl Fn(&[u8]) -> bool,
        scratch: &Scratch,
        mut each: impl FnMut(Change, &KeyValue),
    ) -> Result<Vec<String>, Error> {
        let end = self.head().await?.position;
        let before =
            self.bases_before(&end, from).ok().and_then(|(bases, _)| bases.last().copied());
        let first = self.bases.iter().position(|base| Some(base) == before).unwrap_or(0);
        let mut left_out = Vec::new();
        let mut reached = 0;
        let mut broken_at = 0;
        if first > 0 {
            left_out.push(format!(
                "the archive also has changes before {}",
                crate::date(self.bases[first].time_ms)
            ));
        }
        for base in &self.bases[first..] {
            // The segments before `broken_at` have been read already, so skip the bases that were
            // made among them.
            if base.after.sequence < broken_at {
                continue;
            }
            let Some(image) = self.tolerate(self.download(base, scratch).await)? else {
                continue;
            };
            base_rows(&image, |row, kv| {
                if row.main.0 > reached && !kv.key.is_empty() && is_wanted(&kv.key) {
                    each(Change::new(row.main.0, &kv, Some(base.time_ms)), &kv);
                }
                Ok(())
            })?;
            reached = reached.max(base.revision);
            broken_at = base.after.sequence + 1;
            let mut segments = self.segments(base, end.sequence);
            while let Some(read) = segments.next().await {
                if let Err(error @ (Error::RestorePoint(_) | Error::Object { .. })) = &read {
                    left_out
                        .push(format!("changes after revision {reached} may be missing: {error}"));
                    break;
                }
                let segment = read?;
                for revision in segment.revisions.into_iter().filter(|it| it.number > reached) {
                    let seen_ms = Some(revision.seen_ms);
                    let is_exact =
                        revision.seen_ms.abs_diff(revision.not_before_ms) <= crate::TOLERANCE_MS;
                    for (row, kv) in rows_of(revision).filter(|(_, kv)| is_wanted(&kv.key)) {
                        each(Change { is_exact, ..Change::new(row.main.0, &kv, seen_ms) }, &kv);
                    }
                }
                reached = reached.max(segment.end.revision);
                broken_at += 1;
            }
        }
        Ok(left_out)
    }
}
