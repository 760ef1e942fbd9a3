//! Golden scripts for small clusters of bare cores. A file in `testscripts/` shows one situation.
//!
//! | command | does |
//! |---|---|
//! | `cluster 3 election=10 inflight=4 …` | starts the initial members n1 to n3 |
//! | `joiner 4` | starts a node with an empty log |
//! | `campaign 1`, `tick 1 5` | lets time pass at n1: until it campaigns, or the given number of ticks |
//! | `deliver 1>2 Append` | delivers waiting messages in order; both filters are optional |
//! | `drop …`, `again …` | loses the messages; delivers them and keeps a copy |
//! | `settle 1 2` | delivers messages between these nodes, or between all, until there are none |
//! | `lead 1` | makes n1 the leader without output |
//! | `propose 1 x`, `change 1 +4 ~5 -2`, `update 1 x` | proposes a command, a change, an update |
//! | `read 1 7`, `transfer 1 2`, `trim 1 5` | starts read 7 at n1; transfers leadership to n2; trims the log up to 5 |
//! | `retain 1 3`, `fetch 1`, `fetch 1 fail` | n1 keeps the entries from 3 onwards on disk; reads three that the core has asked for; cannot read them |
//! | `opening 1 x`, `elsewhere 1 9 2` | n1 begins its terms with the command x; hears that another member has committed index 9 of term 2 |
//! | `hold 1`, `release 1` | n1's disk stops writing; writes everything again |
//! | `write 1`, `persist 1 2` | n1's disk writes its oldest hand-over; reports only ticket 2 |
//! | `reject 1`, `lag 1`, `apply 1` | n1's machine rejects changes; stops applying; applies everything now |
//! | `crash 1`, `restart 1` | n1 loses all data that is not durable; starts from the durable data |
//! | `forget 1 5` | while n1 is down, its disk loses the durable entries from 5 on |
//! | `lost 1 2`, `unreachable 1 2` | n1's connection to n2 broke; a message from n1 to n2 could not be delivered |
//! | `snapshot 1 2`, `sent 1 2 ok` | n2's driver has staged n1's state; n1 gets the report about the transfer |
//! | `install 2` | n2 has installed the snapshot |
//! | `status 1`, `log 1` | shows the state of the node; shows its log |

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;

use bytes::Bytes;
use mainstay_golden::{Interpreter, Line, check_all, replay};
use mainstay_types::{Index, LogPosition, NodeId, Term};

use super::*;

/// One core with a disk and a machine in memory.
struct Host {
    node: Option<Node>,
    hard: HardState,
    base: LogPosition,
    entries: Vec<Entry>,
    conf: ConfState,
    applied: LogPosition,
    /// Hand-overs that the disk has not written yet.
    queue: VecDeque<Ready>,
    log_reads: Vec<crate::LogRead>,
    holds: bool,
    lags: bool,
    rejects: bool,
    delivered: VecDeque<Entry>,
    installing: Option<SnapshotMeta>,
}

#[derive(Default)]
struct Stage {
    hosts: BTreeMap<NodeId, Host>,
    wire: VecDeque<Envelope>,
    config: BTreeMap<String, u64>,
    lives: u64,
    next: u64,
    out: String,
}

fn id(word: &str) -> NodeId {
    NodeId(word.parse().unwrap_or_else(|_| panic!("{word:?} is not a node")))
}

fn number(word: &str) -> u64 {
    word.parse().unwrap_or_else(|_| panic!("{word:?} is not a number"))
}

impl Stage {
    fn say(&mut self, line: impl AsRef<str>) {
        self.out.push_str(line.as_ref());
        self.out.push('\n');
    }

    fn host(&mut self, id: NodeId) -> &mut Host {
        self.hosts.get_mut(&id).unwrap_or_else(|| panic!("there is no {id}"))
    }

    fn node(&mut self, id: NodeId) -> &mut Node {
        self.host(id).node.as_mut().unwrap_or_else(|| panic!("{id} is dead"))
    }

