//! A watch that survives a broken connection.

use std::time::Duration;

use bytes::Bytes;
use mainstay_net::Channel;
use mainstay_proto::etcdserverpb::watch_client::WatchClient;
use mainstay_proto::etcdserverpb::watch_request::RequestUnion;
use mainstay_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use mainstay_runtime::Instant;
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Streaming};

use super::auth::signed;
use super::error::Rejection;
use super::{Client, Error};

/// The keys to watch, and options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchSpec {
    /// The key, or the first of a range.
    pub key: Bytes,
    /// The end of the range, as in a range request.
    pub range_end: Bytes,
    /// The first revision, or 0 for all later changes.
    pub revision: i64,
    /// Whether events contain the previous state.
    pub prev_kv: bool,
    /// Whether the server sends progress reports when there are no events.
    pub progress_notify: bool,
}

/// Tells whether a watch error goes to the caller instead of being retried. As in etcd's client,
/// that includes "no leader", although its code is `Unavailable`.
fn is_final(status: &tonic::Status) -> bool {
    !matches!(status.code(), Code::Unavailable | Code::Internal)
        || Rejection::of(status) == Some(Rejection::NoLeader)
}

/// The pause before a broken watch is reopened.
const RESUME_PAUSE: Duration = Duration::from_millis(100);

/// How long a new watch looks for a voter after a learner has rejected it.
const VOTER_SEARCH: Duration = Duration::from_secs(10);

/// A watch. Invariant: `spec.revision` is the first revision that the caller has not got yet. A new
/// connection continues there, so no event is lost or repeated.
pub struct Watcher {
    client: Client,
    spec: WatchSpec,
    stream: Option<(Stream, Channel)>,
    /// Whether the caller has received the `created` response. The server sends another one after
    /// each reconnect, and those are skipped.
    created: bool,
    /// Whether to reopen the watch when its connection breaks, instead of failing.
    resumes: bool,
    first_rejection: Option<Instant>,
}

struct Stream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Client {
    /// Starts a watch. Nothing is sent before the first `next`.
    #[must_use]
    pub fn watch(&self, spec: WatchSpec) -> Watcher {
        Watcher {
            client: self.clone(),
            spec,
            stream: None,
            created: false,
            resumes: true,
            first_rejection: None,
        }
    }
}

impl Watcher {
    /// Makes a broken connection an error. This is for a caller that must check whether the next
    /// server has the same history.
    #[must_use]
    pub fn without_resuming(self) -> Self {
        Self { resumes: false, ..self }
    }

    /// Returns the next response: the creation of the watch, events, progress, or the end
    /// (`canceled`). If the connection breaks, the watch continues on a new one. The caller may
    /// drop the returned future while it waits.
    ///
    /// # Errors
    /// When the server permanently rejects the request.
    pub async fn next(&mut self) -> Result<WatchResponse, Error> {
        let mut logins = 0;
        loop {
            let result = match &mut self.stream {
                Some((stream, channel)) => {
                    self.client.unless_frozen(channel, stream.responses.message()).await
                }
                None => match self.open(&mut logins).await {
                    Ok(stream) => {
                        self.stream = Some(stream);
                        continue;
                    }
                    Err(Error::Status(status)) => Err(status),
                    Err(error) => return Err(error),
                },
            };

            let reason = match &result {
                Ok(Some(response)) => &response.cancel_reason,
                Ok(None) => "",
                Err(status) => status.message(),
            };
            let has_new_login = self.client.renews_token(reason, &mut logins);
            if has_new_login && (self.resumes || !self.created) {
                self.stream = None;
                continue;
            }

            match result {
                Ok(Some(response)) => {
                    logins = 0;
                    self.advance(&response);
                    if response.created && !response.canceled {
                        if self.created {
                            continue;
                        }
                        self.created = true;
                    }
                    return Ok(response);
                }
                // The stream ended without an error, because the server is stopping.
                Ok(None) => {}
                Err(status) if is_final(&status) => {
                    let seeks_voter = self.seeks_voter(&status);
                    if !seeks_voter {
                        // Switch endpoints, so that the caller's next watch goes to another member.
                        self.client.move_on();
                        return Err(Error::of(status));
                    }
                }
                Err(_) => {}
            }
            self.stream = None;
            self.client.move_on();
            if !self.resumes {
                return Err(Error::Status(tonic::Status::unavailable(
                    "the watch has lost its connection",
                )));
            }
            self.client.runtime().sleep(RESUME_PAUSE).await;
        }
    }

    /// Returns `true` if `status` is a learner's rejection, and another endpoint may do better. A
    /// watch that has worked before has had a voter, so it waits for that voter indefinitely.
    fn seeks_voter(&mut self, status: &tonic::Status) -> bool {
        let now = self.client.runtime().now();
        if !self.client.needs_voter(status) {
            return false;
        }
        if self.created {
            return true;
        }
        let first_rejection = *self.first_rejection.get_or_insert(now);
        now < first_rejection + VOTER_SEARCH
    }

    /// Asks the server for a progress report.
    pub async fn request_progress(&mut self) {
        if let Some((stream, _)) = &self.stream {
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            // Ignore the error: if the stream is broken, `next` will notice.
            let _ = stream.requests.send(WatchRequest { request_union: Some(request) }).await;
        }
    }

    /// Moves `spec.revision` past everything that `response` covers.
    fn advance(&mut self, response: &WatchResponse) {
        let after = |revision: i64| revision.saturating_add(1);
        if let Some(last) = response.events.last() {
            let revision = last.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            // NB: This assumes that the response has all events of its last revision. That holds
            // because this client never asks for fragmented responses.
            self.spec.revision = self.spec.revision.max(after(revision));
        } else if let Some(header) = &response.header
            && !response.canceled
            && (!response.created || self.spec.revision == 0)
        {
            // After a progress report, or the creation of a watch without a start revision, no
            // event up to the header's revision is outstanding. So resume after that revision.
            self.spec.revision = self.spec.revision.max(after(header.revision));
        }
    }

    async fn open(&self, logins: &mut u32) -> Result<(Stream, Channel), Error> {
        let create = WatchCreateRequest {
            key: self.spec.key.clone(),
            range_end: self.spec.range_end.clone(),
            start_revision: self.spec.revision,
            progress_notify: self.spec.progress_notify,
            prev_kv: self.spec.prev_kv,
            ..WatchCreateRequest::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let bytes_max = self.client.shared.receive_bytes_max;
        let open = |channel, token| {
            let create = create.clone();
            async move {
                let (requests, receiver) = mpsc::channel(8);
                // The channel is empty and its receiver exists, so this cannot fail.
                let _ = requests.send(create).await;
                let mut request = signed(Request::new(ReceiverStream::new(receiver)), token);
                // Ask the member to end the stream if it has no leader. Otherwise, a watch on a
                // partitioned member would silently receive nothing.
                request.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
                let mut client = WatchClient::new(channel).max_decoding_message_size(bytes_max);
                let responses = client.watch(request).await?;
                Ok(Stream { requests, responses: responses.into_inner() })
            }
        };
        self.client.open_signed(logins, open).await
    }
}
