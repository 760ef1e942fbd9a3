//! The import of a stopped etcd member, with a power loss in every disk call. The member comes from
//! [`Cluster`]. Its operator has tried Mainstay before and gone back to etcd, so there is a stale
//! conversion.
//!
//! After each power loss, this checks:
//! - etcd's files are unchanged. At most, the whole barrier was added to them.
//! - If the directory counts as that of a Mainstay member, then it is complete. So nothing starts
//!   on a half import.
//! - The next import succeeds, and its result is that of an import that nobody interrupted: the
//!   same log, the same promises, the same data, a barrier in front of etcd, and nothing else.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use mainstay_runtime::files::Files;
use mainstay_runtime::{Disk, Memory};
use mainstay_store::datadir::import::{self, ImportError, Options};
use mainstay_store::datadir::takeover::{self, Progress};
use mainstay_store::datadir::{self, DataDirPaths};
use mainstay_store::wal::Wal;
use mainstay_types::FormatLevel;

use super::member::{Content, LOG, RecoveryResult, close, image};
use super::{Effort, Machine, Row, Trial, fill};
use crate::etcd::{Cluster, Stopped, files_of_etcd};
use crate::runtime::disk::{HostDisk, Persistence};
use crate::runtime::rng::Rng;

/// The name of the row.
pub const NAME: &str = "import from etcd";

/// An import makes many more disk calls than the other operations. So of this many images that
/// would be crashed again, only one is.
const DEEPER_EACH: u64 = 300;

/// The seed of the cluster. Its first member is imported.
const SEED: u64 = 1;

pub(super) fn fill_row(effort: Effort) -> Row {
    let effort = Effort { deeper_each: effort.deeper_each * DEEPER_EACH, ..effort };
    let cluster = Cluster::new(SEED);
    let member = &cluster.stopped[0];
    let template = Machine::new(None);
    let earlier = cluster.earlier.iter().find(|it| it.id == member.id).expect("it has all members");
    cluster.write(earlier, &template.root().join("data")).expect("the directory is new");
    start(&template.host.boot(), &paths(&template.host), false).expect("nothing crashes");
    template.host.freeze();
    cluster.write(member, &template.root().join("data")).expect("the directory is new");
    let etcd = files_of_etcd(&template.root());
    let whole = Machine::new(Some(&template.root()));
    let imported = run(&whole.host, None);
    let kept = imported.and_then(|()| promises(&whole.host, &cluster, member));
    let result = kept.and_then(|()| Seen::of(&whole.host));
    match result {
        Ok(Some(seen)) => fill(&Import { etcd, seen }, &template, effort),
        Ok(None) => broken("the import made no member".to_owned()),
        Err(error) => broken(error),
    }
}

fn broken(what: String) -> Row {
    let mut row = Row { operation: NAME, ..Row::default() };
    row.broken(what);
    row
}

fn paths(host: &HostDisk) -> DataDirPaths {
    DataDirPaths::new(&Files, &host.root().join("data"), None)
}

/// Does what the start of a member does with etcd's directory.
fn start(disk: &dyn Disk, paths: &DataDirPaths, has_majority: bool) -> Result<(), ImportError> {
    let _lock = datadir::take(disk, paths)?;
    match takeover::progress(disk, paths)? {
        Progress::Done => return Ok(takeover::keep_etcd_out(disk, paths)?),
        Progress::BarrierStands => return Ok(takeover::finish(disk, paths)?),
        Progress::Pending => {}
    }
    let options = Options::new(FormatLevel::NEWEST, Memory { machine: 1 << 30, limit: None });
    let mut import = import::Import::open(disk, paths, options)?;
    while import.result().is_none() {
        import = import.step()?;
    }
    import.prepare(LOG, || 0x5eed)?;
    if has_majority {
        import.lock_out(|_| ())?;
    }
    Ok(())
}

