//! The Raft-only simulation (level 0): up to ten nodes of the bare Raft core in a discrete-event
//! loop, with no async runtime or threads. The seed draws every parameter. The network drops,
//! delays, duplicates and reorders messages, disks are slow and lose unsynced writes, and nodes
//! crash, pause and are reconfigured.
//!
//! The safety properties in [`invariants`] are checked throughout. At the end, we heal all faults
//! and check liveness:
//! - The cluster elects a leader and commits a new entry, and all state machines converge.
//! - Without faults, the leader is never deposed.
//! - The cluster still commits when only the links to and from one node work.
//!
//! The same seed gives the same result and event hash in any process. The real driver, disk
//! formats, transport and state machine are covered by the whole-server simulation instead.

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

/// Settings of a run that don't come from its seed.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Names of properties to ignore, which shows what later symptom a bug would have without them.
    pub blind_to: Vec<String>,
    /// Overrides [`EVENTS_MAX`].
    pub events_max: Option<u64>,
    /// Lets a caller with a time limit abort the run.
    pub interrupt: Interrupt,
}

/// A run that reaches this many events fails as `does_not_end`.
pub const EVENTS_MAX: u64 = 20_000_000;

/// The [`Violation::name`] of a run aborted by an [`Interrupt`]. It doesn't indicate a bug.
pub const INTERRUPTED: &str = "interrupted";

/// A flag with which another thread can abort a run. It has no other effect on the run.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(Option<Arc<AtomicBool>>);

impl Interrupt {
    /// Storing `true` in `flag` aborts the run.
    pub fn new(flag: Arc<AtomicBool>) -> Self {
        Self(Some(flag))
    }

    pub fn is_raised(&self) -> bool {
        self.0.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed))
    }
}

/// The summary of a run that passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub seed: u64,
    /// A hash of every event in order.
    pub hash: u64,
    /// The run's length in simulated microseconds.
    pub simulated: u64,
    pub counts: Counts,
}

/// Activity counts, which show whether a passing run actually exercised anything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub events: u64,
    pub messages: u64,
    /// Leaders elected.
    pub elections: u64,
    /// Entries applied, summed over all nodes.
    pub applied: u64,
    /// Reads served.
    pub reads: u64,
    /// Reads that the core reported as failed.
    pub failed_reads: u64,
    /// Proposals rejected.
    pub rejected: u64,
    /// Membership changes applied, summed over all nodes.
    pub changes: u64,
    /// Snapshots installed.
    pub installs: u64,
    /// Power cuts.
    pub kills: u64,
    /// Random faults of any kind.
    pub faults: u64,
    /// [`TargetedFault`]s and [`Directed`] situations.
    pub targeted_faults: u64,
}

impl Counts {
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

/// The reason why a run failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub seed: u64,
    /// The violated property, or `panic` if an assertion failed.
    pub name: String,
    /// The observed values, or the panic message.
    pub detail: String,
    /// The simulated time of the failure, in microseconds.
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
    catch_violation(seed, |at| {
        let mut world = World::new(plan, rng, options);
        let held = run_phases(&mut world);
        *at = world.now;
        held.map(|()| Report {
            seed,
            hash: run_hash(&world),
            simulated: world.now,
            counts: world.counts,
        })
    })
}

