//! Runs a seed and records it as a trace for the TLA+ spec. [`super::tla`] describes the format.

use std::fmt;

use mainstay_raft::Random;

use super::tla::Line;
use super::world::{Outcome, World};
use super::{Options, Plan, Violation, catch_violation};

/// A recorded run.
#[derive(Debug)]
pub struct Trace {
    lines: Vec<Line>,
}

impl Trace {
    pub fn len(&self) -> usize {
        self.lines.len()
    }

    /// Never `true` in practice, because each node's start is a line.
    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }
}

impl fmt::Display for Trace {
    /// Writes one JSON object per line, starting with the same fields as etcd's log. The spec's
    /// validation script sorts by the second field, `ts`, so we put the line number there.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, line) in (FIRST_TS..).zip(&self.lines) {
            writeln!(f, r#"{{"level":"debug","ts":{place},{line}"#)?;
        }
        Ok(())
    }
}

/// The first `ts`. It gives all values the same number of digits, so that they also sort as text.
const FIRST_TS: u64 = 1_000_000_001;

/// The length of the final fault-free phase in election timeouts, enough for an election and a
/// commit.
const HEALED_TIMEOUTS: u64 = 6;

/// Runs `seed` with [`Plan::for_spec`], and records the fault phase and a short fault-free phase.
/// Stops early after the event with which the trace reaches `lines_max` lines.
///
/// The usual invariants are checked too. The same seed always gives the same trace.
pub fn record(seed: u64, lines_max: usize) -> Result<Trace, Box<Violation>> {
    let mut rng = Random::new(seed);
    let plan = Plan::for_spec(&mut rng);
    let options = Options::default();
    catch_violation(seed, |at| {
        let mut world = World::new(plan, rng, &options);
        let held = run_phases(&mut world, lines_max);
        *at = world.now;
        held?;
        let recorder = world.recorder.take().expect("the plan asks for it");
        Ok(Trace { lines: recorder.into_lines().collect() })
    })
}

fn run_phases(world: &mut World, lines_max: usize) -> Outcome {
    let is_full = |world: &mut World| {
        world.recorder.as_ref().is_some_and(|recorder| recorder.len() >= lines_max)
    };
    let fault_duration = world.plan.fault_timeouts * world.plan.timeout();
    if world.run(fault_duration, is_full)? {
        return Ok(());
    }
    super::heal_all(world)?;
    let end = world.now + HEALED_TIMEOUTS * world.plan.timeout();
    world.run(end, is_full).map(|_| ())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn text(value: &Value) -> &str {
        value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
    }

    fn is_id(value: &Value) -> bool {
        text(value).parse::<u64>().is_ok()
    }

    /// Asserts that `line` has all the fields that the spec reads.
    fn assert_readable(line: &str) {
        let outer: Value = serde_json::from_str(line).expect(line);
        assert_eq!(outer["tag"], "trace", "{line}");
        let event = &outer["event"];
        let state = &event["state"];
        let message = &event["msg"];
        assert!(is_id(&event["nid"]) && is_id(&state["vote"]), "{line}");
        assert!(state["term"].is_u64() && state["commit"].is_u64(), "{line}");
        assert!(event["log"].is_u64(), "{line}");
        let roles = ["StateFollower", "StateCandidate", "StateLeader"];
        assert!(roles.contains(&text(&event["role"])), "{line}");
        assert!(is_id(&event["conf"][0][0]) && event["conf"][1] == json!([]), "{line}");
        let name = text(&event["name"]);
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
            assert!(bare.contains(&name) && message.is_null(), "{line}");
            return;
        };
        let kinds: &[&str] = match about {
            "RequestVoteRequest" => &["MsgVote"],
            "RequestVoteResponse" => &["MsgVoteResp"],
            "AppendEntriesRequest" => &["MsgApp", "MsgHeartbeat"],
            "AppendEntriesResponse" => &["MsgAppResp", "MsgHeartbeatResp"],
            _ => panic!("an event that the spec does not know: {line}"),
        };
        assert!(kinds.contains(&text(&message["type"])), "{line}");
        assert!(is_id(&message["from"]) && is_id(&message["to"]), "{line}");
        for number in ["term", "entries", "logTerm", "index", "commit"] {
            assert!(message[number].is_u64(), "{number}: {line}");
        }
        assert!(message["reject"].is_boolean(), "{line}");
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
        let mut restarts = 0;
        let mut counts = [0; 5];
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
