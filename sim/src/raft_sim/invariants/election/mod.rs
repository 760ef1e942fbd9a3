//! Properties of terms, votes and leadership.

pub(super) mod campaigns_can_win;
pub(super) mod leader_completeness;
pub(super) mod no_message_from_a_later_term;
pub(super) mod one_leader_per_term;
pub(super) mod one_vote_per_term;
pub(super) mod only_voters_campaign;
pub(super) mod term_only_grows;
pub(super) mod transfer_takes_no_commands;
pub(super) mod votes_are_asked_by_the_durable;
