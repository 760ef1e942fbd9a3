//! Checks that a running member still belongs to its cluster. The crate `identity` decides, and the
//! member restarts if it must not keep running. Its start then does the rest ([`crate::recovery`]).

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use mainstay_command::Op;
use mainstay_datadir::findings::Finding;
use mainstay_identity::{Clock, Report, Settings, Step, decide};
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::Periodic;
use mainstay_peer::transport::survey;
use mainstay_repair_state::Repairs;
use mainstay_runtime::{Backoff, Runtime};
use mainstay_tls::ClientTls;

const INTERVAL: Duration = Duration::from_millis(250);

/// Asks the peers for their reports whenever one of them is starting or waiting, or has disagreed
/// with this member in a handshake. Restarts the member if it must not keep running, or has
/// received an order.
pub async fn check(mut member: Periodic, settings: Settings, tls: Option<Arc<ClientTls>>) {
    let mut clock = Clock::default();
    let mut writes = None;
    while let Some(local) = member.after(INTERVAL).await {
        let runtime = local.runtime().clone();
        let repairs = local.repairs().clone();
        let urls = urls_to_ask(&local);
        note_client_writes(&local, &mut writes);
        drop(local);
        record_newest_name(&mut member, &repairs).await;

        let asking = reports_unless_ordered(&runtime, &repairs, tls.as_ref(), urls);
        let Some(peers) = member.unless_stopped(asking).await else { return };
        let Some(local) = member.now() else { return };
        if repairs.record().order.is_some() {
            return local.driver().restart("`mainstayctl recover` has stopped this member");
        }
        if peers.is_empty() {
            continue;
        }

        let own = local.report();
        clock.now = runtime.now().0;
        let decision = decide(&own, &settings, &peers, &mut clock);
        let responding: BTreeSet<_> = peers.iter().map(|it| it.url.clone()).collect();
        repairs.show_conflict(decision.conflict.as_ref(), responding);
        match decision.case.step {
            Step::Retire => return local.driver().stop_for(Finding::LostPromises, decision.detail),
            Step::Halt => return local.driver().stop_for(Finding::Forked, decision.detail),
            _ => {}
        }
        for peer in decision.removed_by {
            local.driver().told_removed(peer);
        }
    }
}

/// Returns no URL unless a peer has called. Otherwise, returns those of the callers and of all
/// other members.
fn urls_to_ask(local: &LocalMember) -> BTreeSet<String> {
    let mut urls = local.repairs().take_callers();
    if urls.is_empty() {
        return urls;
    }

    let members = local.reader().members();
    let others = members.members().filter(|member| member.id != local.id());
    urls.extend(others.flat_map(|member| member.peer_urls.clone()));
    urls
}

/// Notes the time if the counter of writes has grown since `before`. While a member catches up or
/// replays its log, the writes are old ones, so `before` is `None` until it has a leader.
fn note_client_writes(local: &LocalMember, before: &mut Option<u64>) {
    let writes = local.reader().writes();
    if before.is_some_and(|it| writes > it) {
        local.repairs().note_client_write();
    }
    let status = local.status();
    let is_current = status.applied.index >= local.repairs().lineage.history().committed;
    if before.is_some() || (status.leader.is_some() && is_current) {
        *before = Some(writes);
    }
}

/// Writes the log's newest history name and its term to the repair record, if they have changed.
async fn record_newest_name(member: &mut Periodic, repairs: &Repairs) {
    let spans = repairs.lineage.history().spans;
    let newest = spans.iter().rev().find_map(|span| Some([span.first.term.0, span.name?.0]));
    if let Some(named) = newest
        && named != repairs.record().named
    {
        // Ignore a write error: at worst, a repair then keeps the old files.
        let _ = member.unless_stopped(repairs.update(|record| record.named = named)).await;
    }
}

/// Returns the reports of the peers that respond at `urls`, or none as soon as an order arrives.
async fn reports_unless_ordered(
    runtime: &Runtime,
    repairs: &Repairs,
    tls: Option<&Arc<ClientTls>>,
    urls: BTreeSet<String>,
) -> Vec<Report> {
    let reports =
        survey(runtime, repairs, tls, urls, &[]).filter_map(|(_, report)| ready(report.ok()));
    tokio::select! {
        biased;
        () = repairs.ordered() => Vec::new(),
        peers = reports.collect() => peers,
    }
}

/// Tells the cluster where this member's data lies, once it has a format level. Returns `true` if
/// the cluster knows it now.
pub async fn publish_place(local: &LocalMember) -> bool {
    let members = local.reader().members();
    let member = local.id();
    let place = local.repairs().report(None).place.to_string();
    members.place_of(member) == place
        || (members.level().is_set()
            && local.propose(Op::MemberPlaceSet { member, place }).await.is_ok())
}

/// Repeats [`publish_place`] until it succeeds.
pub async fn publish_place_later(mut member: Periodic) {
    let mut backoff = Backoff::new(INTERVAL / 5, INTERVAL * 4);
    while let Some(local) = member.after(backoff.pause()).await {
        if publish_place(&local).await {
            return;
        }
    }
}
