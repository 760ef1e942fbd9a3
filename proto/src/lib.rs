//! All protobuf messages that are sent or stored. `tests/generated.rs` makes them from the .proto
//! files.
//!
//! - `etcd/` declares etcd's packages. These are [`etcdserverpb`] (the services and
//!   [`InternalRaftRequest`](etcdserverpb::InternalRaftRequest) for the log), [`mvccpb`],
//!   [`authpb`], [`membershippb`], [`v3electionpb`] and [`v3lockpb`], and those of its files:
//!   [`raftpb`], [`walpb`], [`snappb`], [`leasepb`]. Names, numbers and types must be equal to
//!   etcd's, because all clients depend on them.
//! - `internal/` ([`internal`]) declares the messages that only Mainstay's members send or store:
//!   the peer service, and the extension field of `InternalRaftRequest`.
//! - `grpc/` declares the [`health`] service.
//! - `opentelemetry/` ([`otlp`]) declares the messages with which a collector receives traces.
//!
//! Invariants:
//! - Encoding is canonical: fields are in the order of their numbers, proto3 zeros are left out,
//!   and maps are sorted. HashKV covers encoded bytes, so two members must encode a value in the
//!   same way.
//! - `bytes` fields are [`bytes::Bytes`]. After decoding, they share the buffer of the whole
//!   message. NB: If a small key is kept for a long time, the whole buffer stays in memory. So copy
//!   bytes that you keep.
//! - An enum field is an `i32`, so an unknown number is preserved. `try_from` or the getter returns
//!   the Rust enum. The getter (such as `compare.result()`) returns the default for an unknown
//!   number. Use the `i32` if you have to distinguish the two.
//! - Decoding drops unknown fields. If they must not be ignored, as in the log, call
//!   [`unknown_field`] afterwards.
//! - The number of a field that was ever sent or stored is never used again.
//!
//! Left out: the reflection service, which etcd does not serve either. The JSON gateway uses the
//! [`descriptors`]. The consensus core does not use these types.

// Generated code names this crate `crate::proto`.
extern crate self as proto;

mod codec;
mod encoded;
mod nested;
mod unknown;

#[cfg(test)]
mod tests;

use std::sync::LazyLock;

pub use codec::{Codec, Undecoded, decode};
pub use encoded::{EVENTS_FIELD, EncodedWatchResponse, WatchHead, watch_server};
pub use nested::TXN_DEPTH_MAX;
use prost_reflect::DescriptorPool;
pub use unknown::unknown_field;

/// Returns the descriptors of all services and messages, with the names from the .proto files.
pub fn descriptors() -> &'static DescriptorPool {
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        let encoded = include_bytes!("../generated/descriptors.bin");
        DescriptorPool::decode(&encoded[..]).expect("the generator wrote valid descriptors")
    });
    &POOL
}

/// Makes modules for the generated packages. Lints do not apply to generated code.
macro_rules! packages {
    ($($(#[$doc:meta])* $module:ident = $file:literal;)*) => {$(
        $(#[$doc])*
        #[allow(missing_docs, clippy::all, clippy::pedantic, rustdoc::all)]
        pub mod $module {
            include!(concat!("../generated/", $file, ".rs"));
        }
    )*};
}

packages! {
    /// etcd's services and their messages, and the payload of log entries.
    etcdserverpb = "etcdserverpb";
    /// Keys and events.
    mvccpb = "mvccpb";
    /// Users, roles, permissions.
    authpb = "authpb";
    /// Membership data in the log.
    membershippb = "membershippb";
    /// The election service.
    v3electionpb = "v3electionpb";
    /// Traces for a collector of OpenTelemetry.
    otlp = "otlp";
    /// The lock service.
    v3lockpb = "v3lockpb";
    /// Raft's data in etcd's schema. It uses proto2, so scalars are `Option`.
    raftpb = "raftpb";
    /// Stored leases.
    leasepb = "leasepb";
    /// Records of etcd's write-ahead log.
    walpb = "walpb";
    /// The content of etcd's .snap files.
    snappb = "snappb";
}

/// Mainstay's own packages. The modules are nested like the names of the packages, because
/// generated code uses these paths.
pub mod mainstay {
    packages! {
        /// Peer protocol and log extensions.
        internal = "mainstay.internal";
        /// The services for operators that etcd does not have.
        admin = "mainstay.admin";
    }
}

/// Packages of gRPC itself.
pub mod grpc {
    /// The health checking protocol.
    pub mod health {
        packages! {
            /// Its only version.
            v1 = "grpc.health.v1";
        }
    }
}

pub use grpc::health::v1 as health;
pub use mainstay::{admin, internal};

/// The metadata with which a `MemberList` request asks for the client URLs of arbiters too.
pub const ALL_URLS_HEADER: &str = "mainstay-all-urls";

// prost derives this only for messages without a list of other messages.
impl Eq for internal::RevocationChange {}
