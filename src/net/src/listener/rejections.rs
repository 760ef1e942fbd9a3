//! Logs and counts what is rejected before it becomes a request. No handler sees it, and the client
//! often reports no more than a reset, so this is the operator's only clue.

use std::fmt::Display;

use mainstay_metrics::Protocol;

use super::serve::Shared;
use crate::options::Endpoint;

/// Records a connection that is closed because of an error in `protocol`. The messages are etcd's.
pub(super) fn connection(
    shared: &Shared,
    remote_addr: &str,
    protocol: Protocol,
    error: &dyn Display,
) {
    shared.options.rejections.of(protocol).inc();
    let error = error.to_string();
    shared.problems.log(host(remote_addr), &error, |since, left_out| {
        if shared.options.endpoint == Endpoint::Peer {
            tracing::warn!(
                remote_addr,
                error,
                since,
                left_out,
                "rejected connection on peer endpoint"
            );
        } else {
            tracing::warn!(
                remote_addr,
                error,
                since,
                left_out,
                "rejected connection on client endpoint"
            );
        }
    });
}

/// Records `count` HTTP/2 streams that were reset. `error` is the reason for the last of them.
pub(super) fn streams(shared: &Shared, remote_addr: &str, count: usize, error: &dyn Display) {
    shared.options.rejections.of(Protocol::Http2).add_len(count);
    let error = error.to_string();
    shared.problems.log(host(remote_addr), &error, |since, left_out| {
        tracing::warn!(remote_addr, error, since, left_out, "rejected an HTTP/2 stream");
    });
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}
