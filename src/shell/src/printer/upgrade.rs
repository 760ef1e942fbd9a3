//! The results of `upgrade status` and `upgrade finalize`.

use mainstay_proto::admin::{FinalizeUpgradeResponse, MemberLevels, UpgradeStatusResponse};
use mainstay_types::text::printable;
use serde_json::{Value, json};

use super::{Printable, Style};
use crate::text::columns;

/// Tells whether an upgrade is under way and can still be rolled back: some member supports a
/// higher format level than the cluster's, but no store uses one yet.
fn may_roll_back(status: &UpgradeStatusResponse) -> bool {
    let level = status.cluster_level;
    let members = &status.members;
    members.iter().any(|it| it.supported_level > level)
        && members.iter().all(|it| it.store_level <= level)
}

/// Says what the operator can do next.
fn advice(status: &UpgradeStatusResponse) -> String {
    let level = status.cluster_level;
    let members = &status.members;
    let newest = members.iter().map(|it| it.supported_level).fold(level, u32::max);
    if newest == level {
        return format!(
            "There is nothing to finalize. Each member needs a release that supports level \
             {level}."
        );
    }
    let rollback = if may_roll_back(status) {
        format!(
            "Rollback is possible: each member can go back to a release that supports level \
             {level}."
        )
    } else {
        "Rollback is not possible for members whose stores have a higher level.".to_owned()
    };
    let next = if members.iter().all(|it| it.supported_level == newest) {
        format!(
            "All members support level {newest}. To use it, run `mainstayctl upgrade finalize`."
        )
    } else {
        format!("The upgrade can be finalized when all members respond and support level {newest}.")
    };
    format!("{rollback}\n{next}")
}

fn row(member: &MemberLevels) -> [String; 5] {
    let (supported, store) = match member.error.as_str() {
        "" => (member.supported_level.to_string(), member.store_level.to_string()),
        error => ("?".to_owned(), format!("? ({})", printable(error))),
    };
    let release = if member.release.is_empty() { "?" } else { &member.release };
    [printable(&member.name), format!("{:x}", member.id), printable(release), supported, store]
}

impl Printable for UpgradeStatusResponse {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        let mut rows: Vec<_> = self.members.iter().map(row).collect();
        rows.sort();
        let heads = ["NAME", "ID", "RELEASE", "SUPPORTED LEVEL", "STORE LEVEL"].map(str::to_owned);
        let table = columns([heads].into_iter().chain(rows), 0..0);
        format!("{table}\nThe cluster has format level {}.\n{}\n", self.cluster_level, advice(self))
            .into_bytes()
    }

    fn json(&self, _style: &Style) -> Value {
        let member = |it: &MemberLevels| {
            json!({
                "id": it.id, "name": it.name, "release": it.release, "error": it.error,
                "supported_level": it.supported_level, "store_level": it.store_level,
            })
        };
        let members: Vec<Value> = self.members.iter().map(member).collect();
        json!({
            "cluster_level": self.cluster_level, "may_roll_back": may_roll_back(self),
            "members": members
        })
    }
}

impl Printable for FinalizeUpgradeResponse {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        let Self { previous_level, cluster_level } = self;
        let text = if previous_level == cluster_level {
            format!("There is nothing to finalize. The cluster has format level {cluster_level}.\n")
        } else {
            format!("The cluster has format level {cluster_level} now.\n")
        };
        text.into_bytes()
    }

    fn json(&self, _style: &Style) -> Value {
        json!({ "previous_level": self.previous_level, "cluster_level": self.cluster_level })
    }
}
