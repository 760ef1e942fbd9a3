//! Golden scripts for the rules of the membership. Each change is encoded as the context of an
//! entry and decoded again, as in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use bytes::Bytes;
use mainstay_golden::{Interpreter, Line, check_all};
use mainstay_storage::{Table, Write};
use mainstay_types::{ClusterId, FormatLevel, Index, NodeId};

use super::reconfig::{self, Reachable};
use super::{Alarm, Alarms, Change, Member, Membership, downgrade_target, membership};

struct World {
    membership: Membership,
    alarms: Alarms,
    rows: BTreeMap<(Table, Bytes), Bytes>,
}

impl World {
    fn new() -> Self {
        let membership = Membership::new(ClusterId(0xc1));
        let mut world = Self { alarms: Alarms::default(), rows: BTreeMap::new(), membership };
        let row = world.membership.cluster_row();
        world.store(vec![row], &mut String::new());
        world
    }

    fn store(&mut self, writes: Vec<Write>, out: &mut String) {
        for write in writes {
            let name = format!("{}/{}", write.table.name(), write.key.escape_ascii());
            match write.value {
                Some(value) => {
                    let text = String::from_utf8_lossy(&value).replace('\0', "\\0");
                    let _ = writeln!(out, "stored {name} {text}");
                    self.rows.insert((write.table, write.key), value);
                }
                None => {
                    let _ = writeln!(out, "dropped {name}");
                    self.rows
                        .remove(&(write.table, write.key))
                        .expect("only what is there is dropped");
                }
            }
        }
    }

    fn load(&self) -> (Membership, Alarms) {
        let rows =
            self.rows.iter().map(|((table, key), value)| (*table, key.clone(), value.clone()));
        let membership = Membership::load(rows.clone().filter(|row| row.0 != Table::Alarms))
            .expect("the rows are ours");
        let alarms = rows.filter(|row| row.0 == Table::Alarms).map(|(_, key, value)| (key, value));
        (membership, Alarms::load(alarms).expect("the rows are ours"))
    }

    fn change(&mut self, change: &Change, out: &mut String) {
        let change = Change::parse(change.kind(), change.id(), &change.context())
            .expect("it was written so");
        let mut writes = Vec::new();
        match self.membership.apply(&change, &mut writes) {
            Ok(()) => self.store(writes, out),
            Err(error) => {
                assert!(writes.is_empty(), "a rejected change wrote something");
                let _ = writeln!(out, "rejected: {error}");
            }
        }
    }
}

fn urls(line: &Line) -> Vec<String> {
    line.options.iter().filter(|(key, _)| key == "url").map(|(_, value)| value.clone()).collect()
}

fn ids(line: &Line, key: &str) -> BTreeSet<NodeId> {
    let list = line.get(key).unwrap_or_default().split(',').filter(|id| !id.is_empty());
    list.map(|id| NodeId(id.parse().expect("a member's id"))).collect()
}

fn verdict(result: Result<(), reconfig::UnsafeChange>) -> String {
    result.map_or_else(|error| format!("rejected: {error}"), |()| "may be proposed".into())
}

/// Returns the member that a command is about.
fn id(line: &Line) -> NodeId {
    NodeId(line.arg(0).parse().expect("a member's id"))
}

fn reachable(line: &Line) -> Reachable {
    let settled = ids(line, "settled");
    let mut connected = ids(line, "connected");
    connected.extend(&settled);
    Reachable { own: NodeId(line.number("own", 1)), settled, connected }
}

fn parse_change(line: &Line) -> Change {
    let id = id(line);
    match line.name.as_str() {
        "add" => {
            let mut member = Member::new(id, urls(line));
            member.learner = line.has("learner");
            let learners_max = line.get("max").map(|max| max.parse().expect("a number"));
            Change::Add { member, learners_max }
        }
        "promote" => Change::Promote(id),
        "remove" => Change::Remove(id),
        "replace" => {
            let new = NodeId(line.number("by", 0));
            Change::Replace { old: id, new, store_id: line.number("store", 0), promote: false }
        }
        "update" => Change::Update { id, peer_urls: urls(line) },
        other => panic!("no change {other}"),
    }
}

impl World {
    fn bootstrap(&mut self, line: &Line, out: &mut String) {
        let members: Vec<_> =
            line.options.iter().map(|(name, url)| (name.clone(), vec![url.clone()])).collect();
        match membership::bootstrap(&members, "token") {
            Ok((cluster, changes)) => {
                let _ = writeln!(out, "cluster {:x}", cluster.0);
                for change in &changes {
                    self.change(change, out);
                }
            }
            Err(name) => *out = format!("rejected: {name}"),
        }
    }

    fn downgrade(&mut self, line: &Line, out: &mut String) {
        let mut writes = Vec::new();
        match line.arg(0) {
            "cancel" => self.membership.cancel_downgrade(&mut writes),
            target => {
                let target = downgrade_target(target).expect("a version");
                match self.membership.may_downgrade(target) {
                    Ok(()) => self.membership.downgrade(target, &mut writes),
                    Err(error) => drop(writeln!(out, "rejected: {error}")),
                }
            }
        }
        self.store(writes, out);
    }

