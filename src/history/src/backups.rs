//! Reads the history in a backup file, or in a directory of automatic backups.
//!
//! A backup has all revisions from its last compaction up to its end. Its rows are streamed, so its
//! size does not matter for the memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mainstay_archive::{Change, RestorePoint, date, millis};
use mainstay_etcdfile::rows::{self, MetaBucket, RowKey};
use mainstay_etcdfile::{FileError, FileRow, Image, key_row};
use mainstay_proto::etcdserverpb::MemberListRequest;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::Shell;
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::text::size;
use mainstay_store::machine::backup::BackupName;
use mainstay_types::text::printable;

use super::shown;
use super::source::{Meter, Selection};

/// The hash of a smaller file takes too little time to be worth a progress line.
const LARGE_BYTES: u64 = 500_000_000;

/// What `--backup` names.
pub(super) struct Backups {
    path: PathBuf,
    /// The automatic backups in `path`, oldest first. It is empty if `path` is a file.
    listed: Vec<BackupName>,
    /// The backup that was used last. A command reads it several times, but verifies it only once.
    last: Mutex<Option<Arc<Backup>>>,
}

impl Backups {
    pub(crate) async fn open(shell: &Shell, path: &Path) -> Outcome<Self> {
        let mut listed = Vec::new();
        if path.is_dir() {
            for entry in path.read_dir().map_err(|error| unreadable(path, error))? {
                let name = entry.map_err(|error| unreadable(path, error))?.file_name();
                listed.extend(name.to_str().and_then(BackupName::parse));
            }
            if listed.is_empty() {
                return Err(failed(format!(
                    "{} has no automatic backups, whose names begin with auto-. To use another \
                     backup, name its file",
                    path.display()
                )));
            }
        }
        listed.sort();
        let mut backups = Self { path: path.to_owned(), listed, last: Mutex::default() };
        backups.drop_strangers(shell).await?;
        Ok(backups)
    }

    /// Several clusters may share a directory. Keeps only the backups of the one that we are
    /// connected to, and fails if there are several and we cannot tell which one that is.
    async fn drop_strangers(&mut self, shell: &Shell) -> Outcome {
        if self.listed.iter().all(|name| name.store == self.listed[0].store) {
            return Ok(());
        }
        let limit = Some(shell.globals.dial_timeout);
        let response = shell.client()?.member_list(MemberListRequest::default(), limit).await;
        let members = response.unwrap_or_default().members;

        let prefixes = Vec::from_iter(members.iter().map(|it| BackupName::prefix_of(&it.name)));
        let mut unknown = self.listed.clone();
        unknown.retain(|name| !prefixes.contains(&name.prefix));
        if unknown.len() < self.listed.len() {
            self.ignore(&unknown, "no member has their name");
        }

        // An unreadable file stays, so that the command reports the damage if it needs that backup.
        let read = |name: &BackupName| Some((name.clone(), self.member_ids_of(name)?));
        let ids = BTreeMap::from_iter(self.listed.iter().filter_map(read));
        let own = ids.values().rfind(|ids| members.iter().any(|member| ids.contains(&member.id)));
        let Some(reference) = own.or(ids.values().last()) else { return Ok(()) };
        let strangers = ids.iter().filter(|(_, ids)| ids.is_disjoint(reference));
        let strangers = Vec::from_iter(strangers.map(|(name, _)| name.clone()));

        if own.is_none() && !strangers.is_empty() {
            let why = if members.is_empty() { "does not respond" } else { "is none of them" };
            return Err(failed(format!(
                "{} has backups of several clusters or restores, and this cluster {why}. Name one \
                 of the files:{}",
                self.path.display(),
                self.listing()
            )));
        }
        let reason = "they are of another cluster, or from before a restore. Name a file to use it";
        self.ignore(&strangers, reason);
        Ok(())
    }

