//! The simulated network: byte streams between machines. The seed decides every delay and loss.
//!
//! madsim's own sockets have one latency for all links, and reject a connection over a cut link at
//! once. The streams here behave like a kernel's TCP instead. A *link* is one direction between two
//! machines. A *packet* is the data of one write, the end of a stream (FIN), or its abort (RST).
//! One task, the *pump*, delivers each packet when it is due:
//!
//! - A lost packet causes a delay until it is sent again, and never missing bytes. TCP is reliable
//!   until it resets.
//! - Over a cut link, a packet is sent again with growing pauses. If a sender hears nothing back
//!   for [`Params::give_up`], it resets its own side. The other side notices only when it sends.
//! - A connection over a cut link times out. A connection to a port that nobody listens on is
//!   rejected after a round trip.
//! - When a process is killed, its kernel closes its streams by FIN or RST, which travel like all
//!   packets.
//! - A machine without power sends nothing. Its peers hear nothing until it has restarted and they
//!   send again. Then they get an RST.
//! - A link may have a [`Bandwidth`]. Then written data waits in the socket's buffer, and the link
//!   sends one packet of each connection in turn. So a small message waits for the data of its own
//!   connection, but hardly for that of others.
//!
//! Invariants:
//! - The bytes of a stream arrive in order, once and unchanged. After a reset, nothing more
//!   arrives.
//! - A stream never delivers anything that was written after the death of its process.
//! - In each direction, at most [`Params::window`] bytes are on their way or unread. A writer that
//!   has more must wait.
//!
//! Left out: datagrams, which no server here uses; slow start; and duplicate packets, which TCP
//! hides. The Raft simulation at level 0 duplicates messages instead.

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

/// The port on which members listen for one another.
pub const PEER_PORT: u16 = 2380;

/// A simulated machine, of a server or of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Host(pub u32);

/// The properties of the whole network.
#[derive(Clone, Debug)]
pub struct Params {
    /// The shortest and longest delay of a packet.
    pub delay: (Duration, Duration),
    /// How many of a million packets wait in a long queue, and the longest such wait.
    pub tail: (u32, Duration),
    /// How many of a million packets are lost once and sent again.
    pub loss: u32,
    /// The pause before a lost packet is sent again.
    pub retransmit: Duration,
    /// How long a sender waits for a sign of the other side before it gives up a stream.
    pub give_up: Duration,
    /// The bytes that may be on their way or unread in one direction.
    pub window: usize,
    /// The most bytes that one write accepts.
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

/// The limits of a link.
#[derive(Clone, Copy, Debug)]
pub struct Bandwidth {
    /// The bytes per second, which all connections share.
    pub rate: usize,
    /// The bytes that each connection may have in its sockets and on their way. It replaces
    /// [`Params::window`].
    pub window: usize,
}

/// Counts what happened on the network, so that a report can show which faults took effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Connections made.
    pub connected: u64,
    /// Connections that spoke HTTP/2.
    pub http2: u64,
    /// Connections that began a TLS handshake.
    pub tls: u64,
    /// Connections that spoke HTTP/1.1, by probes.
    pub http1: u64,
    /// Connections that spoke anything else.
    pub foreign: u64,
    /// Connections rejected.
    pub rejected: u64,
    /// Connections that timed out.
    pub timed_out: u64,
    /// Sides of streams that were reset, for whatever reason.
    pub resets: u64,
    /// Sides of streams that gave up because they heard nothing.
    pub gave_up: u64,
    /// Packets sent.
    pub packets: u64,
    /// Packets that were lost once.
    pub lost: u64,
    /// Packets that met a long queue.
    pub delayed: u64,
    /// Packets that met a cut link.
    pub held: u64,
    /// Writes that were accepted only in part.
    pub short_writes: u64,
    /// Writes that had to wait until the other side had read.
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
    /// The number of cuts of each link. Faults overlap, and one must not heal the cut of another.
    cut: BTreeMap<(Host, Host), u32>,
    slow: BTreeMap<(Host, Host), Duration>,
    links: BTreeMap<(Host, Host), Link>,
    silent: BTreeSet<Host>,
    /// Members that no other member can open a connection to.
    undialled: BTreeSet<Host>,
    connections: BTreeMap<u64, Connection>,
    /// What the pump has to do, by the time when it is due.
    due: BTreeMap<(Instant, u64), Due>,
    next: u64,
    pump: Arc<Alarm>,
    counters: Counters,
}

