//! `--backup-dir`: saves backups regularly, verifies them, and deletes old ones.
//!
//! Each file has a [`BackupName`]. The names are the only state, and members may share a directory.
//! Invariants:
//! - A file gets such a name only after it was read back from the disk.
//! - A member deletes only the backups of its own data directory, and of those that it has replaced
//!   by rejoining. The member's name proves nothing, because another cluster may use it too.
//! - The newest backup of each store id stays, because a new data directory may have another
//!   history. Each backup of a later revision than the cluster's stays too.
//! - A backup leaves the store the room to double, or to be copied.

use std::collections::BTreeSet;
use std::io::{self, Error};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_config::Backups;
use mainstay_datadir::quarantine;
use mainstay_etcdfile::Image;
use mainstay_runtime::{Disk, DiskFile, OpenMode, Worker};
use mainstay_store::machine::backup::{BackupName, Piece};
use mainstay_types::Origin;
use tracing::{info, warn};

use super::Periodic;
use crate::frontend::{BackupStream, LocalMember};

/// The pause before the first backup, and between two looks at the directory.
const PAUSE: Duration = Duration::from_secs(60);

/// After a failure, we wait this many `PAUSE`s, or one interval if that is shorter.
const FAILURE_PAUSES: u32 = 10;

/// The file is synced in steps of this size, so that the WAL's syncs never wait for much of it.
const SYNC_BYTES: u64 = 4 << 20;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Saved {
    time: Duration,
    pub revision: i64,
    store: u64,
    pub path: PathBuf,
}

/// Returns a member's backups in `dir`, oldest first. A missing directory has none.
pub fn saved(disk: &dyn Disk, dir: &Path, member: &str) -> io::Result<Vec<Saved>> {
    let parse = |name: &String| {
        let BackupName { time, revision, store, prefix } = BackupName::parse(name)?;
        let is_own = prefix == BackupName::prefix_of(member);
        is_own.then(|| Saved { time, revision, store, path: dir.join(name) })
    };
    let names = match disk.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names?,
    };
    let mut all = Vec::from_iter(names.iter().filter_map(parse));
    all.sort();
    Ok(all)
}

/// Saves each backup when it is due, for as long as the member `name` runs.
pub async fn run(mut member: Periodic, settings: Backups, name: String) {
    let Some(local) = member.now() else { return };
    let store = local.repairs().report(None).store.map_or(0, |store| store.0);
    let runtime = member.runtime().clone();
    // A member of another cluster may have the same name, and must not write into our file.
    let prefix = BackupName::prefix_of(&name);
    let part = settings.dir.join(format!("{prefix}{:016x}.part", runtime.random_u64()));
    let interval = settings.interval;
    let folder = Arc::new(Folder { disk: runtime.disk(), settings, name, store, part });
    let mut saver = Saver {
        worker: runtime.abandonable_worker("backup"),
        folder: folder.clone(),
        first_due: runtime.wall(),
    };
    // If this fails, so does the first backup, which reports the reason.
    saver.worker.run(move || drop(folder.remove_old_parts()));
    // Set `backup_due` now, so that the backup shows as late even if the first listing hangs.
    show(&local, Duration::ZERO, saver.first_due);
    drop(local);

    let mut pause = Duration::ZERO;
    while let Some(local) = member.after(pause).await {
        // The first round only looks at the directory, so that the first backup follows a pause.
        let is_first_round = pause.is_zero();
        let round = saver.round(&local, /* may_save */ !is_first_round);
        let Some(outcome) = member.unless_stopped(round).await else { return };
        drop(local);
        pause = PAUSE.min(interval);
        if let Err(error) = outcome {
            warn!(dir = %saver.folder.settings.dir.display(), %error, "a backup has failed");
            // The next attempt overwrites the file anyway.
            let folder = saver.folder.clone();
            saver.worker.run(move || drop(folder.disk.remove_file(&folder.part)));
            pause = (FAILURE_PAUSES * PAUSE).min(interval);
        }
    }
}

/// Publishes the wall times of the last backup (zero if there is none) and of the next one. The
/// former never goes back.
fn show(local: &LocalMember, last: Duration, due: Duration) {
    let metrics = local.metrics();
    metrics.last_backup.set_seconds(last.max(Duration::from_secs(metrics.last_backup.get())));
    metrics.backup_due.set_seconds(due);
}

/// The facts about the cluster that decide which old backups may be deleted.
#[derive(Clone)]
struct Cluster {
    revision: i64,
    /// The store ids that its members had before they rejoined.
    replaced_stores: BTreeSet<u64>,
}

impl Cluster {
    fn of(local: &LocalMember) -> Self {
        let reader = local.reader();
        let replaced_stores = reader.members().replaced().map(|(_, store)| store).collect();
        Self { revision: reader.revision().0, replaced_stores }
    }
}

/// Uses the directory from a thread of its own, because it may be on a file server that hangs.
struct Saver {
    worker: Worker,
    folder: Arc<Folder>,
    /// When a backup is due if the directory has none of this store, by the wall clock.
    first_due: Duration,
}

