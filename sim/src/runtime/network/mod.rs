//! The simulated network: TCP-like byte streams, with every delay and loss decided by the seed.
//!
//! We don't use madsim's sockets, which have one latency for all links and refuse connections
//! across a partition immediately, whereas real ones hang. A *link* is one direction between two
//! hosts. A *packet* is the data of one write, a FIN or an RST. A single task, the *pump*, delivers
//! each packet when it is due.
//!
//! - Packet loss shows up as a retransmission delay, never as missing bytes.
//! - On a cut link, packets are retransmitted with exponential backoff. A sender that gets no
//!   acknowledgement for [`Params::give_up`] resets its own side, and its peer finds out only when
//!   it next sends.
//! - Connecting across a cut link times out. Connecting to a port without a listener is refused
//!   after one round trip.
//! - When a process is killed, its kernel closes its sockets with a FIN or an RST, which travel
//!   like any other packet.
//! - A machine without power sends nothing. Its peers get an RST only when they send to it after it
//!   has rebooted.
//! - On a link with a [`Bandwidth`], written data queues in the socket buffer, and the link serves
//!   its connections round-robin. A small message therefore waits behind the data of its own
//!   connection, but hardly behind that of others.
//!
//! Invariants:
//! - A stream's bytes arrive in order, exactly once and unmodified. Nothing arrives after a reset.
//! - A stream never delivers data that was written after its process died.
//! - In each direction, at most [`Params::window`] bytes are in flight or unread. Beyond that, the
//!   writer blocks.
//!
//! Not modelled: UDP (which the server doesn't use), slow start, and duplicate packets (which TCP
//! hides; `raft_sim` duplicates messages instead).

mod sockets;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use madsim::time::{Instant, TimeHandle};
use tokio::sync::mpsc;

pub use self::sockets::{Port, SimListener, SimStream};
use crate::runtime::memory::Heap;
use crate::runtime::rng::Rng;
use crate::runtime::time::Alarm;
use crate::runtime::trace::{Trace, lock};

pub const PEER_PORT: u16 = 2380;

/// The address of a simulated member or client machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Host(pub u32);

/// Settings that apply to every link.
#[derive(Clone, Debug)]
pub struct Params {
    /// The minimum and maximum one-way latency of a packet.
    pub delay: (Duration, Duration),
    /// Tail latency: how many packets per million get an extra delay, and its maximum.
    pub tail: (u32, Duration),
    /// How many packets per million are lost once and retransmitted.
    pub loss: u32,
    /// The retransmission timeout for such a packet.
    pub retransmit: Duration,
    /// How long a sender waits for an acknowledgement before it resets the connection (like
    /// `TCP_USER_TIMEOUT`). Also the connect timeout.
    pub give_up: Duration,
    /// How many bytes may be in flight or unread in one direction of a connection.
    pub window: usize,
    /// The most bytes that one `write` accepts. Larger writes are short.
    pub segment: usize,
}

impl Default for Params {
    fn default() -> Self {
        Self {
            delay: (Duration::from_micros(100), Duration::from_millis(2)),
            tail: (0, Duration::ZERO),
            loss: 0,
            retransmit: Duration::from_millis(200),
            give_up: Duration::from_secs(15),
            window: 1 << 20,
            segment: 1 << 16,
        }
    }
}

/// The throughput limit of a link.
#[derive(Clone, Copy, Debug)]
pub struct Bandwidth {
    /// Bytes per second, shared by all connections on the link.
    pub rate: usize,
    /// Overrides [`Params::window`] for each connection on the link.
    pub window: usize,
}

/// Event counts, so that a report can show which faults actually took effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub connected: u64,
    /// Connections that began with the HTTP/2 preface.
    pub http2: u64,
    /// Connections that began a TLS handshake.
    pub tls: u64,
    /// Connections that began with an HTTP/1.1 `GET` or `POST`.
    pub http1: u64,
    /// Connections that began with anything else.
    pub foreign: u64,
    pub rejected: u64,
    pub timed_out: u64,
    /// Connection ends that were reset, for any reason.
    pub resets: u64,
    /// Connection ends that timed out after [`Params::give_up`].
    pub gave_up: u64,
    pub packets: u64,
    /// Packets that were lost and retransmitted.
    pub lost: u64,
    /// Packets that got the tail latency.
    pub delayed: u64,
    /// Delivery and connection attempts that hit a cut link.
    pub held: u64,
    /// Writes that were accepted only in part.
    pub short_writes: u64,
    /// Writes that blocked on a full window.
    pub full_windows: u64,
}