    fn ignore(&mut self, names: &[BackupName], reason: &str) {
        if !names.is_empty() {
            eprintln!("Note: {} backups are ignored, because {}", names.len(), printable(reason));
        }
        self.listed.retain(|name| !names.contains(name));
    }

    /// Reads the member ids of a backup without verifying its hash. Returns `None` if it is
    /// unreadable.
    fn member_ids_of(&self, name: &BackupName) -> Option<BTreeSet<u64>> {
        let file = File::open(self.path.join(name.to_string())).ok()?;
        let image = Image::open(Box::new(file), name.to_string()).ok()?;
        member_ids(&image).ok()
    }

    pub(crate) fn is_directory(&self) -> bool {
        !self.listed.is_empty()
    }

    /// Lists the backups of a directory for an error message, each on a new line.
    pub(crate) fn listing(&self) -> String {
        let line = |name: &BackupName| {
            format!("\n  {}  revision {}  {name}", time_of(name), name.revision)
        };
        self.listed.iter().map(line).collect()
    }

    /// Returns the earliest time that chooses the same backup as `time_ms`, if there is one.
    pub(crate) fn exact_time(&self, time_ms: u64) -> Option<u64> {
        choose(&self.listed, RestorePoint::Time(time_ms)).map(latest_ms)
    }

    /// Returns `true` if the backups before and after `time_ms` have the same revision, so that the
    /// cluster had exactly their keys then.
    pub(crate) fn was_idle_at(&self, time_ms: u64) -> bool {
        let before = choose(&self.listed, RestorePoint::Time(time_ms));
        let after = self.listed.iter().find(|name| millis(name.time) >= time_ms);
        before.zip(after).is_some_and(|(before, after)| before.revision == after.revision)
    }

    /// Returns the verified backup that has `point`. For a time, that is the last one before it.
    pub(crate) fn at(&self, point: RestorePoint) -> Outcome<Arc<Backup>> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let path = match (point, &*last) {
            (RestorePoint::Revision(revision), Some(last)) if last.has(revision) => {
                return Ok(last.clone());
            }
            _ => self.choose(point)?,
        };
        let backup = match last.take().filter(|last| last.path == path) {
            Some(backup) => backup,
            None => Arc::new(self.verified(&path)?),
        };
        *last = Some(backup.clone());

        if let RestorePoint::Revision(revision) = point
            && !backup.has(revision)
        {
            return Err(failed(format!(
                "{} has only the revisions {} to {}{}",
                path.display(),
                backup.oldest,
                backup.revision,
                self.listing()
            )));
        }
        Ok(backup)
    }

    fn choose(&self, point: RestorePoint) -> Outcome<PathBuf> {
        if !self.is_directory() {
            if matches!(point, RestorePoint::Time(_)) {
                return Err(Failure::bad_args(
                    "a backup file knows no times. Name none to use its last state, or name a \
                     revision",
                ));
            }
            return Ok(self.path.clone());
        }
        let Some(name) = choose(&self.listed, point) else {
            let dir = self.path.display();
            return Err(failed(format!("no backup in {dir} has {point}:{}", self.listing())));
        };
        Ok(self.path.join(name.to_string()))
    }

    /// Opens and verifies a backup. If it was chosen from a directory, says which one it is.
    fn verified(&self, path: &Path) -> Outcome<Backup> {
        let Some(name) = self.listed.iter().find(|name| path.ends_with(name.to_string())) else {
            return Backup::open(path);
        };
        eprintln!("Using the backup of {}: {}", time_of(name), printable(&path.to_string_lossy()));
        let advice = format!(". Name the file of another backup:{}", self.listing());
        Backup::open(path).map_err(|failure| failure.with_context("", &advice))
    }

    /// Implements `Source::changes`. A directory is read from the last backup before `from`.
    pub(crate) fn changes(
        &self,
        shell: &Shell,
        selection: &Selection,
        from: RestorePoint,
        mut each: impl FnMut(Change, &KeyValue),
    ) -> Outcome<Vec<String>> {
        let mut search = Search { selection, reached: 0, keys: BTreeSet::new(), gaps: Vec::new() };
        if !self.is_directory() {
            search.read(shell, &*self.at(RestorePoint::Latest)?, None, &mut each)?;
            return Ok(search.gaps);
        }

        let before = match from {
            RestorePoint::Revision(wanted) => self.listed.iter().rfind(|it| it.revision < wanted),
            _ => choose(&self.listed, from),
        };
        let first = before.unwrap_or(&self.listed[0]);
        if *first != self.listed[0] {
            search.gaps.push(format!("the directory also has backups before {}", time_of(first)));
        }
        for name in self.listed.iter().filter(|name| *name >= first) {
            if name.revision > search.reached {
                let backup = self.verified(&self.path.join(name.to_string()))?;
                search.read(shell, &backup, Some(millis(name.time)), &mut each)?;
            } else if name.revision < search.reached {
                search.gaps.push(format!("{name} was not read, because its revision goes back"));
            }
        }
        Ok(search.gaps)
    }
}

