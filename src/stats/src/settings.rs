//! The settings that must be equal on all members, and what happens if they are not.

use super::{Notice, Scrape};
use mainstay_types::text::printable;

/// The name of each flag, with the effect of a difference.
pub const SHARED_SETTINGS: [(&str, &str); 16] = [
    ("quota-backend-bytes", "The members with the lower quota reject writes before the others."),
    ("max-request-bytes", "A large request fails at some members only."),
    ("max-txn-ops", "A large transaction fails at some members only."),
    ("max-learners", "Adding a learner fails at some members only."),
    ("auth-token", "A token from one member is invalid at another one."),
    ("require-auth", "While authentication is off, some members serve every client."),
    ("auto-compaction-retention", "The leader decides, so an election changes how much is kept."),
    ("enable-grpc-gateway", "Only some members serve JSON requests."),
    ("audit-log", "A client can avoid the audit log by choosing its member."),
    ("audit-strict", "Some members run requests that they cannot record."),
    ("audit-reads", "Only some members record certain reads."),
    ("audit-ignore", "Only some members record certain writes."),
    ("trusted-ca-file", "Some members accept clients that the others reject."),
    ("peer-trusted-ca-file", "A member with a new certificate may not reach all others."),
    ("client-crl-file", "A certificate that only the files revoke still works at some members."),
    ("peer-crl-file", "A revoked certificate of a member still works at some members."),
];

/// A setting on which the members disagree.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Disagreement {
    pub flag: &'static str,
    /// Which members have which value.
    pub values: String,
    pub effect: &'static str,
}

impl Disagreement {
    /// Returns those that one member has found.
    pub(super) fn all_in(scrape: &Scrape) -> Vec<Self> {
        let find = |(flag, effect)| {
            let filter = Some(("flag", &[flag][..]));
            let values = scrape.label("mainstay_setting_differs_seconds", filter, "values")?;
            Some(Self { flag, values: printable(values), effect })
        };
        SHARED_SETTINGS.into_iter().filter_map(find).collect()
    }

    /// Says what differs, without a full stop.
    pub fn problem(&self) -> String {
        format!("The members differ in --{} ({})", self.flag, self.values)
    }

    pub(super) fn notice(&self) -> Notice {
        let effect = self.effect.trim_end_matches('.');
        Notice::warning("SETTINGS", format!("{}. {effect}", self.problem()))
    }
}