enum Due {
    /// The first packet of a pipe arrives.
    Arrival(u64, usize),
    /// A link has sent a packet, and is free for the next one.
    Free(Host, Host),
}

/// A link with a bandwidth.
struct Link {
    bandwidth: Bandwidth,
    /// The pipes with unsent packets, in the order of their turns.
    waiting: VecDeque<(u64, usize)>,
    is_busy: bool,
    /// The bytes that it has sent.
    sent: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Open,
    /// Its owner has closed it, or died.
    Closed,
    /// It was reset, and its owner has not closed it yet.
    Reset,
}

struct Connection {
    hosts: [Host; 2],
    sides: [Side; 2],
    /// The listening process has accepted it. Until then, it belongs to the kernel and uses no
    /// descriptor of the process.
    accepted: bool,
    /// `pipes[i]` leads from side `i` to the other.
    pipes: [Pipe; 2],
}

#[derive(Default)]
struct Pipe {
    /// Packets that wait for a link with a bandwidth.
    unsent: VecDeque<What>,
    /// Packets on their way.
    queue: VecDeque<Packet>,
    /// Bytes that have arrived and were not read.
    inbox: VecDeque<Bytes>,
    /// Bytes on their way or unread.
    bytes: usize,
    last_arrival: Option<Instant>,
    /// Since when nothing has come back for the delivered packets.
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
    what: What,
}

