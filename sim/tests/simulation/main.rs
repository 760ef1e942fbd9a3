//! The simulations of `scripts/check`. To run only these:
//! `cargo test --profile gate --test simulation`.
//!
//! They share one program, so that they link once and keep all cores busy. As unit tests, they
//! would make the compiler translate the simulator twice.
#![cfg(madsim)]

mod bit_rot;
mod limits;
mod scenarios;
mod seeds;
