//! Generates the writes of a Kubernetes cluster, with the keys and values that kube-apiserver 1.34
//! would store.
//!
//! A [`Cluster`] first [grows](Cluster::grow), and then yields the [writes](Cluster::write) of its
//! steady state for ever. The same seed and the same calls give the same bytes. The crate has no
//! dependencies, so any test or benchmark can use it.
//!
//! Each node renews its lease every 10 s and reports its status every 5 min. It has ten pods, which
//! live for an hour. A started pod causes 17 writes, and a deleted one 10 more. The values are
//! protobuf in Kubernetes' envelope, with managed fields. Successive versions differ where real
//! ones do. `jepsen/BENCH.md` compares counts, sizes and compression with a real control plane.
//!
//! It leaves out secrets, config maps, services, custom resources, and the expiry of events. A pod
//! is replaced within its replica set, so no deployment gets a new template.

mod application;
mod dice;
mod meta;
mod node;
mod notation;
mod template;

use std::collections::VecDeque;

use self::application::{Application, Reason, SINGLES, Stage};
use self::dice::Dice;
pub use self::dice::mix;
use self::meta::Time;
use self::node::Node;
use self::template::Image;

/// The writes that one node and its pods cause in a second.
pub const WRITES_PER_NODE: f64 = HOURLY as f64 / 3_600.0;
/// The mean size of a node's objects, including its pods and their share of the applications.
pub const BYTES_PER_NODE: usize = 117_000;

const PODS_PER_NODE: usize = 10;
/// A node's writes in an hour: renewals, statuses, and all.
const RENEWALS: usize = 360;
const STATUSES: usize = 12;
const HOURLY: usize = RENEWALS + STATUSES + PODS_PER_NODE * STEPS;
/// The sizes of deployments, used round-robin. Random ones would give each seed another mean.
const REPLICAS: [usize; 12] = [3, 10, 2, 5, 20, 1, 3, 60, 2, 5, 3, 10];
/// The most pods that wait between two steps. So the writes to one object do not follow each other
/// at once.
const WAITING_MAX: usize = 16;

/// One write that the deletion or the start of a pod causes.
#[derive(Clone, Copy)]
enum Step {
    Pod(Stage),
    Event(Reason),
    Update(Kind),
}

const STEPS: usize = DELETION.len() + START.len();

const DELETION: [Step; 10] = [
    Step::Event(Reason::ScalingReplicaSet),
    Step::Update(Kind::ReplicaSet),
    Step::Pod(Stage::Terminating),
    Step::Event(Reason::SuccessfulDelete),
    Step::Update(Kind::EndpointSlice),
    Step::Update(Kind::Endpoints),
    Step::Update(Kind::ReplicaSet),
    Step::Update(Kind::Deployment),
    Step::Pod(Stage::Stopped),
    Step::Pod(Stage::Deleted),
];

const START: [Step; 17] = [
    Step::Update(Kind::ReplicaSet),
    Step::Pod(Stage::Created),
    Step::Event(Reason::SuccessfulCreate),
    Step::Pod(Stage::Scheduled),
    Step::Event(Reason::Scheduled),
    Step::Pod(Stage::Starting),
    Step::Event(Reason::Pulled),
    Step::Event(Reason::Created),
    Step::Event(Reason::Started),
    Step::Pod(Stage::Running),
    Step::Update(Kind::EndpointSlice),
    Step::Update(Kind::Endpoints),
    Step::Pod(Stage::Ready),
    Step::Update(Kind::EndpointSlice),
    Step::Update(Kind::Endpoints),
    Step::Update(Kind::ReplicaSet),
    Step::Update(Kind::Deployment),
];

