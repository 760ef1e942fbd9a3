//! Asks the peers for the settings that must be equal on all members.

use futures_util::future::join_all;
use mainstay_store::cluster::Member;

use super::LocalMember;
use crate::common::agreement::Values;

impl LocalMember {
    /// Updates [`LocalMember::agreement`] with the settings that the members have now.
    pub(crate) async fn compare_settings(&self) {
        let membership = self.reader().members();
        let reports = join_all(membership.members().map(|member| self.settings_of(member))).await;
        let by_name = reports.into_iter().flatten().collect();
        self.agreement().compare(&by_name, self.runtime().now());
    }

    /// Returns the name of `member` and its settings. One that is down keeps those that it had.
    async fn settings_of(&self, member: &Member) -> Option<(String, Values)> {
        let name = if member.name.is_empty() { member.id.to_string() } else { member.name.clone() };
        if member.id == self.id() {
            return Some((name, self.agreement().own()));
        }
        let reported = self.cluster().settings(member.id).await;
        let values = reported.or_else(|| self.agreement().last_of(&name))?;
        Some((name, values))
    }
}
