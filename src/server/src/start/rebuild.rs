//! Copies the state of another member at the start, if the operator asked for it
//! ([`server::rebuild`](mainstay_store::datadir::rebuild)).
//!
//! The member asks the other members until one of them sends a complete copy. It begins with those that its flags name, and
//! reads the old store only if they do not help. It prefers the leader. If nobody leads, any member will do, because a cluster
//! may need this member for its quorum. A member that the alarm CORRUPT names refuses to send a copy.

use std::collections::BTreeSet;
use std::time::Duration;

use mainstay_config::{Config, texts};
use mainstay_proto::internal::CopyStateRequest;
use mainstay_runtime::{LogLimit, Runtime, timeout};
use mainstay_store::cluster::alarms::CORRUPT;
use mainstay_store::codec::chunks::decode_chunk;
use mainstay_store::command::{AlarmAction, Op};
use mainstay_store::datadir::DataDirPaths;
use mainstay_store::datadir::rebuild::{self, Copy, Identity};
use mainstay_store::wal::WalOptions;
use tonic::Status;
use tracing::{info, warn};

use super::{Certificates, StartError, hex};
use crate::common::ServeError;
use crate::frontend::LocalMember;
use crate::transport::STALL_MAX;
use crate::transport::grpc::{client_at, show_life};

/// How long to wait for the beginning of a copy.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause before the member asks all others again.
const PAUSE: Duration = Duration::from_secs(1);

/// How often the log repeats why a member did not send its state.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// Copies the state if there is a request for it. Returns whether the alarm of this member may still be on because of its
/// former state.
pub(super) async fn rebuild(
    config: &Config,
    runtime: &Runtime,
    paths: &DataDirPaths,
    log_options: WalOptions,
    tls: &Certificates,
) -> Result<bool, StartError> {
    let disk = runtime.disk();
    if !rebuild::is_requested(&*disk, paths) {
        return Ok(rebuild::is_noted(&*disk, paths));
    }
    let identity = rebuild::identity(&*disk, paths, log_options)?;
    let own = texts(&config.initial_advertise_peer_urls);
    let given = config.initial_cluster.iter().flat_map(|(_, urls)| texts(urls));
    let mut urls: BTreeSet<String> = given.filter(|url| !own.contains(url)).collect();
    info!(
        "local-member-id" = hex(identity.id.0),
        ?urls,
        "rebuilding the store from another member"
    );
    let problems = LogLimit::new(runtime, WARN_INTERVAL);
    let mut has_read_store = false;
    loop {
        for from_leader in [true, false] {
            for url in &urls {
                match copy(runtime, paths, tls, &identity, url, from_leader).await {
                    Ok(()) => {
                        info!(url, "rebuilt the store");
                        return Ok(true);
                    }
                    Err(error) => problems.log(url, &error, |since, left_out| {
                        warn!(
                            url,
                            error, since, left_out, "this member did not send a usable state"
                        );
                    }),
                }
            }
        }
        if !has_read_store {
            has_read_store = true;
            let known = rebuild::known_members(&*disk, paths);
            let others = known.into_iter().filter(|member| member.id != identity.id);
            urls.extend(others.flat_map(|member| member.peer_urls));
        }
        if urls.is_empty() {
            return Err(StartError::Bootstrap(format!(
                "cannot rebuild member {:x}: no other member is known; name one in --initial-cluster, or delete member/rebuild in \
                 the data directory to cancel the request",
                identity.id.0
            )));
        }
        runtime.sleep(PAUSE).await;
    }
}

async fn copy(
    runtime: &Runtime,
    paths: &DataDirPaths,
    tls: &Certificates,
    identity: &Identity,
    url: &str,
    from_leader: bool,
) -> Result<(), String> {
    let text = |status: Status| status.message().to_owned();
    let mut client = client_at(runtime, url, tls.dial.as_ref()).map_err(text)?;
    let request = CopyStateRequest {
        cluster_id: identity.cluster_id.0,
        member_id: identity.id.0,
        least_index: identity.base.0,
        from_leader,
    };
    let late = |_| "it sends nothing".to_owned();
    let response =
        timeout(runtime, BEGIN_TIMEOUT, client.copy_state(request)).await.map_err(late)?;
    let mut parts = response.map_err(text)?.into_inner();
    let disk = runtime.disk();
    let mut copy = Copy::begin(&*disk, paths, identity.cluster_id).map_err(|e| e.to_string())?;
    let received = async {
        loop {
            let part = timeout(runtime, STALL_MAX, parts.message()).await.map_err(late)?;
            let Some(part) = part.map_err(text)? else { return Ok(()) };
            let (part, _) = decode_chunk(part).map_err(|error| error.to_string())?;
            copy.take(part).map_err(|error| error.to_string())?;
        }
    };
    let received: Result<(), String> = tokio::select! {
        biased;
        received = received => received,
        never = show_life(runtime, client) => never,
    };
    match received {
        Ok(()) => {
            runtime.crash_point("copy_complete");
            copy.put_in_force().map_err(|error| error.to_string())?;
            runtime.crash_point("store_rebuilt");
            Ok(())
        }
        Err(error) => {
            if let Err(error) = copy.discard() {
                // The next start of this member deletes the directory.
                warn!(%error, "an incomplete copy was not removed");
            }
            Err(error)
        }
    }
}

/// Clears the alarm CORRUPT of this member, whose data is right again. Repeats this until a leader takes it.
pub(super) async fn clear_alarm(runtime: &Runtime, paths: &DataDirPaths, local: &LocalMember) {
    let member = local.id();
    while local.reader().is_corrupt(member) {
        let action = AlarmAction::Deactivate;
        match local.propose(Op::Alarm { action, member: member.0, alarm: CORRUPT }).await {
            Ok(_) => info!(
                alarm = "CORRUPT",
                "cleared the alarm of this member, because its store is rebuilt"
            ),
            Err(ServeError::Stopped) => return,
            Err(error) => {
                warn!(%error, "the alarm CORRUPT of this member is still on");
                runtime.sleep(PAUSE).await;
            }
        }
    }
    if let Err(error) = rebuild::forget(&*runtime.disk(), paths) {
        warn!(%error, "the next start of this member clears its alarm again");
    }
}
