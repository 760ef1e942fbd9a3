//! Names, creates and reopens the files of the WAL.

use std::path::{Path, PathBuf};

use super::error::At;
use super::error::WalError;
use super::preallocate::PreallocatedFiles;
use super::record::Metadata;
use super::record::{ALIGN, BATCH_HEADER, BatchHeader, SEGMENT_HEADER, SegmentHeader, TERMINATOR};
use super::recover::Tail;
use super::{Current, Head, WalOptions, record};
use mainstay_runtime::{Disk, OpenMode};

/// The state at the beginning of a new segment.
pub(super) struct Begin<'a> {
    pub(super) number: u64,
    pub(super) salt: u64,
    pub(super) metadata: Metadata,
    pub(super) first_seq: u64,
    pub(super) chain: u32,
    pub(super) head: &'a Head,
}

/// A new segment, and the checksum of its first batch's header (`chain`).
pub(super) struct Begun {
    pub(super) current: Current,
    pub(super) chain: u32,
}

/// Starts a new segment: writes its header and first batch to a preallocated or new file, syncs the
/// file, and renames it. The batch repeats the state in `begin`, followed by the records in
/// `pending`.
pub(super) fn begin_segment(
    disk: &dyn Disk,
    dir: &Path,
    options: WalOptions,
    preallocated: &PreallocatedFiles,
    begin: Begin<'_>,
    pending: &[u8],
    pending_records: u32,
) -> Result<Begun, WalError> {
    // Reserve space for the headers, and fill them in last. The segment header contains the file's
    // length, which depends on the size of the records.
    let mut bytes = vec![0; SEGMENT_HEADER + BATCH_HEADER];
    let mut records = pending_records + 1;
    record::put_metadata(&mut bytes, &begin.metadata);
    if let Some(mark) = &begin.head.mark {
        record::put_mark(&mut bytes, mark);
        records += 1;
    }
    if let Some(hard_state) = &begin.head.hard_state {
        record::put_hard_state(&mut bytes, hard_state);
        records += 1;
    }
    bytes.extend_from_slice(&pending[BATCH_HEADER..]);

    let tail = u64::try_from(bytes.len()).expect("fits");
    let end = options.segment_bytes.max(tail + TERMINATOR.len() as u64);
    let header = SegmentHeader {
        number: begin.number,
        salt: begin.salt,
        boot: begin.metadata.boot,
        first_seq: begin.first_seq,
        last_index: begin.head.last,
        chain: begin.chain,
        units: u32::try_from(end / ALIGN as u64).unwrap_or(u32::MAX),
    };
    let (header, seed) = header.encode();
    bytes[..SEGMENT_HEADER].copy_from_slice(&header);
    let first = SEGMENT_HEADER as u64;
    let batch = &mut bytes[SEGMENT_HEADER..];
    let chain = BatchHeader::fill(batch, seed, begin.first_seq, first, begin.chain, records);
    bytes.extend_from_slice(&TERMINATOR);

    let ready_file = preallocated.take();
    let fresh = ready_file.is_none();
    let from = ready_file.unwrap_or_else(|| preallocated.new_name(dir));
    let how = if fresh { OpenMode::Create } else { OpenMode::Write };
    let file = disk.open(&from, how).at(&from)?;
    file.write_at(&bytes, 0).at(&from)?;
    if fresh {
        file.set_len(end).at(&from)?;
    }
    if !options.unsynced {
        file.sync_data().at(&from)?;
    }

    let path = segment_path(dir, begin.number);
    disk.rename(&from, &path).at(&path)?;
    if !options.unsynced {
        disk.sync_dir(dir).at(dir)?;
    }
    let id = disk.file_id(&path).at(&path)?;
    Ok(Begun { current: Current { file, path, id, seed, tail, end, evicted: 0 }, chain })
}

/// Opens the last segment for writing at its end, and makes the recovered data durable.
///
/// NB: A sync alone would not be enough. If an earlier process failed to sync the last batch, the
/// kernel still returns the batch, but considers its pages clean and syncs nothing. So the batch is
/// written again. All earlier batches were durable before the next one was written.
pub(super) fn reopen(
    disk: &dyn Disk,
    dir: &Path,
    options: WalOptions,
    tail: &Tail,
) -> Result<Current, WalError> {
    let path = segment_path(dir, tail.number);
    let file = disk.open(&path, OpenMode::Write).at(&path)?;
    file.write_at(&tail.batch, tail.offset - tail.batch.len() as u64).at(&path)?;
    file.sync_data().at(&path)?;
    disk.sync_dir(dir).at(dir)?;
    let end = options.segment_bytes.max(tail.offset);
    let id = disk.file_id(&path).at(&path)?;
    Ok(Current { file, path, id, seed: tail.seed, tail: tail.offset, end, evicted: 0 })
}

/// The file extension of a segment. It is etcd's, because scripts delete the log with `rm *.wal`.
/// The names differ nevertheless: etcd's consist of two numbers.
pub const SUFFIX: &str = ".wal";

pub(super) fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}{SUFFIX}"))
}

pub(super) fn segment_number(name: &str) -> Option<u64> {
    let hex = name.strip_suffix(SUFFIX).filter(|hex| hex.len() == 16)?;
    u64::from_str_radix(hex, 16).ok()
}

pub fn is_segment(name: &str) -> bool {
    segment_number(name).is_some()
}

/// Returns the numbers of the segments in a directory in ascending order.
pub(super) fn segment_numbers(disk: &dyn Disk, dir: &Path) -> Result<Vec<u64>, WalError> {
    let names = disk.list(dir).at(dir)?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment_number(name)).collect();
    numbers.sort_unstable();
    Ok(numbers)
}
