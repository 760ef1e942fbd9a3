//! Reads the directory of a running etcd, without a lock or a client's credentials, and keeps a
//! conversion of its rows up to date. [`Image::open_live`] explains why that is sound.

use mainstay_etcdfile::{EtcdWal, FileError, Image, ReadOptions, rows};
use mainstay_identity::Seat;
use mainstay_runtime::{Disk, FileId, OpenMode};
use mainstay_storage::Table;
use mainstay_store::auth::Auth;
use mainstay_store::machine::Reader;
use mainstay_store::machine::backup::{Conversion, Outline, Pass, Workspace};
use mainstay_types::{ClusterId, NodeId, Revision};

use super::import::{self, ImportError, Options};
use super::{BootError, DataDirPaths, report};

/// How many times a short read is repeated if etcd commits during it.
const ATTEMPTS: usize = 100;

/// The memory that the conversion assumes at most. Its buffers take an eighth of that.
const MEMORY_BYTES_MAX: usize = 128 << 20;

fn open(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Image, FileError> {
    let path = paths.db().display().to_string();
    match disk.open(&paths.db(), OpenMode::Read) {
        Ok(file) => Image::open_live(file, path),
        Err(error) => Err(FileError::Io { path, error }),
    }
}

fn read<T>(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    read: impl Fn(&Image) -> Result<T, FileError>,
) -> Result<T, FileError> {
    let mut results = (0..ATTEMPTS).map(|_| read(&open(disk, paths)?));
    results.find(|it| !matches!(it, Err(FileError::Changed))).unwrap_or(Err(FileError::Changed))
}

/// Reads a few pages of etcd's last commit.
pub fn outline(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Outline, FileError> {
    read(disk, paths, Outline::read)
}

/// Returns `true` if etcd's database provably has no write after `revision`.
pub fn ends_by(disk: &dyn Disk, paths: &DataDirPaths, revision: Revision) -> bool {
    // A row's key begins with its revision, so this prefix sorts just before the later rows.
    let prefix = (revision.0 + 1).to_be_bytes();
    let next = |image: &Image| image.walk()?.bucket(rows::KEY)?.after(&prefix).next().transpose();
    matches!(read(disk, paths, next), Ok(None))
}

/// Reads the users and roles of etcd's last commit, as Mainstay understands them.
pub fn users(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Auth, FileError> {
    let buckets = [rows::AUTH, rows::AUTH_USERS, rows::AUTH_ROLES];
    read(disk, paths, |image| {
        let mut walk = image.walk()?;
        let mut found = Vec::new();
        for (bucket, table) in buckets.into_iter().zip(Table::AUTH) {
            for row in walk.bucket(bucket)? {
                found.push(row.map(|row| (table, row.key, row.value))?);
            }
        }
        Auth::load(found.into_iter()).map_err(|_| image.damaged(0, "an unreadable user or role"))
    })
}

/// Checks that the leases fit into Mainstay's memory. If etcd is too busy for them to be counted,
/// only the import finds that out.
pub fn check_memory(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    options: &Options,
) -> Result<(), ImportError> {
    let count = |image: &Image| {
        image.walk()?.bucket(rows::LEASE)?.try_fold(0, |count, row| row.map(|_| count + 1))
    };
    import::check_memory(options, Reader::LEASE_BYTES * read(disk, paths, count).unwrap_or(0))
}

/// What etcd's log adds to the [`Outline`] of its database.
#[derive(Clone, Debug, Default)]
pub struct Inspection {
    pub member: NodeId,
    pub cluster: ClusterId,
    /// The members, with the corrections that etcd 3.5 may need.
    pub seats: Vec<Seat>,
    /// Whether etcd has neither voted nor received an entry, as after `etcdutl snapshot restore`.
    pub is_unused: bool,
    /// Why Mainstay could not take this member over.
    pub obstacle: Option<String>,
}

/// Reads etcd's log, which may take a second.
pub fn inspect(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    outline: &Outline,
    options: &Options,
) -> Result<Inspection, FileError> {
    let how = ReadOptions { since_snapshot: !outline.has_reliable_members(), is_live: true };
    let wal = EtcdWal::read_with(disk, &paths.log, outline.facts.index, how)?;
    let vetted = import::vet(disk, paths, outline, &wal, options);
    Ok(Inspection {
        member: wal.member,
        cluster: wal.cluster,
        seats: report::seats(vetted.as_ref().map_or(&outline.membership, |it| &it.membership)),
        is_unused: wal.term.0 == 1 && wal.entries.is_empty(),
        obstacle: vetted.err().map(|it| it.to_string()),
    })
}

/// The background conversion during one run of etcd. It must not keep values that an operator
/// erases in etcd, so it starts over after a defragmentation, and is deleted when it is dropped.
pub struct Preparation {
    workspace: Workspace,
    paths: DataDirPaths,
    options: Options,
    conversion: Option<Conversion>,
    /// etcd's database, which a defragmentation replaces.
    file: Option<FileId>,
    /// A random name for this run of etcd, within which a committed row never changes.
    run: u64,
}

impl Preparation {
    pub fn new(disk: &dyn Disk, paths: &DataDirPaths, options: Options, run: u64) -> Self {
        let mut workspace = import::workspace(disk, paths, &options);
        workspace.memory_bytes = (workspace.memory_bytes / 4).min(MEMORY_BYTES_MAX);
        Self { workspace, paths: paths.clone(), options, conversion: None, file: None, run }
    }

    /// Converts a few megabytes. Returns the progress, and whether it has reached etcd's last row.
    ///
    /// # Errors
    /// If Mainstay could not serve this data. If that is for lack of space, or if the rows do not
    /// fit together, the conversion is deleted.
    pub fn step(&mut self) -> Result<(Pass, bool), ImportError> {
        let file = self.workspace.disk.file_id(&self.paths.db()).ok();
        if self.file != file {
            self.file = file;
            self.conversion = None;
            self.workspace.clear().map_err(super::io(&self.workspace.dir))?;
        }
        let disk = &*self.workspace.disk;
        let paths = &self.paths;
        let open_one = self.conversion.take();
        let follow = || {
            import::check_space(disk, paths, 0)?;
            let conversion =
                open_one.map_or_else(|| Conversion::open(self.workspace.clone(), ""), Ok);
            let conversion = conversion.map_err(BootError::from)?;
            Ok::<_, ImportError>(conversion.follow(self.run, || open(disk, paths))?)
        };
        let (conversion, is_current) = follow().inspect_err(|_| drop(self.workspace.clear()))?;
        let conversion = self.conversion.insert(conversion);
        if is_current && let Ok(image) = open(disk, paths) {
            import::check_quota(&self.options, conversion.storage(), &image)?;
        }
        Ok((conversion.pass().clone(), is_current))
    }

    /// Closes the conversion, so that an [`import::Import`] of the same `run` can continue it.
    pub fn close(&mut self) -> u64 {
        self.conversion = None;
        self.run
    }
}

impl Drop for Preparation {
    fn drop(&mut self) {
        if self.conversion.take().is_some() {
            // The next preparation deletes whatever an error leaves behind.
            let _ = self.workspace.clear();
        }
    }
}