/// The network of one run. Clones share it.
#[derive(Clone)]
pub struct Network {
    state: Arc<Mutex<State>>,
}

struct State {
    params: Params,
    rng: Rng,
    time: TimeHandle,
    trace: Trace,
    epochs: BTreeMap<Host, u64>,
    names: BTreeMap<String, Host>,
    listeners: BTreeMap<(Host, u16), mpsc::UnboundedSender<SimStream>>,
    /// How many active faults cut each link. It is a count, so that healing one of two overlapping
    /// faults leaves the link cut.
    cut: BTreeMap<(Host, Host), u32>,
    slow: BTreeMap<(Host, Host), Duration>,
    links: BTreeMap<(Host, Host), Link>,
    powered_off: BTreeSet<Host>,
    /// Hosts that refuse new connections to [`PEER_PORT`].
    refuses_peers: BTreeSet<Host>,
    /// New connections to [`PEER_PORT`] of the first host reach the second one.
    redirect: Option<(Host, Host)>,
    connections: BTreeMap<u64, Connection>,
    /// The pump's queue, ordered by due time and then by sequence number.
    due: BTreeMap<(Instant, u64), Due>,
    next: u64,
    pump: Arc<Alarm>,
    counters: Counters,
}

enum Due {
    /// The first in-flight packet of `(connection id, sending side)` arrives.
    Arrival(u64, usize),
    /// The link `(from, to)` has finished transmitting a packet, and can start the next one.
    Free(Host, Host),
}

/// The state of a link with a [`Bandwidth`].
struct Link {
    bandwidth: Bandwidth,
    /// The `(connection id, sending side)` pairs with unsent packets, in round-robin order.
    waiting: VecDeque<(u64, usize)>,
    is_busy: bool,
    /// Total bytes transmitted.
    sent: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Open,
    /// The process has closed the socket, or died.
    Closed,
    /// The connection was reset, but the process still holds the socket.
    Reset,
}

struct Connection {
    hosts: [Host; 2],
    sides: [Side; 2],
    /// Whether the listener has accepted it. Until then it sits in the kernel's backlog, and
    /// doesn't use one of the server's descriptors.
    accepted: bool,
    /// `pipes[i]` carries what side `i` sends. Side 0 connected, and side 1 listened.
    pipes: [Pipe; 2],
}