impl Saver {
    /// Looks at the directory, publishes when the next backup is due, and saves it if it is.
    async fn round(&mut self, local: &LocalMember, may_save: bool) -> io::Result<()> {
        let interval = self.folder.settings.interval;
        let now = local.runtime().wall();
        let cluster = Cluster::of(local);
        if cluster.revision == 1 {
            // Nothing was ever written.
            self.first_due = now + PAUSE.min(interval);
        }

        // An unreadable directory fails the backup, which must then show as late.
        let known = cluster.clone();
        let old = self.ask(move |folder| folder.replaceable(&known)).await.unwrap_or_default();
        // A file from the future must not put off the backups.
        let own = old.iter().filter(|saved| saved.store == self.folder.store && saved.time <= now);
        let last = own.map(|saved| saved.time).max();
        let due = last.map_or(self.first_due, |last| last + interval);
        show(local, last.unwrap_or_default(), due);

        // If the directory is unusable, the backup itself reports that.
        let _ = self.make_room_in_quarantine(local).await;
        if old.len() > 1 {
            // The store may have grown. If old backups cannot help, the disk monitor warns.
            let spare = self.spare_bytes(local).await?;
            let _ = self.ask(move |folder| folder.make_room(spare, &cluster)).await;
        }
        if due <= now && may_save {
            let path = self.save(local, now).await?;
            show(local, now, now + interval);
            info!(path = %path.display(), "saved and verified a backup");
        }
        Ok(())
    }

    async fn ask<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Folder) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let folder = self.folder.clone();
        self.worker.ask(move || job(&folder)).await.ok_or(io::ErrorKind::Interrupted)?
    }

    /// Keeps a repair's old files from taking the room of the next backup.
    async fn make_room_in_quarantine(&self, local: &LocalMember) -> io::Result<()> {
        if !local.repairs().has_proved_files() {
            return Ok(());
        }
        let backup_bytes = local.reader().store().storage().file_bytes();
        let bytes = backup_bytes + self.spare_bytes(local).await?;
        let paths = local.paths().clone();
        self.ask(move |Folder { disk, settings, .. }| {
            quarantine::make_room(&**disk, &paths, &settings.dir, bytes).map(drop)
        })
        .await
    }

    /// Returns what must stay free, which is 0 unless the directory is on a disk of the member.
    async fn spare_bytes(&self, local: &LocalMember) -> io::Result<u64> {
        let paths = local.paths();
        let store = local.reader().store().storage().file_bytes();
        let own = [paths.stores.clone(), paths.log.clone()];
        let is_shared = self.ask(move |Folder { disk, settings, .. }| {
            // Device numbers would differ between the subvolumes of one file system.
            let size = disk.size_bytes(&settings.dir)?;
            Ok(own.iter().any(|dir| disk.size_bytes(dir).unwrap_or(size) == size))
        });
        if is_shared.await? { Ok(store + 2 * local.disk_space().reserve_bytes()) } else { Ok(0) }
    }

    /// Writes a backup, verifies it, and returns its path. `time` becomes part of its name.
    async fn save(&self, local: &LocalMember, time: Duration) -> io::Result<PathBuf> {
        // A member that is cut off or wrong must not replace good backups.
        local.read_barrier().await.map_err(Error::other)?;
        if local.status().is_corrupt {
            return Err(Error::other("this member has the alarm CORRUPT"));
        }

        let file = Some(self.ask(Folder::begin).await?.into());
        let part = OpenPart { file, worker: &self.worker };
        let spare = self.spare_bytes(local).await?;
        let backup = BackupStream::open(local.clone(), Origin::Internal).await;
        let mut backup = backup.map_err(Error::other)?;
        let cluster = Cluster { revision: backup.revision().0, ..Cluster::of(local) };
        self.write_file(&mut backup, &part, spare, &cluster).await?;
        // Let compaction continue while we verify the file.
        drop(backup);
        drop(part);
        self.ask(move |folder| folder.finish(&cluster, time)).await
    }

    /// Writes all pieces of `backup` to `part`, and leaves `spare` bytes of the disk free.
    async fn write_file(
        &self,
        backup: &mut BackupStream,
        part: &OpenPart<'_>,
        spare: u64,
        cluster: &Cluster,
    ) -> io::Result<()> {
        let stall_check = backup.stall_check();
        let mut at = 0;
        loop {
            let (bytes, is_last) = match backup.next().await.map_err(Error::other)? {
                Piece::Nothing => continue,
                Piece::Bytes(bytes) => (bytes, false),
                Piece::Hash(hash) => (hash.to_vec(), true),
            };
            let end = at + bytes.len() as u64;
            // `file_bytes` excludes the trailing hash, so the last piece ends beyond it.
            let total_bytes = backup.file_bytes().unwrap_or_default().max(end);
            let unwritten_bytes = total_bytes - at;

            let file = part.file.clone().expect("only the drop takes it");
            let cluster = cluster.clone();
            let write = self.ask(move |folder| {
                folder.make_room(spare + unwritten_bytes, &cluster)?;
                write_piece(&*file, &bytes, at, is_last)
            });
            tokio::select! {
                biased;
                written = write => written?,
                () = stall_check.must_end() => return Err(Error::other("the disk is too slow")),
            }
            if is_last {
                return Ok(());
            }
            at = end;
        }
    }
}

