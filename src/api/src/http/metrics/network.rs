//! The metrics of connections with clients and members.

use mainstay_member::frontend::LocalMember;
use mainstay_metrics::{CODES, Counter, Method, Metrics, PeerMetrics, Protocol, Transfers};
use mainstay_types::NodeId;

use super::hex;
use super::page::Page;

/// The label for snapshots whose sender is not known. It is etcd's.
const UNKNOWN_SENDER: &str = "UNKNOWN_SNAPSHOT_SENDER";

pub(super) fn network(page: &mut Page, local: &LocalMember) {
    clients(page, local.metrics());
    members(page, local);
}

fn clients(page: &mut Page, metrics: &Metrics) {
    page.counter(
        "etcd_network_client_grpc_received_bytes_total",
        "Bytes of messages received from clients.",
        metrics.calls.received_bytes.get(),
    );
    page.counter(
        "etcd_network_client_grpc_sent_bytes_total",
        "Bytes of messages sent to clients.",
        metrics.calls.sent_bytes.get(),
    );
    page.family(
        "etcd_server_client_requests_total",
        "counter",
        "Calls by the client's version of the API.",
        metrics
            .calls
            .versions
            .read()
            .map(|it| ([("client_api_version", it.version), ("type", it.call_type)], it.requests)),
    );
    let failed = metrics.streams_failed.all();
    page.family(
        "etcd_network_server_stream_failures_total",
        "counter",
        "Streams that ended because a client sent something invalid.",
        failed.iter().map(|(api, n)| ([("API", *api), ("Type", "receive")], n.get())),
    );
    let protocols =
        [("tls", Protocol::Tls), ("http1", Protocol::Http1), ("http2", Protocol::Http2)];
    page.family(
        "mainstay_network_rejections_total",
        "counter",
        "Connections and streams that were rejected before they became requests.",
        protocols.map(|(name, it)| ([("protocol", name)], metrics.rejections.of(it).get())),
    );
}

fn members(page: &mut Page, local: &LocalMember) {
    let metrics = local.metrics();
    let own = hex(local.id());
    pairs(
        page,
        "etcd_network_known_peers",
        "gauge",
        "The members, this one included.",
        &own,
        local.reader().members().members().map(|member| (member.id, 1)),
    );
    pairs(
        page,
        "etcd_network_active_peers",
        "gauge",
        "Members that this one is connected to.",
        &own,
        local.cluster().connected().into_keys().map(|id| (id, 1)),
    );
    let dialled = |id| Some((id, metrics.known_peer(id)?.dialled.get()));
    pairs(
        page,
        "mainstay_peer_dialled",
        "gauge",
        "1 if this member reaches the other one at its peer URL.",
        &own,
        local.reader().members().members().filter_map(|member| dialled(member.id)),
    );

    let release = |id| Some((hex(id), local.release_of(id)?));
    let releases: Vec<_> =
        local.reader().members().members().filter_map(|member| release(member.id)).collect();
    page.family(
        "mainstay_member_version",
        "gauge",
        "Each member's version of Mainstay, as far as it is known here.",
        releases
            .iter()
            .map(|(id, release)| ([("member", id.as_str()), ("version", release.as_str())], 1_u64)),
    );

    let peers = metrics.peers();
    let broken = peers.iter().map(|(id, peer)| (*id, peer.disconnected.get()));
    pairs(
        page,
        "etcd_network_disconnected_peers_total",
        "counter",
        "Connections to members that broke.",
        &own,
        broken.filter(|(_, n)| *n > 0),
    );
    let peers: Vec<(String, &PeerMetrics)> =
        peers.iter().map(|(id, peer)| (hex(*id), &**peer)).collect();
    messages(page, &peers);
    snapshots(page, &peers, metrics.snapshots_of_nobody.get());
}

