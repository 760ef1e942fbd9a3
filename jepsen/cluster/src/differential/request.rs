//! Enums over all requests and responses, so that the test can generate, log and compare them as
//! plain data.

use std::fmt;

use mainstay_proto::etcdserverpb as pb;

/// A request to one server. The watch variants identify their stream by index.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Request {
    Put(pb::PutRequest),
    Range(pb::RangeRequest),
    RangeStream(pb::RangeRequest),
    DeleteRange(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact(pb::CompactionRequest),
    LeaseGrant(pb::LeaseGrantRequest),
    LeaseRevoke(pb::LeaseRevokeRequest),
    LeaseKeepAlive(pb::LeaseKeepAliveRequest),
    LeaseTimeToLive(pb::LeaseTimeToLiveRequest),
    LeaseLeases,
    HashKv(pb::HashKvRequest),
    Alarms,
    /// `compacted` is set if the start revision has been compacted, in which case the server must
    /// cancel the watch.
    WatchCreate {
        stream: usize,
        compacted: bool,
        request: pb::WatchCreateRequest,
    },
    WatchCancel {
        stream: usize,
        watch: i64,
    },
    /// Collects the events of `streams` up to `revision`. `compacted` is the compacted revision,
    /// which has been in effect since the previous sync.
    WatchSync {
        streams: Vec<usize>,
        revision: i64,
        compacted: i64,
    },
}

/// The response to a [`Request`]. The chunks of a streamed response are merged into one.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Response {
    Put(pb::PutResponse),
    Range(pb::RangeResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compact(pb::CompactionResponse),
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    LeaseKeepAlive(pb::LeaseKeepAliveResponse),
    LeaseTimeToLive(pb::LeaseTimeToLiveResponse),
    LeaseLeases(pb::LeaseLeasesResponse),
    HashKv(pb::HashKvResponse),
    Alarms(pb::AlarmResponse),
    /// The stream's messages about the watcher, in order.
    Watch(Vec<pb::WatchResponse>),
    /// For each requested stream: the events of its watchers, and the rules that it broke.
    Synced(Vec<Synced>),
    Error(Error),
}

/// What a watch stream has delivered since its previous sync.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Synced {
    /// The events, by watch ID.
    pub events: std::collections::BTreeMap<i64, Vec<mainstay_proto::mvccpb::Event>>,
    /// Violations of the watch protocol. None of these checks depends on timing.
    pub broken: Vec<String>,
    /// The revision of the progress notification that completed the sync, or 0 on the stream that
    /// doesn't use them.
    pub progress: i64,
}

/// A gRPC status that, unlike `tonic::Status`, can be compared.
#[derive(Clone, PartialEq)]
pub(crate) struct Error {
    pub code: tonic::Code,
    pub message: String,
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:?}", self.code, self.message)
    }
}

impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Self {
        Self { code: status.code(), message: status.message().to_owned() }
    }
}

impl Request {
    /// Returns the request's label in the statistics.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Request::Put(_) => "put",
            Request::Range(_) => "range",
            Request::RangeStream(_) => "range_stream",
            Request::DeleteRange(_) => "delete_range",
            Request::Txn(_) => "txn",
            Request::Compact(_) => "compact",
            Request::LeaseGrant(_) => "lease_grant",
            Request::LeaseRevoke(_) => "lease_revoke",
            Request::LeaseKeepAlive(_) => "lease_keep_alive",
            Request::LeaseTimeToLive(_) => "lease_time_to_live",
            Request::LeaseLeases => "lease_leases",
            Request::HashKv(_) => "hash_kv",
            Request::Alarms => "alarms",
            Request::WatchCreate { .. } => "watch_create",
            Request::WatchCancel { .. } => "watch_cancel",
            Request::WatchSync { .. } => "watch_sync",
        }
    }
}

impl Response {
    pub(crate) fn header_mut(&mut self) -> Option<&mut pb::ResponseHeader> {
        match self {
            Response::Put(response) => response.header.as_mut(),
            Response::Range(response) => response.header.as_mut(),
            Response::DeleteRange(response) => response.header.as_mut(),
            Response::Txn(response) => response.header.as_mut(),
            Response::Compact(response) => response.header.as_mut(),
            Response::LeaseGrant(response) => response.header.as_mut(),
            Response::LeaseRevoke(response) => response.header.as_mut(),
            Response::LeaseKeepAlive(response) => response.header.as_mut(),
            Response::LeaseTimeToLive(response) => response.header.as_mut(),
            Response::LeaseLeases(response) => response.header.as_mut(),
            Response::HashKv(response) => response.header.as_mut(),
            Response::Alarms(response) => response.header.as_mut(),
            Response::Watch(_) | Response::Synced(_) | Response::Error(_) => None,
        }
    }

    /// Returns the revision in the response's header; 0 without a header.
    pub(crate) fn revision(&self) -> i64 {
        // The clone is affordable, because this runs once per request.
        self.clone().header_mut().map_or(0, |header| header.revision)
    }
}
