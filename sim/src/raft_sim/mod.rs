//! The Raft simulation (L0): one to nine nodes of the bare Raft core run in a discrete-event loop,
//! without a runtime and threads. The seed draws every parameter. The network loses, delays,
//! repeats and reorders messages. Disks are slow, and lose what was not synced. Nodes crash, pause
//! and are reconfigured.
//!
//! After every step, the loop checks every invariant in [`invariants`]. Then all faults end, and
//! the run requires progress:
//! - The cluster elects a leader, commits a new entry, and all machines become equal.
//! - While there are no faults, nobody disturbs the leader.
//! - The cluster makes progress again when only the links of one node work.
//!
//! The seed alone decides the verdict: the same seed gives the same event hash in any process. The
//! whole-server simulation covers the real driver, disk formats, transport and state machine.

mod directed;
mod disk;
mod driver;
mod invariants;
mod machine;
mod nemesis;
mod network;
mod plan;
mod tla;
pub mod tla_trace;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_raft::{Random, Role, Tally, tally};
use mainstay_types::{Index, NodeId, Term};

pub use self::directed::Directed;
pub use self::invariants::Broken;
use self::plan::Draw;
pub use self::plan::{Fault, Plan, TargetedFault};
use self::world::{Outcome, World};

/// How a run may differ from what its seed says.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Properties that this run does not check. So a trial can find out which later symptom a
    /// defect has.
    pub blind_to: Vec<String>,
    /// A run with more events than this counts as an endless loop; [`EVENTS_MAX`] if it is not set.
    pub events_max: Option<u64>,
    /// Ends the run when it is raised, for callers with a time limit.
    pub interrupt: Interrupt,
}

/// After this many events, a run counts as endless.
pub const EVENTS_MAX: u64 = 20_000_000;

/// The name of a run that was ended from outside. It is not a verdict.
pub const INTERRUPTED: &str = "interrupted";

/// A flag that someone else may raise. It can end a run and change nothing else about it.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(Option<Arc<AtomicBool>>);

impl Interrupt {
    /// Makes a flag that is raised by storing true.
    pub fn new(flag: Arc<AtomicBool>) -> Self {
        Self(Some(flag))
    }

    /// Tells whether it was raised.
    pub fn is_raised(&self) -> bool {
        self.0.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed))
    }
}

/// What happened in a run that held.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// A hash of every event in order.
    pub hash: u64,
    /// Simulated microseconds.
    pub simulated: u64,
    /// How much happened.
    pub counts: Counts,
}

/// How much happened in a run. A run in which nothing happened proves nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Events.
    pub events: u64,
    /// Messages sent.
    pub messages: u64,
    /// Leaders elected.
    pub elections: u64,
    /// Entries applied, on all nodes together.
    pub applied: u64,
    /// Reads served.
    pub reads: u64,
    /// Reads given up.
    pub failed_reads: u64,
    /// Proposals rejected.
    pub rejected: u64,
    /// Membership changes applied, on all nodes together.
    pub changes: u64,
    /// Snapshots installed.
    pub installs: u64,
    /// Power losses.
    pub kills: u64,
    /// Faults of all kinds.
    pub faults: u64,
    /// Faults at the moment of an election, a first commit, or a vote, and directed situations.
    pub targeted_faults: u64,
}

impl Counts {
    /// Adds another run's.
    pub fn add(&mut self, other: &Counts) {
        self.events += other.events;
        self.messages += other.messages;
        self.elections += other.elections;
        self.applied += other.applied;
        self.reads += other.reads;
        self.failed_reads += other.failed_reads;
        self.rejected += other.rejected;
        self.changes += other.changes;
        self.installs += other.installs;
        self.kills += other.kills;
        self.faults += other.faults;
        self.targeted_faults += other.targeted_faults;
    }
}

/// A run that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The seed.
    pub seed: u64,
    /// The property that broke; `panic` if the core's own assertion did.
    pub name: String,
    /// What was seen.
    pub detail: String,
    /// Simulated microseconds until then.
    pub at: u64,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Violation { seed, name, detail, at } = self;
        writeln!(f, "seed {seed}: {name} broken at {at} µs: {detail}")?;
        write!(f, "replay: cargo run --bin sim -- raft-sim --seed {seed}")
    }
}

