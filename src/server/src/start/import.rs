//! Imports a data directory of etcd at the start.
//!
//! The member converts the data, and then *waits* until a majority of the voters runs Mainstay.
//! Only then does it lock etcd out. So the operator can go back as long as etcd could still serve.
//!
//! Invariants:
//! - The member holds etcd's file lock until etcd is durably locked out. Its Raft node starts
//!   later.
//! - A peer counts only if it has passed all checks of its own import.
//! - The member does not go on while a peer binds its id to another data directory, unless it
//!   has just been restored.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mainstay_config::texts;
use mainstay_member::common::{ImportStage, StopReason};
use mainstay_member::transport::IMPORT_HEADER;
use mainstay_member::transport::grpc::describe;
use mainstay_runtime::{LogLimit, timeout};
use mainstay_store::datadir;
use mainstay_store::datadir::import::{Import, Options};
use mainstay_store::datadir::takeover::{self, Progress};
use mainstay_store::machine::backup::{EtcdMember, Pass};
use mainstay_types::NodeId;
use tracing::{info, warn};

use super::recovery::Recovery;
use super::{StartError, hex};

/// The pause between two polls of the peers. A call from a peer shortens it.
const PAUSE: Duration = Duration::from_secs(1);

/// Once a majority is ready, how long to wait for each further peer's response. Such a peer might
/// still report that this data directory is outdated.
const OBJECTION_TIME: Duration = Duration::from_millis(200);

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How often the reason for waiting is logged.
const WAIT_INTERVAL: Duration = Duration::from_secs(30);