/// Writes a metric with one sample per peer, labelled `Local` and `Remote`.
fn pairs(
    page: &mut Page,
    name: &str,
    kind: &str,
    help: &str,
    own: &str,
    samples: impl Iterator<Item = (NodeId, u64)>,
) {
    let samples: Vec<(String, u64)> = samples.map(|(id, n)| (hex(id), n)).collect();
    let samples = samples.iter().map(|(id, n)| ([("Local", own), ("Remote", id.as_str())], *n));
    page.family(name, kind, help, samples);
}

type Peers<'p> = [(String, &'p PeerMetrics)];

/// Writes a counter with one sample per peer, omitting zeros. `of` selects the counter, and `label`
/// is the name of the label for the peer's id.
fn each(
    page: &mut Page,
    name: &str,
    label: &str,
    help: &str,
    peers: &Peers<'_>,
    of: impl Fn(&PeerMetrics) -> &Counter,
) {
    let counts = peers.iter().map(|(id, peer)| ([(label, id.as_str())], of(peer).get()));
    page.family(name, "counter", help, counts.filter(|(_, n)| *n > 0));
}

fn messages(page: &mut Page, peers: &Peers<'_>) {
    let help = "Bytes of messages sent to members.";
    each(page, "etcd_network_peer_sent_bytes_total", "To", help, peers, |peer| &peer.sent_bytes);
    let help = "Bytes of messages received from members.";
    each(page, "etcd_network_peer_received_bytes_total", "From", help, peers, |peer| {
        &peer.received_bytes
    });
    let help = "Messages to members that could not be sent.";
    each(page, "etcd_network_peer_sent_failures_total", "To", help, peers, |peer| {
        &peer.sent_failures
    });
    let help =
        "Messages from members that were useless, and streams that broke while they were read.";
    each(page, "etcd_network_peer_received_failures_total", "From", help, peers, |peer| {
        &peer.received_failures
    });
    page.histograms(
        "etcd_network_peer_round_trip_time_seconds",
        "How long members take to respond.",
        peers.iter().map(|(id, peer)| ([("To", id.as_str())], &peer.round_trip)),
    );
}

fn sent(peer: &PeerMetrics) -> &Transfers {
    &peer.snapshots_sent
}

fn received(peer: &PeerMetrics) -> &Transfers {
    &peer.snapshots_received
}

/// Writes the snapshot metrics. `of_nobody` counts failed transfers from unknown senders.
fn snapshots(page: &mut Page, peers: &Peers<'_>, of_nobody: u64) {
    let help = "Snapshots that members took.";
    each(page, "etcd_network_snapshot_send_success", "To", help, peers, |p| &sent(p).succeeded);
    let help = "Snapshots that members did not take.";
    each(page, "etcd_network_snapshot_send_failures", "To", help, peers, |p| &sent(p).failed);
    let help = "Snapshots that are being sent.";
    running(page, "etcd_network_snapshot_send_inflights_total", "To", help, peers, sent);
    let help = "How long it takes to send a snapshot.";
    took(page, "etcd_network_snapshot_send_total_duration_seconds", "To", help, peers, sent);

    let help = "Snapshots that this member took.";
    each(page, "etcd_network_snapshot_receive_success", "From", help, peers, |p| {
        &received(p).succeeded
    });
    let failed = peers.iter().map(|(id, peer)| (id.as_str(), received(peer).failed.get()));
    let failed = failed.chain([(UNKNOWN_SENDER, of_nobody)]).filter(|(_, n)| *n > 0);
    let help = "Snapshots that this member did not take.";
    page.family(
        "etcd_network_snapshot_receive_failures",
        "counter",
        help,
        failed.map(|(from, n)| ([("From", from)], n)),
    );
    let help = "Snapshots that are being received.";
    running(page, "etcd_network_snapshot_receive_inflights_total", "From", help, peers, received);
    let help = "How long it takes to receive a snapshot.";
    took(
        page,
        "etcd_network_snapshot_receive_total_duration_seconds",
        "From",
        help,
        peers,
        received,
    );
}

