//! Records runs of the Raft simulation for a public TLA+ spec of Raft, line by line. TLC then decides whether the spec
//! allows what the core did. So the judge knows nothing of this code.
//!
//! The spec is etcd-io/raft's `tla/etcdraft.tla`. `Traceetcdraft.tla` extends it and reads such lines.
//! `sim/TLA.md` explains how to run it, and gives the results.
//!
//! # The core's actions and the spec's names for them
//!
//! | the core | the spec |
//! |---|---|
//! | starts, from nothing or from its disk | `InitState` |
//! | begins a campaign | `BecomeCandidate`; it votes for itself by a message to itself, heard when the vote is durable |
//! | wins | `BecomeLeader`, then `Replicate` for its empty entry |
//! | gives up in its term | `BecomeFollower` |
//! | appends a command | `Replicate`; its disk has it when it hears its own `MsgAppResp` |
//! | commits, as leader | `Commit` |
//! | one [`Ready`](mainstay_raft::Ready) | `Send…` for each message, then `Ready`, with which all of it is durable and on its way |
//! | steps a message | `Receive…`, with the state *before* it; term, truncation, append, commit and response are its doing |
//! | says that its term is newer | a rejection of the request: `MsgAppResp` or `MsgVoteResp` |
//! | takes an append that begins below what is committed here | `Receive…` of the part above, which the leader is said to have sent as well: the spec, like etcd, would take nothing of the whole |
//!
//! The bootstrap position `i1@t1` is the spec's first entry, the one with the initial configuration.
//!
//! # What the spec cannot express
//!
//! The spec has no pre-votes, no queue of writes to a disk and no torn writes. It never forgets a commit index,
//! because its `Ready` is atomic. Its response to a snapshot has a kind that its own trace reader does not match.
//! Its membership changes differ as well: where a change comes too early, the spec appends an empty entry, and the
//! core rejects it.
//!
//! So a recorded run ([`Plan::for_spec`](super::Plan::for_spec)) has none of these, and no message arrives
//! twice. A power loss takes only what the core had not handed over. Disks are still slow, so promises leave late
//! and count late.
//!
//! The spec has no counterpart for these deliveries, so the network loses them:
//!
//! - A message that the spec does not know, if it would tell of a newer term or of a commit. An example is the
//!   response to a pre-vote that goes with a rejected vote.
//! - A request for a vote in a term whose leader the receiver knows, if the receiver has not voted in that term.
//!   The spec would grant it.
//! - An append that ends below the receiver's commit index, to which the spec responds with that index.
//! - An acceptance for which the spec's bag has no message.
//!
//! Reads, transfers, the quorum check, the protection of a leader from candidates and forwarded proposals need no
//! counterpart. The spec lets any node campaign or step down at any time, and it treats an ignored message as one
//! that never arrived.

mod line;
mod recorder;

use std::fmt;

use mainstay_raft::Random;

use self::line::Line;
pub(super) use self::recorder::Recorder;
use super::world::{Outcome, World};
use super::{Options, Plan, Violation, guarded};

/// A recorded run.
#[derive(Debug)]
pub struct Trace {
    lines: Vec<Line>,
}

impl Trace {
    /// Returns how many lines it has.
    pub fn len(&self) -> usize {
        self.lines.len()
    }

    /// Tells whether there are no lines. There are always some, because each initial member starts.
    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }
}

impl fmt::Display for Trace {
    /// Writes JSON lines, each with a newline at its end. The first fields are those of etcd's log. The script
    /// beside the spec sorts the lines by the second field, which is the line's place in the trace.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, line) in (FIRST_PLACE..).zip(&self.lines) {
            writeln!(f, r#"{{"level":"debug","ts":{place},{line}"#)?;
        }
        Ok(())
    }
}

/// All places have the same length, so they also sort correctly as text.
const FIRST_PLACE: u64 = 1_000_000_001;

/// How long the phase without faults lasts at the end, in election timeouts: enough for an election and a commit.
const CALM_TIMEOUTS: u64 = 6;

/// Runs a seed in the form for the spec, and records it. The recording contains the phase with faults
/// and a short phase without. It ends early with the step that exceeds `lines_max` lines.
///
/// The run's own properties are checked as well. The same seed gives the same bytes.
pub fn record(seed: u64, lines_max: usize) -> Result<Trace, Box<Violation>> {
    let mut rng = Random::new(seed);
    let plan = Plan::for_spec(&mut rng);
    let options = Options::default();
    guarded(seed, |at| {
        let mut world = World::new(plan, rng, &options);
        let held = weather(&mut world, lines_max);
        *at = world.now;
        held?;
        let recorder = world.recorder.take().expect("the plan asks for it");
        Ok(Trace { lines: recorder.into_lines().collect() })
    })
}