/// Runs one seed.
pub fn run(seed: u64, options: &Options) -> Result<Report, Box<Violation>> {
    let mut rng = Random::new(seed);
    let plan = Plan::draw(&mut rng).direct(seed);
    guarded(seed, |at| {
        let mut world = World::new(plan, rng, options);
        let held = weather(&mut world);
        *at = world.now;
        held.map(|()| Report {
            seed,
            hash: mix_in(&world),
            simulated: world.now,
            counts: world.counts,
        })
    })
}

/// Turns a broken property or a panic into a verdict. The run reports how far it came.
fn guarded<T>(
    seed: u64,
    runs: impl FnOnce(&mut u64) -> Result<T, Broken>,
) -> Result<T, Box<Violation>> {
    let mut at = 0;
    let held = catch_unwind(AssertUnwindSafe(|| runs(&mut at)));
    let violation = |name: &str, detail| Violation { seed, name: name.to_owned(), detail, at };
    match held {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(broken)) => Err(Box::new(violation(broken.name, broken.detail))),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
            Err(Box::new(violation("panic", text.unwrap_or_default())))
        }
    }
}

fn mix_in(world: &World) -> u64 {
    machine::mix(world.hash, invariants::fingerprint(&world.oracle))
}

/// Runs the phase with faults, and then the liveness checks.
fn weather(world: &mut World) -> Outcome {
    let fault_duration = world.plan.fault_timeouts * world.plan.timeout();
    world.run(fault_duration, |_| false)?;
    clear_up(world)?;
    // Messages on their way may still arrive late, and be repeated later. No new message is delayed
    // or repeated.
    let plan = &world.plan;
    let settle = plan.late_delay + plan.echo_longest() + plan.disk_stall_time + plan.snapshot * 2;
    let settled = world.now + settle;
    check_progress(world, settle, "everyone is connected", has_converged)?;
    world.run(settled, |_| false)?;
    check_progress(world, 0, "no fault is left", has_converged)?;
    check_stable_leader(world)?;
    check_progress_through_a_hub(world)?;
    if world.plan.directed.returns && world.plan.pre_vote {
        check_stable_leader_when_one_returns(world)?;
    }
    Ok(())
}

/// Ends all faults: every link works, every node runs, and no disk is slow.
fn clear_up(world: &mut World) -> Outcome {
    world.calm = true;
    world.net.calm = true;
    world.net.heal();
    for id in world.ids.clone() {
        world.resume(id);
        world.members.get_mut(&id).expect("a member").slow = false;
        world.start(id)?;
    }
    Ok(())
}

/// Liveness: with a connected majority, there is soon a leader, it commits a new command, and every
/// member's machine reaches that command (Thesis, §3.9 and chapter 9).
fn check_progress(
    world: &mut World,
    settle: u64,
    when: &str,
    made: impl Fn(&World, Index) -> bool,
) -> Outcome {
    let longest = world.plan.timeout() * 2;
    let until = world.now + settle + longest * 30 + world.plan.apply * 4;
    let goal = world.oracle.commit().next();
    while world.now < until {
        // Proposes another command now and then, because a leader that loses its leadership may
        // lose one.
        if world.oracle.commit() < goal
            && let Some(leader) = world.some_leader()
        {
            let command = world.command(8);
            world.propose(leader, command)?;
        }
        let next = world.now + world.plan.timeout();
        if world.run(next, |world| made(world, goal))? {
            return Ok(());
        }
    }
    let detail = format!("no progress to {goal} while {when}: {}", lines(world));
    world.judge(Err(Broken { name: "progress", detail }))
}

fn has_converged(world: &World, goal: Index) -> bool {
    if world.oracle.commit() < goal {
        return false;
    }
    let Some(leader) = world.some_leader() else { return false };
    let commit = world.oracle.commit();
    let member = &world.members[&leader];
    let all = member.node.as_ref().is_some_and(|node| node.last().index == commit);
    let conf = &member.machine.conf;
    let reached = |id: &NodeId| world.members[id].machine.position.index == commit;
    all && reached(&leader) && conf.members().iter().all(reached)
}

/// Without a fault, nobody takes the leader's term away. This includes nodes that were removed and
/// do not know it (Thesis, §4.2.3). Also, every machine contains everything that was ever applied.
fn check_stable_leader(world: &mut World) -> Outcome {
    let settle = world.plan.timeout() * 2;
    world.run(world.now + settle, |_| false)?;
    let before = leading_term(world);
    world.run(world.now + world.plan.timeout() * 8, |_| false)?;
    must_still_lead(world, before)?;
    let goal = world.oracle.commit();
    if !has_converged(world, goal) {
        let detail = format!("machines differ in calm: {}", lines(world));
        world.judge(Err(Broken { name: "converged", detail }))?;
    }
    let expected = world.oracle.machine_at(goal);
    for member in world.members.values() {
        let machine = &member.machine;
        if machine.position.index == goal && Some(machine.hash) != expected {
            let detail = format!("{} differs at {goal}", member.id);
            world.judge(Err(Broken { name: "converged", detail }))?;
        }
    }
    Ok(())
}

