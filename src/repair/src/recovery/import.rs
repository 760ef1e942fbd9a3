//! Imports etcd's data directory at the start, if no installed etcd can run it, and if that needs
//! no agreement with peers: the member is the only one, or it has just been restored. In all other
//! cases, only a switch takes the directory over.

use std::time::Duration;

use mainstay_config::{Config, texts};
use mainstay_datadir::import::{Import, ImportError, Options};
use mainstay_datadir::{self as datadir, exchange};
use mainstay_identity::switch::Stage;
use mainstay_member::status::StopReason;
use mainstay_runtime::{LogLimit, Runtime, Worker};
use mainstay_store::machine::backup::{EtcdMember, Pass};
use tracing::info;

use crate::StartError;
use crate::recovery::Recovery;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

pub fn options(config: &Config, runtime: &Runtime) -> Options {
    Options {
        quota_bytes: config.quota_backend_bytes,
        drops_v2_keys: config.drops_v2_keys,
        v2_setting: config.v2_setting.clone(),
        ..Options::new(config.supported_level(), runtime.memory())
    }
}

impl Recovery<'_> {
    /// Imports the data directory if it is etcd's.
    pub(crate) async fn import(&mut self) -> Result<(), StartError> {
        let config = self.config;
        let runtime = self.runtime;
        let disk = runtime.disk();
        let paths = self.repairs.paths.clone();
        if !exchange::belongs_to_etcd(&*disk, &paths)? {
            return Ok(());
        }
        if matches!(exchange::ballot(&*disk, &paths)?.stage, Stage::Promised(_)) {
            return Err(StartError::needs_etcd(None));
        }

        exchange::unlock_etcd(&*disk, &paths)?;
        self.answer_probes();
        let worker = runtime.worker("import");
        let options = options(config, runtime);
        let opened = worker.ask(move || Import::open(&*disk, &paths, options, None));
        let import = opened.await.ok_or_else(stopped)??;

        let EtcdMember { id, membership, .. } = import.member();
        if !import.needs_no_peers() && !config.force_new_cluster {
            return Err(StartError::needs_etcd(membership.version()));
        }
        let urls = texts(&config.initial_advertise_peer_urls);
        let seats = datadir::report::seats(membership);
        datadir::check_owner(&self.repairs.paths, &seats, *id, &config.name, &urls)?;

        let import = convert(runtime, &worker, import).await?;
        let disk = runtime.disk();
        let paths = self.repairs.paths.clone();
        let runtime = runtime.clone();
        let exchanged = worker.ask(move || {
            import.stage(|| runtime.random_u64())?;
            exchange::commit(&*disk, &paths)?;
            Ok::<_, ImportError>(exchange::resume(&*disk, &paths)?)
        });
        exchanged.await.ok_or_else(stopped)??;
        self.load_record().await?;
        info!(
            way_back = "mainstayctl switch --back",
            "imported the member; etcd cannot start on this data directory any more"
        );
        Ok(())
    }
}

/// Converts all of etcd's rows on `worker`, and logs the progress.
async fn convert(
    runtime: &Runtime,
    worker: &Worker,
    mut import: Import,
) -> Result<Import, StartError> {
    let log = LogLimit::new(runtime, PROGRESS_INTERVAL);
    let file_bytes = import.source_bytes();
    while !import.is_converted() {
        let &Pass { converted_bytes, reused_bytes, .. } = import.pass();
        log.log("", "", |_, _| {
            info!(converted_bytes, reused_bytes, file_bytes, "converting the data of etcd");
        });
        import = worker.ask(move || import.step()).await.ok_or_else(stopped)??;
    }
    let &Pass { converted_bytes, reused_bytes, .. } = import.pass();
    info!(converted_bytes, reused_bytes, "converted the data of etcd");
    Ok(import)
}

/// Returns the error for a worker that has ended, because the process is stopping.
fn stopped() -> StartError {
    StartError::Stopped(StopReason::Stopped)
}
