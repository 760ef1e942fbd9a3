//! Asks peers for their reports.

use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, Stream, StreamExt as _};
use mainstay_identity::Report;
use mainstay_proto::internal::ReportRequest;
use mainstay_proto::internal::identity_client::IdentityClient;
use mainstay_repair_state::Repairs;
use mainstay_runtime::Runtime;
use mainstay_tls::ClientTls;
use tonic::{Code, Status};

use super::{Silence, describe, dial, in_time, resolve};
use crate::STORE_HEADER;
use crate::queue::WINDOW_BYTES_MAX;

/// Asks all `urls` concurrently, and yields each with its result. A URL at which this very process
/// responds counts as silent. The peers ask `caller_urls` for a report in return.
pub fn survey<'a>(
    runtime: &'a Runtime,
    repairs: &Repairs,
    tls: Option<&'a Arc<ClientTls>>,
    urls: impl IntoIterator<Item = String>,
    caller_urls: &'a [String],
) -> impl Stream<Item = (String, Result<Report, Status>)> + Unpin + Send + 'a {
    let process = repairs.process();
    let ask = |url: String| async move {
        let report = ask(runtime, &url, tls, caller_urls).await;
        (url, report)
    };
    FuturesUnordered::from_iter(urls.into_iter().map(ask)).map(move |(url, report)| match report {
        Ok(report) if report.process == process => (url, Err(Status::already_exists("itself"))),
        report => (url, report),
    })
}

async fn ask(
    runtime: &Runtime,
    url: &str,
    tls: Option<&Arc<ClientTls>>,
    caller_urls: &[String],
) -> Result<Report, Status> {
    resolve(runtime, url, tls).await?;
    let channel = dial(runtime, url, tls, Silence::default(), WINDOW_BYTES_MAX)?;
    let mut client = IdentityClient::new(channel);
    let caller_urls = caller_urls.to_vec();
    let error = match in_time(runtime, client.report(ReportRequest { caller_urls })).await {
        Ok(report) => return Ok(Report::from_wire(url, report)),
        Err(status) => status,
    };
    // A release before 0.4.0 has no reports, but it must not pass for a stopped peer. While it
    // starts, its errors have our header. While it runs, it can describe itself, unlike etcd.
    let is_too_old = match error.code() {
        Code::Unimplemented => describe(runtime, url, tls).await.is_ok(),
        _ => error.metadata().contains_key(STORE_HEADER),
    };
    if !is_too_old {
        return Err(error);
    }
    Ok(Report { url: url.to_owned(), is_too_old, ..Report::default() })
}
