//! Verifies a segment of the open log on the disk itself, bypassing the page cache.
//!
//! The checksums and their chain show every change of a durable batch, and every lost write. So a
//! segment needs no comparison with its cached bytes.
//!
//! A scrub takes no lock. If its segment is recycled meanwhile, it may report damage. So a finding
//! counts only if the log still has the segment afterwards.

use std::path::PathBuf;
use std::sync::Arc;

use mainstay_runtime::Disk;

use super::error::{At, WalError};
use super::recover::{Segment, Tail, WINDOW};
use super::segment_path;

/// The verification of the batches that one segment had when the job was made. It can run on any
/// worker.
pub struct ScrubJob {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) number: u64,
    /// If `None`, the first step reads it from the next segment's header.
    pub(super) end: Option<LastBatch>,
    pub(super) reading: Option<(Segment, Tail)>,
}

/// The last batch of a segment.
#[derive(Clone, Copy)]
pub(super) struct LastBatch {
    pub(super) seq: u64,
    /// The checksum of its header.
    pub(super) chain: u32,
}

impl ScrubJob {
    /// Verifies about a megabyte. Returns whether the segment is done.
    ///
    /// # Errors
    /// [`WalError::Corruption`] means damage. Other errors say nothing about the data.
    pub fn step(&mut self) -> Result<bool, WalError> {
        let Some(LastBatch { seq, chain }) = self.end else {
            let next = Segment::open_any_length(&*self.disk, &self.dir, self.number + 1)?.header;
            self.end = Some(LastBatch { seq: next.first_seq - 1, chain: next.chain });
            return Ok(false);
        };
        let Some((segment, tail)) = &mut self.reading else {
            let path = segment_path(&self.dir, self.number);
            let file = self.disk.open_uncached(&path).at(&path)?;
            let segment = Segment::new(file, path, self.number)?;
            segment.check_length()?;
            let tail = segment.beginning();
            self.reading = Some((segment, tail));
            return Ok(false);
        };

        let pause_at = tail.offset + WINDOW as u64;
        while tail.seq < seq && tail.offset < pause_at {
            let wanted = tail.seq + 1;
            segment.replay_from(tail, |_| Ok(()), Some(wanted + 1))?;
            if tail.seq != wanted || (wanted == seq && tail.chain != chain) {
                return Err(segment.corruption(tail.offset, "the disk lacks a durable batch"));
            }
        }
        Ok(tail.seq >= seq)
    }
}
