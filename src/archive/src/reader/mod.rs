//! Reads an archive.
//!
//! This file reads single objects and checks them. `state` rebuilds a restore point, `backup`
//! writes it in etcd's format, `history` lists changes, and `inventory` finds the available restore
//! points. `freshness` compares the end of the archive with the cluster.

mod backup;
mod freshness;
mod history;
mod inventory;
mod state;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use mainstay_etcdfile::Image;

pub use self::backup::Written;
pub use self::freshness::Staleness;
pub use self::history::Change;
pub(crate) use self::inventory::LostHistory;
pub use self::inventory::{Inventory, Window};
pub use self::state::{RestorePoint, State};
use crate::format::{
    self, ArchiveIdentity, BASES, Base, Header, IDENTITY, LOG, Loss, Position, Segment, Waiver,
    decode_object, segment_name, sequence_of,
};
use crate::{Bucket, Defect, Error, Keys, Object, Scratch};

/// How many times the fetch of an object is attempted. A restore fetches thousands of objects, and
/// one broken connection must not fail it.
const ATTEMPTS: usize = 3;

/// The number of objects that are fetched at the same time.
const FETCHES: usize = 16;

/// The same for the parts of a base, which are much larger.
const PART_FETCHES: usize = 4;

const NOT_ENCRYPTED: &str = "the archive is not encrypted, but a key was given. If it should be \
                             encrypted, somebody has replaced it. Otherwise, read it without the \
                             key; an encrypted archive needs a new URL";

/// A reader of an archive. Its list of bases (full backups) is read once, when it is opened.
pub struct Archive {
    pub(crate) bucket: Arc<dyn Bucket>,
    pub(crate) keys: Keys,
    /// `None` if nothing was ever written here.
    pub(crate) identity: Option<ArchiveIdentity>,
    /// The readable bases, oldest first.
    pub(crate) bases: Vec<Base>,
    /// The objects that this reader has found unusable, by name.
    unusable: Mutex<BTreeMap<String, Defect>>,
    pub(crate) progress: Box<dyn Fn(&str) + Send + Sync>,
}

/// The end of the log.
#[derive(Clone, Default)]
pub(crate) struct Head {
    pub position: Position,
    /// The hash of the last segment. It is empty if that segment is not usable, in which case the
    /// log can only continue after a gap.
    pub hash: Bytes,
}

/// How far an archive reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    pub revision: i64,
    /// The time up to which the archive has all revisions, in milliseconds since the Unix epoch.
    pub complete_ms: u64,
}

/// The descriptions of the bases in a bucket, whichever archive they belong to.
#[derive(Default)]
struct FoundBases {
    /// Each with the name of its object.
    readable: Vec<(String, Base)>,
    /// Whether there is a base that none of our keys decrypts.
    has_locked: bool,
}

impl Archive {
    /// Reads the identity and the descriptions of the bases.
    ///
    /// # Errors
    /// If the bucket fails, if the keys do not fit the archive, or if a newer release has written
    /// it.
    pub async fn open(bucket: Arc<dyn Bucket>, keys: Keys) -> Result<Self, Error> {
        let mut archive = Self {
            bucket,
            keys,
            identity: None,
            bases: Vec::new(),
            unusable: Mutex::default(),
            progress: Box::new(|_| ()),
        };
        let header = archive.fetch(IDENTITY).await.and_then(|it| decode_object(IDENTITY, &it));
        let header: Option<Header> = archive.tolerate(header)?;
        let found = archive.find_bases().await?;
        archive.check_first_keys(header.as_ref(), &found)?;

        archive.identity = archive.choose_identity(header.as_ref(), &found);
        for (name, base) in found.readable {
            if Some(base.identity) == archive.identity && base.name() == name {
                archive.bases.push(base);
            } else {
                archive.unusable().insert(name, Defect::Foreign);
            }
        }
        Ok(archive)
    }

    async fn find_bases(&self) -> Result<FoundBases, Error> {
        let listed = self.list(BASES, "").await?.into_iter().map(|object| object.name);
        let names: Vec<String> = listed.filter(|name| format::label_of(name).is_some()).collect();
        let fetched =
            stream::iter(names).map(|name| async move { (self.record(&name).await, name) });
        let mut found = FoundBases::default();
        for (read, name) in fetched.buffered(FETCHES).collect::<Vec<_>>().await {
            match &read {
                // Skip a missing base silently: an expiry may have deleted it since the listing.
                Err(Error::Object { problem: Defect::Missing, .. }) => continue,
                Err(Error::Object { problem: Defect::NoKey, .. }) => found.has_locked = true,
                _ => {}
            }
            if let Some((base, _)) = self.tolerate(read)? {
                found.readable.push((name, base));
            }
        }
        Ok(found)
    }