    fn config(&self, id: NodeId) -> Config {
        let mut config = Config::new(id);
        let get = |name: &str| self.config.get(name).copied();
        config.election_ticks = get("election").map_or(10, |n| u32::try_from(n).unwrap());
        config.pre_vote = get("prevote") != Some(0);
        config.initial_election_tick_advance = get("tick_advance") == Some(1);
        config.append_bytes_max = get("append").unwrap_or(config.append_bytes_max);
        config.inflight_max = get("inflight").map_or(256, |n| usize::try_from(n).unwrap());
        config.uncommitted_bytes_max = get("uncommitted").unwrap_or(config.uncommitted_bytes_max);
        config.committed_entries_max = get("page").map_or(4096, |n| usize::try_from(n).unwrap());
        config
    }

    fn add(&mut self, id: NodeId, restored: Restored) {
        let host = Host {
            node: None,
            hard: restored.hard_state,
            base: restored.base,
            entries: Vec::new(),
            conf: restored.conf_state,
            applied: restored.base,
            queue: VecDeque::new(),
            log_reads: Vec::new(),
            holds: false,
            lags: false,
            rejects: false,
            delivered: VecDeque::new(),
            installing: None,
        };
        self.hosts.insert(id, host);
        self.start(id);
    }

    fn start(&mut self, id: NodeId) {
        self.lives += 1;
        let config = self.config(id);
        let seed = id.get() * 1_000 + self.lives;
        let host = self.host(id);
        let restored = Restored {
            hard_state: host.hard,
            conf_state: host.conf.clone(),
            base: host.base,
            entries: host.entries.clone(),
            applied: host.applied.index,
            seed,
        };
        match Node::new(config, restored) {
            Ok(node) => host.node = Some(node),
            Err(error) => self.say(format!("{id} refuses to start: {error}")),
        }
    }

    fn step(&mut self, id: NodeId, input: Input) {
        self.node(id).step(input);
        self.drive(id);
    }

    fn drive(&mut self, id: NodeId) {
        self.node(id).check();
        while let Some(ready) = self.node(id).take_ready() {
            self.handle_ready(id, ready);
        }
    }

    fn handle_ready(&mut self, id: NodeId, mut ready: Ready) {
        if let Some(soft) = ready.soft_state {
            let leader = soft.leader.map_or("nobody".to_owned(), |leader| leader.to_string());
            self.say(format!("{id} {:?} in {}, {leader} leads", soft.role, soft.term));
        }
        for violation in &ready.violations {
            self.say(format!("{id} VIOLATION {violation}"));
        }
        self.send(std::mem::take(&mut ready.messages_now));
        if let Some(meta) = ready.install.take() {
            self.say(format!("{id} is to install {}", meta.position));
            self.host(id).installing = Some(meta);
        }
        let committed = std::mem::take(&mut ready.committed);
        for read in &ready.reads {
            self.say(format!("{id} may read #{} at {}", read.id.0, read.index));
        }
        for read in &ready.failed_reads {
            self.say(format!("{id} gives up read #{}: {}", read.id.0, read.reason));
        }
        for rejected in &ready.rejected {
            self.say(format!("{id} rejected: {}", rejected.reason));
        }
        for read in &ready.log_reads {
            self.say(format!("{id} must read its log from {} for {}", read.from, read.to));
            self.host(id).log_reads.push(*read);
        }
        for request in &ready.snapshots_to_send {
            let SnapshotRequest { to, at_least, .. } = request;
            self.say(format!("{id} must send {to} a snapshot of at least {at_least}"));
        }
        if let Some(ticket) = ready.ticket {
            let mut line = format!("{id} writes {ticket}");
            if let Some(HardState { term, vote, commit }) = ready.hard_state {
                let vote = vote.map_or("nobody".to_owned(), |vote| vote.to_string());
                let _ = write!(line, " ({term}, vote {vote}, commit {commit})");
            }
            if let Some(from) = ready.truncate_from {
                let _ = write!(line, " cut from {from}");
            }
            if !ready.entries.is_empty() {
                let _ = write!(line, " {}", show_entries(&ready.entries));
            }
            self.say(line);
            self.host(id).queue.push_back(ready);
            if !self.host(id).holds {
                self.write_all(id);
            }
        }
        if !committed.is_empty() {
            self.say(format!("{id} delivers {}", show_entries(&committed)));
            self.host(id).delivered.extend(committed);
            if !self.host(id).lags {
                self.apply(id);
            }
        }
    }