/// Returns the ids of the present and the removed members. All backups of a cluster therefore have
/// the ids of its first members, even after each of those has rejoined.
fn member_ids(image: &Image) -> Result<BTreeSet<u64>, FileError> {
    let mut ids = BTreeSet::new();
    for bucket in [rows::MEMBERS, rows::MEMBERS_REMOVED] {
        for row in image.walk()?.bucket(bucket)? {
            ids.extend(u64::from_str_radix(&String::from_utf8_lossy(&row?.key), 16));
        }
    }
    Ok(ids)
}

/// Chooses among `listed`, which is sorted by time.
fn choose(listed: &[BackupName], point: RestorePoint) -> Option<&BackupName> {
    match point {
        RestorePoint::Latest => listed.last(),
        RestorePoint::Time(wanted) => listed.iter().rfind(|name| latest_ms(name) <= wanted),
        // If two histories have the revision, take the later one.
        RestorePoint::Revision(wanted) => {
            listed.iter().rev().filter(|name| name.revision >= wanted).min_by_key(|it| it.revision)
        }
    }
}

/// Returns the time by which the backup was begun. The time in its name is rounded down.
fn latest_ms(name: &BackupName) -> u64 {
    millis(name.time + Duration::from_secs(1))
}

fn time_of(name: &BackupName) -> String {
    format!("{}Z", &date(millis(name.time))[..19])
}

pub(super) fn unreadable(path: &Path, error: impl std::fmt::Display) -> Failure {
    failed(format!("{}: {error}", path.display()))
}

/// The state of a search through several backups, oldest first.
struct Search<'a> {
    selection: &'a Selection,
    /// The last revision of the previous backup.
    reached: i64,
    /// The selected keys that exist at `reached`.
    keys: BTreeSet<Vec<u8>>,
    gaps: Vec<String>,
}

impl Search<'_> {
    /// Reports the changes that `backup` adds to the previous one. `time_ms` is when it was made.
    fn read(
        &mut self,
        shell: &Shell,
        backup: &Backup,
        time_ms: Option<u64>,
        each: &mut impl FnMut(Change, &KeyValue),
    ) -> Outcome {
        let mut vanished = std::mem::take(&mut self.keys);
        backup.rows(shell, backup.revision, |row, kv| {
            if !self.selection.contains(&kv.key) {
                return;
            }
            vanished.remove(&kv.key[..]);
            if row.tombstone {
                self.keys.remove(&kv.key[..]);
            } else {
                self.keys.insert(kv.key.to_vec());
            }
            if row.main.0 > self.reached {
                each(Change::new(row.main.0, &kv, time_ms), &kv);
            }
        })?;

        let oldest = backup.oldest;
        if oldest > self.reached + 1 {
            self.gaps.push(format!(
                "of the revisions {} to {oldest}, a compaction has left only each key's last",
                self.reached + 1
            ));
        }
        if let Some(key) = vanished.first() {
            self.gaps.push(format!(
                "{} and {} other keys were deleted after revision {}, and before {}",
                shown(key),
                vanished.len() - 1,
                self.reached,
                backup.path.display()
            ));
        }
        self.reached = backup.revision;
        Ok(())
    }
}

