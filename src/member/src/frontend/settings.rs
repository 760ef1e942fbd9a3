//! Asks the peers for the settings that must be equal on all members.

use futures_util::future::join_all;
use mainstay_store::cluster::Member;
use mainstay_types::NodeId;

use super::LocalMember;
use crate::agreement::Reported;

impl LocalMember {
    /// Updates [`LocalMember::agreement`] with the settings that the members have now.
    pub(crate) async fn compare_settings(&self) {
        let membership = self.reader().members();
        let reports = join_all(membership.members().map(|member| self.settings_of(member))).await;
        let by_id = reports.into_iter().flatten().collect();
        self.agreement().compare(by_id, self.runtime().now());
    }

    /// Returns the id of `member` and its settings. One that is down keeps those that it had.
    async fn settings_of(&self, member: &Member) -> Option<(NodeId, Reported)> {
        let id = member.id;
        let values = if id == self.id() {
            self.agreement().own()
        } else {
            self.cluster().settings(id).await.or_else(|| self.agreement().last_of(id))?
        };
        let name = if member.name.is_empty() { id.to_string() } else { member.name.clone() };
        Some((id, Reported { name, is_arbiter: self.cluster().is_arbiter(id), values }))
    }
}