    /// Detects wrong keys from the key ids in the header. The header could be forged, so this check
    /// is skipped if our keys have already authenticated a base.
    fn check_first_keys(&self, header: Option<&Header>, found: &FoundBases) -> Result<(), Error> {
        let ids = self.keys.ids();
        if !ids.is_empty() && !found.readable.is_empty() {
            return Ok(());
        }
        match header {
            Some(header) if header.keys.is_empty() => {
                if ids.is_empty() {
                    Ok(())
                } else {
                    Err(Error::Rejected(NOT_ENCRYPTED.to_owned()))
                }
            }
            Some(header) if !header.keys.iter().any(|id| ids.contains(id)) => Err(self.wrong_key()),
            None if found.has_locked && found.readable.is_empty() => Err(self.wrong_key()),
            _ => Ok(()),
        }
    }

    /// Returns the header's identity. If the header is lost, or no authenticated base agrees with
    /// it, returns the identity that most bases have: losing the header must not make the whole
    /// archive unreadable.
    fn choose_identity(
        &self,
        header: Option<&Header>,
        found: &FoundBases,
    ) -> Option<ArchiveIdentity> {
        let identities = || found.readable.iter().map(|(_, base)| base.identity);
        let votes = |identity: &ArchiveIdentity| identities().filter(|it| it == identity).count();
        let has_authenticated_base = !self.keys.is_empty() && !found.readable.is_empty();
        match header.map(Header::identity) {
            Some(stated) if !has_authenticated_base || votes(&stated) > 0 => Some(stated),
            _ => identities().max_by_key(votes),
        }
    }

    pub(crate) fn lacks_header(&self) -> bool {
        self.unusable().contains_key(IDENTITY)
    }

    fn wrong_key(&self) -> Error {
        let text = if self.keys.is_empty() {
            "the archive is encrypted: give its key with --archive-key-file"
        } else {
            "none of the keys in --archive-key-file opens the archive"
        };
        Error::Rejected(text.to_owned())
    }

    /// Fails if our keys decrypt neither the newest base nor the last segment, which means that the
    /// archive now uses other keys. Call it after [`Archive::head`].
    pub(crate) fn check_keys(&self, head: &Head) -> Result<(), Error> {
        let newest = self.bases.last().map(Base::name).unwrap_or_default();
        let unusable = self.unusable();
        let is_base_locked = unusable
            .range(newest..)
            .any(|(name, problem)| name.starts_with(BASES) && *problem == Defect::NoKey);
        let is_log_locked =
            unusable.get(&segment_name(head.position.sequence)) == Some(&Defect::NoKey);
        if is_base_locked && is_log_locked { Err(self.wrong_key()) } else { Ok(()) }
    }

    /// Sets a callback that receives progress messages during long operations.
    #[must_use]
    pub fn with_progress(self, report: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { progress: Box::new(report), ..self }
    }

    /// Returns the id of the archived cluster, or `None` if there is no archive at this place.
    pub fn cluster_id(&self) -> Option<u64> {
        self.identity.map(|identity| identity.cluster_id)
    }

    /// Finds the end of the log.
    ///
    /// # Errors
    /// If the bucket fails.
    pub async fn end(&self) -> Result<LogEnd, Error> {
        let Position { revision, complete_ms, .. } = self.head().await?.position;
        Ok(LogEnd { revision, complete_ms })
    }

    /// Returns the archiver's time between two segments.
    pub fn interval(&self) -> Duration {
        let upkeep = self.bases.last().and_then(|base| base.after.upkeep.as_ref());
        Duration::from_millis(upkeep.map_or(0, |upkeep| upkeep.interval_ms))
    }

    /// Returns a message for each unusable object that this reader has encountered.
    pub fn problems(&self) -> Vec<String> {
        self.unusable()
            .iter()
            .map(|(name, problem)| Error::object(name, *problem).to_string())
            .collect()
    }

    /// Returns a loss for each unusable object found so far, up to segment `last`.
    pub(crate) fn losses(&self, last: u64) -> Vec<Loss> {
        let loss = |(name, problem): (&String, &Defect)| {
            let label = format::label_after(name).filter(|label| label.sequence <= last)?;
            Some(Loss::before(label, Error::object(name, *problem).to_string()))
        };
        self.unusable().iter().filter_map(loss).collect()
    }

    fn unusable(&self) -> MutexGuard<'_, BTreeMap<String, Defect>> {
        self.unusable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// If `read` failed because of an unusable object, records that object and returns `Ok(None)`.
    /// Other errors are passed on.
    fn tolerate<T>(&self, read: Result<T, Error>) -> Result<Option<T>, Error> {
        match read {
            Err(Error::Object { name, problem }) => {
                self.unusable().insert(name, problem);
                Ok(None)
            }
            read => read.map(Some),
        }
    }

    pub(crate) async fn list(&self, folder: &str, after: &str) -> Result<Vec<Object>, Error> {
        self.bucket.list(folder, after).await.map_err(Error::Bucket)
    }

    async fn fetch(&self, name: &str) -> Result<Bytes, Error> {
        let mut read = self.bucket.get(name).await;
        for _ in 1..ATTEMPTS {
            if read.is_err() {
                read = self.bucket.get(name).await;
            }
        }
        read.map_err(Error::Bucket)?.ok_or_else(|| Error::object(name, Defect::Missing))
    }