/// A backup whose hash is right.
pub(super) struct Backup {
    pub path: PathBuf,
    /// The first revision that can be read, and the last one.
    oldest: i64,
    pub revision: i64,
    /// The ids of all members that its cluster had until then.
    pub members: BTreeSet<u64>,
    image: Image,
}

impl Backup {
    fn open(path: &Path) -> Outcome<Self> {
        let file = File::open(path).map_err(|error| unreadable(path, error))?;
        let image = Image::open(Box::new(file), path.display().to_string()).map_err(failed)?;
        if !image.has_hash() {
            eprintln!("Warning: {} has no checksum, so damage may go unnoticed", path.display());
        } else if image.used_bytes() >= LARGE_BYTES {
            eprintln!("… verifying {} of {}", size(image.used_bytes()), path.display());
        }
        if let Err(error) = image.check_hash() {
            let is_damaged = matches!(error, FileError::Hash { .. });
            let damage = unreadable(path, "the file is damaged, because its checksum is wrong");
            return Err(if is_damaged { damage } else { failed(error) });
        }
        Self::describe(path, image).map_err(failed)
    }

    fn describe(path: &Path, image: Image) -> Result<Self, FileError> {
        let oldest = MetaBucket::read(&image)?.compact().unwrap_or_default().0.max(1);
        let mut walk = image.walk()?;
        // A compaction may have removed the last rows, if they were deletions.
        let mut revision = oldest;
        for row in walk.bucket(rows::KEY)? {
            revision = revision.max(RowKey::decode(&row?.key).map_or(0, |row| row.main.0));
        }
        let members = member_ids(&image)?;
        Ok(Self { path: path.to_owned(), oldest, revision, members, image })
    }

    fn has(&self, revision: i64) -> bool {
        (self.oldest..=self.revision).contains(&revision)
    }

    /// Calls `each` for the rows up to `revision`, oldest first.
    pub(crate) fn rows(
        &self,
        shell: &Shell,
        revision: i64,
        mut each: impl FnMut(RowKey, KeyValue),
    ) -> Outcome {
        let mut meter = Meter::new(shell);
        let mut walk = self.image.walk().map_err(failed)?;
        let mut read_bytes = 0;
        for found in walk.bucket(rows::KEY).map_err(failed)? {
            let FileRow { key, value, offset } = found.map_err(failed)?;
            read_bytes += value.len() as u64;
            meter.note(|| format!("read {} of the backup", size(read_bytes)));
            let (row, kv) = key_row(&self.image, &key, value, offset).map_err(failed)?;
            if row.main.0 > revision {
                break;
            }
            // A restore with `--bump-revision` adds a row without a key.
            if !kv.key.is_empty() {
                each(row, kv);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_gets_the_last_backup_before_it_and_a_revision_the_first_that_reaches_it() {
        let names = ["auto-a-r10-100-1.db", "auto-b-r20-200-2.db", "auto-a-r30-300-1.db"];
        let listed = names.map(|name| BackupName::parse(name).expect("a name"));
        let revision = |point| choose(&listed, point).map(|name| name.revision);
        assert_eq!(revision(RestorePoint::Latest), Some(30));
        assert_eq!(revision(RestorePoint::Time(299_000)), Some(20));
        assert_eq!(revision(RestorePoint::Time(200_500)), Some(10));
        assert_eq!(revision(RestorePoint::Time(99_000)), None);
        assert_eq!(revision(RestorePoint::Revision(11)), Some(20));
        assert_eq!(revision(RestorePoint::Revision(31)), None);
    }
}
