//! Reports the certificates that were revoked before a restore, and that the cluster accepts again.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use mainstay_command::Certificate;
use mainstay_proto::admin::RevocationStatusRequest;
use mainstay_shell::Shell;

use super::Severity::Warning;
use super::{Check, Facts, quoted, runbook};
use crate::probe::{Probe, Prober, Seen};

/// The certificates by the id of the member that reports them.
pub(super) type Lost = BTreeMap<u64, Vec<Certificate>>;

/// Asks each member, because only those whose old data had a revocation know of it.
pub(super) async fn ask(shell: &Shell, prober: &Prober<'_>, probe: &Probe) -> Lost {
    let members = probe.responding().map(|(seen, _)| seen).filter(|seen| has_lost(seen));
    let asked = members.map(async |seen| {
        let client = prober.client(&seen.endpoint)?;
        let status = client.revocation_status(RevocationStatusRequest {}, shell.limit()).await;
        Some((seen.member.id, status.ok()?.lost))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

pub(super) fn report(facts: &Facts, check: &mut Check) {
    const WHY: &str = "The backup is older than the revocation, so the holder can get in again.";
    let all = facts.lost_revocations.values().flatten();
    let names = BTreeMap::from_iter(all.map(|it| (it.id.as_str(), it.name.as_str())));
    if !names.is_empty() {
        let shown = names.iter().map(|(id, name)| if name.is_empty() { *id } else { *name });
        let shown = Vec::from_iter(shown).join(", ");
        let ids = Vec::from_iter(names.into_keys().map(quoted)).join(" ");
        check
            .add(
                Warning,
                runbook::REVOCATIONS,
                format!("A restore has undone the revocation of {shown}."),
            )
            .why(WHY)
            .step("Revoke them again", facts.command(&format!("certificate revoke {ids}")))
            .step(
                "If they may stay valid, dismiss this warning instead",
                facts.command(&format!("certificate reinstate {ids}")),
            );
    }
    for seen in &facts.now.members {
        if has_lost(seen) && !facts.lost_revocations.contains_key(&seen.member.id) {
            let problem =
                format!("{} knows of revocations that a restore has undone.", seen.name());
            let advice = "To see which, run this as root while the cluster has a leader";
            check
                .add(Warning, runbook::REVOCATIONS, problem)
                .why(WHY)
                .step(advice, facts.command("doctor"));
        }
    }
}

fn has_lost(seen: &Seen) -> bool {
    seen.metric("mainstay_revocations_lost").is_some_and(|count| count > 0.0)
}
