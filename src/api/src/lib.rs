//! What a member serves on its ports: the [`grpc`] services with etcd's error messages, and on top
//! of them the [`http`](mod@crate::http) probes, metrics, status page and JSON gateway.
//!
//! The services for clients reach data only through [`Handle`](mainstay_member::frontend::Handle),
//! whose methods demand a [`Caller`](mainstay_member::frontend::Caller). Only `mainstay-member` can
//! construct one, so a service that forgets to admit a request does not compile.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod grpc;
pub mod http;