/// Returns the newest term that has a leader.
fn leading_term(world: &World) -> Option<Term> {
    let nodes = world.members.values().filter_map(|member| member.node.as_ref());
    nodes.filter(|node| node.role() == Role::Leader).map(|node| node.term()).max()
}

fn must_still_lead(world: &World, before: Option<Term>) -> Outcome {
    let after = leading_term(world);
    if before.is_some() && before == after {
        return Ok(());
    }
    let detail = format!("the leader of {before:?} was disturbed, now {after:?}: {}", lines(world));
    world.judge(Err(Broken { name: "calm", detail }))
}

/// A follower is cut off, misses some entries and comes back. The others have kept their leader,
/// and the follower must not depose it (Thesis, §9.6). Then the same happens again, but the leader
/// dies at the moment of the return. Now the follower is the first to campaign, and it must not
/// begin a term that it cannot win.
///
/// Without pre-votes nothing is promised here, because a node that is alone begins one term after
/// another.
fn check_stable_leader_when_one_returns(world: &mut World) -> Outcome {
    world.net.heal();
    check_progress(world, 0, "all links are back", has_converged)?;
    let timeout = world.plan.timeout();
    world.run(world.now + timeout * 2, |_| false)?;
    let Some(leader) = world.some_leader() else { return Ok(()) };
    let conf = world.members[&leader].machine.conf.clone();
    let can_spare = |id: NodeId| tally(&conf, |other| Some(other != id)) == Tally::Won;
    let mut followers = conf.voters.iter().copied().filter(|id| *id != leader);
    let Some(away) = followers.find(|id| can_spare(*id)) else { return Ok(()) };

    let before = leading_term(world);
    miss_some_entries(world, leader, away)?;
    world.net.heal();
    world.run(world.now + timeout * 4, |_| false)?;
    must_still_lead(world, before)?;

    miss_some_entries(world, leader, away)?;
    world.kill(leader)?;
    world.net.heal();
    world.run(world.now + timeout * 4, |_| false)?;
    world.start(leader)?;
    check_progress(world, 0, "a follower and the leader are back", has_converged)
}

/// Cuts a follower off, and has the others commit something without it.
fn miss_some_entries(world: &mut World, leader: NodeId, away: NodeId) -> Outcome {
    world.cut_off(away);
    for _ in 0..3 {
        let command = world.command(8);
        world.propose(leader, command)?;
        let next = world.now + world.plan.timeout();
        world.run(next, |_| false)?;
    }
    Ok(())
}

/// One voter, the hub, hears everyone, and the others hear only the hub. So only the hub can lead
/// more than two nodes, and a leader that has lost its quorum must step down for it. This happened
/// in the Cloudflare outage of November 2020 (Howard & Abraham, "Raft does not Guarantee Liveness
/// in the face of Network Faults").
///
/// Pre-votes keep nodes that cannot win from deposing the one that can. Without pre-votes, nothing
/// is promised here: seven candidates raise the term in turn, and they reject a hub that lacks an
/// entry for ever.
fn check_progress_through_a_hub(world: &mut World) -> Outcome {
    if !world.plan.pre_vote {
        return Ok(());
    }
    let Some(leader) = world.some_leader() else { return Ok(()) };
    let voters = world.members[&leader].machine.conf.voters.clone();
    let others: Vec<NodeId> = voters.into_iter().filter(|id| *id != leader).collect();
    if others.is_empty() {
        return Ok(());
    }
    let hub = world.rng.pick(&others);
    let ids = world.ids.clone();
    world.net.cut_to_hub(&ids, hub);
    // A node that hears only the hub may not hear of the commit, because another node may lead.
    check_progress(world, 0, "only a hub is left", |world, goal| world.oracle.commit() >= goal)
}

