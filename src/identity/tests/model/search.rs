//! A breadth-first search through the states of the model.
//!
//! By default, the first possible event in `SCHEDULE` happens, and the operator acts only when
//! there is none. Any other order costs a race, of which a `Bound` allows a few. This resembles
//! delay-bounded scheduling (Emmi, Qadeer & Rakamarić 2011).

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fmt::Write as _;
use std::rc::Rc;

use mainstay_identity::Intent;

use crate::log::{Hosts, each, fingerprint};
use crate::member::{GRANT, Rules};
use crate::operator::{Action, mistakes};
use crate::promises::{Verdict, ensure};
use crate::world::{ALL, World};

/// A run that needs more events after an action of the operator counts as endless.
const EVENTS_MAX: usize = 60;

/// The limit on `Search::seeds` for each rule. It bounds the memory of a deep search.
const SEEDS_MAX: usize = 1000;

#[derive(Clone, Copy, Debug)]
enum Event {
    Decide(usize),
    Elect(usize),
    Chores(usize),
    Write(usize),
    Timeout(usize),
    Operator(Action, Hosts),
    CleanUp,
    Recover,
}

const SCHEDULE: [fn(usize) -> Event; 5] =
    [Event::Decide, Event::Elect, Event::Chores, Event::Write, Event::Timeout];

fn schedule() -> impl Iterator<Item = Event> {
    SCHEDULE.into_iter().flat_map(|event| (0..4).map(event))
}

/// How far a search goes beyond the script of an opening.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct Bound {
    pub(crate) mistakes: u8,
    pub(crate) races: u8,
}

/// The events that lead to a state, last one first.
struct Trail(Event, Option<Rc<Trail>>);

#[derive(Clone)]
pub(crate) struct Node {
    world: World,
    /// The actions that remain before the operator is free to choose.
    script: Rc<[(Action, Hosts)]>,
    bound: Bound,
    trail: Option<Rc<Trail>>,
    /// The rules that were used on the way here, as in `Rules::used`.
    used: u64,
}

impl Node {
    pub(crate) fn opening(intent: Intent, script: &[(Action, Hosts)], bound: Bound) -> Self {
        Self { world: World::new(intent), script: script.into(), bound, trail: None, used: 0 }
    }

    fn events(&self) -> impl Iterator<Item = Event> {
        std::iter::successors(self.trail.as_deref(), |it| it.1.as_deref()).map(|it| it.0)
    }
}

pub(crate) struct Search {
    rules: Rules,
    visited: HashSet<u64>,
    /// The states after a clean-up that are known to end well.
    healing: HashSet<u64>,
    /// For each rule, states that are reached without it, and then use it.
    pub(crate) seeds: Vec<Vec<Node>>,
    /// The first counterexample for each broken promise.
    pub(crate) failures: BTreeMap<&'static str, String>,
}

impl Search {
    /// Explores all states that follow `roots`. With `stops_early`, one failure ends the search.
    pub(crate) fn run(rules: Rules, roots: Vec<Node>, stops_early: bool) -> Self {
        let (visited, healing, failures) = Default::default();
        let seeds = vec![Vec::new(); GRANT + 1];
        let mut search = Self { rules, visited, healing, seeds, failures };
        let mut queue = VecDeque::from(roots);
        let mistakes = mistakes();
        while let Some(node) = queue.pop_front()
            && (!stops_early || search.failures.is_empty())
        {
            if node.events().take_while(|it| !matches!(it, Event::Operator(..))).count()
                > EVENTS_MAX
            {
                search.fail("C: the members never come to rest", &node, &[]);
                continue;
            }
            search.expand(&node, &mistakes, &mut queue);
            let mut events = Vec::new();
            if let Err(promise) = search.check_healing(&node.world, &mut events) {
                search.fail(promise, &node, &events);
            }
            let first_used = search.rules.used.take() & !node.used;
            for (rule, seeds) in search.seeds.iter_mut().enumerate() {
                if first_used & (1 << rule) != 0 && seeds.len() < SEEDS_MAX {
                    seeds.push(node.clone());
                }
            }
        }
        search
    }

    pub(crate) fn states(&self) -> usize {
        self.visited.len() + self.healing.len()
    }

    fn expand(&mut self, node: &Node, mistakes: &[(Action, Hosts)], queue: &mut VecDeque<Node>) {
        let Bound { mistakes: mistakes_left, races } = node.bound;
        let may_race = races > 0 && node.script.is_empty();
        let mut bound = node.bound;
        let mut is_quiet = true;
        for event in schedule() {
            if self.follow(node, event, bound, queue) {
                if !may_race {
                    return;
                }
                bound.races = races - 1;
                is_quiet = false;
            }
        }
        if let [(action, hosts), rest @ ..] = &node.script[..] {
            let node = Node { script: rest.into(), ..node.clone() };
            self.follow(&node, Event::Operator(*action, *hosts), bound, queue);
        } else if mistakes_left > 0 && (is_quiet || may_race) {
            bound.mistakes -= 1;
            for (action, hosts) in mistakes {
                self.follow(node, Event::Operator(*action, *hosts), bound, queue);
            }
        }
    }