/// The kinds of objects, under their names in Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "Kubernetes documents them")]
pub enum Kind {
    Lease,
    Node,
    Pod,
    Event,
    ReplicaSet,
    Deployment,
    EndpointSlice,
    Endpoints,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 8] = [
        Self::Lease,
        Self::Node,
        Self::Pod,
        Self::Event,
        Self::ReplicaSet,
        Self::Deployment,
        Self::EndpointSlice,
        Self::Endpoints,
    ];

    /// Returns the beginning of its keys.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Lease => "/registry/leases/",
            Self::Node => "/registry/minions/",
            Self::Pod => "/registry/pods/",
            Self::Event => "/registry/events/",
            Self::ReplicaSet => "/registry/replicasets/",
            Self::Deployment => "/registry/deployments/",
            Self::EndpointSlice => "/registry/endpointslices/",
            Self::Endpoints => "/registry/services/endpoints/",
        }
    }

    fn api_version(self) -> &'static str {
        match self {
            Self::Lease => "coordination.k8s.io/v1",
            Self::ReplicaSet | Self::Deployment => "apps/v1",
            Self::EndpointSlice => "discovery.k8s.io/v1",
            Self::Node | Self::Pod | Self::Event | Self::Endpoints => "v1",
        }
    }
}

/// A put or a deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The kind of the object.
    pub kind: Kind,
    /// Its key.
    pub key: String,
    /// Its new value, which is shorter than 16,000 bytes. A deletion has none.
    pub value: Option<Vec<u8>>,
}

/// A cluster, or one of several equal parts of it.
///
/// Each pod is in exactly one of the `queues`. The first has the pods that run, and each other one
/// has those that wait for that step of their replacement.
pub struct Cluster {
    seed: Dice,
    dice: Dice,
    part: u64,
    parts: u64,
    now: Time,
    /// The images that nodes may have.
    images: Vec<Image>,
    /// The nodes that renew their leases, those that ever had one, and those with a status.
    nodes: usize,
    leases: usize,
    statuses: usize,
    applications: Vec<Application>,
    /// Each pod is the index of its application and its place there.
    queues: [VecDeque<(usize, usize)>; STEPS],
    pods: usize,
    /// The objects of the newest application that `grow` has not returned yet.
    created: VecDeque<Write>,
    /// Counts all writes of the steady state, its renewals, its statuses, and its steps.
    turns: [usize; 4],
    /// Whether a replacement has ended since the last new application.
    is_steady: bool,
}

impl Cluster {
    /// Makes an empty cluster.
    pub fn new(seed: u64) -> Self {
        Self::part(seed, 0, 1)
    }

    /// Makes one part of an empty cluster, for one of several writers. The parts have no key in
    /// common.
    pub fn part(seed: u64, part: u64, parts: u64) -> Self {
        assert!(part < parts, "there is no part {part} of {parts}");
        let seed = Dice(seed);
        Self {
            seed,
            dice: seed.fork(u64::MAX - part),
            part,
            parts,
            now: Time::START,
            images: (0..200).map(|number| Application::image(seed, number)).collect(),
            nodes: 0,
            leases: 0,
            statuses: 0,
            applications: Vec::new(),
            queues: Default::default(),
            pods: 0,
            created: VecDeque::new(),
            turns: [0; 4],
            is_steady: false,
        }
    }

    /// Returns the next write on the way to a steady state with this many nodes, or `None` when it
    /// is reached.
    ///
    /// Only `complete_nodes` need to have a status and pods. If these are fewer, the store is
    /// smaller, and each object changes more often. Objects stay when a later call asks for fewer
    /// nodes.
    pub fn grow(&mut self, nodes: usize, complete_nodes: usize) -> Option<Write> {
        assert!(nodes > 0 && complete_nodes > 0, "a cluster needs a complete node");
        self.nodes = nodes;
        self.pass(1_000_000);
        if self.leases < nodes {
            self.leases += 1;
            return Some(self.node(self.leases - 1).lease(self.seed, self.now));
        }
        if self.statuses < complete_nodes {
            self.statuses += 1;
            return Some(self.node(self.statuses - 1).status(self.seed, &self.images, self.now));
        }
        if self.created.is_empty() && self.pods < self.statuses * PODS_PER_NODE {
            self.add_application();
        }
        self.created.pop_front().or_else(|| (!self.is_steady).then(|| self.replace()))
    }

