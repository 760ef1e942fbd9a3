//! Collections of keys that move to anonymous files in `TMPDIR` when they grow.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::ops::Range;

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_runtime::swap::{RESERVE_BYTES, Spool, Swap};
use mainstay_shell::failure::{Failure, failed};
use prost::Message;

/// How much a [`Sorter`] keeps on the heap. [`Values`] keeps a quarter of that, or up to four times
/// as much if the disk is full.
const HEAP_BYTES: usize = 16 << 20;

/// What a key takes on the heap besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 200;

pub(super) fn scratch_failed(error: io::Error) -> Failure {
    let dir = std::env::temp_dir();
    failed(format!("a temporary file in {}: {error}. Set TMPDIR to another place", dir.display()))
}

/// A list of keys whose values are in a mapped file, so that the kernel can evict them.
pub(super) struct Values {
    spool: Spool,
    /// The keys without their values, and where those are in `spool`.
    keys: Vec<(KeyValue, Range<usize>)>,
}

impl Default for Values {
    fn default() -> Self {
        let dir = Some(std::env::temp_dir());
        let swap = Swap { dir, heap_bytes: HEAP_BYTES / 4, spare_bytes: RESERVE_BYTES };
        Self { spool: Spool::new(swap), keys: Vec::new() }
    }
}

impl Values {
    /// Copies `kv`, because its slices would keep a whole page or response in memory.
    pub(crate) fn push(&mut self, kv: &KeyValue) {
        if self.spool.overflows() {
            return;
        }
        let start = self.spool.end();
        self.spool.push(&kv.value);
        let key = Bytes::copy_from_slice(&kv.key);
        self.keys.push((KeyValue { key, value: Bytes::new(), ..*kv }, start..self.spool.end()));
    }

    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns the keys in the order of their pushes. Fails if the disk had no room for them, and
    /// they are too large for the heap.
    pub(crate) fn finish(self) -> io::Result<Vec<KeyValue>> {
        if self.spool.overflows() {
            return Err(io::Error::other("TMPDIR has no room for the values"));
        }
        let (values, _) = self.spool.finish();
        let with_value = |(kv, place)| KeyValue { value: values.slice(place), ..kv };
        Ok(self.keys.into_iter().map(with_value).collect())
    }
}

/// An external merge sort that keeps the last version of each key.
pub(super) struct Sorter {
    buffer: BTreeMap<Bytes, KeyValue>,
    buffer_bytes: usize,
    buffer_bytes_max: usize,
    /// The sorted runs, oldest first, or the first error.
    runs: io::Result<Vec<File>>,
}

impl Default for Sorter {
    fn default() -> Self {
        let buffer = BTreeMap::new();
        Self { buffer, buffer_bytes: 0, buffer_bytes_max: HEAP_BYTES, runs: Ok(Vec::new()) }
    }
}

impl Sorter {
    /// Replaces any earlier version of the key. A `version` of 0 deletes it.
    pub(crate) fn push(&mut self, kv: KeyValue) {
        self.buffer_bytes += kv.key.len() + kv.value.len() + KEY_OVERHEAD_BYTES;
        self.buffer.insert(kv.key.clone(), kv);
        if self.buffer_bytes < self.buffer_bytes_max {
            return;
        }
        self.buffer_bytes = 0;
        let buffer = std::mem::take(&mut self.buffer);
        if let Ok(runs) = &mut self.runs {
            match write_run(buffer.into_values()) {
                Ok(file) => runs.push(file),
                Err(error) => self.runs = Err(error),
            }
        }
    }

    pub(crate) fn finish(self) -> io::Result<Sorted> {
        let mut runs: Vec<Run> = Vec::new();
        for file in self.runs? {
            let mut reader = BufReader::new(file);
            runs.push(Box::new(std::iter::from_fn(move || read_record(&mut reader).transpose())));
        }
        runs.push(Box::new(self.buffer.into_values().map(Ok)));

        let mut sorted = Sorted { runs, heads: BTreeMap::new(), next: None };
        for run in 0..sorted.runs.len() {
            sorted.advance(run)?;
        }
        sorted.pop()?;
        Ok(sorted)
    }
}

