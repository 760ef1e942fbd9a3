//! Refuses to start a copy of a data directory while the original runs.
//!
//! Both processes would vote in the name of one member, so the cluster could lose acknowledged
//! writes. The lock of the data directory does not prevent that, because each copy has its own
//! lock.
//!
//! So a restarted member calls its own peer URLs to see whether a process responds with its id. Its
//! own ports still reject calls, so any response comes from another process. It tries the URLs in
//! its flags and those in the stored membership, which lead to the original even if the copy has
//! different flags.
//!
//! Separate clusters with the same peer URLs have the same ids, for example two single members with
//! the default URL on one host. So only a process with the same store id counts.
//!
//! Not covered: an original that does not respond, because it is frozen or cannot be reached at
//! these URLs.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_config::{Config, texts};
use mainstay_member::transport::grpc::describe;
use mainstay_runtime::{Runtime, timeout};
use mainstay_store::cluster::Membership;
use mainstay_types::NodeId;

use super::{Certificates, StartError};

/// How long to wait for a response at one URL. An unreachable old address delays the start by this
/// much.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns an error if another process runs as the member `own`.
pub(super) async fn check_not_running(
    config: &Config,
    runtime: &Runtime,
    tls: &Certificates,
    membership: &Membership,
    own: NodeId,
    store_id: u64,
) -> Result<(), StartError> {
    let stored = membership.member(own).map(|member| member.peer_urls.clone());
    let given = texts(&config.initial_advertise_peer_urls);
    let urls: BTreeSet<String> = stored.into_iter().flatten().chain(given).collect();
    // Ask all at the same time, because the member may have moved away from several addresses.
    let asked = urls.into_iter().map(|url| async move {
        let asked = describe(runtime, &url, tls.dial.as_ref(), None);
        let response = timeout(runtime, RESPONSE_TIMEOUT, asked).await;
        let found = response.ok()?.ok()?;
        let is_same = (found.cluster_id, found.member_id) == (membership.cluster_id().0, own.0);
        let has_same_store = match found.members.iter().find(|member| member.id == own.0) {
            Some(member) if member.store_id != 0 => member.store_id == store_id,
            // The other process has not published a store id yet. If this directory's membership
            // has one, the directory cannot be a copy of that process's.
            _ => membership.store_of(own).is_none(),
        };
        (is_same && has_same_store).then_some(url)
    });
    if let Some(url) = join_all(asked).await.into_iter().flatten().next() {
        return Err(StartError::DuplicateMember {
            id: own.0,
            url,
            data_dir: config.data_dir.clone(),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mainstay_types::ClusterId;
    use tokio::net::UnixListener;

    use super::super::tests::{config, run};
    use super::*;

    #[test]
    fn urls_that_do_not_respond_are_asked_at_the_same_time() {
        let dir = tempfile::tempdir().expect("dir");
        let sockets = ["1", "2", "3"].map(|name| dir.path().join(name));
        let urls = sockets.each_ref().map(|socket| format!("unix://{}", socket.display()));
        let cluster = urls.each_ref().map(|url| format!("default={url}")).join(",");
        let flags = [
            format!("--initial-advertise-peer-urls={}", urls.join(",")),
            format!("--initial-cluster={cluster}"),
        ];
        let config = config(&dir.path().join("data"), &flags.each_ref().map(String::as_str));
        run(|rt| async move {
            let listeners = sockets.map(|socket| UnixListener::bind(socket).expect("a listener"));
            let all_wait = async {
                let mut streams = Vec::new();
                for listener in &listeners {
                    streams.push(listener.accept().await.expect("a connection").0);
                }
                for stream in &streams {
                    stream.readable().await.expect("the beginning of HTTP/2");
                    while let Ok(count) = stream.try_read(&mut [0; 4096]) {
                        assert!(
                            count > 0,
                            "the member has given up this URL before it asked the next one"
                        );
                    }
                }
            };
            let tls = Certificates::load(&config, &rt).expect("no certificates");
            let membership = Membership::new(ClusterId(1));
            let checked = check_not_running(&config, &rt, &tls, &membership, NodeId(1), 1);
            let (checked, ()) = tokio::join!(checked, all_wait);
            checked.expect("nobody responds");
        });
    }
}