/// Turns a violated property or a panic in `runs` into a [`Violation`]. `runs` stores the simulated
/// time that it reached in its argument.
fn catch_violation<T>(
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

fn run_hash(world: &World) -> u64 {
    machine::mix(world.hash, invariants::fingerprint(&world.oracle))
}

/// Runs the fault phase, and then the liveness checks.
fn run_phases(world: &mut World) -> Outcome {
    let fault_duration = world.plan.fault_timeouts * world.plan.timeout();
    world.run(fault_duration, |_| false)?;
    heal_all(world)?;
    // Messages already in flight may still arrive late or twice, so allow time for them to drain.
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

/// Heals the network, resumes or restarts every node, and stops injecting faults.
fn heal_all(world: &mut World) -> Outcome {
    world.healed = true;
    world.net.healed = true;
    world.net.heal();
    for id in world.ids.clone() {
        world.resume(id);
        world.members.get_mut(&id).expect("a member").slow = false;
        world.start(id)?;
    }
    Ok(())
}

/// Liveness: a connected majority soon elects a leader and commits a new command (Thesis, §3.9 and
/// chapter 9). Fails unless `made` holds for the next index within `settle` plus about 60 election
/// timeouts. `when` describes the situation in the failure message.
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
        // Propose again after every election timeout, because a deposed leader may lose the
        // command.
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
    let detail = format!("no progress to {goal} while {when}: {}", describe_nodes(world));
    world.enforce(Err(Broken { name: "progress", detail }))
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

/// Checks that without faults no node deposes the leader, not even one that was removed and doesn't
/// know it (Thesis, §4.2.3), and that the state machines end up identical.
fn check_stable_leader(world: &mut World) -> Outcome {
    let settle = world.plan.timeout() * 2;
    world.run(world.now + settle, |_| false)?;
    let before = leading_term(world);
    world.run(world.now + world.plan.timeout() * 8, |_| false)?;
    must_still_lead(world, before)?;
    let goal = world.oracle.commit();
    if !has_converged(world, goal) {
        let detail = format!("machines differ in calm: {}", describe_nodes(world));
        world.enforce(Err(Broken { name: "converged", detail }))?;
    }
    let expected = world.oracle.machine_at(goal);
    for member in world.members.values() {
        let machine = &member.machine;
        if machine.position.index == goal && Some(machine.hash) != expected {
            let detail = format!("{} differs at {goal}", member.id);
            world.enforce(Err(Broken { name: "converged", detail }))?;
        }
    }
    Ok(())
}

/// Returns the highest term in which a live node considers itself the leader.
fn leading_term(world: &World) -> Option<Term> {
    let nodes = world.members.values().filter_map(|member| member.node.as_ref());
    nodes.filter(|node| node.role() == Role::Leader).map(|node| node.term()).max()
}

fn must_still_lead(world: &World, before: Option<Term>) -> Outcome {
    let after = leading_term(world);
    if before.is_some() && before == after {
        return Ok(());
    }
    let detail =
        format!("the leader of {before:?} was disturbed, now {after:?}: {}", describe_nodes(world));
    world.enforce(Err(Broken { name: "calm", detail }))
}

/// Checks pre-vote (Thesis, §9.6). A follower is partitioned, misses some entries and rejoins,
/// which must not depose the leader. We then repeat this, but kill the leader as the follower
/// rejoins. The follower is now the first to campaign, and must not start a term that it can't win.
///
/// This holds only with pre-vote: without it, an isolated node keeps incrementing its term.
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

/// Partitions `away`, and commits three commands without it.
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

/// Checks liveness when every node can talk only to one voter, the *hub*. With more than three
/// voters, only the hub can reach a quorum, so the old leader must step down. A partial partition
/// like this caused Cloudflare's outage of November 2020 (Howard & Abraham, "Raft does not
/// Guarantee Liveness in the face of Network Faults").
///
/// We require this only with pre-vote, which stops nodes that can't win from deposing the one that
/// can. Without it, the other nodes can keep raising the term in turn, and reject a hub that lacks
/// an entry forever.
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
    // Require only a commit, not convergence: if the leader is not the hub, some nodes can't hear
    // it.
    check_progress(world, 0, "only a hub is left", |world, goal| world.oracle.commit() >= goal)
}

/// Returns one line of status per node, for failure messages.
fn describe_nodes(world: &World) -> String {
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

    /// Runs `seeds` and sums their counts. Panics at the first failure, with the command to replay
    /// it.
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

    /// Guards against passing vacuously because some kind of event hardly ever happens.
    fn assert_enough_faults(total: &Counts) {
        let Counts { elections, applied, reads, rejected, changes, installs, kills, .. } = *total;
        let least = [elections, applied, reads, rejected, changes, installs, kills];
        assert!(least.iter().all(|count| *count > 100), "too calm to mean anything: {total:?}");
    }

    // Two tests, so that they run in parallel. `scripts/check` runs 2,000 seeds.
    #[test]
    fn a_hundred_seeds_hold() {
        assert_enough_faults(&hold(1..101));
    }

    #[test]
    fn a_hundred_more_seeds_hold() {
        assert_enough_faults(&hold(101..201));
    }

    /// Seeds that once found a bug. Any change to the random draws turns them into different runs,
    /// so each bug also has a scripted test, named below.
    #[test]
    fn seeds_that_once_failed_hold() {
        // In order:
        // - `changes_in_the_log`: the leader's configuration was two changes old, and no node
        //   considered itself a voter.
        // - The third seed was a false alarm: a duplicate from the fault phase arrived after
        //   healing.
        // - `vote_request_tells_commit`: the nodes that knew of a promotion had shorter logs.
        // - `rejected_vote_keeps_the_wait`: without pre-vote, nodes that could not win delayed the
        //   one that could.
        // - `rival_with_a_longer_log`: the node with the faster clock campaigned first, and the one
        //   with the longer log second.
        // - `late_rejections`: a leader kept resending appends that had overtaken an earlier one.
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