    /// Queues the state after `event`. Returns `false` if the event is not possible.
    fn follow(&mut self, node: &Node, event: Event, bound: Bound, to: &mut VecDeque<Node>) -> bool {
        match self.apply(&node.world, event) {
            Ok(None) => return false,
            Err(promise) => self.fail(promise, node, &[event]),
            Ok(Some(world)) => {
                // Openings with the same beginning pass through the same states.
                let script = (!node.script.is_empty()).then(|| format!("{:?}", node.script));
                if self.visited.insert(fingerprint(&(&world, bound, script))) {
                    let trail = Some(Rc::new(Trail(event, node.trail.clone())));
                    let used = node.used | self.rules.used.get();
                    to.push_back(Node { world, script: node.script.clone(), bound, trail, used });
                }
            }
        }
        true
    }

    /// Returns the state after `event`, or `None` if the event is not possible.
    fn apply(&self, world: &World, event: Event) -> Verdict<Option<World>> {
        let change = |change: &dyn Fn(&mut World) -> Verdict| {
            let mut next = world.clone();
            change(&mut next).map(|()| Some(next))
        };
        let wants_write = |it: usize| world.has_clients && !world.hosts[it].process.has_written;
        let next = match event {
            Event::Decide(host) => world.decide(&self.rules, host, false),
            Event::Timeout(host) => world.decide(&self.rules, host, true),
            Event::Elect(host) if world.electors(host).is_some() => change(&|it| it.elect(host)),
            Event::Chores(host) if world.leads(host) && !world.chores(host).is_empty() => {
                change(&|it| it.do_chores(host))
            }
            Event::Write(host) if world.leads(host) && wants_write(host) => {
                change(&|it| it.write(host, /* tells_commit */ true))
            }
            Event::Elect(_) | Event::Chores(_) | Event::Write(_) => Ok(None),
            Event::Operator(action, hosts) => change(&|it| it.act(action, hosts)),
            Event::CleanUp => change(&World::clean_up),
            Event::Recover => change(&World::recover_as_advised),
        };
        let Some(mut next) = next? else { return Ok(None) };
        next.propagate()?;
        match event {
            Event::Operator(..) | Event::CleanUp | Event::Recover => return Ok(Some(next)),
            Event::Decide(host) | Event::Timeout(host)
                if fingerprint(&next.hosts[host]) == fingerprint(&world.hosts[host]) =>
            {
                return Ok(None);
            }
            _ => world.check_event(&next)?,
        }
        Ok(Some(next))
    }

    /// Lets the operator clean up, and checks that the default schedule then ends with one working
    /// cluster. It appends what happens to `events`.
    fn check_healing(&mut self, world: &World, events: &mut Vec<Event>) -> Verdict {
        events.push(Event::CleanUp);
        let mut world = self.apply(world, Event::CleanUp)?.expect("a clean-up is always possible");
        let debt = world.debt();
        let mut passed = Vec::new();
        let mut has_recovered = false;
        loop {
            let key = fingerprint(&(&world, debt, has_recovered));
            if self.healing.contains(&key) {
                break;
            }
            passed.push(key);
            ensure(events.len() < EVENTS_MAX, "C: the members never come to rest")?;
            let mut attempts = schedule().map(|it| (it, self.apply(&world, it).transpose()));
            let (event, next) = match attempts.find_map(|(event, next)| Some((event, next?))) {
                Some(found) => found,
                None if let Some(leader) = world.sole_leader() => {
                    let lacks = debt.writes & !world.files(leader).log.writes;
                    ensure(lacks == 0, "B: the cluster goes on without a write that it had")?;
                    break;
                }
                None => {
                    ensure(!has_recovered, "C: members still wait after `recover`")?;
                    ensure(debt.allows_recover, "C: the cluster does not heal by itself")?;
                    // A member that keeps exiting misses the command, and may need another one.
                    has_recovered = each(ALL).all(|it| world.responds(it));
                    let next = self.apply(&world, Event::Recover).transpose();
                    (Event::Recover, next.expect("the operator can always try"))
                }
            };
            events.push(event);
            world = next?;
        }
        self.healing.extend(passed);
        Ok(())
    }

    /// Replays the way to a failure, in order to describe each step.
    fn fail(&mut self, promise: &'static str, node: &Node, last: &[Event]) {
        if self.failures.contains_key(promise) {
            return;
        }
        let mut events = Vec::from_iter(node.events());
        events.reverse();
        let mut world = World::new(node.world.intent);
        let mut text = String::new();
        for event in events.iter().chain(last) {
            world = self.apply(&world, *event).ok().flatten().unwrap_or(world);
            let step = match event {
                Event::Operator(action, hosts) => {
                    format!("OPERATOR {action:?} {:?}", Vec::from_iter(each(*hosts)))
                }
                Event::Decide(_) | Event::Timeout(_) => {
                    format!("{event:?} {}", self.rules.label.get())
                }
                _ => format!("{event:?}"),
            };
            writeln!(text, "  {step:28}{world}").expect("a string has room");
        }
        self.failures.insert(promise, text);
    }
}