#[derive(Default)]
struct Pipe {
    /// Packets queued for a link with a [`Bandwidth`].
    unsent: VecDeque<Payload>,
    /// Packets in flight.
    queue: VecDeque<Packet>,
    /// Data that has arrived but has not been read.
    inbox: VecDeque<Bytes>,
    /// Bytes written but not yet read, which the window limits.
    bytes: usize,
    last_arrival: Option<Instant>,
    /// Since when packets have been arriving while the reverse link, and so their ACKs, is cut.
    unacknowledged: Option<Instant>,
    sent: bool,
    fin_sent: bool,
    fin_received: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

struct Packet {
    arrives: Instant,
    sent: Instant,
    backoff: Duration,
    payload: Payload,
}

enum Payload {
    Data(Bytes),
    Fin,
    Rst,
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl State {
    fn now(&self) -> Instant {
        self.time.now_instant()
    }

    fn delay(&mut self, from: Host, to: Host) -> Duration {
        let (low, high) = self.params.delay;
        let mut delay = self.rng.duration(low, high);
        self.counters.packets += 1;
        if self.rng.chance(self.params.tail.0) {
            self.counters.delayed += 1;
            delay += self.rng.duration(Duration::ZERO, self.params.tail.1);
        }
        if self.rng.chance(self.params.loss) {
            self.counters.lost += 1;
            delay += self.params.retransmit;
        }
        delay + self.slow.get(&(from, to)).copied().unwrap_or_default()
    }

    fn is_cut(&self, from: Host, to: Host) -> bool {
        self.cut.get(&(from, to)).is_some_and(|cuts| *cuts > 0)
            || self.powered_off.contains(&from)
            || self.powered_off.contains(&to)
    }

    fn epoch(&self, host: Host) -> u64 {
        self.epochs.get(&host).copied().unwrap_or_default()
    }

    /// Sends a packet from `side` of connection `id`, queueing it if the link has a bandwidth.
    fn send(&mut self, id: u64, side: usize, payload: Payload) {
        let Some(hosts) = self.connections.get(&id).map(|c| c.hosts) else { return };
        let from = hosts[side];
        let to = hosts[1 - side];
        if self.powered_off.contains(&from) {
            return;
        }
        let _simulator = Heap::NONE.enter();
        let Some(link) = self.links.get_mut(&(from, to)) else {
            return self.launch(id, side, payload, Duration::ZERO);
        };
        let connection = self.connections.get_mut(&id).expect("it was there a moment ago");
        let unsent = &mut connection.pipes[side].unsent;
        if unsent.is_empty() {
            link.waiting.push_back((id, side));
        }
        unsent.push_back(payload);
        if !link.is_busy {
            self.transmit(from, to);
        }
    }

    /// Transmits the next packet on an idle link, taking the connections round-robin.
    fn transmit(&mut self, from: Host, to: Host) {
        let Some(link) = self.links.get_mut(&(from, to)) else { return };
        link.is_busy = false;
        while let Some((id, side)) = link.waiting.pop_front() {
            // A reset may have removed the connection or its packets since it was queued.
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            let unsent = &mut connection.pipes[side].unsent;
            // Use 2 ms worth of data per packet, so that a fast link needs fewer simulation events.
            let most = (link.bandwidth.rate / 500).clamp(1_460, 64 << 10);
            let payload = match unsent.front_mut() {
                Some(Payload::Data(data)) if data.len() > most => {
                    Some(Payload::Data(data.split_to(most)))
                }
                _ => unsent.pop_front(),
            };
            let Some(payload) = payload else { continue };
            if !unsent.is_empty() {
                link.waiting.push_back((id, side));
            }
            let bytes = if let Payload::Data(data) = &payload { data.len() } else { 0 };
            let takes =
                Duration::from_nanos(bytes as u64 * 1_000_000_000 / link.bandwidth.rate as u64);
            link.is_busy = true;
            link.sent += bytes;
            self.launch(id, side, payload, takes);
            self.schedule(self.now() + takes, Due::Free(from, to));
            return;
        }
    }

    /// Puts a packet in flight. `takes` is its transmission time, which adds to the latency.
    fn launch(&mut self, id: u64, side: usize, payload: Payload, takes: Duration) {
        let hosts = self.connections[&id].hosts;
        let now = self.now();
        let due = now + takes + self.delay(hosts[side], hosts[1 - side]);
        let connection = self.connections.get_mut(&id).expect("it was there a moment ago");
        let pipe = &mut connection.pipes[side];
        let arrives = pipe.last_arrival.map_or(due, |last| last.max(due));
        pipe.last_arrival = Some(arrives);
        let first = pipe.queue.is_empty();
        pipe.queue.push_back(Packet { arrives, sent: now, backoff: Duration::ZERO, payload });
        if first {
            self.schedule(arrives, Due::Arrival(id, side));
        }
    }

    fn schedule(&mut self, at: Instant, due: Due) {
        self.next += 1;
        self.due.insert((at, self.next), due);
        self.pump.ring_at(&self.time, at);
    }

    /// Delivers everything that is due.
    fn pump(&mut self) {
        let now = self.now();
        while let Some(entry) = self.due.first_entry()
            && entry.key().0 <= now
        {
            match entry.remove() {
                Due::Arrival(id, side) => self.deliver(id, side, now),
                Due::Free(from, to) => self.transmit(from, to),
            }
        }
    }

    /// Delivers the first in-flight packet from `side`, or backs off if the link is cut.
    fn deliver(&mut self, id: u64, side: usize, now: Instant) {
        let Some(hosts) = self.connections.get(&id).map(|c| c.hosts) else { return };
        let from = hosts[side];
        let to = hosts[1 - side];
        let cut = self.is_cut(from, to);
        let reverse_cut = self.is_cut(to, from);
        let give_up = self.params.give_up;
        let connection = self.connections.get_mut(&id).expect("it was there a moment ago");
        let pipe = &mut connection.pipes[side];
        let Some(packet) = pipe.queue.front_mut() else { return };
        if packet.arrives > now {
            // A stale event for a packet that a reset dropped. The current head has its own event.
            return;
        }
        if cut {
            self.counters.held += 1;
            if now - packet.sent > give_up {
                self.give_up(id, side);
                return;
            }
            let shortest = Duration::from_millis(50);
            let longest = Duration::from_secs(2);
            packet.backoff = (packet.backoff * 2).clamp(shortest, longest);
            packet.arrives = now + packet.backoff;
            let at = packet.arrives;
            pipe.last_arrival = pipe.last_arrival.max(Some(at));
            self.schedule(at, Due::Arrival(id, side));
            return;
        }
        let packet = pipe.queue.pop_front().expect("it was just looked at");
        let payload = packet.payload;
        let took = now - packet.sent;
        let next = pipe.queue.front().map(|packet| packet.arrives.max(now));
        let (kind, len) = match &payload {
            Payload::Data(data) => ("data", data.len()),
            Payload::Fin => ("fin", 0),
            Payload::Rst => ("rst", 0),
        };
        self.trace.note(kind, [id, side as u64, len as u64]);
        crate::runtime::recording::arrived(from.0, to.0, took, kind, len);
        let silence =
            if reverse_cut { Some(*pipe.unacknowledged.get_or_insert(now)) } else { None };
        pipe.unacknowledged = silence;
        let mut needs_rst = false;
        match (connection.sides[1 - side], payload) {
            (Side::Open, Payload::Data(data)) => {
                pipe.inbox.push_back(data);
                wake(&mut pipe.reader);
            }
            (Side::Open, Payload::Fin) => {
                pipe.fin_received = true;
                wake(&mut pipe.reader);
            }
            (Side::Open, Payload::Rst) => self.reset_side(id, 1 - side),
            (_, Payload::Data(_)) => needs_rst = true,
            (_, Payload::Fin | Payload::Rst) => {}
        }
        if needs_rst {
            self.send(id, 1 - side, Payload::Rst);
        }
        if let Some(next) = next {
            self.schedule(next, Due::Arrival(id, side));
        }
        if silence.is_some_and(|since| now - since > give_up) {
            self.give_up(id, side);
        }
        self.remove_if_over(id);
    }

    fn give_up(&mut self, id: u64, side: usize) {
        self.counters.gave_up += 1;
        self.reset_side(id, side);
        self.remove_if_over(id);
    }

    /// Resets one side: its process gets `ECONNRESET`, and the packets that it has in flight are
    /// dropped.
    fn reset_side(&mut self, id: u64, side: usize) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.pipes[side].queue.clear();
        connection.pipes[side].unsent.clear();
        if connection.sides[side] == Side::Open {
            connection.sides[side] = Side::Reset;
            self.counters.resets += 1;
        }
        wake(&mut connection.pipes[side].writer);
        wake(&mut connection.pipes[1 - side].reader);
    }

