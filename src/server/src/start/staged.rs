//! Runs a member on a staged directory, with its real peer ports but without clients.

use std::sync::Arc;

use mainstay_audit::Audit;
use mainstay_config::Config;
use mainstay_datadir::{DataDirPaths, exchange};
use mainstay_member::frontend::LocalMember;
use mainstay_repair::boot::boot;
use mainstay_repair::recovery::{Opened, Recovery, place};
use mainstay_repair::{StartError, remedy};
use mainstay_repair_state::Repairs;
use mainstay_runtime::Runtime;

use super::assemble::assemble;
use super::ports::{Listeners, Services};
use super::{Pages, Prepared, tasks, unless_stopped};

/// Takes the steps of a real start, up to the peer ports, and runs the member until `examine`
/// returns. It starts no task that repairs, compacts or makes backups. `real` has the settings of
/// the directory in which the staged one lies.
///
/// # Errors
/// If the member does not start, or stops by itself, or if `examine` fails.
pub async fn run_staged<T, F: Future<Output = Result<T, StartError>>>(
    real: &Config,
    runtime: &Runtime,
    pages: Pages,
    examine: impl FnOnce(LocalMember) -> F,
) -> Result<T, StartError> {
    let Prepared { tls, tokens, .. } = Prepared::load(real, runtime)?;
    let listeners = Listeners::bind(real, runtime, &tls).await?.only_for_peers();

    let real_paths = DataDirPaths::new(&real.data_dir, real.wal_dir.as_deref());
    let paths = exchange::staged_paths(&real_paths);
    let mut config = real.clone();
    config.data_dir = exchange::staging(&real_paths);
    config.wal_dir = None;
    config.force_new_cluster = false;
    config.auto_repair = false;
    let recover = remedy::recover_command(real);
    let repairs = Arc::new(Repairs::new(runtime, &paths, config.auto_repair, recover));
    let audit = Audit::default();
    let ports = listeners.into_ports(&config, runtime, &tls, &repairs, &audit);
    let mut recovery = Recovery::new(
        &config,
        runtime,
        &repairs,
        tls.dial.clone(),
        audit.clone(),
        Box::new(|| {}),
    )?;
    // The state says where the directory will lie.
    recovery.place = place(real, runtime);
    let Opened { booted, .. } = boot(recovery).await?;

    let (member, driver) =
        assemble(&config, runtime, booted, &repairs, tls.dial.clone(), audit, tokens)?;
    let candidate = Candidate(member.local[0].clone());
    tasks::start_driver(runtime, driver);
    let services = Services { config: &config, runtime, member: &member, pages: &pages };
    let _peers = services.serve_peers(ports.peers).await;

    unless_stopped(&member, examine(candidate.0.clone())).await
}

/// Stops a member when its trial ends.
struct Candidate(LocalMember);

impl Drop for Candidate {
    fn drop(&mut self) {
        self.0.driver().restart("the trial has ended");
    }
}
