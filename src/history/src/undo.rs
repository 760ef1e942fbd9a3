//! The file in which a rewind saves each key before it writes it, with the version that it wants
//! instead. An undo takes back the writes that the file records, and a repetition of the rewind
//! finds its wanted versions there after a compaction.
//!
//! The file has `MAGIC`, a [`Header`] and any number of [`Record`]s, each framed by `write_record`.
//! Records are appended and synced before the header counts them, and a key is written only after
//! that. Any bytes beyond `Header::file_bytes` are therefore from a killed process and mean
//! nothing, but a shorter file is damaged.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use mainstay_archive::RestorePoint;
use mainstay_command::KeyRange;
use mainstay_kubernetes::restore::{Entry, Write as KeyWrite, have_same_content, is_object};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::failure::{Failure, Outcome};
use rustix::fs::{FlockOperation, flock};

use super::backups::unreadable;
use super::source::Selection;
use super::spill::{Values, read_record, write_record};
use super::state::{Data, State};

const MAGIC: &[u8] = b"mainstay undo 2\n";
/// The files of 0.5.0 have neither the wanted versions, nor the progress of the writes.
const MAGIC_1: &[u8] = b"mainstay undo 1\n";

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
    /// Whether the file is deleted once the command is complete, because that replaces no value.
    #[prost(bool, tag = "8")]
    pub is_temporary: bool,
}

/// Saves a key, or says what has become of the write that the key was last saved for.
#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    /// A missing key has the `version` 0, and a `mod_revision` at which it was missing. A record
    /// that saves nothing has only the key.
    #[prost(message, required, tag = "1")]
    kv: KeyValue,
    /// The write has not taken effect.
    #[prost(bool, tag = "2")]
    is_rejected: bool,
    #[prost(message, optional, tag = "3")]
    wanted: Option<KeyValue>,
    /// The write is about to be sent.
    #[prost(bool, tag = "4")]
    is_sent: bool,
    /// The revision of the write, or 0.
    #[prost(int64, tag = "5")]
    revision: i64,
}

/// What has become of a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Sent,
    /// It has this revision.
    Written(i64),
    Rejected,
}

/// Returns `true` if `path` is a file of this kind.
pub(super) fn is_undo_file(path: &Path) -> bool {
    let mut start = [0; MAGIC.len()];
    File::open(path).is_ok_and(|file| file.read_exact_at(&mut start, 0).is_ok())
        && [MAGIC, MAGIC_1].contains(&&start[..])
}

pub(super) fn read_header(path: &Path) -> io::Result<Header> {
    header_of(&File::open(path)?)
}

fn header_of(file: &File) -> io::Result<Header> {
    let mut sector = [0; HEADER_BYTES];
    file.read_exact_at(&mut sector, 0)?;
    let rest = sector.strip_prefix(MAGIC).or(sector.strip_prefix(MAGIC_1));
    let mut rest = rest.ok_or(io::Error::other("this is no undo file"))?;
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
    pub header: Header,
    /// The records that wait for [`UndoWriter::flush`].
    notes: Vec<Record>,
}

impl UndoWriter {
    /// Creates a file that only its owner can read. It gets its name only when it has its header.
    pub(crate) fn create(path: &Path, header: Header) -> io::Result<Self> {
        let dir = path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
        let (file, temporary) = tempfile::NamedTempFile::new_in(dir)?.into_parts();
        lock(&file)?;
        let header = Header { file_bytes: HEADER_BYTES as u64, ..header };
        let writer = Self { path: path.to_owned(), file, header, notes: Vec::new() };
        writer.write_header()?;
        temporary.persist_noclobber(path)?;
        File::open(dir)?.sync_all()?;
        Ok(writer)
    }

    pub(crate) fn reopen(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).mode(0o600).open(path)?;
        lock(&file)?;
        Ok(Self { path: path.to_owned(), header: header_of(&file)?, file, notes: Vec::new() })
    }

    /// Durably saves the present and the wanted version of each entry. The missing keys were
    /// missing at `revision`.
    pub(crate) fn save<'e>(
        &mut self,
        entries: impl Iterator<Item = &'e Entry>,
        revision: i64,
    ) -> io::Result<()> {
        self.append(entries.map(|entry| {
            let key = entry.kv.key.clone();
            let missing = KeyValue { key, mod_revision: revision, ..KeyValue::default() };
            let kv = entry.now.clone().unwrap_or(missing);
            Record { kv, wanted: Some(entry.kv.clone()), ..Record::default() }
        }))
    }

    /// Notes the progress of the writes to `keys`, which must have been saved.
    pub(crate) fn note<'k>(&mut self, keys: impl Iterator<Item = &'k Bytes>, progress: Progress) {
        self.notes.extend(keys.map(|key| Record {
            kv: KeyValue { key: key.clone(), ..KeyValue::default() },
            wanted: None,
            is_sent: progress == Progress::Sent,
            is_rejected: progress == Progress::Rejected,
            revision: if let Progress::Written(revision) = progress { revision } else { 0 },
        }));
    }

    /// Makes the notes durable.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        let notes = std::mem::take(&mut self.notes);
        if notes.is_empty() { Ok(()) } else { self.append(notes.into_iter()) }
    }

    pub(crate) fn close(mut self) -> io::Result<()> {
        if self.header.is_temporary {
            return std::fs::remove_file(&self.path);
        }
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
    /// Oldest first. A key has several if the rewind was repeated.
    attempts: BTreeMap<Bytes, Vec<Attempt>>,
}

