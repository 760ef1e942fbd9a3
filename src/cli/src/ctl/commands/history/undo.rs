//! The file in which a rewind saves each key before it writes it. Rewinding to that file undoes
//! the rewind.
//!
//! The file has `MAGIC`, a [`Header`] and any number of [`Record`]s, each framed by `write_record`.
//! Records are appended and synced before the header counts them, and a key is written only after
//! that. Any bytes beyond `Header::file_bytes` are therefore from a killed process and mean
//! nothing, but a shorter file is damaged.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use mainstay_archive::RestorePoint;
use mainstay_command::KeyRange;
use mainstay_kubernetes::undelete::is_object;
use mainstay_proto::mvccpb::KeyValue;
use rustix::fs::{FlockOperation, flock};

use super::backups::unreadable;
use super::source::Selection;
use super::spill::{Values, read_record, write_record};
use super::state::{Data, State};
use crate::ctl::failure::{Failure, Outcome};

const MAGIC: &[u8] = b"mainstay undo 1\n";

/// The records begin here. The header is padded to one sector, so it is replaced atomically.
const HEADER_BYTES: usize = 512;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Header {
    #[prost(uint64, tag = "1")]
    pub cluster_id: u64,
    /// The cluster's revision before the first write.
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// The revision that the rewind goes back to.
    #[prost(int64, tag = "3")]
    pub target_revision: i64,
    /// A hash of the command's arguments.
    #[prost(string, tag = "4")]
    pub command: String,
    /// When the file was created, in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "5")]
    pub began_ms: u64,
    #[prost(uint64, tag = "6")]
    pub file_bytes: u64,
    /// Whether the rewind is complete or undone. Otherwise, repeating it extends the file.
    #[prost(bool, tag = "7")]
    pub is_closed: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    /// A missing key has the `version` 0, and the `mod_revision` at which it was missing.
    #[prost(message, required, tag = "1")]
    kv: KeyValue,
    /// Cancels the key's previous record, because the rewind has not written the key after all.
    #[prost(bool, tag = "2")]
    is_withdrawal: bool,
}

/// Returns `true` if `path` is a file of this kind.
pub(super) fn is_undo_file(path: &Path) -> bool {
    let mut start = [0; MAGIC.len()];
    File::open(path).is_ok_and(|file| file.read_exact_at(&mut start, 0).is_ok()) && start == MAGIC
}

pub(super) fn read_header(path: &Path) -> io::Result<Header> {
    header_of(&File::open(path)?)
}

fn header_of(file: &File) -> io::Result<Header> {
    let mut sector = [0; HEADER_BYTES];
    file.read_exact_at(&mut sector, 0)?;
    let mut rest = sector.strip_prefix(MAGIC).ok_or(io::Error::other("this is no undo file"))?;
    let header: Header = read_record(&mut rest)?.unwrap_or_default();
    if header.file_bytes < HEADER_BYTES as u64 || file.metadata()?.len() < header.file_bytes {
        return Err(io::Error::other("the file is cut off"));
    }
    Ok(header)
}

/// An undo file that is being written. It is locked against other processes.
pub(super) struct UndoWriter {
    pub path: PathBuf,
    file: File,
    header: Header,
}

impl UndoWriter {
    /// Creates a file that only its owner can read. It gets its name only when it has its header.
    pub(crate) fn create(path: &Path, header: Header) -> io::Result<Self> {
        let dir = path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
        let (file, temporary) = tempfile::NamedTempFile::new_in(dir)?.into_parts();
        lock(&file)?;
        let header = Header { file_bytes: HEADER_BYTES as u64, ..header };
        let writer = Self { path: path.to_owned(), file, header };
        writer.write_header()?;
        temporary.persist_noclobber(path)?;
        File::open(dir)?.sync_all()?;
        Ok(writer)
    }