impl Recovery<'_> {
    /// Imports the data directory if it is etcd's. Otherwise, only ensures that etcd cannot start
    /// in it.
    pub(super) async fn import(&mut self) -> Result<(), StartError> {
        let (disk, paths) = (&*self.runtime.disk(), &self.repairs.paths);
        match takeover::progress(disk, paths)? {
            Progress::Done => return Ok(takeover::keep_etcd_out(disk, paths)?),
            // An earlier start was interrupted after it had locked etcd out.
            Progress::BarrierStands => takeover::finish(disk, paths)?,
            Progress::Pending => {
                let import = self.convert().await?;
                import.prepare(self.log_options, || self.runtime.random_u64())?;
                if !self.config.force_new_cluster {
                    self.wait_for_majority(import.member(), import.is_unused()).await;
                }
                import.lock_out(|name| self.runtime.crash_point(name))?;
                self.repairs.load();
            }
        }
        info!(
            way_back = "mainstayctl return-to-etcd",
            "imported the member; etcd cannot start on this data directory any more"
        );
        Ok(())
    }

    /// Converts etcd's database step by step on a worker, and logs the progress.
    async fn convert(&mut self) -> Result<Import, StartError> {
        self.show_import(ImportStage::Converting);
        let (config, runtime) = (self.config, self.runtime);
        let options = Options {
            quota_bytes: config.quota_backend_bytes,
            drops_v2_keys: config.drops_v2_keys,
            v2_setting: config.v2_setting.clone(),
            ..Options::new(config.supported_level(), runtime.memory())
        };
        let (disk, paths) = (runtime.disk(), self.repairs.paths.clone());
        let (worker, stopped) =
            (runtime.worker("import"), || StartError::Stopped(StopReason::Stopped));
        let opened = worker.ask(move || Import::open(&*disk, &paths, options));
        let mut import = opened.await.ok_or_else(stopped)??;
        let EtcdMember { id, membership, .. } = import.member();
        let urls = texts(&config.initial_advertise_peer_urls);
        let seats = datadir::report::seats(membership);
        datadir::check_owner(&self.repairs.paths, &seats, *id, (&config.name, &urls))?;
        let (log, file_bytes) = (LogLimit::new(runtime, PROGRESS_INTERVAL), import.source_bytes());
        loop {
            let &Pass { converted_bytes, reused_bytes, .. } = import.pass();
            if import.result().is_some() {
                info!(converted_bytes, reused_bytes, "converted the data of etcd");
                return Ok(import);
            }
            log.log("", "", |_, _| {
                info!(converted_bytes, reused_bytes, file_bytes, "converting the data of etcd");
            });
            import = worker.ask(move || import.step()).await.ok_or_else(stopped)??;
        }
    }

    /// Polls the peers until a majority of the voters runs Mainstay.
    async fn wait_for_majority(&mut self, member: &EtcdMember, is_unused: bool) {
        let (log, mut callers) = (LogLimit::new(self.runtime, WAIT_INTERVAL), BTreeSet::new());
        self.show_import(ImportStage::Waiting(self.badge(member, member.id)));
        // Let the rounds of polling overlap, so that an unresponsive peer does not delay the next
        // one.
        let (mut rounds, mut last) = (FuturesUnordered::new(), None);
        loop {
            callers.extend(self.repairs.take_callers());
            let (now, pause) =
                (self.runtime.now(), if callers.is_empty() { PAUSE } else { PAUSE / 10 });
            if last.is_none_or(|last| now - last >= pause) {
                last = Some(now);
                rounds.push(self.ask_voters(member, is_unused, std::mem::take(&mut callers)));
            }
            tokio::select! {
                biased;
                Some(result) = rounds.next() => match result {
                    Ok(()) => return,
                    Err(reason) => log.log("", &reason, |_, _| {
                        warn!(reason, "waiting for the other members; etcd can still start here");
                    }),
                },
                () = self.runtime.sleep(PAUSE / 50) => {}
            }
        }
    }

    /// Returns the [`IMPORT_HEADER`] value that member `id` sends once it has converted its data
    /// and waits for a majority. It names the cluster and the format level, so both must match
    /// ours.
    fn badge(&self, own: &EtcdMember, id: NodeId) -> String {
        let (cluster, level) = (own.membership.cluster_id(), self.config.supported_level());
        format!("member {:x} of cluster {:x} at format level {level}", id.0, cluster.0)
    }

    /// Polls the peers once. Returns `Ok` if a majority of the voters runs Mainstay, and otherwise
    /// the reason to keep waiting. `callers` are the URLs of peers that have called this member.
    async fn ask_voters(
        &self,
        own: &EtcdMember,
        is_unused: bool,
        callers: BTreeSet<String>,
    ) -> Result<(), String> {
        let (members, tls) = (&own.membership, self.repairs.tls.as_ref());
        let others = members.members().filter(|it| it.id != own.id);
        // Also ask the peers that have called, because the membership may have changed since this
        // member's etcd stopped.
        let urls: BTreeSet<_> = others.flat_map(|it| &it.peer_urls).chain(&callers).collect();
        let ask = |url: String| async move {
            (describe(self.runtime, &url, tls, Some(own.id)).await, url)
        };
        let mut asked: FuturesUnordered<_> = urls.into_iter().cloned().map(ask).collect();
        let (mut ready, mut missing) = (BTreeSet::from([own.id]), BTreeSet::new());
        loop {
            let votes = members.voters().filter(|id| ready.contains(id)).count();
            let is_majority = votes > members.voters().count() / 2;
            let next = match is_majority {
                true => timeout(self.runtime, OBJECTION_TIME, asked.next()).await.ok().flatten(),
                false => asked.next().await,
            };
            match next {
                None if is_majority => return Ok(()),
                None => {
                    return Err(format!("the majority still runs etcd, or is down: {missing:?}"));
                }
                // This is a restore beside Mainstay, so there is no way back to protect. `decide`
                // treats it like any other restored member.
                Some((Ok(_), _)) if is_unused => return Ok(()),
                Some((Ok(peer), url)) if peer.cluster_id == members.cluster_id().0 => {
                    if peer.is_subject_removed
                        || peer.members.iter().any(|it| it.id == own.id.0 && it.store_id != 0)
                    {
                        return Err(format!(
                            "the cluster at {url} has gone on without this data directory of \
                             member {}. To restore the cluster, stop all its old members. To \
                             rejoin it instead, move this directory away",
                            hex(own.id.0)
                        ));
                    }
                    // A peer with a leader proves that a majority runs Mainstay, so count all
                    // voters.
                    ready.extend(
                        members.voters().filter(|id| id.0 == peer.member_id || peer.leader_id != 0),
                    );
                }
                Some((Ok(_), url)) => drop(missing.insert(format!("{url}: another cluster"))),
                // A peer that is itself waiting for a majority rejects the call, but identifies
                // itself in a header. It counts as ready.
                Some((Err(status), url)) => {
                    let badge =
                        status.metadata().get(IMPORT_HEADER).and_then(|it| it.to_str().ok());
                    ready
                        .extend(members.voters().filter(|id| badge == Some(&self.badge(own, *id))));
                    missing.insert(format!("{url}: {}", badge.unwrap_or(status.message())));
                }
            }
        }
    }
}