/// One run's plan for a key.
struct Attempt {
    write: KeyWrite,
    /// Whether the write may have taken effect.
    is_sent: bool,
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
        let mut records = Vec::new();
        while let Some(mut record) = read_record::<Record>(&mut input)? {
            values.push(&std::mem::take(&mut record.kv));
            if let Some(wanted) = &mut record.wanted {
                values.push(&std::mem::take(wanted));
            }
            records.push(record);
        }

        let mut kvs = values.finish()?.into_iter();
        let mut attempts = BTreeMap::<Bytes, Vec<Attempt>>::new();
        for Record { wanted, is_sent, is_rejected, revision, .. } in records {
            let before = kvs.next().expect("each record has pushed its key");
            let of_key = attempts.entry(before.key.clone()).or_default();
            if !is_sent && !is_rejected && revision == 0 {
                let after = wanted.and_then(|_| kvs.next());
                let is_sent = after.is_none();
                of_key.push(Attempt { write: KeyWrite { before, after, revision: None }, is_sent });
            } else if let Some(last) = of_key.last_mut() {
                last.is_sent = !is_rejected;
                last.write.revision = (revision > 0).then_some(revision);
            }
        }
        Ok(Self { path: path.to_owned(), header, attempts })
    }

    /// Returns the write to each key that an undo must take back, sorted by key.
    ///
    /// That is the last one. But if a repetition has written an object of Kubernetes again, it has
    /// usually replaced a controller's reaction, so the version from before the first run returns.
    pub(crate) fn writes(&self) -> Vec<KeyWrite> {
        let of_key = |attempts: &Vec<Attempt>| {
            let mut sent = attempts.iter().filter(|it| it.is_sent).map(|it| &it.write);
            let first = sent.next()?;
            let Some(last) = sent.next_back() else { return Some(first.clone()) };
            let is_of_object = last.after.iter().chain([&last.before]).any(is_object);
            let before = if is_of_object { &first.before } else { &last.before };
            Some(KeyWrite { before: before.clone(), ..last.clone() })
        };
        self.attempts.values().filter_map(of_key).collect()
    }

    /// Returns the objects of which a repetition has replaced a version that [`Undo::writes`]
    /// passes over, and that may be more than a controller's routine.
    pub(crate) fn rewritten(&self) -> impl Iterator<Item = &Bytes> {
        let is_rewritten = |attempts: &[Attempt]| {
            let sent = Vec::from_iter(attempts.iter().filter(|it| it.is_sent).map(|it| &it.write));
            sent.array_windows().any(|[first, second]| {
                let is_routine = |it: &KeyValue| have_same_content(&it.value, &second.before.value);
                let is_known = second.before == first.before || first.after.iter().any(is_routine);
                is_object(&second.before) && !is_known
            })
        };
        self.attempts.iter().filter(move |(_, it)| is_rewritten(it)).map(|(key, _)| key)
    }

    /// Returns the keys of the objects that the rewind has told the user to delete.
    pub(crate) fn unwanted(&self) -> BTreeSet<Bytes> {
        let last = self.attempts.values().filter_map(|attempts| attempts.last());
        let unsent = last.filter(|it| !it.is_sent).map(|it| &it.write);
        let deletions = unsent.filter(|it| it.after.as_ref().is_some_and(|kv| kv.version == 0));
        deletions.filter(|it| is_object(&it.before)).map(|it| it.before.key.clone()).collect()
    }

    /// Returns the versions that the rewind has wanted, sorted by key.
    pub(crate) fn wanted(&self) -> Vec<KeyValue> {
        self.attempts.values().filter_map(|it| it.last()?.write.after.clone()).collect()
    }

    /// Returns the range from the first saved key to the last one.
    pub(crate) fn span(&self) -> Option<KeyRange> {
        let (first, _) = self.attempts.first_key_value()?;
        let (last, _) = self.attempts.last_key_value()?;
        Some(Selection::from_to(first, last).range)
    }

    /// Returns each saved version once, sorted by key and then by revision.
    pub(crate) fn versions(&self) -> Vec<&KeyValue> {
        let saved = self.attempts.values().flatten().map(|it| &it.write.before);
        let mut all = Vec::from_iter(saved.filter(|kv| kv.version > 0));
        all.dedup();
        all
    }

    /// Returns the saved keys. `Latest` is their state before the rewind.
    pub(crate) fn state(&self, point: RestorePoint) -> Outcome<State> {
        let Header { cluster_id, mut revision, .. } = self.header;
        let kvs = match point {
            RestorePoint::Latest => {
                // A key without a write may be an object that the user was told to delete.
                let saved = self.attempts.values().filter_map(|it| Some(it.last()?.write.clone()));
                let saved = saved.filter(|write| write.before.version > 0).chain(self.writes());
                let by_key =
                    BTreeMap::from_iter(saved.map(|it| (it.before.key.clone(), it.before)));
                by_key.into_values().collect()
            }
            RestorePoint::Revision(wanted) => {
                revision = wanted;
                let reached = |attempts: &Vec<Attempt>| {
                    let mut saved = attempts.iter().map(|it| &it.write.before);
                    saved.rfind(|kv| kv.mod_revision <= wanted).cloned()
                };
                self.attempts.values().filter_map(reached).collect()
            }
            RestorePoint::Time(_) => return Err(Failure::bad_args("an undo file knows no times")),
        };
        Ok(State { revision, cluster_id, data: Data::Partial(kvs) })
    }
}