/// Runs the import in a process of its own.
fn run(host: &Arc<HostDisk>, call: Option<u64>) -> Result<(), String> {
    let disk = host.boot();
    if let Some(call) = call {
        host.crash_in(call);
    }
    let done = start(&disk, &paths(host), true);
    host.freeze();
    done.map_err(|error| format!("the import fails: {error}"))
}

/// Compares the log with what the member has promised as etcd.
fn promises(host: &Arc<HostDisk>, cluster: &Cluster, member: &Stopped) -> Result<(), String> {
    let log = Wal::open(&host.boot(), &paths(host).log, LOG);
    let compared = match log {
        Ok((_, found)) => member.compare(cluster, &found),
        Err(error) => Err(error.to_string()),
    };
    host.freeze();
    compared
}

/// The result of an import, as the member finds it when it starts.
struct Seen {
    log: Content,
    data: Vec<String>,
    etcd: BTreeMap<String, Vec<u8>>,
}

impl Seen {
    /// Starts the member. Returns `None` if there is none.
    fn of(host: &Arc<HostDisk>) -> Result<Option<Self>, String> {
        let (disk, paths) = (host.boot(), paths(host));
        if !datadir::exists(&disk, &paths) {
            return Ok(None);
        }
        let lock = datadir::take(&disk, &paths).map_err(|error| error.to_string())?;
        let boot = || datadir::boot(&disk, &paths, lock, LOG, 1, false);
        let booted = catch_unwind(AssertUnwindSafe(boot)).map_err(|_| "the start panics")?;
        let booted = booted.map_err(|error| format!("the member does not start: {error}"))?;
        let data = image(&booted.machine);
        let log = Content {
            mark: booted.restored.base,
            hard: booted.restored.hard_state,
            entries: booted.restored.entries,
        };
        drop(booted.log);
        close(booted.machine);
        host.freeze();
        Ok(Some(Self { log, data, etcd: files_of_etcd(host.root()) }))
    }

    fn is(&self, other: &Self) -> Result<(), String> {
        if self.log != other.log {
            return Err(format!("the log is {:?} instead of {:?}", self.log, other.log));
        }
        let differs = self.data.iter().zip(&other.data).find(|(one, other)| one != other);
        if let Some(differs) = differs {
            return Err(format!("the data (actual, expected) is {differs:?}"));
        }
        if self.etcd == other.etcd { Ok(()) } else { Err("nothing keeps etcd out".to_owned()) }
    }
}

struct Import {
    /// The files before the import.
    etcd: BTreeMap<String, Vec<u8>>,
    /// The result of an import that nobody interrupted.
    seen: Seen,
}

impl Trial for Import {
    type Promise = ();

    fn name(&self) -> &'static str {
        NAME
    }

    fn begin(&self, machine: &Machine, call: Option<u64>) -> ((), u64) {
        let before = machine.host.counters().operations;
        let done = run(&machine.host, call);
        if call.is_none() {
            done.expect("without a crash the import succeeds");
        }
        ((), machine.host.counters().operations - before)
    }

    fn recover(&self, host: &Arc<HostDisk>, (): &()) -> Result<RecoveryResult, String> {
        let files = files_of_etcd(host.root());
        if files != self.etcd && files != self.seen.etcd {
            return Err("the files of etcd have changed".to_owned());
        }
        let recovery = match Seen::of(host)? {
            Some(seen) => seen.is(&self.seen).map(|()| RecoveryResult::Back)?,
            None => RecoveryResult::Fresh,
        };
        run(host, None)?;
        // The import must not have relied on data that was only in the page cache.
        host.power_loss(Persistence::Nothing, &mut Rng::new(0, "again"));
        if paths(host).log.join("takeover").exists() {
            return Err("the second import leaves its working directory behind".to_owned());
        }
        let seen = Seen::of(host)?.ok_or("the second import made no member")?;
        seen.is(&self.seen).map(|()| recovery)
    }

    fn recover_and_die(&self, host: &Arc<HostDisk>, call: u64) {
        // The image that is left tells how far it got.
        let _ = run(host, Some(call));
    }
}
