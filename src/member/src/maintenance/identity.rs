//! Checks that a running member still belongs to its cluster. The crate `identity` decides, and the
//! member restarts if it must not keep running. Its start then does the rest (`start/recovery.rs`).

use std::collections::BTreeSet;
use std::future::ready;
use std::time::Duration;

use futures_util::StreamExt as _;
use mainstay_command::Op;
use mainstay_identity::{Clock, Holds, Report, Settings, Step, decide};
use mainstay_store::datadir::findings::Finding;
use mainstay_store::datadir::report::of_state;
use mainstay_types::{Index, NodeId};

use super::Periodic;
use crate::frontend::{Levels, LocalMember};
use crate::transport::grpc::survey;

const INTERVAL: Duration = Duration::from_millis(250);

/// The limit on remembered URLs of unlisted peers. Whoever reaches the peer port can add some.
const HEARD_MAX: usize = 32;

/// Returns the report of a running member.
pub fn report(local: &LocalMember) -> Report {
    let repairs = local.repairs();
    let mut state = of_state(local.reader());
    let stored = state.history.unwrap_or_default();
    let mut history = repairs.lineage.history();
    // Only the store counts writes, and only the log has the newest terms.
    history.writes = stored.writes;
    history.last_write = history.last;
    if history.last_change <= stored.last {
        history.last_change = Index(0);
    }
    // Until the member has applied the log that it started with, that log knows more than the
    // store.
    let at_start = repairs.report();
    if let Some(log) = at_start.history.as_ref().filter(|it| it.last > stored.last) {
        history.writes = history.writes.max(log.writes);
        for seat in &mut state.seats {
            seat.has_served |= at_start.seat(seat.id).is_some_and(|it| it.has_served);
        }
    }
    for span in &mut history.spans {
        let applied = stored.spans.iter().find(|it| (it.first, it.name) == (span.first, span.name));
        span.writes_before = applied.and_then(|it| it.writes_before);
    }
    let leader = local.status().leader;
    let members = local.reader().members();
    let has_seat =
        members.member(local.id()).is_some() && !members.rejoining().contains(&local.id());
    Report {
        holds: Holds::Everything,
        is_running: true,
        is_settled: leader.is_some() && has_seat && repairs.record().unfinished.is_none(),
        leader,
        seats: state.seats,
        replaced: state.replaced,
        removed: state.removed,
        history: Some(history),
        watermarks: repairs.lineage.watermarks(),
        revision: state.revision,
        cluster_level: state.cluster_level,
        store_level: Levels::of(local).store,
        ..at_start
    }
}

/// Returns `true` if the process at the URLs of `peer` is that member, and has not forked from this
/// one. Equal ids don't prove that: a member from before a restore usually has them too.
pub(super) async fn shares_history(local: &LocalMember, peer: NodeId) -> bool {
    let urls = local.reader().members().member(peer).map(|it| it.peer_urls.clone());
    let urls = urls.unwrap_or_default();
    let mut responses = survey(local.runtime(), local.repairs(), urls, &[]);
    while let Some((_, response)) = responses.next().await {
        if let Ok(theirs) = response {
            return theirs.member == peer && !theirs.has_forked_from(&report(local));
        }
    }
    false
}

/// Asks the peers for their reports whenever one of them is starting or waiting, or has disagreed
/// with this member in a handshake. Restarts the member if it must not keep running, or has
/// received an order.
pub async fn check(mut member: Periodic, settings: Settings) {
    let mut clock = Clock::default();
    // An old copy does not list the members that were added later, although they may have the
    // longest log. That is why we keep asking every peer that has responded, and the members that
    // it lists.
    let mut heard = BTreeSet::new();
    while let Some(local) = member.after(INTERVAL).await {
        let runtime = local.runtime().clone();
        let repairs = local.repairs().clone();
        let mut urls = repairs.take_callers();
        if !urls.is_empty() {
            let members = local.reader().members();
            let others = members.members().filter(|it| it.id != local.id());
            urls.extend(others.flat_map(|it| it.peer_urls.clone()));
            urls.extend(heard.iter().filter(|_| local.status().leader.is_none()).cloned());
        }
        drop(local);
        let spans = repairs.lineage.history().spans;
        let named = spans.iter().rev().find_map(|it| Some([it.first.term.0, it.name?.0]));
        if let Some(named) = named.filter(|it| *it != repairs.record().named) {
            // Ignore a write error: at worst, a repair then keeps the old files.
            let _ = member.unless_stopped(repairs.update(|it| it.named = named)).await;
        }
        let asked = survey(&runtime, &repairs, urls, &[]).filter_map(|(_, it)| ready(it.ok()));
        let asked = async {
            tokio::select! {
                biased;
                () = repairs.ordered() => Vec::new(),
                peers = asked.collect() => peers,
            }
        };
        let Some((peers, local)) = member.unless_stopped(asked).await.zip(member.now()) else {
            return;
        };
        if repairs.record().order.is_some() {
            return local.driver().restart("`mainstayctl recover` has stopped this member");
        }
        if peers.is_empty() {
            continue;
        }
        let own = report(&local);
        let listed = peers.iter().flat_map(|it| &it.seats).flat_map(|it| &it.peer_urls);
        let found = peers.iter().map(|it| &it.url).chain(listed);
        let unknown = found.filter(|url| own.seat_at(std::slice::from_ref(url)).is_none());
        heard.extend(unknown.take(HEARD_MAX - heard.len()).cloned());
        clock.now = runtime.now().0;
        let decision = decide(&own, &settings, &peers, &mut clock);
        let urls: BTreeSet<_> = peers.iter().map(|it| it.url.clone()).collect();
        repairs.show_conflict(decision.conflict.as_deref(), urls);
        match decision.case.step {
            Step::Retire => return local.driver().stop_for(Finding::LostPromises, decision.detail),
            Step::Halt => return local.driver().stop_for(Finding::Forked, decision.detail),
            // After a write error, the next check tries again.
            Step::Lead if repairs.take_the_lead(&peers, &own).await.is_ok() => {
                return local.driver().restart("this member goes on with the longest log");
            }
            _ => {}
        }
        for peer in peers.iter().filter(|it| it.confirms_removal_of(&own)) {
            local.driver().told_removed(peer.member);
        }
    }
}

/// Tells the cluster where this member's data lies, once it has a format level. Returns `true` if
/// the cluster knows it now.
pub async fn publish_place(local: &LocalMember) -> bool {
    let members = local.reader().members();
    let member = local.id();
    let place = local.repairs().report().place;
    members.place_of(member) == place
        || (members.level().is_set()
            && local.propose(Op::MemberPlaceSet { member, place }).await.is_ok())
}

/// Repeats [`publish_place`] until it succeeds.
pub async fn publish_place_later(mut member: Periodic) {
    let mut pause = INTERVAL / 5;
    while let Some(local) = member.after(pause).await
        && !publish_place(&local).await
    {
        pause = (pause * 2).min(INTERVAL * 4);
    }
}
