//! Starts and stops a member. It opens the ports, lets `mainstay-repair` open the data directory,
//! and connects `mainstay-member` with the services of `mainstay-api` and `mainstay-peer`.
//!
//! # Example
//!
//! A test can run a member in its own process, on ports that the kernel chooses.
//!
//! ```
//! use mainstay_client::{Client, Options};
//! use mainstay_proto::etcdserverpb::PutRequest;
//! use mainstay_runtime::tokio::{Settings, Tokio};
//!
//! let dir = tempfile::tempdir().unwrap();
//! let flags = [
//!     "mainstay",
//!     &format!("--data-dir={}", dir.path().display()),
//!     "--listen-peer-urls=http://127.0.0.1:0",
//!     "--listen-client-urls=http://127.0.0.1:0",
//!     "--advertise-client-urls=http://127.0.0.1:0",
//! ];
//! let parsed = mainstay_config::parse(&flags.map(str::to_owned), &Default::default()).unwrap();
//!
//! Tokio::start(Settings::default(), |runtime| async move {
//!     let server = mainstay_server::start(parsed.config, runtime.clone()).await.unwrap();
//!     let endpoints = vec![server.client_addresses()[0].to_string()];
//!     let client = Client::new(&runtime, &Options { endpoints, ..Options::default() }).unwrap();
//!
//!     let put = PutRequest { key: "colour".into(), value: "blue".into(), ..Default::default() };
//!     assert_eq!(client.put(put, None).await.unwrap().header.unwrap().revision, 2);
//!     server.stop().await;
//! })
//! .unwrap();
//! ```

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod start;

pub use start::{
    Certificates, Checked, Companion, Pages, Server, StartError, check_config,
    files_that_etcd_reads_differently, run_staged, side_ports, start, start_with, token_kind,
};