    pub(crate) fn reopen(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).mode(0o600).open(path)?;
        lock(&file)?;
        Ok(Self { path: path.to_owned(), header: header_of(&file)?, file })
    }

    /// Saves the present versions of keys durably.
    pub(crate) fn save(&mut self, kvs: impl Iterator<Item = KeyValue>) -> io::Result<()> {
        self.append(kvs.map(|kv| Record { kv, is_withdrawal: false }))
    }

    /// Notes that `keys` were saved, but not written. An undo must leave them alone.
    pub(crate) fn withdraw(&mut self, keys: impl Iterator<Item = Bytes>) -> io::Result<()> {
        let kvs = keys.map(|key| KeyValue { key, ..KeyValue::default() });
        self.append(kvs.map(|kv| Record { kv, is_withdrawal: true }))
    }

    pub(crate) fn close(mut self) -> io::Result<()> {
        self.header.is_closed = true;
        self.write_header()
    }

    fn append(&mut self, records: impl Iterator<Item = Record>) -> io::Result<()> {
        let appended = self.write_at_end(records);
        if appended.is_err() {
            // Give a full disk its room back.
            let _ = self.file.set_len(self.header.file_bytes);
        }
        self.header.file_bytes = appended?;
        self.write_header()
    }

    /// Returns the new end.
    fn write_at_end(&self, records: impl Iterator<Item = Record>) -> io::Result<u64> {
        let mut out = BufWriter::new(&self.file);
        out.seek(SeekFrom::Start(self.header.file_bytes))?;
        for record in records {
            write_record(&mut out, &record)?;
        }
        out.flush()?;
        self.file.sync_data()?;
        out.stream_position()
    }

    fn write_header(&self) -> io::Result<()> {
        let mut sector = MAGIC.to_vec();
        write_record(&mut sector, &self.header)?;
        assert!(sector.len() <= HEADER_BYTES, "the header has {} bytes", sector.len());
        sector.resize(HEADER_BYTES, 0);
        self.file.write_all_at(&sector, 0)?;
        self.file.sync_data()
    }
}

fn lock(file: &File) -> io::Result<()> {
    match flock(file, FlockOperation::NonBlockingLockExclusive) {
        Err(rustix::io::Errno::WOULDBLOCK) => Err(io::Error::other("another rewind is writing it")),
        // Some file servers have no locks.
        _ => Ok(()),
    }
}

/// The content of an undo file.
pub(super) struct Undo {
    pub path: PathBuf,
    header: Header,
    /// Oldest first. A key has several if the rewind was repeated after a client had changed it.
    versions: BTreeMap<Bytes, Vec<KeyValue>>,
}

impl Undo {
    pub(crate) fn open(path: &Path) -> Outcome<Self> {
        Self::read(path).map_err(|error| unreadable(path, error))
    }

    fn read(path: &Path) -> io::Result<Self> {
        let mut file = File::open(path)?;
        let header = header_of(&file)?;
        file.seek(SeekFrom::Start(HEADER_BYTES as u64))?;
        let mut input = BufReader::new(file.take(header.file_bytes - HEADER_BYTES as u64));

        let mut values = Values::default();
        let mut withdrawals = Vec::new();
        while let Some(Record { kv, is_withdrawal }) = read_record(&mut input)? {
            values.push(&kv);
            withdrawals.push(is_withdrawal);
        }
        let mut versions = BTreeMap::<Bytes, Vec<KeyValue>>::new();
        for (kv, is_withdrawal) in values.finish()?.into_iter().zip(withdrawals) {
            let of_key = versions.entry(kv.key.clone()).or_default();
            if is_withdrawal {
                of_key.pop();
            } else {
                of_key.push(kv);
            }
        }
        Ok(Self { path: path.to_owned(), header, versions })
    }

    /// Returns when the rewind began, in seconds since the Unix epoch.
    pub(crate) fn began(&self) -> i64 {
        i64::try_from(self.header.began_ms / 1000).unwrap_or(i64::MAX)
    }

    /// Returns the range from the first saved key to the last one.
    pub(crate) fn span(&self) -> Option<KeyRange> {
        let (first, _) = self.versions.first_key_value()?;
        let (last, _) = self.versions.last_key_value()?;
        Some(Selection::from_to(first, last).range)
    }