    /// Fetches, decrypts, authenticates and decodes a record. Returns it with its hash.
    async fn record<M: prost::Message + Default>(&self, name: &str) -> Result<(M, Bytes), Error> {
        let encoded = self.keys.open(name, self.fetch(name).await?)?;
        Ok((decode_object(name, &encoded)?, format::hash_in(&encoded)))
    }

    pub(crate) async fn waiver(&self, name: &str) -> Result<Waiver, Error> {
        let (waiver, _): (Waiver, _) = self.record(name).await?;
        if Some(waiver.identity) != self.identity {
            return Err(Error::object(name, Defect::Foreign));
        }
        Ok(waiver)
    }

    /// Lists the numbers of the segments after segment `after`.
    pub(crate) async fn sequences(&self, after: u64) -> Result<Vec<u64>, Error> {
        let listed = self.list(LOG, &segment_name(after)).await?;
        Ok(listed.iter().filter_map(|object| sequence_of(&object.name)).collect())
    }

    /// Returns a segment and its hash.
    pub(crate) async fn segment(&self, sequence: u64) -> Result<(Segment, Bytes), Error> {
        let name = segment_name(sequence);
        let (segment, hash): (Segment, _) = self.record(&name).await?;
        if Some(segment.identity) != self.identity || segment.end.sequence != sequence {
            return Err(Error::object(&name, Defect::Foreign));
        }
        Ok((segment, hash))
    }

    /// Finds the end of the log, and returns the position of the last usable segment. If unusable
    /// segments directly follow it, `sequence` is advanced past them and the hash is empty.
    /// Unusable objects beyond a hole in the numbering are ignored.
    pub(crate) async fn head(&self) -> Result<Head, Error> {
        let known = self.bases.last().map(|base| base.after.clone()).unwrap_or_default();
        let sequences = self.sequences(known.sequence.saturating_sub(1)).await?;
        let mut head = Head { position: known, hash: Bytes::new() };
        for sequence in sequences.iter().rev() {
            if let Some((segment, hash)) = self.tolerate(self.segment(*sequence).await)? {
                head = Head { position: segment.end, hash };
                break;
            }
        }
        while sequences.binary_search(&(head.position.sequence + 1)).is_ok() {
            head.position.sequence += 1;
            head.hash = Bytes::new();
        }
        Ok(head)
    }

    /// Streams the segments after `base`, up to number `last`. It checks that the hash chain and
    /// the revisions are unbroken, and yields an error at a gap.
    fn segments<'a>(&'a self, base: &Base, last: u64) -> BoxStream<'a, Result<Segment, Error>> {
        let mut before = base.after.clone();
        let mut previous = base.after_hash.clone();
        let fetched =
            stream::iter(before.sequence + 1..=last).map(|sequence| self.segment(sequence));
        let checked = fetched.buffered(FETCHES).map(move |read| {
            let (segment, hash) = read?;
            if segment.end.run != before.run {
                return Err(Error::RestorePoint(format!(
                    "the archive has a gap after revision {}",
                    before.revision
                )));
            }
            let numbers = segment.revisions.iter().map(|revision| revision.number);
            if segment.previous != previous
                || !numbers.eq(before.revision.saturating_add(1)..=segment.end.revision)
            {
                return Err(Error::object(
                    &segment_name(segment.end.sequence),
                    Defect::Disconnected,
                ));
            }
            before = segment.end.clone();
            previous = hash;
            (self.progress)(&format!("read the changes up to {}", crate::date(before.complete_ms)));
            Ok(segment)
        });
        checked.boxed()
    }

    /// Fetches the parts of a base and verifies their hashes. Calls `each` with the name and the
    /// stored (compressed, possibly encrypted) bytes of every part.
    pub(crate) async fn parts(
        &self,
        base: &Base,
        mut each: impl FnMut(&str, Bytes) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let fetch = |number| async move { self.fetch(&base.part_name(number)).await };
        let mut fetched =
            stream::iter(0..base.parts.len()).map(fetch).buffered(PART_FETCHES).enumerate().boxed();
        while let Some((number, part)) = fetched.next().await {
            let part = part?;
            if format::hash(&part) != base.parts[number] {
                return Err(Error::object(&base.part_name(number), Defect::Damaged));
            }
            each(&base.part_name(number), part)?;
            (self.progress)(&format!(
                "read part {} of {} of {}",
                number + 1,
                base.parts.len(),
                base.name()
            ));
        }
        Ok(())
    }

    /// Reassembles the backup of a base in a temporary file, and opens it.
    async fn download(&self, base: &Base, scratch: &Scratch) -> Result<Image, Error> {
        let file = scratch()?;
        let append = |name: &str, part| {
            let compressed = self.keys.decrypt(name, part)?;
            let plain = format::decompress(name, &compressed, format::PART_BYTES)?;
            Ok(file.append(&plain)?)
        };
        self.parts(base, append).await?;
        Ok(Image::open(Box::new(file), base.name())?)
    }
}