    fn write_all(&mut self, id: NodeId) {
        while self.write_oldest(id) {}
    }

    fn write_oldest(&mut self, id: NodeId) -> bool {
        let Some(ready) = self.host(id).queue.pop_front() else { return false };
        self.write(id, &ready);
        self.step(id, Input::Persisted(ready.ticket.expect("it was queued for its ticket")));
        self.send(ready.messages_after_persist);
        true
    }

    fn write(&mut self, id: NodeId, ready: &Ready) {
        let host = self.host(id);
        host.hard = ready.hard_state.unwrap_or(host.hard);
        if let Some(from) = ready.truncate_from {
            host.entries.retain(|entry| entry.index < from);
        }
        host.entries.extend(ready.entries.iter().cloned());
    }

    fn apply(&mut self, id: NodeId) {
        while let Some(entry) = self.host(id).delivered.pop_front() {
            let host = self.host(id);
            host.applied = entry.position();
            if let Payload::ConfChange(change) = &entry.payload {
                let next = if host.rejects { None } else { host.conf.changed(change).ok() };
                let accepted = next.is_some();
                host.conf = next.unwrap_or_else(|| host.conf.clone());
                let conf = show_conf(&host.conf);
                self.say(format!("{id} applies {}: {conf}", entry.index));
                self.node(id).step(Input::ConfApplied { index: entry.index, accepted });
            }
        }
        let applied = self.host(id).applied.index;
        self.step(id, Input::Applied(applied));
    }

    fn send(&mut self, envelopes: Vec<Envelope>) {
        for envelope in envelopes {
            let Envelope { from, to, term, message } = &envelope;
            self.say(format!("  {from} → {to} {term} {}", show_message(message)));
            self.wire.push_back(envelope);
        }
    }

    /// Takes matching messages from the network. The words may name a sender and receiver (`1>2`,
    /// `1>`, `>2`) and a kind.
    fn take(&mut self, words: &[&str]) -> Vec<Envelope> {
        let matches = |envelope: &Envelope| {
            words.iter().all(|word| match word.split_once('>') {
                Some((from, to)) => {
                    (from.is_empty() || id(from) == envelope.from)
                        && (to.is_empty() || id(to) == envelope.to)
                }
                None => *word == envelope.message.name(),
            })
        };
        let wire = std::mem::take(&mut self.wire);
        let (taken, left): (Vec<_>, Vec<_>) = wire.into_iter().partition(matches);
        self.wire = left.into();
        taken
    }

    fn deliver(&mut self, envelopes: Vec<Envelope>) {
        for envelope in envelopes {
            let to = envelope.to;
            if self.hosts.get(&to).is_some_and(|host| host.node.is_some()) {
                self.step(to, Input::Message(envelope));
            }
        }
    }

    fn settle(&mut self, among: &BTreeSet<NodeId>) {
        for _ in 0..200 {
            let inside = |e: &Envelope| among.contains(&e.from) && among.contains(&e.to);
            let (now, later): (VecDeque<_>, VecDeque<_>) =
                std::mem::take(&mut self.wire).into_iter().partition(inside);
            self.wire = later;
            if now.is_empty() {
                return;
            }
            self.deliver(now.into());
        }
        panic!("it does not settle");
    }

    fn campaign(&mut self, id: NodeId) {
        for _ in 0..100 {
            let before = self.node(id).role();
            let asked = self.wire.len();
            self.step(id, Input::Tick);
            let asks = |e: &Envelope| ["PreVote", "Vote"].contains(&e.message.name());
            let asks = self.wire.iter().skip(asked).any(asks);
            if asks || self.node(id).role() != before {
                return;
            }
        }
        self.say(format!("{id} does not campaign"));
    }

    fn propose(&mut self, id: NodeId, payload: Payload) {
        self.next += 1;
        let proposal = Proposal { id: ProposalId { boot: 1, sequence: self.next }, payload };
        self.step(id, Input::Propose(proposal));
    }

