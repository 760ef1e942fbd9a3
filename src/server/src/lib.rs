#![doc = include_str!("../ARCHITECTURE.md")]
#![deny(unsafe_code)]

mod api;
mod cli;
mod client;
mod config;
mod gateway;
mod http;
mod net;
mod overview;
mod server;
mod start;
mod transport;

// All modules of the server use the core's by the same paths as their own.
use mainstay_core::{
    auth, buggify, calendar, cluster, codec, command, directory, lease, machine, metrics, mvcc,
    proto, raft, runtime, storage, types, watch,
};

/// What the binaries, the simulator and the tests with real processes use. Everything else is private, so the compiler
/// reports code that nobody calls.
pub mod parts {
    pub use crate::start::{Server, StartError, start};

    pub mod api {
        pub mod convert {
            pub use crate::api::convert::{delete_range, put, range, txn};
        }
    }
    pub mod cli {
        pub use crate::cli::{
            Given, Stop, arguments, command_first, duration, integer, list, read_bool,
            read_duration, read_integer, report, sentence, stop, switch, text,
        };
    }
    pub mod client {
        pub use crate::client::{
            Client, ConnectError, Credentials, Endpoint, Error, Options, WatchSpec, servers,
        };
    }
    pub mod config {
        pub use crate::config::{
            Config, ETCD_VERSION, LogFormat, LogLevel, LogLine, LogOutput, LogRotation, PROGRAM,
            Url, civil, described, goflag, parse, spaced, texts, timestamp,
        };
    }
    pub mod gateway {
        pub use crate::gateway::{definition, run};
    }
    pub mod http {
        pub mod gateway {
            pub use crate::http::gateway::plain::Translator;
        }
    }
    pub mod net {
        pub use crate::net::grpc::Grpc;
        pub use crate::net::{
            Channel, ChannelOptions, Endpoint, Options, Security, Serving, serve,
        };

        pub mod tls {
            pub use crate::net::tls::{
                Allowed, ClientTls, ClientTlsOptions, PeerIdentity, Platform, ServerTls,
                ServerTlsOptions, Validity,
            };
        }
    }
    pub mod overview {
        pub use crate::overview::{Busy, Figures, Latency, Prefixes, Scrape, Store, WINDOW, show};
    }
    pub mod server {
        pub use crate::server::{Internals, ServeError, StopReason};
    }
}
