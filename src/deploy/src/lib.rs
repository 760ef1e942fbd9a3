//! The commands that deploy a cluster: [`setup`] writes the certificates and settings for machines,
//! and [`reconcile`] is the controller of the Helm chart.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod reconcile;
pub mod setup;