enum What {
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
            || self.silent.contains(&from)
            || self.silent.contains(&to)
    }

    fn epoch(&self, host: Host) -> u64 {
        self.epochs.get(&host).copied().unwrap_or_default()
    }

    /// Sends a packet from one side of a connection.
    fn send(&mut self, id: u64, side: usize, what: What) {
        let Some(hosts) = self.connections.get(&id).map(|c| c.hosts) else { return };
        let (from, to) = (hosts[side], hosts[1 - side]);
        if self.silent.contains(&from) {
            return;
        }
        let _simulator = Heap::NONE.enter();
        let Some(link) = self.links.get_mut(&(from, to)) else {
            return self.launch(id, side, what, Duration::ZERO);
        };
        let connection = self.connections.get_mut(&id).expect("it was there a moment ago");
        let unsent = &mut connection.pipes[side].unsent;
        if unsent.is_empty() {
            link.waiting.push_back((id, side));
        }
        unsent.push_back(what);
        if !link.is_busy {
            self.transmit(from, to);
        }
    }

    /// Lets a free link send a packet of the pipe whose turn it is.
    fn transmit(&mut self, from: Host, to: Host) {
        let Some(link) = self.links.get_mut(&(from, to)) else { return };
        link.is_busy = false;
        while let Some((id, side)) = link.waiting.pop_front() {
            // A reset may have removed the packets.
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            let unsent = &mut connection.pipes[side].unsent;
            // A fast link has large packets, which saves the simulation time.
            let most = (link.bandwidth.rate / 500).clamp(1_460, 64 << 10);
            let what = match unsent.front_mut() {
                Some(What::Data(data)) if data.len() > most => {
                    Some(What::Data(data.split_to(most)))
                }
                _ => unsent.pop_front(),
            };
            let Some(what) = what else { continue };
            if !unsent.is_empty() {
                link.waiting.push_back((id, side));
            }
            let bytes = if let What::Data(data) = &what { data.len() } else { 0 };
            let takes =
                Duration::from_nanos(bytes as u64 * 1_000_000_000 / link.bandwidth.rate as u64);
            (link.is_busy, link.sent) = (true, link.sent + bytes);
            self.launch(id, side, what, takes);
            self.schedule(self.now() + takes, Due::Free(from, to));
            return;
        }
    }

    /// Puts a packet on its way. Its last byte leaves after `takes`.
    fn launch(&mut self, id: u64, side: usize, what: What, takes: Duration) {
        let (hosts, now) = (self.connections[&id].hosts, self.now());
        let due = now + takes + self.delay(hosts[side], hosts[1 - side]);
        let connection = self.connections.get_mut(&id).expect("it was there a moment ago");
        let pipe = &mut connection.pipes[side];
        let arrives = pipe.last_arrival.map_or(due, |last| last.max(due));
        pipe.last_arrival = Some(arrives);
        let first = pipe.queue.is_empty();
        pipe.queue.push_back(Packet { arrives, sent: now, backoff: Duration::ZERO, what });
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

    /// Delivers the first packet of a pipe, or schedules it again.
    fn deliver(&mut self, id: u64, side: usize, now: Instant) {
        let Some(hosts) = self.connections.get(&id).map(|c| c.hosts) else { return };
        let (from, to) = (hosts[side], hosts[1 - side]);
        let (cut, mute) = (self.is_cut(from, to), self.is_cut(to, from));
        let give_up = self.params.give_up;
        let connection = self.connections.get_mut(&id).expect("it was there a moment ago");
        let pipe = &mut connection.pipes[side];
        let Some(packet) = pipe.queue.front_mut() else { return };
        if packet.arrives > now {
            // This was scheduled for a packet that a reset has removed. The present packet has a
            // time of its own.
            return;
        }
        if cut {
            self.counters.held += 1;
            if now - packet.sent > give_up {
                self.give_up(id, side);
                return;
            }
            let (shortest, longest) = (Duration::from_millis(50), Duration::from_secs(2));
            packet.backoff = (packet.backoff * 2).clamp(shortest, longest);
            packet.arrives = now + packet.backoff;
            let at = packet.arrives;
            pipe.last_arrival = pipe.last_arrival.max(Some(at));
            self.schedule(at, Due::Arrival(id, side));
            return;
        }
        let packet = pipe.queue.pop_front().expect("it was just looked at");
        let (what, took) = (packet.what, now - packet.sent);
        let next = pipe.queue.front().map(|packet| packet.arrives.max(now));
        let (kind, len) = match &what {
            What::Data(data) => ("data", data.len()),
            What::Fin => ("fin", 0),
            What::Rst => ("rst", 0),
        };
        self.trace.note(kind, [id, side as u64, len as u64]);
        crate::runtime::recording::arrived(from.0, to.0, took, kind, len);
        let silence = if mute { Some(*pipe.unacknowledged.get_or_insert(now)) } else { None };
        pipe.unacknowledged = silence;
        let mut response = false;
        match (connection.sides[1 - side], what) {
            (Side::Open, What::Data(data)) => {
                pipe.inbox.push_back(data);
                wake(&mut pipe.reader);
            }
            (Side::Open, What::Fin) => {
                pipe.fin_received = true;
                wake(&mut pipe.reader);
            }
            (Side::Open, What::Rst) => self.reset_side(id, 1 - side),
            (_, What::Data(_)) => response = true,
            (_, What::Fin | What::Rst) => {}
        }
        if response {
            self.send(id, 1 - side, What::Rst);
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

    /// Resets one side. Its owner sees an error, and its packets on their way are lost.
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

    /// The owner of one side closes it or dies, and its kernel tells the other side.
    fn close_side(&mut self, id: u64, side: usize) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let was = std::mem::replace(&mut connection.sides[side], Side::Closed);
        let unread = !connection.pipes[1 - side].inbox.is_empty();
        let fin_sent = connection.pipes[side].fin_sent;
        if was == Side::Open {
            if unread {
                self.send(id, side, What::Rst);
            } else if !fin_sent {
                self.send(id, side, What::Fin);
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
    /// Creates a network without hosts in the current simulation. The pump is a task of the caller.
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
            silent: BTreeSet::new(),
            undialled: BTreeSet::new(),
            connections: BTreeMap::new(),
            due: BTreeMap::new(),
            next: 0,
            pump: Arc::default(),
            counters: Counters::default(),
        };
        let network = Self { state: Arc::new(Mutex::new(state)) };
        let (pumped, alarm) = (network.clone(), lock(&network.state).pump.clone());
        drop(madsim::task::spawn(std::future::poll_fn(move |cx| {
            alarm.set(cx.waker());
            lock(&pumped.state).pump();
            Poll::<()>::Pending
        })));
        network
    }

    /// Gives a host a name, so that others can connect to it.
    pub fn add_host(&self, host: Host, name: &str) {
        let mut state = lock(&self.state);
        state.epochs.entry(host).or_default();
        state.names.insert(name.to_owned(), host);
    }

    /// Starts a process on a host. Earlier processes have no effect any more.
    pub fn boot(&self, host: Host) -> Port {
        let mut state = lock(&self.state);
        let epoch = state.epochs.entry(host).or_default();
        *epoch += 1;
        let epoch = *epoch;
        drop(state);
        Port { network: self.clone(), host, epoch }
    }

    /// Cuts one direction between two hosts.
    pub fn cut(&self, from: Host, to: Host) {
        *lock(&self.state).cut.entry((from, to)).or_default() += 1;
    }

    /// Undoes one call of [`cut`](Self::cut).
    pub fn heal(&self, from: Host, to: Host) {
        lock(&self.state).cut.entry((from, to)).and_modify(|cuts| *cuts = cuts.saturating_sub(1));
    }

    /// Heals every cut and slow link. Hosts without power stay silent.
    pub fn heal_all(&self) {
        let mut state = lock(&self.state);
        state.cut.clear();
        state.slow.clear();
        state.undialled.clear();
    }

    /// Rejects new connections to the port that a member has for its peers, or accepts them again.
    pub fn reject_dials(&self, to: Host, reject: bool) {
        let mut state = lock(&self.state);
        if reject {
            state.undialled.insert(to);
        } else {
            state.undialled.remove(&to);
        }
    }

    /// Counts the sockets that a host's processes have open.
    pub fn sockets(&self, host: Host) -> usize {
        let state = lock(&self.state);
        let mine = |c: &Connection| {
            let held = |i: &usize| c.sides[*i] != Side::Closed && (*i == 0 || c.accepted);
            (0..2).filter(|i| c.hosts[*i] == host && held(i)).count()
        };
        state.connections.values().map(mine).sum()
    }

    /// Adds a delay to every packet in one direction.
    pub fn slow(&self, from: Host, to: Host, by: Duration) {
        lock(&self.state).slow.insert((from, to), by);
    }

    /// Gives one direction between two hosts a bandwidth, for the rest of the run.
    pub fn limit(&self, from: Host, to: Host, bandwidth: Bandwidth) {
        let idle = Link { bandwidth, waiting: VecDeque::new(), is_busy: false, sent: 0 };
        lock(&self.state).links.entry((from, to)).or_insert(idle).bandwidth = bandwidth;
    }

    /// Returns how many bytes a link has sent since it got a bandwidth.
    pub fn sent(&self, from: Host, to: Host) -> usize {
        lock(&self.state).links.get(&(from, to)).map_or(0, |link| link.sent)
    }

    /// Changes the properties of the network from now on.
    pub fn set_params(&self, params: Params) {
        lock(&self.state).params = params;
    }

    /// Resets every connection between two hosts, both sides at once; returns how many there were.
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

    /// A process died. Its ports close, and the kernel closes its streams.
    pub fn kill(&self, host: Host) {
        let mut state = lock(&self.state);
        state.end_process(host);
        for (id, side) in state.connections_of(host) {
            state.close_side(id, side);
        }
    }

    /// A machine lost its power. It sends nothing until [`Network::power_on`].
    pub fn power_off(&self, host: Host) {
        let mut state = lock(&self.state);
        state.end_process(host);
        state.silent.insert(host);
        for (id, side) in state.connections_of(host) {
            // A connection of a host to itself is listed twice, and may be over after its first
            // side.
            let Some(connection) = state.connections.get_mut(&id) else { continue };
            connection.pipes[side].queue.clear();
            connection.pipes[side].unsent.clear();
            connection.sides[side] = Side::Closed;
            state.remove_if_over(id);
        }
    }

    /// The power is back. The machine responds to packets of earlier connections with a reset.
    pub fn power_on(&self, host: Host) {
        lock(&self.state).silent.remove(&host);
    }

    /// Returns the counts so far.
    pub fn counters(&self) -> Counters {
        lock(&self.state).counters
    }
}

impl State {
    fn end_process(&mut self, host: Host) {
        *self.epochs.entry(host).or_default() += 1;
        self.listeners.retain(|(h, _), _| *h != host);
    }

    /// A SYN arrived. Makes the connection and gives the far side to the listener, or returns the
    /// reason against it.
    fn establish(
        &mut self,
        network: &Network,
        from: Host,
        to: Host,
        port: u16,
    ) -> Option<[SimStream; 2]> {
        let undialled = port == PEER_PORT && self.undialled.contains(&to);
        if undialled || self.listeners.get(&(to, port)).is_none_or(mpsc::UnboundedSender::is_closed)
        {
            self.counters.rejected += 1;
            return None;
        }
        let id = self.next;
        self.next += 1;
        let (hosts, sides) = ([from, to], [Side::Open; 2]);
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
