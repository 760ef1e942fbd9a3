//! The commands that examine a cluster: [`doctor`] and [`top`]. Both ask all members through
//! `probe`, work with etcd too, and change no key and no setting.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod consistency;
pub mod doctor;
mod probe;
mod supervisor;
pub mod top;
