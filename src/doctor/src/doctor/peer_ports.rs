//! Shows what the other members hold when only one voter is left. A member that waits serves no
//! clients, but its peer port says whether it has writes that the voter lacks.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mainstay_client::recover::{Members, Survey};
use mainstay_identity::Report;
use mainstay_runtime::timeout;
use mainstay_shell::Shell;
use mainstay_tls::{ClientTls, ClientTlsOptions, Platform};

use super::Severity::{Note, Warning};
use super::{Check, Facts, runbook};
use crate::probe::{Probe, Seen};

/// Enough for two rounds of calls that time out.
const TIMEOUT: Duration = Duration::from_secs(12);

/// Asks the peer ports, if only one voter responds and other members do not.
pub(super) async fn survey(shell: &Shell, probe: &Probe) -> Option<Survey> {
    let voter = last_voter(probe)?;
    let is_complete = probe.members.iter().all(|seen| seen.status.is_ok());
    if is_complete || !voter.scrape()?.is_mainstay() {
        return None;
    }
    let urls = Vec::from_iter(probe.members.iter().flat_map(|it| it.member.peer_urls.clone()));
    let members = Members { runtime: shell.runtime.clone(), tls: peer_tls(shell, voter) };
    timeout(&shell.runtime, TIMEOUT, members.survey(&urls)).await.ok()
}

/// Returns the voter that responds, if there is exactly one.
fn last_voter(probe: &Probe) -> Option<&Seen> {
    let mut voters = probe.responding().filter(|(seen, _)| !seen.member.is_learner);
    let (first, _) = voters.next()?;
    voters.next().is_none().then_some(first)
}

/// Loads the peer certificate of `voter`, which is readable on its machine. Elsewhere, this
/// client's own certificate works if clients and peers share an authority.
fn peer_tls(shell: &Shell, voter: &Seen) -> Option<Arc<ClientTls>> {
    let load = |authority: Option<PathBuf>, cert_and_key_files| {
        let options = ClientTlsOptions {
            // Members with --peer-auto-tls have no authority, and do not verify each other either.
            insecure_skip_verify: authority.is_none(),
            trusted_ca_file: authority,
            cert_and_key_files,
            ..ClientTlsOptions::default()
        };
        ClientTls::load(options, Platform::of(&shell.runtime)).ok().map(Arc::new)
    };
    let file = |flag| voter.flag(flag).map(PathBuf::from);
    let certificate = file("peer-cert-file").zip(file("peer-key-file"));
    let globals = &shell.globals;
    load(file("peer-trusted-ca-file"), certificate)
        .or_else(|| load(globals.cacert.clone(), globals.cert.clone().zip(globals.key.clone())))
}

/// Adds a finding for each member that has responded only at its peer port.
pub(super) fn report(facts: &Facts, check: &mut Check) {
    let Some(survey) = &facts.peer_ports else { return };
    let Some(voter) = last_voter(&facts.now) else { return };
    let own = survey.reports.iter().find(|it| it.member.0 == voter.member.id);
    let serves =
        |report: &Report| facts.now.responding().any(|(seen, _)| seen.member.id == report.member.0);
    for report in survey.reports.iter().filter(|it| !serves(it)) {
        let name = mainstay_types::text::printable(&report.name);
        let problem = format!("{name} responds at its peer port, and {}.", holdings(report));
        if own.is_some_and(|own| has_later_writes(report, own)) {
            let problem = format!("{problem} It may have writes that {} lacks.", voter.name());
            check
                .add(Warning, runbook::TWO_HISTORIES, problem)
                .why("Keep its data until you have chosen which history goes on.");
        } else {
            check
                .add(Note, runbook::LOST_QUORUM, problem)
                .why("With one voter left, its data may be needed for a recovery.");
        }
    }
}

fn has_later_writes(report: &Report, voter: &Report) -> bool {
    let last = |it: &Report| it.history.as_ref().map(|history| history.position(history.last));
    report.has_writes_beyond(voter) || (!report.holds.is_blank() && last(report) > last(voter))
}

fn holdings(report: &Report) -> String {
    match &report.history {
        _ if report.holds.is_blank() => "has no data".to_owned(),
        Some(history) => {
            format!("has revision {} and log entry {}", report.revision.0, history.last.0)
        }
        None => "has not read its data, or cannot".to_owned(),
    }
}
