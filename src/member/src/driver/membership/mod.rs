//! This member's place in its cluster: who leads and who belongs to it ([`member_state`]), pending
//! membership [`changes`] and their [`logging`], and handing leadership over ([`leader_transfer`]).

pub(super) mod changes;
pub(super) mod leader_transfer;
pub(super) mod logging;
pub(super) mod member_state;