    fn show_status(&mut self, node: NodeId) {
        let status = self.node(node).status();
        let leader = status.leader.map_or("nobody".to_owned(), |id| id.to_string());
        let mut line = format!(
            "{node} {:?} {} follows {leader}; commit {} applied {} durable {} last {}; {}",
            status.role,
            status.term,
            status.commit,
            status.applied,
            status.durable,
            status.last,
            show_conf(&status.conf_state)
        );
        for (peer, p) in &status.peers {
            let _ = write!(line, "\n  {peer} {:?} matched {} next {}", p.state, p.matched, p.next);
            if p.inflight > 0 {
                let _ = write!(line, " inflight {}", p.inflight);
            }
        }
        self.say(line);
    }

    fn show_log(&mut self, node: NodeId) {
        let host = &self.hosts[&node];
        let core = host.node.as_ref().expect("it lives");
        let first = core.base().index.get() + 1;
        let entries: Vec<Entry> = (first..=core.last().index.get())
            .filter_map(|index| core.entry_at(Index(index)).cloned())
            .collect();
        self.say(format!("{node} {}", show_entries(&entries)));
    }
}

impl Interpreter for Stage {
    #[expect(clippy::too_many_lines, reason = "a flat match with one arm for each command")]
    fn run(&mut self, line: &Line) -> String {
        let words: Vec<&str> = line.text.split_whitespace().collect();
        let (verb, rest) = words.split_first().expect("a command has a verb");
        match (*verb, rest) {
            ("cluster", [count, options @ ..]) => {
                for option in options {
                    let (name, value) = option.split_once('=').expect("an option is name=number");
                    self.config.insert(name.to_owned(), number(value));
                }
                for node in 1..=number(count) {
                    self.add(NodeId(node), Restored::bootstrap((1..=number(count)).map(NodeId), 0));
                }
            }
            ("joiner", [node]) => self.add(id(node), Restored::joiner(0)),
            ("campaign", [node]) => self.campaign(id(node)),
            ("lead", [node]) => {
                self.campaign(id(node));
                let all = self.hosts.keys().copied().collect();
                self.settle(&all);
                assert_eq!(self.node(id(node)).role(), Role::Leader, "{node} does not lead");
            }
            ("tick", [node]) => self.step(id(node), Input::Tick),
            ("tick", [node, times]) => {
                (0..number(times)).for_each(|_| self.step(id(node), Input::Tick));
            }
            ("deliver", filter) => {
                let taken = self.take(filter);
                self.deliver(taken);
            }
            ("again", filter) => {
                let taken = self.take(filter);
                self.deliver(taken.clone());
                self.wire.extend(taken);
            }
            ("drop", filter) => drop(self.take(filter)),
            ("settle", []) => {
                let all = self.hosts.keys().copied().collect();
                self.settle(&all);
            }
            ("settle", some) => self.settle(&some.iter().map(|word| id(word)).collect()),
            ("propose", [node, text]) => {
                self.propose(id(node), Payload::Command(Bytes::from((*text).to_owned())));
            }
            ("change", [node, item]) => {
                let (sign, member) = item.split_at(1);
                let item = match sign {
                    "+" => ConfChangeItem::AddVoter(id(member)),
                    "~" => ConfChangeItem::AddLearner(id(member)),
                    "-" => ConfChangeItem::Remove(id(member)),
                    _ => panic!("{item:?} is no change"),
                };
                let change = ConfChange::member(item, Bytes::new());
                self.propose(id(node), Payload::ConfChange(change));
            }
            ("update", [node, text]) => {
                let change = ConfChange::update(Bytes::from((*text).to_owned()));
                self.propose(id(node), Payload::ConfChange(change));
            }
            ("read", [node, read]) => self.step(id(node), Input::ReadIndex(ReadId(number(read)))),
            ("transfer", [node, to]) => self.step(id(node), Input::TransferLeader(id(to))),
            ("trim", [node, index]) => {
                let index = Index(number(index));
                self.step(id(node), Input::Trim(index));
            }
            ("retain", [node, index]) => {
                self.step(id(node), Input::Retained(Some(Index(number(index)))))
            }
            ("opening", [node, text]) => {
                self.step(id(node), Input::Opening(Bytes::from((*text).to_owned())));
            }
            ("elsewhere", [node, index, term]) => {
                let position =
                    LogPosition { term: Term(number(term)), index: Index(number(index)) };
                self.step(id(node), Input::CommittedElsewhere(position));
            }
            ("fetch", [node, fails @ ..]) => {
                let host = self.host(id(node));
                let read = host.log_reads.remove(0);
                let entries = host.entries.iter().filter(|entry| entry.index >= read.from);
                let entries = entries.take(if fails.is_empty() { 3 } else { 0 }).cloned().collect();
                self.step(id(node), Input::LogRead(read, entries));
            }
            ("hold", [node]) => self.host(id(node)).holds = true,
            ("release", [node]) => {
                self.host(id(node)).holds = false;
                self.write_all(id(node));
            }
            ("write", [node]) => {
                assert!(self.write_oldest(id(node)), "{node}'s disk holds nothing")
            }
            ("persist", [node, ticket]) => {
                let wanted = number(ticket);
                let is = |ready: &Ready| ready.ticket.is_some_and(|t| t.number == wanted);
                let queue = &self.host(id(node)).queue;
                let ready = queue.iter().find(|ready| is(ready)).expect("a held ticket").clone();
                self.step(id(node), Input::Persisted(ready.ticket.expect("it has one")));
            }
            ("reject", [node]) => self.host(id(node)).rejects = true,
            ("lag", [node]) => self.host(id(node)).lags = true,
            ("apply", [node]) => {
                self.host(id(node)).lags = false;
                self.apply(id(node));
            }
            ("crash", [node]) => {
                let host = self.host(id(node));
                host.node = None;
                host.queue.clear();
                host.delivered.clear();
                host.installing = None;
            }
            ("forget", [node, index]) => {
                let index = Index(number(index));
                let host = self.host(id(node));
                host.entries.retain(|entry| entry.index < index);
                host.hard.commit = host.hard.commit.min(index.prev().expect("an entry's index"));
            }
            ("restart", [node]) => self.start(id(node)),
            ("lost", [node, peer]) => self.step(id(node), Input::PeerConnectionLost(id(peer))),
            ("unreachable", [node, peer]) => self.step(id(node), Input::PeerUnreachable(id(peer))),
            ("snapshot", [from, to]) => {
                let from = id(from);
                let to = id(to);
                let term = self.node(from).term();
                let host = self.host(from);
                let meta = SnapshotMeta { position: host.applied, conf_state: host.conf.clone() };
                let request = SnapshotRequest { to, term, at_least: Index(0) };
                self.step(to, Input::Message(request.envelope(from, meta)));
            }
            ("sent", [node, peer, outcome]) => {
                let at = self.host(id(node)).applied.index;
                let to = id(peer);
                let ok = *outcome == "ok";
                self.step(id(node), Input::SnapshotSent { to, ok, at });
            }
            ("install", [node]) => {
                let host = self.host(id(node));
                let meta = host.installing.take().expect("something is to be installed");
                host.base = meta.position;
                host.entries.clear();
                host.applied = meta.position;
                host.conf = meta.conf_state.clone();
                host.delivered.clear();
                self.step(id(node), Input::SnapshotInstalled(meta));
            }
            ("status", [node]) => self.show_status(id(node)),
            ("log", [node]) => self.show_log(id(node)),
            _ => panic!("{:?} is not a command", line.text),
        }
        std::mem::take(&mut self.out)
    }
}

