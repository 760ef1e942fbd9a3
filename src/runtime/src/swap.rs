//! Temporary data that may be larger than the memory, such as the tombstones of a huge deletion.
//!
//! A [`Spool`] moves such data to an unnamed file and maps it, so that the kernel can evict it. The
//! file disappears with its last user, also after a crash. If the disk is nearly full or fails, the
//! data stays on the heap. The bytes are the same either way, so the simulator needs no model of
//! these files.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bytes::Bytes;

use crate::Disk;
use crate::files::Files;

/// The free space that spools should leave on a disk. With less, a member could raise NOSPACE.
pub const RESERVE_BYTES: u64 = 128 << 20;

/// How much a spool with a file collects for one write.
const WRITE_BYTES: usize = 1 << 20;

/// Where and when data leaves the heap. With the default, it never does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Swap {
    /// A directory on the disk to use.
    pub dir: Option<PathBuf>,
    /// Data up to this size stays on the heap.
    pub heap_bytes: usize,
    /// The space that must stay free.
    pub spare_bytes: u64,
}

impl Swap {
    /// Returns the most that should stay on the heap even if the disk is nearly full.
    pub fn heap_bytes_max(&self) -> usize {
        (16 * self.heap_bytes).max(24 << 20)
    }
}

/// An append-only buffer. Its methods may wait for the disk.
#[derive(Debug)]
pub struct Spool {
    swap: Swap,
    file: Option<File>,
    /// The number of bytes in `file`, which `tail` follows.
    written: usize,
    tail: Vec<u8>,
    is_refused: bool,
}

impl Spool {
    /// Creates an empty spool. It has no file until it needs one.
    pub fn new(swap: Swap) -> Self {
        Self { swap, file: None, written: 0, tail: Vec::new(), is_refused: false }
    }

    /// Returns the offset at which the next bytes will be.
    pub fn end(&self) -> usize {
        self.written + self.tail.len()
    }

    /// Returns `true` if the disk has refused the data, and it is far too large for the heap.
    pub fn overflows(&self) -> bool {
        self.is_refused && self.end() > self.swap.heap_bytes_max()
    }

    /// Appends `bytes`.
    pub fn push(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        if self.tail.len() >= WRITE_BYTES {
            self.swap_out();
        }
    }

    /// Writes the collected bytes, after which [`Spool::overflows`] also holds for `finish`.
    pub fn swap_out(&mut self) {
        if self.tail.is_empty() || self.end() <= self.swap.heap_bytes {
            return;
        }
        let written = self.write();
        if written.is_err() && self.swap.dir.is_some() {
            self.swap.dir = None;
            self.is_refused = true;
        }
    }

    fn write(&mut self) -> io::Result<()> {
        let dir = self.swap.dir.as_ref().ok_or(io::ErrorKind::NotFound)?;
        if Files.free_bytes(dir)? < self.swap.spare_bytes + self.tail.len() as u64 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(tempfile::tempfile_in(dir)?),
        };
        file.write_all(&self.tail)?;
        // Only clean pages can be evicted, and after a failed writeback we would read zeros.
        file.sync_data()?;
        // Some readers send the mapped bytes unseen, so check now what an eviction would bring.
        let mut stored = vec![0; self.tail.len().min(WRITE_BYTES)];
        #[cfg(target_os = "linux")]
        if crate::optional::Call::Fadvise.is_allowed() {
            let page = self.written - self.written % crate::machine_page_bytes();
            let _ = rustix::fs::fadvise(&*file, page as u64, None, rustix::fs::Advice::DontNeed);
        }
        for (at, part) in (self.written..).step_by(WRITE_BYTES).zip(self.tail.chunks(WRITE_BYTES)) {
            file.read_exact_at(&mut stored[..part.len()], at as u64)?;
            if !stored.starts_with(part) {
                return Err(io::ErrorKind::InvalidData.into());
            }
        }
        self.written += self.tail.len();
        self.tail = Vec::new();
        Ok(())
    }

    /// Returns the content, and how many of its bytes are on the heap.
    ///
    /// # Panics
    /// If the disk does not return what it has synced.
    #[allow(unsafe_code)]
    pub fn finish(mut self) -> (Bytes, usize) {
        self.swap_out();
        let len = self.end();
        if let Some(file) = &self.file {
            // SAFETY: the file has no name, and we drop its only handle, so it cannot change.
            let map = unsafe { memmap2::MmapOptions::new().len(self.written).map(file) };
            if let Ok(map) = map
                && self.tail.is_empty()
            {
                return (Bytes::from_owner(map), 0);
            }
            self.tail.splice(..0, std::iter::repeat_n(0, self.written));
            file.read_exact_at(&mut self.tail[..self.written], 0).expect("the disk is readable");
        }
        (self.tail.into_boxed_slice().into(), len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misdirected_write_is_not_served() {
        let dir = tempfile::tempdir().expect("created");
        let mut spool = Spool::new(Swap { dir: Some(dir.path().into()), ..Swap::default() });
        let file = spool.file.insert(tempfile::tempfile().expect("created"));
        io::Seek::seek_relative(file, 1).expect("moved");
        spool.push(b"events");
        assert_eq!(spool.finish().0, "events");
    }

    #[test]
    fn the_content_is_the_same_whenever_the_disk_fills_up() {
        let dir = tempfile::tempdir().expect("created");
        let parts = [1, 2, 3].map(|byte| vec![byte; WRITE_BYTES * 3 / 4]);
        for full_at in 0..=parts.len() {
            let mut spool = Spool::new(Swap { dir: Some(dir.path().into()), ..Swap::default() });
            for (at, part) in parts.iter().enumerate() {
                spool.swap.spare_bytes = if at >= full_at { 1 << 62 } else { 0 };
                spool.push(part);
            }
            let (bytes, heap_bytes) = spool.finish();
            assert!(bytes == parts.concat());
            assert_eq!(heap_bytes == 0, full_at == parts.len());
            assert!(Files.list(dir.path()).expect("listed").is_empty());
        }
    }
}
