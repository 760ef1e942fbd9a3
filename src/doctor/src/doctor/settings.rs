//! Reports the settings on which the members have found that they disagree.

use std::collections::BTreeMap;

use super::Severity::{Error, Warning};
use super::{Check, Facts, Gap, runbook};
use crate::supervisor::Action;

pub(super) fn check(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    let mut by_flag = BTreeMap::new();
    let listed = check.each_member(facts, |check, seen| {
        let waits = Facts::metric(seen, "mainstay_waits_for_setting", "its settings")?;
        if waits > 0.0 {
            let problem = format!("{} serves no clients until its quota is raised.", seen.name());
            check
                .add(Error, runbook::SETTINGS, problem)
                .why("The store is larger already, so it could only reject writes.")
                .act(facts, seen, "Its log names the value", Action::SearchLog("quota"));
        }
        for disagreement in facts.stats(seen).disagreements {
            by_flag.entry(disagreement.flag).or_insert(disagreement);
        }
        Ok(())
    });
    for disagreement in by_flag.into_values() {
        let problem = format!("{}.", disagreement.problem());
        let advice = "Give all members the same setting. A file needs no restart, but a flag does. \
                      Ten seconds later, check again";
        check
            .add(Warning, runbook::SETTINGS, problem)
            .why(disagreement.effect)
            .step(advice, facts.command("doctor"));
    }
    listed
}