fn show_entries(entries: &[Entry]) -> String {
    let one = |entry: &Entry| {
        let what = match &entry.payload {
            Payload::Empty => "∅".to_owned(),
            Payload::Command(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            Payload::ConfChange(change) => match &change.kind {
                ConfChangeKind::Update => "update".to_owned(),
                ConfChangeKind::Member(ConfChangeItem::AddVoter(id)) => format!("+{id}"),
                ConfChangeKind::Member(ConfChangeItem::AddLearner(id)) => format!("~{id}"),
                ConfChangeKind::Member(ConfChangeItem::Remove(id)) => format!("-{id}"),
                ConfChangeKind::Member(ConfChangeItem::Replace { old, new }) => {
                    format!("{old}>{new}")
                }
            },
        };
        format!("{}={what}", entry.position())
    };
    let all: Vec<String> = entries.iter().map(one).collect();
    format!("[{}]", all.join(" "))
}

fn show_conf(conf: &ConfState) -> String {
    let ids =
        |ids: &BTreeSet<NodeId>| ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
    let mut text = format!("voters {}", ids(&conf.voters));
    if !conf.learners.is_empty() {
        let _ = write!(text, ", learners {}", ids(&conf.learners));
    }
    text
}

fn show_message(message: &Message) -> String {
    let name = message.name();
    let yes = |granted: &bool| if *granted { "yes" } else { "no" };
    match message {
        Message::PreVote { next_term, last, commit } => {
            format!("{name} for {next_term}, log to {last}, commit {commit}")
        }
        Message::PreVoteResponse { next_term, granted, commit } => {
            format!("{name} for {next_term}: {}, commit {commit}", yes(granted))
        }
        Message::Vote { last, commit, transfer } => {
            let by = if *transfer { ", by transfer" } else { "" };
            format!("{name}, log to {last}, commit {commit}{by}")
        }
        Message::VoteResponse { granted } => format!("{name}: {}", yes(granted)),
        Message::Append { prev, entries, commit } => {
            format!("{name} after {prev} {} commit {commit}", show_entries(entries))
        }
        Message::AppendResponse(AppendResponse::Accept { matched }) => format!("Accept {matched}"),
        Message::AppendResponse(AppendResponse::Reject { prev, hint }) => {
            format!("Reject {prev}, try {hint}")
        }
        Message::Heartbeat { commit, round } => format!("{name} commit {commit} round {round}"),
        Message::HeartbeatResponse { round } => format!("{name} round {round}"),
        Message::InstallSnapshot { meta } => format!("{name} {}", meta.position),
        Message::Propose { proposals } => format!("{name} {} command(s)", proposals.len()),
        Message::ProposeRejected { reason, .. } => format!("{name}: {reason}"),
        // These numbers are random, so they are not shown.
        Message::ReadIndex { .. } => name.to_owned(),
        Message::ReadIndexResponse { index, .. } => match index {
            Some(index) => format!("{name} {index}"),
            None => format!("{name}: none"),
        },
        Message::TimeoutNow | Message::NewerTerm => name.to_owned(),
    }
}

#[test]
fn scripts_show_the_effects_they_record() {
    check_all(concat!(env!("CARGO_MANIFEST_DIR"), "/src/testscripts"), Stage::default);
}

#[test]
fn the_same_inputs_give_the_same_outputs() {
    let script = "(cluster 3)\n(lead 1)\npropose 1 a\nread 2 1\nsettle\nlost 2 1\nlost 3 \
                  1\nsettle 2 3\n---\n";
    assert_eq!(replay(script, &mut Stage::default()), replay(script, &mut Stage::default()));
}

#[test]
fn a_log_that_lost_committed_entries_is_rejected() {
    let mut restored = Restored::bootstrap([NodeId(1)], 0);
    restored.hard_state = HardState { term: Term(2), vote: None, commit: Index(5) };
    let rejected = Node::new(Config::new(NodeId(1)), restored).map(|node| node.commit());
    let last = LogPosition::new(Index(1), Term(1));
    assert_eq!(rejected, Err(RestoreError::CommitBeyondLog { commit: Index(5), last }));
}

#[test]
fn a_torn_hand_over_lifts_the_term_to_that_of_the_log() {
    let mut restored = Restored::bootstrap([NodeId(1)], 0);
    restored.hard_state.vote = Some(NodeId(7));
    let term = Term(4);
    let index = Index(2);
    restored.entries.push(Entry { term, index, payload: Payload::Empty });
    let node = Node::new(Config::new(NodeId(1)), restored).expect("nothing was promised in t4");
    assert_eq!(node.term(), term);
}