    /// Returns each saved version once, sorted by key and then by revision.
    pub(crate) fn versions(&self) -> Vec<&KeyValue> {
        let mut all = Vec::from_iter(self.versions.values().flatten().filter(|kv| kv.version > 0));
        all.dedup();
        all
    }

    /// Returns the saved keys. `Latest` is the state that undoes the rewind.
    pub(crate) fn state(&self, point: RestorePoint) -> Outcome<State> {
        let Header { cluster_id, mut revision, .. } = self.header;
        let of_keys = self.versions.values();
        let kvs = match point {
            RestorePoint::Latest => of_keys.filter_map(|it| to_restore(it)).cloned().collect(),
            RestorePoint::Revision(wanted) => {
                revision = wanted;
                let is_reached = |kv: &&KeyValue| kv.mod_revision <= wanted;
                of_keys.filter_map(|it| it.iter().rfind(is_reached)).cloned().collect()
            }
            RestorePoint::Time(_) => return Err(Failure::bad_args("an undo file knows no times")),
        };
        Ok(State { revision, cluster_id, data: Data::Partial(kvs) })
    }
}

/// Chooses the version that an undo writes, which is the last one that another client wrote. For a
/// Kubernetes object, it is the first one instead, because a later one is usually a controller's
/// reaction to the rewound object.
fn to_restore(versions: &[KeyValue]) -> Option<&KeyValue> {
    if versions.iter().any(is_object) { versions.first() } else { versions.last() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(key: &'static str, value: &'static str) -> KeyValue {
        KeyValue { key: key.into(), value: value.into(), version: 1, ..KeyValue::default() }
    }

    fn restored(path: &Path) -> io::Result<Vec<KeyValue>> {
        let state = Undo::read(path)?.state(RestorePoint::Latest).expect("a state");
        let Data::Partial(kvs) = state.data else { unreachable!() };
        Ok(kvs)
    }

    #[test]
    fn a_repetition_extends_the_file_after_a_torn_append() {
        const SECRET: &str = "/registry/secrets/a/b";
        let dir = tempfile::tempdir().expect("created");
        let path = dir.path().join("undo");
        let first = [kv(SECRET, "k8s:enc:a:v1:k:first"), kv("a", "first"), kv("b", "first")];
        let mut writer = UndoWriter::create(&path, Header::default()).expect("created");
        writer.save(first.clone().into_iter()).expect("saved");
        assert!(UndoWriter::reopen(&path).is_err(), "it is locked");
        writer.file.write_all(&[7; 300]).expect("written");
        drop(writer);
        assert_eq!(restored(&path).expect("read"), first);

        let second = [kv(SECRET, "k8s:enc:a:v1:k:second"), kv("a", "second"), kv("c", "second")];
        let mut writer = UndoWriter::reopen(&path).expect("opened");
        writer.save(second.clone().into_iter()).expect("saved");
        writer.withdraw(["c".into()].into_iter()).expect("saved");
        let expected = [first[0].clone(), second[1].clone(), first[2].clone()];
        assert_eq!(restored(&path).expect("read"), expected);
    }

    #[test]
    fn no_damage_changes_what_is_restored() {
        let dir = tempfile::tempdir().expect("created");
        let path = dir.path().join("undo");
        let saved = [kv("a", "1"), kv("b", "2")];
        let mut writer = UndoWriter::create(&path, Header::default()).expect("created");
        writer.save(saved.clone().into_iter()).expect("saved");
        let intact = std::fs::read(&path).expect("read");
        for at in 0..intact.len() {
            std::fs::write(&path, &intact[..at]).expect("written");
            assert!(restored(&path).is_err(), "cut at {at}");
            let mut flipped = intact.clone();
            flipped[at] ^= 1;
            std::fs::write(&path, flipped).expect("written");
            assert!(restored(&path).ok().is_none_or(|kvs| kvs == saved), "flipped at {at}");
        }
    }
}
