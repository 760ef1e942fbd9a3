//! What the parent knows about its etcd. It reads etcd's files, and therefore needs no credentials.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_datadir::DataDirPaths;
use mainstay_datadir::live_etcd::{self, Inspection};
use mainstay_identity::Seat;
use mainstay_member::status::StopReason;
use mainstay_repair::recovery::import::options as import_options;
use mainstay_repair::recovery::place;
use mainstay_runtime::{BoxFuture, Disk, Instant, Worker};
use mainstay_server::StartError;
use mainstay_store::auth::Auth;
use mainstay_store::machine::backup::Outline;
use mainstay_types::Index;

use super::board::{Board, Findings, Host};
use super::{Launcher, fitting_minor, locked};

/// How soon the log is read again if it has shown an obstacle.
const RETRY: Duration = Duration::from_secs(10);

#[derive(Clone, Default)]
pub(super) struct View {
    /// `None` until the database is readable, which it may not be while etcd starts.
    pub(super) outline: Option<Outline>,
    pub(super) inspection: Inspection,
    inspected: Option<Inspected>,
    /// Why the last step of the conversion has failed.
    pub(super) obstacle: Option<String>,
}

/// When the log was last read.
#[derive(Clone)]
struct Inspected {
    at: Instant,
    /// The members and alarms that the database had then.
    state: String,
}

impl View {
    pub(super) fn applied(&self) -> Index {
        self.outline.as_ref().map_or(Index(0), |it| it.facts.index)
    }

    /// Returns the minor version of etcd that the directory is for, if it tells.
    pub(super) fn minor(&self) -> Option<u64> {
        Some(self.outline.as_ref()?.membership.version()?.minor)
    }
}

/// Reads one directory of etcd.
pub(super) struct Viewer {
    disk: Arc<dyn Disk>,
    paths: DataDirPaths,
    launcher: Arc<dyn Launcher>,
    /// Does the urgent work on etcd's files, such as that of an open attempt to switch.
    pub(super) worker: Worker,
    pub(super) view: Mutex<View>,
}

impl Viewer {
    pub(super) fn new(
        board: &Board,
        paths: DataDirPaths,
        launcher: Arc<dyn Launcher>,
    ) -> Arc<Self> {
        Arc::new(Self {
            disk: board.runtime.disk(),
            paths,
            launcher,
            worker: board.runtime.worker("switch"),
            view: Mutex::default(),
        })
    }

    pub(super) fn view(&self) -> View {
        locked(&self.view).clone()
    }

    pub(super) async fn on_worker<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn Disk, &DataDirPaths) -> T + Send + 'static,
    ) -> Result<T, StartError> {
        let disk = self.disk.clone();
        let paths = self.paths.clone();
        let done = self.worker.ask(move || job(&*disk, &paths)).await;
        done.ok_or(StartError::Stopped(StopReason::Stopped))
    }

    /// Brings the view and the status up to date with etcd's files.
    pub(super) async fn look(&self, board: &Board) -> Result<View, StartError> {
        let Ok(outline) = live_etcd::outline(&*self.disk, &self.paths) else {
            return Ok(self.view());
        };
        self.inspect_if_outdated(board, &outline).await?;
        locked(&self.view).outline = Some(outline.clone());
        let view = self.view();

        let mut status = board.status();
        let own_place = || place(&board.config, &board.runtime).to_string();
        status.member = view.inspection.member.0;
        status.cluster = view.inspection.cluster.0;
        status.places.entry(view.inspection.member.0).or_insert_with(own_place);
        status.etcd_bytes = outline.bytes;
        // A stranger's alarm must not hide that of root.
        let ordered = status.order.filter(|it| outline.attempts.contains(it));
        drop(status);
        board.show_attempt(ordered.or(outline.attempts.first().copied()));
        Ok(view)
    }

    /// Reads etcd's log, which is slow, if the result may differ from the last one.
    async fn inspect_if_outdated(
        &self,
        board: &Board,
        outline: &Outline,
    ) -> Result<(), StartError> {
        let Outline { membership, alarms, is_downgrading, .. } = outline;
        let state = format!("{membership:?} {alarms:?} {is_downgrading}");
        let now = board.runtime.now();
        let View { inspected, inspection, .. } = self.view();
        let is_current = inspected.is_some_and(|last| {
            last.state == state && (inspection.obstacle.is_none() || now <= last.at + RETRY)
        });
        if is_current {
            return Ok(());
        }

        let outline = outline.clone();
        let options = import_options(&board.config, &board.runtime);
        let read =
            self.on_worker(move |disk, paths| live_etcd::inspect(disk, paths, &outline, &options));
        let read = read.await?;
        let mut view = locked(&self.view);
        match read {
            Ok(found) => view.inspection = found,
            Err(error) => view.inspection.obstacle = Some(error.to_string()),
        }
        view.inspected = Some(Inspected { at: now, state });
        Ok(())
    }
}

impl Host for Viewer {
    fn seats(&self) -> Vec<Seat> {
        self.view().inspection.seats
    }

    fn applied(&self) -> Index {
        self.view().applied()
    }

    fn users(&self) -> BoxFuture<'_, Result<Arc<Auth>, String>> {
        Box::pin(async {
            let users = self.on_worker(live_etcd::users).await.map_err(|it| it.to_string())?;
            users.map(Arc::new).map_err(|it| format!("the users of etcd cannot be read: {it}"))
        })
    }

    fn open_ports<'a>(&'a self, _board: &'a Arc<Board>) -> BoxFuture<'a, ()> {
        // The parent has them open all the time.
        Box::pin(async {})
    }

    fn check<'a>(&'a self, board: &'a Board) -> BoxFuture<'a, Findings> {
        Box::pin(async move {
            let view = self.view();
            let wanted = view.minor();
            let View { outline, inspection, obstacle, .. } = view;
            let mut obstacles = board.broken_links(&inspection.seats).await;
            let launcher = self.launcher.clone();
            let installed = self.worker.ask(move || launcher.minors()).await.unwrap_or_default();
            if wanted.is_some() && fitting_minor(&board.config, &installed, wanted).is_none() {
                let advice = "A fallback needs it, so install it again";
                obstacles.push(format!("the program of its etcd is gone or replaced. {advice}"));
            }

            let options = import_options(&board.config, &board.runtime);
            let data = self.on_worker(move |disk, paths| {
                outline.iter().try_for_each(Outline::check_stoppable)?;
                live_etcd::check_memory(disk, paths, &options)
            });
            obstacles.extend(data.await.ok().and_then(Result::err).map(|it| it.to_string()));
            obstacles.extend(inspection.obstacle);
            obstacles.extend(obstacle);
            Findings { obstacles, ..Findings::default() }
        })
    }
}
