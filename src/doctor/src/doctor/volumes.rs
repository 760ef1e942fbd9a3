//! Reminds of the volumes that a rewind or an undelete has protected. Until the user ends that,
//! Kubernetes keeps each of their disks after its claim is deleted.

use mainstay_client::{Client, Rejection};
use mainstay_history::each_key;
use mainstay_kubernetes::DEFAULT_ROOT;
use mainstay_kubernetes::volumes::is_protected;
use mainstay_shell::Shell;

use super::Severity::Warning;
use super::{Check, Facts, Gap, runbook};

/// Counts the protected volumes. A user who may not read Kubernetes' keys finds none.
pub(super) async fn count(shell: &Shell, client: &Client) -> Result<usize, Gap> {
    let mut count = 0;
    let prefix = format!("{DEFAULT_ROOT}persistentvolumes/");
    match each_key(shell, client, &prefix, |kv| count += usize::from(is_protected(kv))).await {
        Err(failure) if failure.rejection != Some(Rejection::Denied) => {
            Err(Gap::skipped(format!("The volumes cannot be read: {}", failure.text)))
        }
        _ => Ok(count),
    }
}

pub(super) fn check(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    let count = facts
        .protected_volumes
        .clone()
        .unwrap_or_else(|| Err(Gap::skipped("No member serves reads.")))?;
    if count > 0 {
        let problem = format!("A rewind or an undelete still protects {count} of the volumes.");
        check
            .add(Warning, runbook::VOLUMES, problem)
            .why("They have the policy Retain, so their disks stay when their claims are deleted.")
            .step("If the applications work, end that", facts.command("unprotect-volumes"));
    }
    Ok(())
}