#[cfg(test)]
mod tests {
    use mainstay_kubernetes::restore::Action;

    use super::*;

    fn kv(key: &'static str, value: &'static str) -> KeyValue {
        KeyValue { key: key.into(), value: value.into(), version: 1, ..KeyValue::default() }
    }

    /// Saves `kvs` as the present versions, and notes that their writes are sent.
    fn send(writer: &mut UndoWriter, kvs: &[KeyValue]) {
        let entry = |now: &KeyValue| {
            Entry::new(KeyValue { value: "wanted".into(), ..now.clone() }, Some(now.clone()), false)
        };
        writer.save(Vec::from_iter(kvs.iter().map(entry)).iter(), 1).expect("saved");
        writer.note(kvs.iter().map(|kv| &kv.key), Progress::Sent);
        writer.flush().expect("saved");
    }

    fn restored(path: &Path) -> io::Result<Vec<KeyValue>> {
        Ok(Undo::read(path)?.writes().into_iter().map(|write| write.before).collect())
    }

    #[test]
    fn a_repetition_extends_the_file_after_a_torn_append() {
        const SECRET: &str = "/registry/secrets/a/b";
        let dir = tempfile::tempdir().expect("created");
        let path = dir.path().join("undo");
        let first = [kv(SECRET, "k8s:enc:a:v1:k:first"), kv("a", "first"), kv("b", "first")];
        let mut writer = UndoWriter::create(&path, Header::default()).expect("created");
        send(&mut writer, &first);
        assert!(UndoWriter::reopen(&path).is_err(), "it is locked");
        writer.file.write_all(&[7; 300]).expect("written");
        drop(writer);
        assert_eq!(restored(&path).expect("read"), first);

        let second = [kv(SECRET, "k8s:enc:a:v1:k:second"), kv("a", "second"), kv("c", "second")];
        let mut writer = UndoWriter::reopen(&path).expect("opened");
        send(&mut writer, &second);
        writer.note([&second[2].key].into_iter(), Progress::Rejected);
        writer.flush().expect("saved");
        let expected = [first[0].clone(), second[1].clone(), first[2].clone()];
        assert_eq!(restored(&path).expect("read"), expected);
    }

    #[test]
    fn a_key_that_was_never_sent_is_wanted_but_not_undone() {
        let dir = tempfile::tempdir().expect("created");
        let path = dir.path().join("undo");
        let mut writer = UndoWriter::create(&path, Header::default()).expect("created");
        let entry = Entry::new(kv("a", "good"), Some(kv("a", "bad")), false);
        writer.save([entry].iter(), 1).expect("saved");
        let undo = Undo::read(&path).expect("read");
        assert_eq!((undo.writes(), undo.wanted()), (vec![], vec![kv("a", "good")]));
    }

    /// 0.5.0 has changed the first key, deleted the second, and created the third.
    #[test]
    fn a_file_of_format_1_undoes_its_rewind() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/fixtures/1.undo");
        assert!(is_undo_file(Path::new(path)));
        let present = [
            Some(KeyValue { version: 3, create_revision: 2, ..kv("changed", "good") }),
            None,
            Some(kv("deleted", "good")),
        ];
        let writes = Undo::read(Path::new(path)).expect("read").writes();
        let inverse = writes.iter().zip(present).map(|(write, now)| write.inverse(now, false));
        let inverse = Vec::from_iter(inverse.map(|it| (it.kv.key, it.action, it.kv.value)));
        let expected = [
            ("changed".into(), Action::Put, "bad".into()),
            ("created".into(), Action::Put, "bad".into()),
            ("deleted".into(), Action::Delete, "".into()),
        ];
        assert_eq!(inverse, expected);
    }

    #[test]
    fn no_damage_changes_what_is_restored() {
        let dir = tempfile::tempdir().expect("created");
        let path = dir.path().join("undo");
        let saved = [kv("a", "1"), kv("b", "2")];
        let mut writer = UndoWriter::create(&path, Header::default()).expect("created");
        send(&mut writer, &saved);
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
