//! Tells the cluster about a member that has started: its name, its URLs and the identity of its
//! store.

use std::time::Duration;

use mainstay_command::{Op, Outcome, Rejection};
use mainstay_config::{Config, texts};
use mainstay_errors::ServeError;
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::first_level;
use mainstay_repair::identity;
use mainstay_runtime::{BoxFuture, timeout};
use mainstay_store::cluster::Version;
use tracing::{info, warn};

use super::hex;

/// The cluster version that this release sets.
const CLUSTER_VERSION: Version = Version::new(3, 7, 0);

/// Publishes this member's name, URLs, store id and place through the log. Also publishes the
/// cluster's version and format level if it has none.
pub(super) async fn publish(config: &Config, local: &LocalMember, store_id: u64) {
    let member = local.id();
    let ops = [
        Op::MemberStoreSet { member, store_id },
        Op::MemberAttributes {
            member,
            name: config.name.clone(),
            client_urls: texts(&config.advertise_client_urls),
        },
    ];
    let sleep = |limit| local.runtime().sleep(limit);
    let is_known = {
        let members = local.reader().members();
        let urls = texts(&config.advertise_client_urls);
        members.store_of(member) == Some(store_id)
            && members
                .member(member)
                .is_some_and(|it| it.name == config.name && it.client_urls == urls)
    };
    for op in ops {
        until_applied(sleep, is_known, || local.propose(op.clone())).await;
    }
    info!(
        local_member_id = hex(member.0),
        cluster_id = hex(local.cluster_id().0),
        "published local member to cluster through raft"
    );
    // NB: Never overwrite the version. A cluster imported from an older etcd keeps that etcd's
    // version, so that the older etcd can still restore its backups.
    if local.reader().members().version().is_none() {
        let version = CLUSTER_VERSION.to_string();
        // If another member was faster, it has set the same version. After an error, the next start
        // tries again.
        let _ = local.propose(Op::ClusterVersionSet { version }).await;
    }
    // Before it serves, this member must apply everything that a quorum has committed.
    while let Err(error) = local.read_barrier().await {
        if error == ServeError::Stopped {
            // Never return: the caller sees that the member has stopped, and drops this future.
            return std::future::pending().await;
        }
    }
    // Until the cluster knows this member's place, which takes a format level, a missing mount
    // looks like a lost disk. That is why we try both before serving. After an error, periodic
    // tasks retry.
    let locate = async {
        let _ = first_level::attempt(local, None).await;
        identity::publish_place(local).await;
    };
    let count = local.reader().members().members().count();
    match count {
        1 => locate.await,
        // The level needs a response from each member, but the start must not.
        _ => timeout(local.runtime(), FIRST_LIMIT, locate).await.unwrap_or_default(),
    }
}

/// The timeout of the first attempt in `until_applied`. It doubles with each further attempt.
const FIRST_LIMIT: Duration = Duration::from_millis(500);

/// How many attempts use a short timeout. Later ones wait for the proposal's normal deadline.
const SHORT_ATTEMPTS: u32 = 3;

/// Proposes a command until it is applied. Never returns if the member stops.
///
/// `is_known` says that the cluster already has the command's values. In that case, a full disk
/// ends the attempts, so that this member can still start and serve reads.
///
/// The first attempts time out early. A starting member may receive its own entry inside a
/// snapshot, in which case the proposal gets no response, and waiting for the full deadline would
/// delay the start. The command may therefore be applied several times.
async fn until_applied<F>(
    sleep: impl Fn(Duration) -> BoxFuture<'static, ()>,
    is_known: bool,
    propose: impl Fn() -> F,
) where
    F: Future<Output = Result<Outcome, ServeError>>,
{
    for attempt in 0_u32.. {
        let limit = async {
            match attempt {
                0..SHORT_ATTEMPTS => sleep(FIRST_LIMIT * (1 << attempt)).await,
                _ => std::future::pending().await,
            }
        };
        let response = tokio::select! {
            biased;
            response = propose() => response,
            () = limit => continue,
        };
        match response {
            Ok(_) => return,
            Err(ServeError::Rejected(Rejection::NoSpace, _)) if is_known => return,
            Err(ServeError::Stopped) => return std::future::pending().await,
            Err(error) => {
                warn!(%error, "failed to publish local member to cluster through raft");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use mainstay_types::Revision;

    use super::*;

    #[test]
    fn an_entry_that_a_snapshot_has_swallowed_is_proposed_again_soon() {
        let waited = Cell::new(Duration::ZERO);
        let proposals = Cell::new(0);
        let sleep = |limit| -> BoxFuture<'static, ()> {
            waited.set(waited.get() + limit);
            Box::pin(std::future::ready(()))
        };
        let propose = || {
            proposals.set(proposals.get() + 1);
            let is_swallowed = proposals.get() == 1;
            async move {
                if is_swallowed {
                    std::future::pending::<()>().await;
                }
                Ok(Outcome::Compact { revision: Revision(1) })
            }
        };
        let taken = pin!(until_applied(sleep, false, propose));
        assert_eq!(taken.poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(()));
        assert_eq!(proposals.get(), 2);
        assert!(waited.get() < Duration::from_secs(1), "{:?}", waited.get());
    }

    #[test]
    fn a_member_that_the_cluster_knows_serves_on_a_full_disk() {
        let is_published = |is_known| {
            let rejected = || async { Err(ServeError::Rejected(Rejection::NoSpace, Revision(1))) };
            let sleep = |_| -> BoxFuture<'static, ()> { Box::pin(std::future::pending()) };
            let taken = pin!(until_applied(sleep, is_known, rejected));
            taken.poll(&mut Context::from_waker(Waker::noop())).is_ready()
        };
        assert!(is_published(true) && !is_published(false));
    }
}
