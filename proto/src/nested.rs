//! Decodes transactions that are nested deeper than prost accepts.
//!
//! prost accepts a hundred nested messages, and each nested transaction needs two of them. etcd
//! accepts [`TXN_DEPTH_MAX`] transactions. So the derived code for the operations of a transaction
//! uses this module in place of prost. Here, prost's count begins anew for each operation, and this
//! module counts the operations instead. The limit of prost remains for all other messages and for
//! unknown groups, so no client can exhaust the stack.

use std::cell::Cell;

pub(crate) use prost::*;

/// The maximum depth of nested transactions. etcd accepts as many, unless `--max-txn-ops` says
/// otherwise.
pub const TXN_DEPTH_MAX: usize = 128;

thread_local! {
    /// The number of operations around the message that this thread decodes.
    static DEPTH: Cell<usize> = const { Cell::new(0) };
}

pub(crate) mod encoding {
    pub(crate) use prost::encoding::*;

    pub(crate) mod message {
        use prost::encoding::message;
        pub(crate) use prost::encoding::message::{encode, encoded_len};

        use super::super::{DEPTH, TXN_DEPTH_MAX};
        use super::{DecodeContext, WireType};
        use crate::nested::bytes::Buf;
        use crate::nested::{DecodeError, Message};

        /// Decodes an operation.
        pub(crate) fn merge<M: Message, B: Buf>(
            wire_type: WireType,
            operation: &mut M,
            buf: &mut B,
            context: DecodeContext,
        ) -> Result<(), DecodeError> {
            let depth = DEPTH.get();
            // Beyond the limit, prost's count goes on and ends the message soon.
            let context = if depth < TXN_DEPTH_MAX { DecodeContext::default() } else { context };
            DEPTH.set(depth + 1);
            let result = message::merge(wire_type, operation, buf, context);
            DEPTH.set(depth);
            result
        }
    }
}