/// The file of the unfinished backup. The worker closes it, because on a file server, even that can
/// hang.
struct OpenPart<'a> {
    file: Option<Arc<dyn DiskFile>>,
    worker: &'a Worker,
}

impl Drop for OpenPart<'_> {
    fn drop(&mut self) {
        let file = self.file.take();
        self.worker.run(move || drop(file));
    }
}

/// Writes `bytes` at the offset `at`. After every [`SYNC_BYTES`] and after the last piece, syncs
/// the file and evicts it from the page cache.
fn write_piece(file: &dyn DiskFile, bytes: &[u8], at: u64, is_last: bool) -> io::Result<()> {
    file.write_at(bytes, at)?;
    let end = at + bytes.len() as u64;
    let ends_a_step = at / SYNC_BYTES < end / SYNC_BYTES;
    if is_last || ends_a_step {
        file.sync_data()?;
        file.evict(0..end);
    }
    Ok(())
}

struct Folder {
    disk: Arc<dyn Disk>,
    settings: Backups,
    name: String,
    store: u64,
    /// The unfinished backup.
    part: PathBuf,
}

impl Folder {
    /// Returns the backups that one of `cluster` can replace, oldest first.
    fn replaceable(&self, cluster: &Cluster) -> io::Result<Vec<Saved>> {
        let all = saved(&*self.disk, &self.settings.dir, &self.name)?;
        let mut stores = BTreeSet::from([self.store]);
        let mut found = Vec::new();
        for backup in all.into_iter().rev() {
            let is_newest_of_other_store = stores.insert(backup.store);
            let is_ours =
                backup.store == self.store || cluster.replaced_stores.contains(&backup.store);
            if is_ours && !is_newest_of_other_store && backup.revision <= cluster.revision {
                found.push(backup);
            }
        }
        // The clock may have jumped.
        found.sort_by_key(|it| (it.store == self.store, it.revision, it.time));
        Ok(found)
    }

    /// Deletes the unfinished backups of earlier processes.
    fn remove_old_parts(&self) -> io::Result<()> {
        let dir = &self.settings.dir;
        let prefix = BackupName::prefix_of(&self.name);
        for name in self.disk.list(dir)? {
            let number = name.strip_prefix(&prefix).and_then(|it| it.strip_suffix(".part"));
            if number.is_some_and(|it| it.len() == 16) {
                self.disk.remove_file(&dir.join(name))?;
            }
        }
        Ok(())
    }

    fn begin(&self) -> io::Result<Box<dyn DiskFile>> {
        self.disk.create_dir_all(&self.settings.dir)?;
        // Without a listing, no backup would ever be deleted.
        self.disk.list(&self.settings.dir)?;
        self.disk.open(&self.part, OpenMode::Create)
    }

    /// Deletes old backups until `bytes` are free. If that cannot succeed, fails and deletes none.
    fn make_room(&self, bytes: u64, cluster: &Cluster) -> io::Result<()> {
        let mut free = self.disk.free_bytes(&self.settings.dir)?;
        if free >= bytes {
            return Ok(());
        }
        let mut old = self.replaceable(cluster)?;
        // The newest backup stays.
        old.pop();
        for (last, backup) in old.iter().enumerate() {
            free += self.disk.open(&backup.path, OpenMode::Read)?.len()?;
            if free >= bytes {
                warn!(count = last + 1, "deleting old backups early, for lack of space");
                return old[..=last].iter().try_for_each(|it| self.disk.remove_file(&it.path));
            }
        }
        Err(Error::other(format!("the disk needs {} MB more", (bytes - free).div_ceil(1_000_000))))
    }

    fn finish(&self, cluster: &Cluster, time: Duration) -> io::Result<PathBuf> {
        let disk = &self.disk;
        let Backups { dir, count, .. } = &self.settings;
        let image = Image::open(disk.open(&self.part, OpenMode::Read)?, "the file");
        let image = image.map_err(Error::other)?;
        image.check_hash().map_err(Error::other)?;
        if !image.has_hash() {
            return Err(Error::other("the file is incomplete"));
        }

        let prefix = BackupName::prefix_of(&self.name);
        let name = BackupName { time, revision: cluster.revision, store: self.store, prefix };
        let path = dir.join(name.to_string());
        disk.rename(&self.part, &path)?;
        disk.sync_dir(dir)?;

        let newest_first = self.replaceable(cluster)?.into_iter().rev();
        let others = newest_first.filter(|backup| backup.path != path);
        for backup in others.skip(count - 1) {
            disk.remove_file(&backup.path)?;
        }
        Ok(path)
    }
}