    /// Closes one side. Like Linux, sends an RST if there is unread data, and a FIN otherwise.
    fn close_side(&mut self, id: u64, side: usize) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let was = std::mem::replace(&mut connection.sides[side], Side::Closed);
        let unread = !connection.pipes[1 - side].inbox.is_empty();
        let fin_sent = connection.pipes[side].fin_sent;
        if was == Side::Open {
            if unread {
                self.send(id, side, Payload::Rst);
            } else if !fin_sent {
                self.send(id, side, Payload::Fin);
            }
        }
        self.remove_if_over(id);
    }

    fn remove_if_over(&mut self, id: u64) {
        let over = self.connections.get(&id).is_some_and(|c| {
            !c.sides.contains(&Side::Open)
                && c.pipes.iter().all(|pipe| pipe.queue.is_empty() && pipe.unsent.is_empty())
        });
        if over {
            self.connections.remove(&id);
        }
    }

    fn connections_of(&self, host: Host) -> Vec<(u64, usize)> {
        let sides = self
            .connections
            .iter()
            .flat_map(|(id, c)| [(*id, 0, c.hosts[0]), (*id, 1, c.hosts[1])]);
        sides.filter(|(_, _, h)| *h == host).map(|(id, side, _)| (id, side)).collect()
    }
}