/// Returns one line about each node's state.
fn lines(world: &World) -> String {
    let line = |member: &world::Member| match &member.node {
        None => format!("\n  {} dead", member.id),
        Some(node) => {
            let s = node.status();
            format!(
                "\n  {} {:?} {} leader {:?} commit {} applied {} durable {} log {}..{} {:?} {:?}",
                s.id,
                s.role,
                s.term,
                s.leader,
                s.commit,
                s.applied,
                s.durable,
                s.base,
                s.last,
                s.conf_state,
                s.peers
            )
        }
    };
    world.members.values().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs seeds and adds up what happened. Panics at the first seed that fails, with the command
    /// that replays it.
    fn hold(seeds: std::ops::Range<u64>) -> Counts {
        let mut total = Counts::default();
        for seed in seeds {
            match run(seed, &Options::default()) {
                Ok(report) => total.add(&report.counts),
                Err(violation) => panic!("{violation}"),
            }
        }
        total
    }

    /// If a fault never took effect, the runs prove nothing about it.
    fn assert_enough_faults(total: &Counts) {
        let Counts { elections, applied, reads, rejected, changes, installs, kills, .. } = *total;
        let least = [elections, applied, reads, rejected, changes, installs, kills];
        assert!(least.iter().all(|count| *count > 100), "too calm to mean anything: {total:?}");
    }

    // Two tests, so that they run in parallel.
    #[test]
    fn five_hundred_seeds_hold() {
        assert_enough_faults(&hold(1..501));
    }

    #[test]
    fn five_hundred_more_seeds_hold() {
        assert_enough_faults(&hold(501..1001));
    }

    /// Seeds that once showed a defect. They mean something else as soon as seeds draw something
    /// else, so each defect has a script as well.
    #[test]
    fn seeds_that_once_failed_hold() {
        // - `changes_in_the_log`: a leader of a configuration two changes ago, and no node that
        //   took itself for a voter.
        // - The third seed was a false alarm: a repeated message from the fault phase arrived when
        //   the faults were over.
        // - `vote_request_tells_commit`: the nodes that knew of a promotion had shorter logs.
        // - `rejected_vote_keeps_the_wait`: without pre-votes, nodes that could not win delayed the
        //   one that could.
        // - `rival_with_a_longer_log`: the node with the faster clock campaigned first, and the one
        //   with the longer log second.
        // - `late_rejections`: a leader sent again and again what had overtaken an append.
        let mut seeds = vec![3_065_309, 3_026_917, 3_126_566, 20_107_962, 30_122_920];
        seeds.extend([240_018_913, 200_199_946]);
        for seed in seeds {
            hold(seed..seed + 1);
        }
    }

    #[test]
    fn a_seed_gives_the_same_run_twice() {
        let once = |seed| run(seed, &Options::default()).map(|report| (report.hash, report.counts));
        for seed in 1..6 {
            assert_eq!(once(seed), once(seed));
            assert_ne!(once(seed), once(seed + 100));
        }
    }

    #[test]
    fn an_endless_run_is_a_violation_and_an_interrupted_one_is_not() {
        let options = Options { events_max: Some(2_000), ..Options::default() };
        let violation = run(1, &options).expect_err("no run is that short");
        assert_eq!(violation.name, "does_not_end");
        assert!(violation.to_string().contains("raft-sim --seed 1"), "{violation}");
        let flag = Arc::new(AtomicBool::new(true));
        let options = Options { interrupt: Interrupt::new(flag), ..Options::default() };
        assert_eq!(run(1, &options).expect_err("it was interrupted").name, INTERRUPTED);
    }

    #[test]
    fn some_seeds_have_targeted_faults_or_no_pre_vote() {
        let plans: Vec<Plan> = (0..200).map(|seed| Plan::draw(&mut Random::new(seed))).collect();
        let share = |of: fn(&Plan) -> bool| plans.iter().filter(|plan| of(plan)).count();
        assert!((20..70).contains(&share(|plan| !plan.pre_vote)));
        assert!((30..90).contains(&share(|plan| plan.targeted_fault.election > 0)));
        assert!((20..70).contains(&share(|plan| plan.targeted_fault.vote > 0)));
        let directed: Vec<Directed> = (0..200).map(Directed::draw).collect();
        let share =
            |of: fn(&Directed) -> bool| directed.iter().filter(|of_seed| of(of_seed)).count();
        assert!((15..50).contains(&share(|directed| directed.late_responses)));
        assert!((15..50).contains(&share(|directed| directed.old_tails)));
        assert!((30..75).contains(&share(|directed| directed.returns)));
        assert!(hold(2_000..2_060).targeted_faults > 100);
    }
}