    /// Returns the next write of the steady state. [`Self::grow`] must have returned `None`.
    pub fn write(&mut self) -> Write {
        assert!(self.is_steady, "the cluster has not finished growing");
        self.pass(3_600_000_000_000 / (self.nodes * HOURLY));
        // This factor is coprime to the number of writes, and spreads each sort evenly over the
        // hour.
        let place = self.turn(0) % HOURLY * 397 % HOURLY;
        if place < RENEWALS {
            let index = self.turn(1) % self.nodes;
            self.node(index).lease(self.seed, self.now)
        } else if place < RENEWALS + STATUSES {
            let index = self.turn(2) % self.statuses;
            self.node(index).status(self.seed, &self.images, self.now)
        } else {
            self.replace()
        }
    }

    fn add_application(&mut self) {
        let index = self.applications.len();
        let mut application = Application::new(self.seed, self.number(index), self.now);
        let replicas =
            REPLICAS[index % REPLICAS.len()].min(self.statuses * PODS_PER_NODE - self.pods);
        for place in 0..replicas {
            application.create_pod(place, self.any_node(), self.now);
            self.created.push_back(application.pod(place, Stage::Ready, self.now));
            self.queues[0].push_back((index, place));
        }
        self.created.extend(SINGLES.map(|kind| application.update(kind, self.now)));
        self.applications.push(application);
        (self.pods, self.is_steady) = (self.pods + replicas, false);
    }

    /// Does the next step in the replacement of a pod. The steps run round-robin, so any short time
    /// has the same mix of writes.
    fn replace(&mut self) -> Write {
        let waiting = WAITING_MAX.min(self.pods / (2 * STEPS));
        let (step, pod) = loop {
            let step = self.turn(3) % STEPS;
            let queue = &mut self.queues[step];
            if step == 0 {
                break (step, queue.swap_remove_back(self.dice.below(queue.len())));
            } else if queue.len() > waiting {
                break (step, queue.pop_front());
            }
        };
        let (index, place) = pod.expect("at most half of the pods wait");
        self.queues[(step + 1) % STEPS].push_back((index, place));
        self.is_steady |= step == STEPS - 1;
        let (node, application) = (self.any_node(), &mut self.applications[index]);
        match *DELETION.iter().chain(&START).nth(step).expect("the step exists") {
            Step::Pod(stage) => {
                if stage == Stage::Created {
                    application.create_pod(place, node, self.now);
                }
                application.pod(place, stage, self.now)
            }
            Step::Event(reason) => application.event(place, reason, self.now),
            Step::Update(kind) => application.update(kind, self.now),
        }
    }

    /// Advances the clock by about this many nanoseconds.
    fn pass(&mut self, nanos: usize) {
        self.now.0 += (nanos / 2 + 1 + self.dice.below(nanos)) as u64;
    }

    fn turn(&mut self, counter: usize) -> usize {
        self.turns[counter] += 1;
        self.turns[counter] - 1
    }

    fn any_node(&mut self) -> Node {
        let index = self.dice.below(self.statuses);
        self.node(index)
    }

    fn node(&self, index: usize) -> Node {
        Node(self.number(index))
    }

