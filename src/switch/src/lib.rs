//! Carries out `mainstayctl switch`. [`mainstay_identity::switch`] explains it, and decides.
//!
//! A member goes through three phases, and each has its module:
//! - [`parent`] runs etcd as a child. Meanwhile, [`etcd_view`] reads etcd's files, and
//!   [`conversion`] converts them. [`required_auth`] keeps etcd from serving an open cluster.
//! - [`back`] is the task of a running Mainstay that prepares its state for etcd.
//! - [`pending`] follows either of them, from the member's promise to the verdict. It runs the next
//!   program on [`trial`], and ends with a restart of the process.
//!
//! In each phase, the [`Board`] shows the member's status to the others and fetches theirs, and
//! [`orders`] takes the command's requests.
//!
//! The parent reads etcd's live database, and keeps a conversion of its rows up to date.
//! `mainstayctl switch` shows root's credentials to each member, and raises an alarm in etcd. The
//! members then kill their children, and start Mainstay without clients on a staged directory. A
//! majority commits or falls back, and each process restarts. If no etcd is installed, a single or
//! restored member is imported at its start instead, by `mainstay-repair`.
//!
//! The way back begins with a *fence*: a replicated row that stops all access to keys and leases.
//! Each member writes etcd's directory from its own state. In both directions, the new files are
//! staged, and one rename commits their exchange. `mainstay-datadir` does the work on these files.
//!
//! The daemon calls [`start`] only if [`is_needed`]. Any other member goes straight to the server,
//! which runs [`way_back`] beside it.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod alarm;
mod back;
mod board;
mod conversion;
mod etcd_view;
mod follow_etcd;
mod old_files;
mod orders;
mod parent;
mod pending;
mod required_auth;
mod trial;

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mainstay_audit::Audit;
use mainstay_config::Config;
use mainstay_datadir::{DataDirPaths, exchange};
use mainstay_member::status::StopReason;
use mainstay_runtime::{Address, BoxFuture, Disk, Runtime};
use mainstay_server::{Checked, Companion, Server, StartError, start_with};

use self::board::Board;
pub use self::parent::is_needed;

/// The pause between two decisions while an attempt is open.
const POLL: Duration = Duration::from_millis(25);

/// How long an attempt waits for a member. Kubernetes' controllers exit after 10 s without writes.
const PATIENCE: Duration = Duration::from_secs(4);

const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// The time between two equal warnings.
const REPEAT: Duration = Duration::from_secs(30);

/// Runs etcd with the settings of this process. The methods may block briefly.
pub trait Launcher: Send + Sync {
    /// Returns the minor versions of the installed programs, such as 6 for etcd 3.6.
    fn minors(&self) -> Vec<u64>;

    /// Lets a program check the settings without using them. The error is its objection.
    fn try_settings(&self, minor: u64) -> io::Result<()>;

    /// Starts the program with this minor version as a child that dies with this process.
    ///
    /// `is_together` says that the peers start at the same moment. etcd must then skip its initial
    /// corruption check, in which all members would wait 7 s for each other member.
    fn start(&self, minor: u64, is_together: bool) -> io::Result<()>;

    /// Like [`Launcher::start`], but on `data_dir`, and where no client can reach it. Returns the
    /// address at which this process gets its client pages, without TLS.
    fn start_trial(&self, minor: u64, data_dir: &Path) -> io::Result<Address>;

    /// Returns `true` if the child has exited by itself.
    fn has_exited(&self) -> bool;

    /// Returns the last error that the child on trial has reported, or the signal that killed it.
    fn last_error(&self) -> String;

    /// Kills the child, if there is one, and waits until it has released its files and ports.
    fn kill(&self);
}

/// Starts a member that can take part in `mainstayctl switch`. On etcd's directory, this runs etcd
/// instead. After a switch, it fails with [`StopReason::Repair`], and the caller must start it
/// again in a new process.
pub fn start(
    config: Config,
    runtime: Runtime,
    launcher: Arc<dyn Launcher>,
    audit: Audit,
) -> BoxFuture<'static, Result<Server, StartError>> {
    let disk = runtime.disk();
    let paths = DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref());
    Box::pin(async move {
        let was_etcds = exchange::belongs_to_etcd(&*disk, &paths).unwrap_or(false);
        match run_etcd_or_start(config, runtime, launcher, audit).await {
            Err(error) if was_etcds => Err(say_who_can_start(error, &*disk, &paths)),
            result => result,
        }
    })
}

async fn run_etcd_or_start(
    config: Config,
    runtime: Runtime,
    launcher: Arc<dyn Launcher>,
    audit: Audit,
) -> Result<Server, StartError> {
    let checked = Checked::new(config, &runtime)?;
    parent::run(checked.config(), &runtime, &launcher).await?;
    start_with(checked, runtime, audit, Some(way_back(launcher))).await
}

/// Returns what a running member needs for `mainstayctl switch --back`.
pub fn way_back(launcher: Arc<dyn Launcher>) -> Companion {
    Box::new(move |config, runtime, local, tls| {
        let board = Board::new(config, runtime, tls.dial.clone());
        back::start(local, &board, tls, launcher);
        board.pages()
    })
}

/// Adds to an error on a directory of etcd whether etcd can still use that directory.
fn say_who_can_start(error: StartError, disk: &dyn Disk, paths: &DataDirPaths) -> StartError {
    let is_regular_end = matches!(
        error,
        StartError::Stopped(StopReason::Repair(_))
            | StartError::Removed(_)
            | StartError::EtcdExited
    );
    if is_regular_end {
        return error;
    }
    let is_still_etcds = exchange::belongs_to_etcd(disk, paths).unwrap_or(false);
    let is_locked = exchange::barrier(disk, paths).is_ok_and(|it| it.is_some());
    let advice = if is_still_etcds && !is_locked {
        "The files of etcd are unchanged, so etcd can start again"
    } else {
        "etcd is locked out, and Mainstay has all data. Start Mainstay again"
    };
    StartError::OnEtcdData(Box::new(error), advice)
}

/// Returns the installed etcd for a directory of etcd 3.`wanted`. If the directory does not tell
/// its version, that is the oldest one, which upgrades nothing.
fn fitting_minor(config: &Config, installed: &[u64], wanted: Option<u64>) -> Option<u64> {
    // Only an operator who names a single program may upgrade etcd with it.
    let wanted = if config.etcd_programs.len() == 1 { None } else { wanted };
    installed.iter().copied().filter(|it| wanted.is_none_or(|wanted| *it == wanted)).min()
}

/// Returns the error with which a start asks to be repeated in a new process.
fn restart(why: &str) -> StartError {
    StartError::Stopped(StopReason::Repair(why.to_owned()))
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic with this lock held ends the process")
}

fn replace_advice(member: u64) -> String {
    format!(
        "if the others have empty or old disks, stop them and give them the right ones. If their \
         data is right, stop this member, keep a copy of its directory, and run `mainstayctl \
         member replace {member:x}`"
    )
}
