//! Builds a member's report from what its start has observed, from its repair record, and from the
//! running member.

use mainstay_datadir::findings::Finding;
use mainstay_datadir::report::of_state;
use mainstay_identity::{History, Holds, Place, Report};
use mainstay_store::machine::Reader;
use mainstay_types::{ClusterId, FormatLevel, HistoryName, NodeId};

use crate::{Repairs, State};

/// What a start knows about its member. The fields are explained in [`Report`].
#[derive(Default)]
pub struct Observed {
    /// What the files of the data directory say.
    pub directory: Report,
    pub holds: Holds,
    pub name: String,
    pub peer_urls: Vec<String>,
    pub place: Place,
    pub token: u64,
    pub flags_cluster: ClusterId,
    pub flags_peers: Vec<String>,
}

/// What only a running member knows.
pub struct Running<'a> {
    pub id: NodeId,
    pub reader: &'a Reader,
    pub leader: Option<NodeId>,
    pub is_corrupt: bool,
    pub store_level: FormatLevel,
}

impl Repairs {
    /// Returns the member's report. Without `running`, it describes the member as it has started.
    pub fn report(&self, running: Option<Running<'_>>) -> Report {
        let conflict = self.conflict_url().unwrap_or_default();
        let state = self.state();
        let State { observed, record, progress, .. } = &*state;
        let is_blank = observed.holds.is_blank();
        let has_recorded_damage = record.finding.is_some_and(Finding::is_damage);
        let is_repaired = record.unfinished.is_none();
        let at_start = Report {
            process: self.process,
            holds: observed.holds,
            name: observed.name.clone(),
            peer_urls: observed.peer_urls.clone(),
            place: observed.place.clone(),
            token: observed.token,
            flags_cluster: observed.flags_cluster,
            flags_peers: observed.flags_peers.clone(),
            origin: if is_blank { None } else { HistoryName::new(record.origin) },
            has_served: record.has_served && !is_blank,
            order: record.order,
            cancelled: record.cancelled.map(HistoryName),
            last_write_time: state.last_write_time,
            is_damaged: observed.directory.is_damaged || has_recorded_damage,
            obstacle: progress.as_ref().and_then(|it| it.obstacle.clone()).unwrap_or_default(),
            witness: state.witness.clone(),
            witness_cluster: state.witness_cluster,
            conflict,
            ..observed.directory.clone()
        };
        drop(state);
        let Some(Running { id, reader, leader, is_corrupt, store_level }) = running else {
            return at_start;
        };

        let mut applied = of_state(reader);
        let stored = applied.history.unwrap_or_default();
        let mut history = merge_histories(self.lineage.history(), &stored);
        // Until the member has applied the log that it started with, that log knows more than the
        // store.
        if let Some(log) = at_start.history.as_ref().filter(|it| it.last > stored.last) {
            history.writes = history.writes.max(log.writes);
            for seat in &mut applied.seats {
                seat.has_served |= at_start.seat(seat.id).is_some_and(|it| it.has_served);
            }
        }

        let members = reader.members();
        let has_seat = members.member(id).is_some() && !members.rejoining().contains(&id);
        Report {
            is_settled: leader.is_some() && has_seat && is_repaired,
            leader,
            seats: applied.seats,
            replaced: applied.replaced,
            removed: applied.removed,
            history: Some(history),
            watermarks: self.lineage.watermarks(),
            revision: applied.revision,
            keys: applied.keys,
            is_damaged: applied.is_damaged || is_corrupt || has_recorded_damage,
            cluster_level: applied.cluster_level,
            store_level,
            ..at_start.running()
        }
    }
}

/// Completes the log's `history` with what the store knows. Only the store counts writes, and only
/// the log has the newest terms.
fn merge_histories(mut history: History, stored: &History) -> History {
    history.writes = stored.writes;
    history.last_write = history.last;
    for span in &mut history.spans {
        let applied = stored.spans.iter().find(|it| it.first == span.first && it.name == span.name);
        span.writes_before = applied.and_then(|it| it.writes_before);
    }
    history
}
