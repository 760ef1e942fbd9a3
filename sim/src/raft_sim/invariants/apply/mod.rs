//! Properties of the state machine, its configuration and its reads.

pub(super) mod applied_contiguous;
pub(super) mod config_chain;
pub(super) mod configuration_is_the_applied_one;
pub(super) mod machine_is_not_ahead;
pub(super) mod one_change_at_a_time;
pub(super) mod reads_are_linearizable;
pub(super) mod state_machine_safety;