    /// Returns the number in the whole cluster of one of this part's nodes or applications.
    fn number(&self, index: usize) -> u64 {
        index as u64 * self.parts + self.part
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    /// Returns the writes of the growth, and those of the steady state.
    fn run(mut cluster: Cluster, nodes: usize, writes: usize) -> [Vec<Write>; 2] {
        let growth = std::iter::from_fn(|| cluster.grow(nodes, nodes)).collect();
        [growth, (0..writes).map(|_| cluster.write()).collect()]
    }

    #[test]
    fn the_seed_decides_every_byte() {
        let [first, again, other] = [1, 1, 2].map(|seed| run(Cluster::new(seed), 3, 500));
        assert!(first == again);
        assert!(first[1].iter().zip(&other[1]).all(|(one, two)| one != two));
    }

    #[test]
    fn parts_share_no_key() {
        let [first, second] = [0, 1].map(|part| {
            let writes = run(Cluster::part(1, part, 2), 10, 500).concat();
            writes.into_iter().map(|write| write.key).collect::<BTreeSet<_>>()
        });
        assert!(first.is_disjoint(&second));
    }

    #[test]
    fn a_started_pod_causes_17_writes_and_a_deleted_one_10() {
        // With so few pods, one replacement follows another.
        let [_, writes] = run(Cluster::new(1), 1, 100);
        let kinds = writes.iter().map(|write| write.kind).filter(|kind| *kind >= Kind::Pod);
        let kinds: Vec<_> = kinds.collect();
        let counts =
            |kinds: &[Kind]| Kind::ALL.map(|kind| kinds.iter().filter(|it| **it == kind).count());
        assert_eq!(counts(&kinds[..10]), [0, 0, 3, 2, 2, 1, 1, 1]);
        assert_eq!(counts(&kinds[10..27]), [0, 0, 5, 5, 2, 1, 2, 2]);
    }

    #[test]
    fn the_steady_state_has_the_same_mix_from_its_start_and_after_growth() {
        let mut cluster = Cluster::new(1);
        for nodes in [20, 100, 30] {
            while cluster.grow(nodes, nodes).is_some() {}
            let mut counts = [0; 8];
            (0..HOURLY).for_each(|_| counts[cluster.write().kind as usize] += 1);
            assert_eq!(counts, [360, 12, 80, 70, 40, 20, 30, 30], "{nodes} nodes");
        }
    }

    #[test]
    fn sizes_are_within_a_tenth_of_real_ones() {
        let mut store = BTreeMap::new();
        for Write { kind, key, value } in run(Cluster::new(1), 400, 5_000).concat() {
            match value {
                Some(value) => {
                    assert!(value.starts_with(b"k8s\0") && value.len() < 16_000, "{key}");
                    assert!(kind != Kind::Event || !store.contains_key(&key), "{key} is not new");
                    store.insert(key, (kind, value.len()));
                }
                None => assert!(store.remove(&key).is_some(), "{key} did not exist"),
            }
        }
        let sizes = |kind| store.values().filter(move |it| it.0 == kind).map(|it| it.1);
        let is_near = |ours: usize, real: usize| ours.abs_diff(real) < real / 10;
        for (kind, real) in
            Kind::ALL.into_iter().zip([557, 7_884, 8_905, 703, 7_642, 7_051, 2_694, 2_142])
        {
            let mean = sizes(kind).sum::<usize>() / sizes(kind).count();
            assert!(is_near(mean, real), "{kind:?} has {mean} bytes instead of {real}");
        }
        let all: usize =
            Kind::ALL.into_iter().filter(|kind| *kind != Kind::Event).flat_map(sizes).sum();
        assert!(is_near(all / 400, BYTES_PER_NODE), "a node has {} bytes", all / 400);
    }

    #[test]
    fn an_update_changes_little_of_an_object() {
        let mut store = BTreeMap::new();
        let mut totals = [(0, 0); 8];
        let [growth, steady] = run(Cluster::new(1), 6, 2 * HOURLY);
        store.extend(growth.into_iter().map(|write| (write.key, write.value)));
        for Write { kind, key, value } in steady {
            let (Some(Some(old)), Some(new)) = (store.insert(key, value.clone()), value) else {
                continue;
            };
            assert!(old != new, "a {kind:?} was written without a change");
            let known: BTreeSet<_> = old.windows(8).collect();
            totals[kind as usize].0 +=
                new.chunks_exact(8).filter(|it| !known.contains(it)).count() * 8;
            totals[kind as usize].1 += new.len();
        }
        for (kind, (changed, all)) in Kind::ALL.into_iter().zip(totals) {
            assert!(changed <= all / 8, "{changed} of {all} bytes are new in {kind:?}");
        }
    }
}
