//! Converts reports, histories and orders to protobuf and back. On the wire, 0 stands for `None`.

use mainstay_proto::internal::{self as wire, member_report};
use mainstay_types::{
    ClusterId, FormatLevel, HistoryName, Index, LogPosition, NodeId, Revision, StoreId, Term,
};

use crate::{History, Holds, Instruction, Order, Place, Report, SPANS_MAX, Scope, Seat, Span};

const HOLDS: [(Holds, member_report::Holds); 8] = [
    (Holds::Nothing, member_report::Holds::Nothing),
    (Holds::Lost, member_report::Holds::Lost),
    (Holds::Absent, member_report::Holds::Absent),
    (Holds::Everything, member_report::Holds::Everything),
    (Holds::Log, member_report::Holds::Log),
    (Holds::OldCopy, member_report::Holds::OldCopy),
    (Holds::Fragments, member_report::Holds::Fragments),
    (Holds::Fork, member_report::Holds::Fork),
];

impl From<&History> for wire::LogHistory {
    fn from(history: &History) -> Self {
        let span = |it: &Span| wire::HistorySpan {
            index: it.first.index.0,
            term: it.first.term.0,
            name: it.name.unwrap_or_default().0,
            writes_before: it.writes_before,
        };
        Self {
            spans: history.spans.iter().map(span).collect(),
            last: history.last.0,
            committed: history.committed.0,
            last_write: history.last_write.0,
            writes: history.writes,
        }
    }
}

impl From<&wire::LogHistory> for History {
    fn from(history: &wire::LogHistory) -> Self {
        let span = |it: &wire::HistorySpan| Span {
            first: LogPosition::new(Index(it.index), Term(it.term)),
            name: HistoryName::new(it.name),
            writes_before: it.writes_before,
        };
        let recent = &history.spans[history.spans.len().saturating_sub(SPANS_MAX)..];
        Self {
            spans: recent.iter().map(span).collect(),
            last: Index(history.last),
            committed: Index(history.committed),
            last_write: Index(history.last_write),
            writes: history.writes,
        }
    }
}

impl From<Order> for wire::RecoveryOrder {
    fn from(order: Order) -> Self {
        match order {
            Order::Follow { cluster, origin, is_chosen } => {
                Self { origin: origin.0, cluster_id: cluster.0, is_chosen, ..Self::default() }
            }
            Order::Lead { origin, revision } => {
                Self { leads: true, origin: origin.0, revision: revision.0, ..Self::default() }
            }
        }
    }
}

impl From<wire::RecoveryOrder> for Order {
    fn from(order: wire::RecoveryOrder) -> Self {
        let origin = HistoryName(order.origin);
        if order.leads {
            return Self::Lead { origin, revision: Revision(order.revision) };
        }
        Self::Follow { cluster: ClusterId(order.cluster_id), origin, is_chosen: order.is_chosen }
    }
}

impl Instruction {
    /// Makes the request for the member whose report has this `process`.
    pub fn to_wire(self, scope: Scope, process: u64) -> wire::OrderRequest {
        let mut request = wire::OrderRequest {
            process,
            cluster_id: scope.cluster.0,
            flags_cluster_id: scope.flags_cluster.0,
            ..wire::OrderRequest::default()
        };
        match self {
            Self::Store(order) => request.order = Some(order.into()),
            Self::Cancel(name) => request.cancels = name.0,
        }
        request
    }

    /// Returns `None` if the request asks for nothing.
    pub fn from_wire(request: &wire::OrderRequest) -> Option<Self> {
        match request.order {
            Some(order) => Some(Self::Store(order.into())),
            None => HistoryName::new(request.cancels).map(Self::Cancel),
        }
    }
}

impl From<&wire::OrderRequest> for Scope {
    fn from(request: &wire::OrderRequest) -> Self {
        let cluster = ClusterId(request.cluster_id);
        Self { cluster, flags_cluster: ClusterId(request.flags_cluster_id) }
    }
}