fn weather(world: &mut World, lines_max: usize) -> Outcome {
    let is_full = |world: &mut World| {
        world.recorder.as_ref().is_some_and(|recorder| recorder.len() >= lines_max)
    };
    let fault_duration = world.plan.fault_timeouts * world.plan.timeout();
    if world.run(fault_duration, is_full)? {
        return Ok(());
    }
    super::clear_up(world)?;
    let end = world.now + CALM_TIMEOUTS * world.plan.timeout();
    world.run(end, is_full).map(|_| ())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Returns the fields of a JSON object as text, and nested values as a whole. This is enough of a parser for
    /// lines without escapes.
    fn fields(object: &str) -> BTreeMap<&str, &str> {
        let inner = object.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
        let inner = inner.unwrap_or_else(|| panic!("no object: {object}"));
        let (mut depth, mut start, mut parts) = (0, 0, Vec::new());
        for (place, byte) in inner.bytes().enumerate() {
            match byte {
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth -= 1,
                b',' if depth == 0 => {
                    parts.push(&inner[start..place]);
                    start = place + 1;
                }
                _ => {}
            }
        }
        parts.push(&inner[start..]);
        parts
            .into_iter()
            .map(|part| {
                let (name, value) = part.split_once(':').expect("a name and a value");
                (name.trim_matches('"'), value)
            })
            .collect()
    }

    fn is_number(text: &str) -> bool {
        text.parse::<u64>().is_ok()
    }

    fn is_id(text: &str) -> bool {
        text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).is_some_and(is_number)
    }

    /// The fields that the spec reads in every line, and in a line about a message.
    fn assert_readable(line: &str) {
        let outer = fields(line);
        assert_eq!(outer["tag"], "\"trace\"", "{line}");
        let event = fields(outer["event"]);
        let state = fields(event["state"]);
        assert!(is_id(event["nid"]) && is_id(state["vote"]), "{line}");
        assert!(is_number(state["term"]) && is_number(state["commit"]), "{line}");
        assert!(is_number(event["log"]), "{line}");
        let roles = ["\"StateFollower\"", "\"StateCandidate\"", "\"StateLeader\""];
        assert!(roles.contains(&event["role"]), "{line}");
        assert!(event["conf"].starts_with("[[\"") && event["conf"].ends_with("],[]]"), "{line}");
        let name = event["name"].trim_matches('"');
        let bare = [
            "InitState",
            "BecomeCandidate",
            "BecomeLeader",
            "BecomeFollower",
            "Replicate",
            "Commit",
            "Ready",
        ];
        let Some(about) = name.strip_prefix("Send").or_else(|| name.strip_prefix("Receive")) else {
            assert!(bare.contains(&name) && !event.contains_key("msg"), "{line}");
            return;
        };
        let message = fields(event["msg"]);
        let kinds: &[&str] = match about {
            "RequestVoteRequest" => &["\"MsgVote\""],
            "RequestVoteResponse" => &["\"MsgVoteResp\""],
            "AppendEntriesRequest" => &["\"MsgApp\"", "\"MsgHeartbeat\""],
            "AppendEntriesResponse" => &["\"MsgAppResp\"", "\"MsgHeartbeatResp\""],
            _ => panic!("an event that the spec does not know: {line}"),
        };
        assert!(kinds.contains(&message["type"]), "{line}");
        assert!(is_id(message["from"]) && is_id(message["to"]), "{line}");
        for number in ["term", "entries", "logTerm", "index", "commit"] {
            assert!(is_number(message[number]), "{number}: {line}");
        }
        assert!(["true", "false"].contains(&message["reject"]), "{line}");
        let node = if name.starts_with("Send") { "from" } else { "to" };
        assert_eq!(event["nid"], message[node], "{line}");
    }

    #[test]
    fn a_seed_gives_the_same_bytes_twice_and_every_line_is_of_the_specs_form() {
        for seed in 0..20 {
            let once = record(seed, 3_000).expect("it holds").to_string();
            let again = record(seed, 3_000).expect("it holds").to_string();
            assert!(once == again, "seed {seed} gives two traces");
            once.lines().for_each(assert_readable);
        }
    }

    #[test]
    fn recorded_runs_have_elections_commits_restarts_and_rejections() {
        let (mut restarts, mut counts) = (0, [0; 5]);
        let names =
            ["BecomeLeader", "\"Commit\"", "ReceiveAppendEntriesRequest", "BecomeFollower", "true"];
        for seed in 0..20 {
            let trace = record(seed, 3_000).expect("it holds").to_string();
            let starts = |line: &&str| line.contains("InitState");
            restarts +=
                trace.lines().filter(starts).count() - trace.lines().take_while(starts).count();
            for (count, name) in counts.iter_mut().zip(names) {
                *count += trace.matches(name).count();
            }
        }
        let calm = "too calm to mean anything";
        assert!(restarts > 10, "{calm}: {restarts} restarts");
        assert!(counts.iter().all(|count| *count > 10), "{calm}: {names:?} {counts:?}");
    }

    #[test]
    fn a_trace_ends_soon_after_its_bound() {
        let trace = record(1, 100).expect("it holds");
        assert!((100..200).contains(&trace.len()), "{}", trace.len());
    }
}
