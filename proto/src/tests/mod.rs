//! Tests of the encoding against bytes that were computed by hand, and of the paths of the
//! services.

mod services;
mod wire;