/// Writes a gauge of the snapshot transfers in progress, for each peer that has ever had a
/// transfer.
fn running(
    page: &mut Page,
    name: &str,
    label: &str,
    help: &str,
    peers: &Peers<'_>,
    of: fn(&PeerMetrics) -> &Transfers,
) {
    let used = peers.iter().map(|(id, peer)| (id, of(peer))).filter(|(_, transfers)| {
        transfers.running.get() + transfers.succeeded.get() + transfers.failed.get() > 0
    });
    let samples = used.map(|(id, transfers)| ([(label, id.as_str())], transfers.running.get()));
    page.family(name, "gauge", help, samples);
}

/// Writes a histogram of transfer durations for each peer.
fn took(
    page: &mut Page,
    name: &str,
    label: &str,
    help: &str,
    peers: &Peers<'_>,
    of: fn(&PeerMetrics) -> &Transfers,
) {
    let each = peers.iter().map(|(id, peer)| ([(label, id.as_str())], &of(peer).took));
    page.histograms(name, help, each);
}

pub(super) fn grpc(page: &mut Page, metrics: &Metrics) {
    // As in etcd, list the methods of `v3lockpb` and `v3electionpb` only after their first call.
    let shown = |method: &&Method| !method.service.starts_with("v3") || method.started.get() > 0;
    let methods: Vec<&Method> = metrics.calls.methods().iter().filter(shown).collect();
    let name = "grpc_server_handled_total";
    page.begin(name, "counter", "Calls that ended, by code, however they did.");
    for method in &methods {
        for (code, n) in CODES.iter().zip(&method.handled) {
            let labels = [
                ("grpc_code", *code),
                ("grpc_method", method.name),
                ("grpc_service", method.service),
                ("grpc_type", method.streams.label()),
            ];
            page.sample(name, &labels, n.get());
        }
    }
    let mut each = |name: &str, help: &str, of: fn(&Method) -> &Counter| {
        page.begin(name, "counter", help);
        methods.iter().for_each(|method| page.sample(name, &labels(method), of(method).get()));
    };
    each("grpc_server_msg_received_total", "Messages received.", |method| &method.received);
    each("grpc_server_msg_sent_total", "Messages sent.", |method| &method.sent);
    each("grpc_server_started_total", "Calls that began.", |method| &method.started);
    let timed =
        methods.iter().filter_map(|method| Some((labels(method), method.seconds.as_ref()?)));
    page.histograms("grpc_server_handling_seconds", "How long calls took.", timed);
}

fn labels(method: &Method) -> [(&'static str, &'static str); 3] {
    [
        ("grpc_method", method.name),
        ("grpc_service", method.service),
        ("grpc_type", method.streams.label()),
    ]
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use mainstay_metrics::Transfer;

    use super::*;

    #[test]
    fn snapshots_and_failures_of_members_are_on_the_page() {
        let peer = PeerMetrics::default();
        peer.received_failures.inc();
        let sent: &Arc<Transfers> = &peer.snapshots_sent;
        Transfer::begin(sent).succeed(Duration::from_secs(3));
        drop(Transfer::begin(sent));
        drop(Transfer::begin(&peer.snapshots_received));
        let _running = Transfer::begin(&peer.snapshots_received);
        let mut page = Page::default();
        let peers = [("2a".to_owned(), &peer)];
        messages(&mut page, &peers);
        snapshots(&mut page, &peers, 5);
        let text = page.into_text();
        for line in [
            "etcd_network_peer_received_failures_total{From=\"2a\"} 1",
            "etcd_network_snapshot_send_success{To=\"2a\"} 1",
            "etcd_network_snapshot_send_failures{To=\"2a\"} 1",
            "etcd_network_snapshot_send_inflights_total{To=\"2a\"} 0",
            "etcd_network_snapshot_send_total_duration_seconds_bucket{To=\"2a\",le=\"3.2\"} 1",
            "etcd_network_snapshot_receive_failures{From=\"2a\"} 1",
            "etcd_network_snapshot_receive_failures{From=\"UNKNOWN_SNAPSHOT_SENDER\"} 5",
            "etcd_network_snapshot_receive_inflights_total{From=\"2a\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
        assert!(!text.contains("receive_success"), "there was none");
    }
}