fn write_run(kvs: impl Iterator<Item = KeyValue>) -> io::Result<File> {
    let mut writer = BufWriter::new(tempfile::tempfile()?);
    for kv in kvs {
        write_record(&mut writer, &kv)?;
    }
    let mut file = writer.into_inner()?;
    file.rewind()?;
    Ok(file)
}

/// Writes the length of `message`, its CRC-32C and the message. Both numbers are little-endian and
/// have 4 bytes.
pub(super) fn write_record(out: &mut impl Write, message: &impl Message) -> io::Result<()> {
    let bytes = message.encode_to_vec();
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(&crc32c::crc32c(&bytes).to_le_bytes())?;
    out.write_all(&bytes)
}

/// Reverses [`write_record`]. Returns `None` at the end of the input.
pub(super) fn read_record<M: Message + Default>(input: &mut impl BufRead) -> io::Result<Option<M>> {
    if input.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut length = [0; 4];
    let mut checksum = [0; 4];
    input.read_exact(&mut length)?;
    input.read_exact(&mut checksum)?;

    // A damaged length must not decide the size of an allocation.
    let mut bytes = Vec::new();
    input.take(u32::from_le_bytes(length).into()).read_to_end(&mut bytes)?;
    if crc32c::crc32c(&bytes).to_le_bytes() != checksum {
        return Err(io::Error::other("the file is damaged, because a checksum is wrong"));
    }
    M::decode(Bytes::from(bytes)).map(Some).map_err(io::Error::other)
}

type Run = Box<dyn Iterator<Item = io::Result<KeyValue>> + Send>;

/// The keys of a [`Sorter`] that exist, in ascending order.
pub(super) struct Sorted {
    runs: Vec<Run>,
    /// The next version of each run, by its key and the run's index.
    heads: BTreeMap<(Bytes, usize), KeyValue>,
    next: Option<KeyValue>,
}

impl Sorted {
    pub(crate) fn peek(&self) -> Option<&KeyValue> {
        self.next.as_ref()
    }

    pub(crate) fn pop(&mut self) -> io::Result<Option<KeyValue>> {
        let popped = self.next.take();
        while self.next.is_none()
            && let Some(((key, run), kv)) = self.heads.pop_first()
        {
            self.advance(run)?;
            let is_outdated = self.heads.first_key_value().is_some_and(|(_, next)| next.key == key);
            if !is_outdated && kv.version > 0 {
                self.next = Some(kv);
            }
        }
        Ok(popped)
    }

    fn advance(&mut self, run: usize) -> io::Result<()> {
        if let Some(kv) = self.runs[run].next().transpose()? {
            self.heads.insert((kv.key.clone(), run), kv);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_version_of_each_key_wins_however_many_runs_there_are() {
        for keys_per_run in [1, 2, 7, 1000] {
            let buffer_bytes_max = keys_per_run * KEY_OVERHEAD_BYTES;
            let mut sorter = Sorter { buffer_bytes_max, ..Sorter::default() };
            let mut model = BTreeMap::new();
            for write in 0..200_i64 {
                let key = Bytes::from((write * write % 31).to_string());
                let version = write % 3;
                let kv = KeyValue { key, version, mod_revision: write, ..KeyValue::default() };
                model.insert(kv.key.clone(), kv.clone());
                sorter.push(kv);
            }
            let mut sorted = sorter.finish().expect("sorted");
            let found = Vec::from_iter(std::iter::from_fn(|| sorted.pop().expect("read")));
            assert_eq!(found, Vec::from_iter(model.into_values().filter(|kv| kv.version > 0)));
        }
    }
}