impl Network {
    /// Creates a network without hosts, and spawns the pump on the caller's madsim node.
    pub fn new(params: Params, rng: Rng, trace: Trace) -> Self {
        let state = State {
            params,
            rng,
            time: TimeHandle::current(),
            trace,
            epochs: BTreeMap::new(),
            names: BTreeMap::new(),
            listeners: BTreeMap::new(),
            cut: BTreeMap::new(),
            slow: BTreeMap::new(),
            links: BTreeMap::new(),
            powered_off: BTreeSet::new(),
            refuses_peers: BTreeSet::new(),
            redirect: None,
            connections: BTreeMap::new(),
            due: BTreeMap::new(),
            next: 0,
            pump: Arc::default(),
            counters: Counters::default(),
        };
        let network = Self { state: Arc::new(Mutex::new(state)) };
        let pumped = network.clone();
        let alarm = lock(&network.state).pump.clone();
        drop(madsim::task::spawn(std::future::poll_fn(move |cx| {
            alarm.set(cx.waker());
            lock(&pumped.state).pump();
            Poll::<()>::Pending
        })));
        network
    }

    /// Registers `host` under the `name` that others connect to.
    pub fn add_host(&self, host: Host, name: &str) {
        let mut state = lock(&self.state);
        state.epochs.entry(host).or_default();
        state.names.insert(name.to_owned(), host);
    }

    /// Returns the network handle for a new process on `host`, and invalidates earlier handles.
    pub fn boot(&self, host: Host) -> Port {
        let mut state = lock(&self.state);
        let epoch = state.epochs.entry(host).or_default();
        *epoch += 1;
        let epoch = *epoch;
        drop(state);
        Port { network: self.clone(), host, epoch }
    }

    /// Blocks all packets from `from` to `to`. The reverse direction is unaffected.
    pub fn cut(&self, from: Host, to: Host) {
        *lock(&self.state).cut.entry((from, to)).or_default() += 1;
    }

    /// Undoes one call of [`cut`](Self::cut).
    pub fn heal(&self, from: Host, to: Host) {
        lock(&self.state).cut.entry((from, to)).and_modify(|cuts| *cuts = cuts.saturating_sub(1));
    }

    /// Undoes all cuts, added delays and [`Network::reject_dials`]. Hosts without power stay off.
    pub fn heal_all(&self) {
        let mut state = lock(&self.state);
        state.cut.clear();
        state.slow.clear();
        state.refuses_peers.clear();
    }

    /// Sets whether `to` refuses new connections to [`PEER_PORT`]. Existing ones keep working.
    pub fn reject_dials(&self, to: Host, reject: bool) {
        let mut state = lock(&self.state);
        if reject {
            state.refuses_peers.insert(to);
        } else {
            state.refuses_peers.remove(&to);
        }
    }

    /// Sends new connections to [`PEER_PORT`] of the first host to the second one, as a load
    /// balancer would. `None` ends that.
    pub fn redirect_peers(&self, redirect: Option<(Host, Host)>) {
        lock(&self.state).redirect = redirect;
    }

    /// Counts the connections for which `host` holds a file descriptor.
    pub fn sockets(&self, host: Host) -> usize {
        let state = lock(&self.state);
        let mine = |c: &Connection| {
            let held = |i: &usize| c.sides[*i] != Side::Closed && (*i == 0 || c.accepted);
            (0..2).filter(|i| c.hosts[*i] == host && held(i)).count()
        };
        state.connections.values().map(mine).sum()
    }