    fn alarm(&mut self, line: &Line, out: &mut String) {
        let alarm = Alarm { kind: line.number("kind", 1), member: line.number("member", 1) };
        let mut writes = Vec::new();
        let done = match line.arg(0) {
            "on" => self.alarms.activate(alarm, &mut writes).into_iter().collect(),
            "off" => self.alarms.deactivate(alarm, &mut writes).into_iter().collect(),
            _ => self.alarms.list(alarm.kind),
        };
        self.store(writes, out);
        for Alarm { kind, member } in done {
            let _ = writeln!(out, "kind {kind} of member {member}");
        }
    }
}

impl Interpreter for World {
    fn run(&mut self, line: &Line) -> String {
        let mut out = String::new();
        match line.name.as_str() {
            "bootstrap" => self.bootstrap(line, &mut out),
            "add" | "promote" | "remove" | "replace" | "update" => {
                self.change(&parse_change(line), &mut out);
            }
            "publish" => {
                let mut writes = Vec::new();
                let name = line.get("name").unwrap_or_default();
                let is_known = self.membership.publish(id(line), name, &urls(line), &mut writes);
                if !is_known {
                    out.push_str("no such member\n");
                }
                self.store(writes, &mut out);
            }
            "tie" => {
                let mut writes = Vec::new();
                let tied =
                    self.membership.tie_store(id(line), line.number("store", 0), &mut writes);
                if let Err(error) = tied {
                    let _ = writeln!(out, "rejected: {error}");
                }
                self.store(writes, &mut out);
            }
            "current" => out = self.membership.current_id(id(line)).0.to_string(),
            "level" => {
                let level = line.arg(0).parse().expect("a level");
                let mut writes = Vec::new();
                self.membership.raise_level(FormatLevel::new(level), &mut writes);
                self.store(writes, &mut out);
            }
            "version" => {
                let mut writes = Vec::new();
                self.membership.set_version(line.arg(0).parse().expect("a version"), &mut writes);
                self.store(writes, &mut out);
            }
            "downgrade" => self.downgrade(line, &mut out),
            "alarm" => self.alarm(line, &mut out),
            "may_add" => {
                let learner = line.has("learner");
                out = verdict(reconfig::may_add(&self.membership, learner, &reachable(line)));
            }
            "may_remove" => {
                out = verdict(reconfig::may_remove(&self.membership, id(line), &reachable(line)));
            }
            "may_promote" => {
                let matched = line.get("matched").map(|m| Index(m.parse().expect("an index")));
                let last = Index(line.number("last", 100));
                let strict = !line.has("lax");
                out = verdict(reconfig::may_promote(&self.membership, matched, last, strict));
            }
            "list" => {
                for member in self.membership.members() {
                    let _ = writeln!(out, "{}", member.to_json());
                }
            }
            other => panic!("no command {other}"),
        }
        self.membership.check();
        assert_eq!(
            self.load(),
            (self.membership.clone(), self.alarms.clone()),
            "memory and rows differ"
        );
        if out.is_empty() { "nothing".into() } else { out }
    }
}

#[test]
fn scripts_print_what_they_say() {
    check_all(concat!(env!("CARGO_MANIFEST_DIR"), "/src/cluster/testscripts"), World::new);
}

#[test]
fn damaged_rows_are_named_and_not_guessed() {
    let bytes = Bytes::from_static;
    for (table, key, value) in [
        (Table::Members, bytes(b"zz"), bytes(b"{}")),
        (Table::Members, bytes(b"8"), bytes(b"{")),
        (Table::Members, bytes(b"8"), bytes(br#"{"id":9}"#)),
        (Table::Members, bytes(b"8"), bytes(br#"{"id":8,"isWitness":true}"#)),
        (Table::Cluster, bytes(b"quorum"), bytes(b"2")),
        (Table::MembersRemoved, bytes(b"-1"), bytes(b"removed")),
        (Table::Cluster, bytes(b"clusterVersion"), bytes(b"three")),
        (Table::Cluster, bytes(b"clusterID"), bytes(b"1234567")),
    ] {
        let error =
            Membership::load([(table, key.clone(), value)].into_iter()).expect_err("it is damaged");
        assert_eq!((error.table, error.key), (table, key));
    }
    assert!(Alarms::load([(bytes(b"1234"), Bytes::new())].into_iter()).is_err());
}

#[test]
fn an_alarm_is_automatic_only_if_no_client_has_raised_it() {
    let alarm = super::Alarm { kind: super::alarms::NOSPACE, member: 7 };
    let member = true;
    let client = false;
    for raisers in [&[member][..], &[client], &[member, client], &[client, member]] {
        let mut alarms = Alarms::default();
        let mut writes = Vec::new();
        for is_member in raisers {
            let raise = if *is_member { Alarms::activate_automatic } else { Alarms::activate };
            raise(&mut alarms, alarm, &mut writes);
        }
        assert_eq!(alarms.is_automatic(alarm), raisers == [member], "{raisers:?}");
        let row = writes.pop().map(|write| (write.key, write.value.expect("it is on")));
        assert_eq!(Alarms::load(row.into_iter()), Ok(alarms));
    }
}
