//! Temporary files, so that no database has to fit into memory.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mainstay_runtime::DiskFile;

/// Creates an empty temporary file, which is deleted when its last handle is dropped.
pub type Scratch = Arc<dyn Fn() -> io::Result<Spool> + Send + Sync>;

/// A file that is written from front to back. Clones share it.
#[derive(Clone)]
pub struct Spool(Arc<Mutex<Box<dyn DiskFile>>>);

impl Spool {
    /// Wraps a file that is open for reads and writes.
    pub fn new(file: impl DiskFile) -> Self {
        Self(Arc::new(Mutex::new(Box::new(file))))
    }

    fn file(&self) -> MutexGuard<'_, Box<dyn DiskFile>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn append(&self, bytes: &[u8]) -> io::Result<()> {
        self.write_at(bytes, self.len()?)
    }

    /// Reads `length` bytes, or fewer at the end of the file.
    pub(crate) fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let left = usize::try_from(self.len()?.saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; length.min(left)];
        let mut done = 0;
        while done < bytes.len() {
            match self.read_at(&mut bytes[done..], offset + done as u64)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                more => done += more,
            }
        }
        Ok(bytes)
    }
}

impl DiskFile for Spool {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file().read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.file().write_at(buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file().sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file().set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file().len()
    }
}
