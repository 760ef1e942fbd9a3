//! A model checker for the promises of this crate.
//!
//! Three members decide with the real `decide_with`, `grant` and `plan`, while an operator makes
//! mistakes. The search begins with each of the `openings`, and then tries every sequence of
//! mistakes within a bound. It checks each event for safety, and checks from each state that the
//! cluster heals once the operator has cleaned up.
//!
//! The ignored test goes deeper. `MODEL_BOUNDS=2,1` gives it two mistakes and one race.
//!
//! The model leaves out etcd as a peer, crashes within a step, and a leader that has not yet
//! noticed the loss of its quorum. The simulator covers those.

mod log;
mod member;
mod operator;
mod promises;
mod raft;
mod search;
mod world;

use mainstay_identity::{Address, Application, CASES, Intent, Permit, Step, Wait};

use crate::log::Hosts;
use crate::member::{GRANT, Rules};
use crate::operator::Action;
use crate::search::{Bound, Node, Search};
use crate::world::ALL;

const A: Hosts = 0b001;
const B: Hosts = 0b010;
const C: Hosts = 0b100;

/// Returns the scripts that lead to interesting states, which would take many mistakes to find.
/// Clients write after each action. `a` is the first leader.
fn openings(bound: Bound) -> Vec<Node> {
    use Action::*;
    let cluster = [(Start, ALL), (Snapshot, ALL)];
    let after_cluster: &[&[(Action, Hosts)]] = &[
        &[],
        &[(PauseClients, ALL)],
        &[(Stop, C)],
        &[(Isolate, C)],
        &[(StartSlowly, A)],
        &[(Stop, C), (CrashAfterWrite, A)],
        &[(Limit(Permit::Off), ALL)],
        &[(Limit(Permit::Exhausted), ALL)],
        &[(Remove, C)],
        &[(Remove, C), (Stop, C), (Add { is_learner: true }, C)],
        // Only a removed member has a readable store, so `recover` begins an empty cluster.
        &[(Remove, C), (DamageLog, C), (DamageStore, A | B)],
        &[(Wipe, B | C)],
        // `c` has begun an empty cluster, which needs one more vote.
        &[(Stop, A | B), (Wipe, C)],
        &[(Revert, B | C)],
        &[(Drill, A)],
        &[(Inherit, C)],
        &[(Stop, B | C), (AbortRecover, A)],
        &[(Wipe, B | C), (AbortRecover, A), (Cancel, A)],
        // The others have missed a recovery, because they were down or had their own quorum.
        &[(Stop, B | C), (Recover, A)],
        &[(Isolate, B | C), (Recover, A), (Reconnect, B)],
        // Two histories, of which `a` has the one without a quorum.
        &[(Isolate, A), (Revert, B | C)],
        &[(Isolate, A), (Revert, B | C), (Reconnect, A)],
        &[(Isolate, A), (Unmount, B | C), (Reconnect, A)],
    ];
    let mut all = vec![
        Node::opening(Intent::New, &[(Start, A | B)], bound),
        Node::opening(Intent::New, &[(Start, A), (DamageLog, A)], bound),
        Node::opening(Intent::Unanimous, &[(Start, A | B)], bound),
        Node::opening(Intent::Unanimous, &cluster, bound),
    ];
    let opening = |it: &&[_]| Node::opening(Intent::New, &[&cluster[..], *it].concat(), bound);
    all.extend(after_cluster.iter().map(opening));
    all
}

/// Returns a plausible but wrong step for the row `label`.
fn wrong_step(label: &str) -> Step {
    match label {
        "intact" => Step::Wait(Wait::ForPeers),
        "copy-runs" | "outdated" | "forked" | "forced-by-mistake" | "recovering" => Step::Open,
        "two-histories" => Step::Lead,
        "fork-ended" => Step::Wait(Wait::TwoHistories),
        "damaged-store" | "chosen" | "follows" => Step::Wait(Wait::NoQuorum),
        "lost-promises" | "invited" => Step::Join,
        "no-quorum" => Step::Lead,
        "misplaced" | "faulty-machine" | "no-repair" | "removed" => Step::Rejoin,
        "new-cluster" | "added" => Step::Wait(Wait::ForPeers),
        "early" | "no-cluster" | "not-added" | "other-token" | "wrong-flags" => Step::Bootstrap,
        "cancelled" => Step::Lead,
        "forced" => Step::Wait(Wait::Forced),
        _ => panic!("the row `{label}` needs a mutant"),
    }
}

/// Returns each mutant with its name, and with the rule that it changes.
fn mutants() -> Vec<(&'static str, usize, Rules)> {
    let mut all = Vec::new();
    for (row, case) in CASES.iter().enumerate() {
        let mut rules = Rules::real();
        rules.cases[row].step = wrong_step(case.label);
        all.push((case.label, row, rules));
    }
    let tampers: [(_, fn(&mut Application<'_>)); 4] = [
        ("grant: any address will do", |it| it.address = Address::Applicant),
        ("grant: the old member is never heard", |it| it.is_heard = false),
        ("grant: orders do not count", |it| it.is_ordered = false),
        ("grant: one more voter is needed", |it| it.other_voters -= 1),
    ];
    all.extend(tampers.map(|(name, tamper)| (name, GRANT, Rules { tamper, ..Rules::real() })));
    all
}

/// Explores the real rules, and prints a counterexample for each promise that they break.
fn check(bound: Bound) -> Search {
    let search = Search::run(Rules::real(), openings(bound), /* stops_early */ false);
    println!("{} states within {bound:?}", search.states());
    for (promise, steps) in &search.failures {
        println!("promise {promise}\n{steps}");
    }
    assert!(search.failures.is_empty(), "{:#?}", search.failures.keys());
    search
}

#[test]
#[ignore = "takes a minute in the profile `gate`"]
fn the_rules_keep_the_promises_in_a_deeper_search() {
    let bounds = std::env::var("MODEL_BOUNDS").unwrap_or_else(|_| "1,2 2,0".to_owned());
    for text in bounds.split(' ') {
        let numbers = text.split_once(',').and_then(|(a, b)| a.parse().ok().zip(b.parse().ok()));
        let (mistakes, races) = numbers.expect("each bound is MISTAKES,RACES");
        check(Bound { mistakes, races });
    }
}

#[test]
fn the_rules_keep_the_promises_and_no_mutant_does() {
    let search = check(Bound { mistakes: 1, races: 0 });
    let mut survivors = Vec::new();
    for (name, rule, rules) in mutants() {
        let seeds = search.seeds[rule].clone();
        let is_reached = !seeds.is_empty();
        match Search::run(rules, seeds, /* stops_early */ true).failures.keys().next() {
            Some(promise) => println!("the mutant of `{name}` breaks promise {promise}"),
            None => survivors.push((name, if is_reached { "survives" } else { "is not reached" })),
        }
    }
    assert_eq!(survivors, []);
}
