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
    self, ArchiveIdentity, BASES, Base, Header, IDENTITY, LOG, Position, Segment, Waiver,
    decode_object, segment_name, sequence_of,
};
use crate::{Bucket, Defect, Error, Keys, Object, Scratch};

/// How often the fetch of an object is attempted. A restore fetches thousands of objects, and one
/// broken connection must not fail it.
const ATTEMPTS: usize = 3;

/// The number of objects that are fetched at the same time.
const FETCHES: usize = 16;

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
        let this = &archive;
        let header: Option<Header> =
            this.tolerate(this.fetch(IDENTITY).await.and_then(|it| decode_object(IDENTITY, &it)))?;
        let listed = this.list(BASES, "").await?.into_iter().map(|object| object.name);
        let names: Vec<String> = listed.filter(|name| format::label_of(name).is_some()).collect();
        let fetched =
            stream::iter(names).map(|name| async move { (this.record(&name).await, name) });
        let mut found = Vec::<(String, Base)>::new();
        let mut is_locked = false;
        for (read, name) in fetched.buffered(FETCHES).collect::<Vec<_>>().await {
            is_locked |= matches!(read, Err(Error::Object { problem: Defect::NoKey, .. }));
            // Skip a missing base silently: an expiry may have deleted it since the listing.
            if !matches!(read, Err(Error::Object { problem: Defect::Missing, .. })) {
                found.extend(this.tolerate(read)?.map(|(base, _)| (name, base)));
            }
        }
        // Detect wrong keys from the key ids in the header. The header could be forged, so skip
        // this check if our keys have already authenticated a base.
        let ids = this.keys.ids();
        if found.is_empty() || ids.is_empty() {
            let first_keys = header.as_ref().map(|header| &header.keys[..]);
            let has_first_key =
                first_keys.is_some_and(|keys| keys.iter().any(|id| ids.contains(id)));
            match first_keys {
                Some([]) if !ids.is_empty() => {
                    return Err(Error::Rejected(NOT_ENCRYPTED.to_owned()));
                }
                Some([_, ..]) if !has_first_key => return Err(this.wrong_key()),
                None if is_locked && found.is_empty() => return Err(this.wrong_key()),
                _ => {}
            }
        }
        let stated = header
            .map(|it| ArchiveIdentity { archive_id: it.archive_id, cluster_id: it.cluster_id });
        // If the header is lost, or no authenticated base agrees with it, use the identity that
        // most bases have. Losing the header must not make the whole archive unreadable.
        let votes = |identity: &ArchiveIdentity| {
            found.iter().filter(|(_, it)| it.identity == *identity).count()
        };
        let stated = stated.filter(|it| ids.is_empty() || found.is_empty() || votes(it) > 0);
        archive.identity =
            stated.or_else(|| found.iter().map(|(_, it)| it.identity).max_by_key(votes));
        for (name, base) in found {
            if Some(base.identity) == archive.identity && base.name() == name {
                archive.bases.push(base);
            } else {
                archive.unusable().insert(name, Defect::Foreign);
            }
        }
        Ok(archive)
    }

    pub(crate) fn lacks_header(&self) -> bool {
        self.unusable().contains_key(IDENTITY)
    }

    fn wrong_key(&self) -> Error {
        Error::Rejected(match self.keys.is_empty() {
            true => "the archive is encrypted: give its key with --archive-key-file".to_owned(),
            false => "none of the keys in --archive-key-file opens the archive".to_owned(),
        })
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

    /// Returns the last revision, and the time up to which the archive has all revisions.
    ///
    /// # Errors
    /// If the bucket fails.
    pub async fn end(&self) -> Result<(i64, u64), Error> {
        self.head().await.map(|head| (head.position.revision, head.position.complete_ms))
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

    /// Returns the unusable objects found so far, up to segment `last`. Each item is the loss's
    /// position in the history (bases from there on are unaffected), and a message.
    pub(crate) fn losses(&self, last: u64) -> Vec<(format::Label, String)> {
        let loss = |(name, problem): (&String, &Defect)| {
            let label = format::label_after(name).filter(|label| label.0 <= last)?;
            Some((label, Error::object(name, *problem).to_string()))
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
        let is_own = Some(waiver.identity) == self.identity;
        is_own.then_some(waiver).ok_or_else(|| Error::object(name, Defect::Foreign))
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
            head.position.sequence = head.position.sequence + 1;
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
            stream::iter(0..base.parts.len()).map(fetch).buffered(4).enumerate().boxed();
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
            Ok(file.append(&zstd::decode_all(&self.keys.decrypt(name, part)?[..])?)?)
        };
        self.parts(base, append).await?;
        Ok(Image::open(Box::new(file), base.name())?)
    }
}