    /// Adds `by` to the latency from `from` to `to`, replacing any earlier addition.
    pub fn slow(&self, from: Host, to: Host, by: Duration) {
        lock(&self.state).slow.insert((from, to), by);
    }

    /// Limits the bandwidth from `from` to `to` for the rest of the run.
    pub fn limit(&self, from: Host, to: Host, bandwidth: Bandwidth) {
        let idle = Link { bandwidth, waiting: VecDeque::new(), is_busy: false, sent: 0 };
        lock(&self.state).links.entry((from, to)).or_insert(idle).bandwidth = bandwidth;
    }

    /// Returns how many bytes a link has transmitted since [`Network::limit`] was first called for
    /// it.
    pub fn sent(&self, from: Host, to: Host) -> usize {
        lock(&self.state).links.get(&(from, to)).map_or(0, |link| link.sent)
    }

    pub fn set_params(&self, params: Params) {
        lock(&self.state).params = params;
    }

    /// Resets both sides of every connection between `a` and `b`, and returns how many there were.
    pub fn reset_between(&self, a: Host, b: Host) -> usize {
        let mut state = lock(&self.state);
        let met: Vec<u64> = state
            .connections
            .iter()
            .filter(|(_, c)| c.hosts == [a, b] || c.hosts == [b, a])
            .map(|(id, _)| *id)
            .collect();
        for id in &met {
            state.reset_side(*id, 0);
            state.reset_side(*id, 1);
            state.remove_if_over(*id);
        }
        met.len()
    }

    /// Does what the kernel does when the process on `host` dies: closes its listeners and
    /// connections.
    pub fn kill(&self, host: Host) {
        let mut state = lock(&self.state);
        state.end_process(host);
        for (id, side) in state.connections_of(host) {
            state.close_side(id, side);
        }
    }

    /// Drops `host`'s connections without telling its peers. It is unreachable until
    /// [`Network::power_on`].
    pub fn power_off(&self, host: Host) {
        let mut state = lock(&self.state);
        state.end_process(host);
        state.powered_off.insert(host);
        for (id, side) in state.connections_of(host) {
            // A loopback connection is listed twice, and may have been removed after its first
            // side.
            let Some(connection) = state.connections.get_mut(&id) else { continue };
            connection.pipes[side].queue.clear();
            connection.pipes[side].unsent.clear();
            connection.sides[side] = Side::Closed;
            state.remove_if_over(id);
        }
    }

    /// Makes `host` reachable again. It answers data on its old connections with an RST.
    pub fn power_on(&self, host: Host) {
        lock(&self.state).powered_off.remove(&host);
    }

    pub fn counters(&self) -> Counters {
        lock(&self.state).counters
    }
}

impl State {
    fn end_process(&mut self, host: Host) {
        *self.epochs.entry(host).or_default() += 1;
        self.listeners.retain(|(h, _), _| *h != host);
    }

    /// Creates a connection and returns its `[client, server]` ends, or `None` if `to` refuses it.
    fn establish(
        &mut self,
        network: &Network,
        from: Host,
        to: Host,
        port: u16,
    ) -> Option<[SimStream; 2]> {
        let refuses_peers = port == PEER_PORT && self.refuses_peers.contains(&to);
        if refuses_peers
            || self.listeners.get(&(to, port)).is_none_or(mpsc::UnboundedSender::is_closed)
        {
            self.counters.rejected += 1;
            return None;
        }
        let id = self.next;
        self.next += 1;
        let hosts = [from, to];
        let sides = [Side::Open; 2];
        self.connections
            .insert(id, Connection { hosts, sides, accepted: false, pipes: Default::default() });
        self.counters.connected += 1;
        let stream = |side, name| SimStream { network: network.clone(), id, side, name };
        let near = stream(0, format!("{}:{port}", self.name(to)));
        let far = stream(1, format!("{}:{}", self.name(from), 40_000 + id % 20_000));
        Some([near, far])
    }

    fn name(&self, host: Host) -> &str {
        self.names.iter().find(|(_, h)| **h == host).map_or("unnamed", |(name, _)| name)
    }
}

#[cfg(test)]
mod tests;