impl From<Report> for wire::MemberReport {
    fn from(it: Report) -> Self {
        let seat = |it: Seat| wire::Seat {
            id: it.id.0,
            name: it.name,
            peer_urls: it.peer_urls,
            is_learner: it.is_learner,
            has_served: it.has_served,
            store_id: it.store.unwrap_or_default().0,
            place: it.place.to_string(),
        };
        let replaced = |(id, store): (NodeId, StoreId)| wire::Seat {
            id: id.0,
            store_id: store.0,
            ..wire::Seat::default()
        };
        let watermark = |(store, index): (StoreId, Index)| wire::Watermark {
            store_id: store.0,
            index: index.0,
        };
        Self {
            holds: HOLDS.iter().find(|(own, _)| *own == it.holds).map_or(0, |it| it.1.into()),
            process: it.process,
            name: it.name,
            peer_urls: it.peer_urls,
            place: it.place.to_string(),
            token_hash: it.token,
            cluster_id: it.cluster.0,
            origin: it.origin.unwrap_or_default().0,
            member_id: it.member.0,
            store_id: it.store.unwrap_or_default().0,
            has_served: it.has_served,
            is_running: it.is_running,
            is_settled: it.is_settled,
            leader_id: it.leader.unwrap_or_default().0,
            seats: it.seats.into_iter().map(seat).collect(),
            replaced: it.replaced.into_iter().map(replaced).collect(),
            removed: it.removed.into_iter().map(NodeId::get).collect(),
            history: it.history.as_ref().map(Into::into),
            watermarks: it.watermarks.into_iter().map(watermark).collect(),
            revision: it.revision.0,
            cluster_level: it.cluster_level.get(),
            store_level: it.store_level.get(),
            order: it.order.map(Into::into),
            obstacle: it.obstacle,
            witness: it.witness,
            conflict: it.conflict,
            witness_cluster_id: it.witness_cluster.0,
            flags_cluster_id: it.flags_cluster.0,
            flags_peers: it.flags_peers,
            keys: it.keys,
            last_write_time: it.last_write_time,
            is_damaged: it.is_damaged,
            cancelled: it.cancelled.unwrap_or_default().0,
        }
    }
}

impl Report {
    /// Reads the report that the member at `url` has sent.
    pub fn from_wire(url: &str, it: wire::MemberReport) -> Self {
        let seat = |it: wire::Seat| Seat {
            id: NodeId(it.id),
            name: it.name,
            peer_urls: it.peer_urls,
            is_learner: it.is_learner,
            has_served: it.has_served,
            store: StoreId::new(it.store_id),
            place: Place::parse(&it.place),
        };
        let holds = HOLDS.iter().find(|(_, sent)| *sent == it.holds()).map(|it| it.0);
        Self {
            url: url.to_owned(),
            process: it.process,
            holds: holds.unwrap_or_default(),
            name: it.name,
            peer_urls: it.peer_urls,
            place: Place::parse(&it.place),
            token: it.token_hash,
            cluster: ClusterId(it.cluster_id),
            origin: HistoryName::new(it.origin),
            member: NodeId(it.member_id),
            store: StoreId::new(it.store_id),
            has_served: it.has_served,
            is_running: it.is_running,
            is_settled: it.is_settled,
            is_etcd: false,
            is_too_old: false,
            leader: Some(NodeId(it.leader_id)).filter(|id| id.0 != 0),
            seats: it.seats.into_iter().map(seat).collect(),
            replaced: it.replaced.iter().map(|it| (NodeId(it.id), StoreId(it.store_id))).collect(),
            removed: it.removed.into_iter().map(NodeId).collect(),
            history: it.history.as_ref().map(Into::into),
            watermarks: Vec::from_iter(
                it.watermarks.iter().map(|it| (StoreId(it.store_id), Index(it.index))),
            ),
            revision: Revision(it.revision),
            cluster_level: FormatLevel::new(it.cluster_level),
            store_level: FormatLevel::new(it.store_level),
            order: it.order.map(Into::into),
            obstacle: it.obstacle,
            witness: it.witness,
            conflict: it.conflict,
            witness_cluster: ClusterId(it.witness_cluster_id),
            flags_cluster: ClusterId(it.flags_cluster_id),
            flags_peers: it.flags_peers,
            keys: it.keys,
            last_write_time: it.last_write_time,
            is_damaged: it.is_damaged,
            cancelled: HistoryName::new(it.cancelled),
        }
    }
}
