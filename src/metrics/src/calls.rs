//! The metrics of gRPC calls. There is one set for each method. All methods are known in advance,
//! so counting a call needs a search in a short sorted list and a few additions.
//! `mainstay_net::grpc::metrics` does the counting.

use super::{Buckets, Counter, Histogram, Versions};

/// Whether the requests and the responses of a method are streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Streams {
    Unary,
    /// One request and many responses.
    Server,
    /// Many requests and many responses.
    Both,
}

impl Streams {
    /// Returns the value of the label `grpc_type`.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unary => "unary",
            Self::Server => "server_stream",
            Self::Both => "bidi_stream",
        }
    }
}

/// The label values of the gRPC status codes, indexed by code.
pub const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The default buckets of Prometheus, from 5 ms to 10 s.
const SECONDS: Buckets =
    Buckets::millis([5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000]);

#[derive(Debug)]
pub struct Method {
    path: String,
    /// The full name of the service.
    pub service: &'static str,
    pub name: &'static str,
    pub streams: Streams,
    pub started: Counter,
    pub received: Counter,
    pub sent: Counter,
    /// The number of finished calls for each code.
    pub handled: [Counter; CODES.len()],
    /// The duration of calls, if it is measured.
    pub seconds: Option<Histogram>,
}

#[derive(Debug)]
pub struct Calls {
    /// Ordered by path.
    methods: Box<[Method]>,
    pub received_bytes: Counter,
    pub sent_bytes: Counter,
    /// All calls, by the version of the client.
    pub versions: Versions,
}

impl Calls {
    /// Creates metrics for `methods`, each given as service name, method name and streaming type.
    /// If `timed` is set, the duration of calls is measured too.
    pub fn new(methods: &[(&'static str, &'static str, Streams)], timed: bool) -> Self {
        let mut methods: Vec<Method> = methods
            .iter()
            .map(|&(service, name, streams)| Method {
                path: format!("/{service}/{name}"),
                service,
                name,
                streams,
                started: Counter::default(),
                received: Counter::default(),
                sent: Counter::default(),
                handled: Default::default(),
                seconds: timed.then(|| Histogram::new(SECONDS)),
            })
            .collect();
        methods.sort_by(|a, b| a.path.cmp(&b.path));
        Self {
            methods: methods.into(),
            received_bytes: Counter::default(),
            sent_bytes: Counter::default(),
            versions: Versions::default(),
        }
    }

    pub fn methods(&self) -> &[Method] {
        &self.methods
    }

    /// Returns the index in `methods()` of the method with the path `/service/name`.
    pub fn find(&self, path: &str) -> Option<usize> {
        self.methods.binary_search_by(|method| method.path.as_str().cmp(path)).ok()
    }
}
