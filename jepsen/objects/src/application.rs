//! An application: a deployment with one replica set, its pods, their events, and the endpoints of
//! its service.

use crate::dice::{Dice, suffix};
use crate::meta::{CONTROLLERS, Meta, Time, map, truth};
use crate::node::Node;
use crate::template::{Container, Image, Template};
use crate::{Kind, Write};

/// The stages of a pod's life. Each one begins with a write to the pod.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Created,
    Scheduled,
    Starting,
    Running,
    Ready,
    Terminating,
    Stopped,
    Deleted,
}

/// The reason of an event.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reason {
    ScalingReplicaSet,
    SuccessfulCreate,
    SuccessfulDelete,
    Scheduled,
    Pulled,
    Created,
    Started,
}

/// The kinds of which an application has one object.
pub(crate) const SINGLES: [Kind; 4] =
    [Kind::Deployment, Kind::ReplicaSet, Kind::EndpointSlice, Kind::Endpoints];

struct Pod {
    meta: Meta,
    dice: Dice,
    node: Node,
    address: String,
    stage: Stage,
    /// When each stage began.
    times: [Time; 8],
}

/// The state of an application. A new pod takes the place of a deleted one in `pods`.
pub(crate) struct Application {
    dice: Dice,
    name: String,
    namespace: String,
    part_of: &'static str,
    hash: String,
    annotations: (String, String),
    service_uid: String,
    template: Template,
    /// The objects of [`SINGLES`], and how often each was written.
    singles: [(Meta, u64); 4],
    pods: Vec<Pod>,
    /// Counts the pods from a random start, so that their names differ.
    serial: u64,
}

impl Application {
    /// Makes an application without pods. Two in five have a proxy, which is the same everywhere.
    pub(crate) fn new(seed: Dice, number: u64, now: Time) -> Self {
        let (mut dice, name, namespace, image) = Self::identity(seed, number);
        let mut containers = vec![Container::new(&name, image, 8_080, &mut dice)];
        if dice.below(5) < 2 {
            // It is in so many objects that a random size would move all means.
            let dice = &mut Dice(PROXY_SEED);
            containers.push(Container::new("proxy", Image::new("mesh/proxy", dice), 15_000, dice));
        }
        let hash = suffix(dice.roll()) + &suffix(dice.roll());
        let singles = SINGLES.map(|kind| {
            let name = match kind {
                Kind::ReplicaSet => format!("{name}-{hash}"),
                Kind::EndpointSlice => format!("{name}-{}", suffix(dice.roll())),
                _ => name.clone(),
            };
            (Meta { kind, namespace: namespace.clone(), name, uid: dice.uid(), created: now }, 0)
        });
        Self {
            part_of: dice.word(),
            annotations: map(
                12,
                &[("checksum/config", &dice.hex(64)), ("prometheus.io/scrape", "true")],
            ),
            service_uid: dice.uid(),
            serial: dice.roll() >> 32,
            template: Template::new(containers),
            pods: Vec::new(),
            dice,
            name,
            namespace,
            hash,
            singles,
        }
    }

    /// Returns the image of an application, which need not exist.
    pub(crate) fn image(seed: Dice, number: u64) -> Image {
        Self::identity(seed, number).3
    }

    fn identity(seed: Dice, number: u64) -> (Dice, String, String, Image) {
        let mut dice = seed.fork(Kind::Deployment as u64).fork(number);
        let name = format!("{}-{}-{number}", dice.word(), dice.word());
        let namespace = format!("team-{}", number % 10);
        let image = Image::new(&format!("{namespace}/{name}"), &mut dice);
        (dice, name, namespace, image)
    }

    /// Puts a new pod at this place, or adds it if the place is the next free one.
    pub(crate) fn create_pod(&mut self, place: usize, node: Node, now: Time) {
        self.serial += 1;
        let mut dice = self.dice.fork(self.serial);
        let name = format!("{}-{}-{}", self.name, self.hash, suffix(self.serial));
        let meta = Meta {
            kind: Kind::Pod,
            namespace: self.namespace.clone(),
            name,
            uid: dice.uid(),
            created: now,
        };
        let address =
            format!("10.{}.{}.{}", 64 + dice.below(26), dice.below(256), 2 + dice.below(248));
        self.pods.push(Pod { meta, dice, node, address, stage: Stage::Created, times: [now; 8] });
        if place < self.pods.len() - 1 {
            self.pods.swap_remove(place);
        }
    }

    /// Moves a pod to this stage.
    pub(crate) fn pod(&mut self, place: usize, stage: Stage, now: Time) -> Write {
        let pod = &mut self.pods[place];
        (pod.stage, pod.times[stage as usize]) = (stage, now);
        let Pod { meta, dice, node, address, times, .. } = &self.pods[place];
        let (mut dice, time) = (*dice, |stage: Stage| times[stage as usize]);
        let deletion = match stage {
            Stage::Deleted => return meta.delete(),
            Stage::Terminating => format!("9{} 10=30", Time(now.0 + 30_000_000_000)),
            Stage::Stopped => format!("9{} 10=0", time(Stage::Terminating)),
            _ => String::new(),
        };
        let ((labels, label_names), (annotations, annotation_names)) =
            (self.labels(&[("pod-template-hash", &self.hash)]), &self.annotations);
        let owner = &self.singles[1].0;
        let fields = format!(
            "metadata(annotations(. {annotation_names}) generateName labels(. {label_names}) \
             ownerReferences(. uid={})) {}",
            owner.uid, self.template.fields
        );
        let mut metadata = format!(
            "{deletion} {labels} {annotations} {} {}",
            owner.owner(),
            meta.managed(CONTROLLERS, meta.created, "", &fields)
        );
        let token = format!("kube-api-access-{}", suffix(dice.roll()));
        let (is_running, is_ready) = (stage >= Stage::Running, stage >= Stage::Ready);
        let condition = |kind: &str, since: Stage, why: &str| {
            let (changed, why) =
                if stage >= since { (since, "5'' 6''") } else { (Stage::Starting, why) };
            format!("2(1'{kind}' 2'{}' 3'' 4{} {why} 7=0)", truth(stage >= since), time(changed))
        };
        let scheduled = condition("PodScheduled", Stage::Scheduled, "");
        let status = if stage < Stage::Starting {
            let scheduled = if stage == Stage::Scheduled { scheduled.as_str() } else { "" };
            format!("1'Pending' {scheduled} 3'' 4'' 5'' 6'' 9'Burstable' 11'' 14''")
        } else {
            let (host, containers) = (node.address(), &self.template.containers);
            let names = containers.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(" ");
            let unready =
                format!("5'ContainersNotReady' 6'containers with unready status: [{names}]'");
            let conditions = [
                condition("PodReadyToStartContainers", Stage::Running, "5'' 6''"),
                condition("Initialized", Stage::Starting, ""),
                condition("Ready", Stage::Ready, &unready),
                condition("ContainersReady", Stage::Ready, &unready),
            ]
            .concat();
            let states: String = containers
                .iter()
                .map(|it| {
                    it.status(
                        &token,
                        is_running.then(|| (dice.hex(64), time(Stage::Running))),
                        is_ready,
                    )
                })
                .collect();
            let (phase, ip, ips, ip_fields) = if is_running {
                (
                    "Running",
                    address.as_str(),
                    format!("12(1'{address}')"),
                    format!("phase podIP podIPs(. ip={address}(. ip))"),
                )
            } else {
                ("Pending", "", String::new(), String::new())
            };
            let (first, why) = (
                ". lastProbeTime lastTransitionTime",
                if is_ready { "" } else { "message reason" },
            );
            let fields = format!(
                "status(conditions(type=ContainersReady({first} {why} status type) \
                 type=Initialized({first} status type)
                 type=PodReadyToStartContainers({first} status type) type=Ready({first} {why} \
                 status type))
                 containerStatuses hostIP hostIPs {ip_fields} startTime)"
            );
            metadata += &meta.managed("kubelet", time(stage.min(Stage::Ready)), "status", &fields);
            let started = time(Stage::Starting);
            format!(
                "1'{phase}' {conditions} {scheduled} 3'' 4'' 5'{host}' 6'{ip}' 7{started} {states}
                 9'Burstable' 11'' {ips} 14'' 16(1'{host}')"
            )
        };
        let node = if stage >= Stage::Scheduled { node.name() } else { String::new() };
        let spec = self.template.spec(Some((&token, &node)));
        meta.put(
            1 + u64::from(stage > Stage::Ready),
            &metadata,
            &format!("{spec} 3({status} 17=0)"),
        )
    }

    /// Returns an event about a pod, or about an owner that acts on it.
    pub(crate) fn event(&mut self, place: usize, reason: Reason, now: Time) -> Write {
        let Pod { meta: pod, node, .. } = &self.pods[place];
        let [(deployment, _), (set, _), ..] = &self.singles;
        let (name, node, count) = (&self.name, node.name(), self.pods.len());
        let (about, source, message) = match reason {
            Reason::ScalingReplicaSet => (
                deployment,
                "deployment-controller",
                format!("Scaled down replica set {} from {count} to {}", set.name, count - 1),
            ),
            Reason::SuccessfulCreate => {
                (set, "replicaset-controller", format!("Created pod: {}", pod.name))
            }
            Reason::SuccessfulDelete => {
                (set, "replicaset-controller", format!("Deleted pod: {}", pod.name))
            }
            Reason::Scheduled => (
                pod,
                "default-scheduler",
                format!("Successfully assigned {}/{} to {node}", pod.namespace, pod.name),
            ),
            Reason::Pulled => (
                pod,
                "kubelet",
                format!(
                    "Container image \"{}\" already present on machine",
                    self.template.containers[0].image.tag
                ),
            ),
            Reason::Created => (pod, "kubelet", format!("Created container: {name}")),
            Reason::Started => (pod, "kubelet", format!("Started container {name}")),
        };
        let counted = |host| {
            format!(
                "5(1'{source}' 2'{host}') 6{now} 7{now} 8=1 9'Normal' 10'' 12'' 14'{source}' \
                 15'{host}'"
            )
        };
        let counted_fields = |rest| {
            format!(
                "count firstTimestamp involvedObject lastTimestamp message reason \
                 reportingComponent {rest} type"
            )
        };
        let (manager, path, rest, fields) = match source {
            "default-scheduler" => (
                "kube-scheduler",
                String::new(),
                format!(
                    "5(1'' 2'') 6'' 7'' 8=0 9'Normal' 10{} 12'Binding' 14'{source}' \
                     15'{source}-master'",
                    now.with_micros()
                ),
                "action eventTime note reason regarding reportingController reportingInstance type"
                    .into(),
            ),
            "kubelet" => (
                source,
                format!("spec.containers{{{name}}}"),
                counted(node.as_str()),
                counted_fields("reportingInstance source(component host)"),
            ),
            _ => (CONTROLLERS, String::new(), counted(""), counted_fields("source(component)")),
        };
        let (name, uid) = (format!("{}.{:x}", about.name, now.0), self.dice.uid());
        let event =
            Meta { kind: Kind::Event, namespace: self.namespace.clone(), name, uid, created: now };
        let (api, revision) = (about.kind.api_version(), (now.0 - Time::START.0) / 1_000_000);
        let body = format!(
            "2({} 5'{api}' 6'{revision}' 7'{path}') 3'{reason:?}' 4'{message}' {rest}",
            about.reference()
        );
        event.put(0, &event.managed(manager, now, "", &fields), &body)
    }

    /// Returns the next version of one of the [`SINGLES`], which describes the pods as they are
    /// now.
    pub(crate) fn update(&mut self, kind: Kind, now: Time) -> Write {
        let place =
            SINGLES.iter().position(|it| *it == kind).expect("an application has one of this kind");
        self.singles[place].1 += 1;
        let (meta, version) = &self.singles[place];
        match kind {
            Kind::Deployment => self.deployment(meta, *version, now),
            Kind::ReplicaSet => self.replica_set(meta, *version, now),
            _ => self.endpoints(meta, *version, now),
        }
    }

    fn deployment(&self, meta: &Meta, version: u64, now: Time) -> Write {
        let ((labels, label_names), (annotations, annotation_names)) =
            (self.labels(&[]), &self.annotations);
        let (name, set, created) = (&self.name, &self.singles[1].0.name, meta.created);
        let (wanted, (live, ready)) = (self.pods.len(), self.counts());
        let applied = format!(
            "metadata(labels({label_names}))
             spec(replicas selector template(metadata(annotations({annotation_names}) \
             labels({label_names})) {}))",
            self.template.applied_fields
        );
        let (available, reason, has, missing) = if ready == wanted {
            ("True", "Available", "has", "")
        } else {
            ("False", "Unavailable", "does not have", "unavailableReplicas")
        };
        let condition = "(. lastTransitionTime lastUpdateTime message reason status type)";
        let status = format!(
            "metadata(annotations(. {REVISION})) status(availableReplicas conditions(. \
             type=Available{condition}
             type=Progressing{condition}) observedGeneration readyReplicas replicas {missing} \
             updatedReplicas)"
        );
        let (applied, status) = (
            meta.managed("helm", created, "", &applied),
            meta.managed(CONTROLLERS, now, "status", &status),
        );
        let body = format!(
            "2(1={wanted} 2(1(1'{NAME}' 2'{name}')) 3(1({NO_META} {labels} {annotations}) {})
               4(1'RollingUpdate' 2(1(1=1 2=0 3'25%') 2(1=1 2=0 3'25%'))) 5=0 6=10 7=0 9=600)
             3(1={version} 2={live} 3={live} 4={ready} 5={}
               6(1'Progressing' 2'True' 4'NewReplicaSetAvailable' 5'ReplicaSet \"{set}\" has \
             successfully progressed.'
                 6{created} 7{created})
               6(1'Available' 2'{available}' 4'MinimumReplicas{reason}' 5'Deployment {has} minimum \
             availability.'
                 6{now} 7{now}) 7={ready})",
            self.template.spec(None),
            wanted - ready
        );
        meta.put(version, &format!("{labels} 12(1'{REVISION}' 2'1') {applied} {status}"), &body)
    }

    fn replica_set(&self, meta: &Meta, version: u64, now: Time) -> Write {
        let Self { name, hash, annotations: (annotations, annotation_names), .. } = self;
        let (labels, label_names) = self.labels(&[("pod-template-hash", hash)]);
        let (owner, wanted, (live, ready)) = (&self.singles[0].0, self.pods.len(), self.counts());
        let (own, own_names) = map(
            12,
            &[
                ("deployment.kubernetes.io/desired-replicas", &wanted.to_string()),
                (
                    "deployment.kubernetes.io/max-replicas",
                    &(wanted + wanted.div_ceil(4)).to_string(),
                ),
                (REVISION, "1"),
            ],
        );
        let spec = format!(
            "metadata(annotations(. {own_names}) labels(. {label_names}) ownerReferences(. \
             uid={}))
             spec(replicas selector template(metadata(annotations(. {annotation_names}) labels(. \
             {label_names})) {}))",
            owner.uid, self.template.fields
        );
        let status = "status(availableReplicas fullyLabeledReplicas observedGeneration \
                      readyReplicas replicas)";
        let (spec, status) = (
            meta.managed(CONTROLLERS, meta.created, "", &spec),
            meta.managed(CONTROLLERS, now, "status", status),
        );
        // A new generation and the status that observes it alternate.
        let body = format!(
            "2(1={live} 2(1(1'{NAME}' 2'{name}') 1(1'pod-template-hash' 2'{hash}')) 3(1({NO_META} \
             {labels} {annotations}) {}) 4=0)
             3(1={live} 2={live} 3={} 4={ready} 5={ready})",
            self.template.spec(None),
            version.div_ceil(2)
        );
        meta.put(
            version / 2 + 1,
            &format!("{labels} {own} {} {spec} {status}", owner.owner()),
            &body,
        )
    }

    /// Returns the endpoints or the endpoint slice.
    fn endpoints(&self, meta: &Meta, version: u64, now: Time) -> Write {
        // The controllers set this annotation for some changes, and remove it for others.
        let trigger = "endpoints.kubernetes.io/last-change-trigger-time";
        let (annotation, annotation_fields) = match version % 2 {
            0 => {
                (format!("12(1'{trigger}' 2'{}')", now.text()), format!("annotations(. {trigger})"))
            }
            _ => Default::default(),
        };
        let pods = |stages: std::ops::RangeInclusive<Stage>| {
            self.pods.iter().filter(move |pod| stages.contains(&pod.stage))
        };
        let target = |pod: &Pod| format!("({} 5'' 6'' 7'')", pod.meta.reference());
        if meta.kind == Kind::Endpoints {
            let (labels, names) =
                self.labels(&[("endpoints.kubernetes.io/managed-by", "endpoint-controller")]);
            let managed = meta.managed(
                CONTROLLERS,
                now,
                "",
                &format!("metadata({annotation_fields} labels(. {names})) subsets"),
            );
            let [ready, unready] =
                [(1, Stage::Ready), (2, Stage::Running)].map(|(field, stage)| {
                    let address = |pod: &Pod| {
                        format!(
                            "{field}(1'{}' 2{} 3'' 4'{}')",
                            pod.address,
                            target(pod),
                            pod.node.name()
                        )
                    };
                    pods(stage..=stage).map(address).collect::<String>()
                });
            return meta.put(
                0,
                &format!("{labels} {annotation} {managed}"),
                &format!("2({ready} {unready} 3(1'' 2=8080 3'TCP'))"),
            );
        }
        let Self { name, service_uid: uid, .. } = self;
        let (labels, names) = self.labels(&[
            ("endpointslice.kubernetes.io/managed-by", "endpointslice-controller.k8s.io"),
            ("kubernetes.io/service-name", name),
        ]);
        let fields = format!(
            "addressType endpoints metadata({annotation_fields} generateName labels(. {names}) \
             ownerReferences(. uid={uid})) ports"
        );
        let managed = meta.managed(CONTROLLERS, now, "", &fields);
        let endpoints: String = pods(Stage::Running..=Stage::Stopped)
            .map(|pod @ Pod { address, node, stage, .. }| {
                let [ready, serving, ends] =
                    [*stage == Stage::Ready, *stage >= Stage::Ready, *stage > Stage::Ready]
                        .map(u8::from);
                format!(
                    "2(1'{address}' 2(1={ready} 2={serving} 3={ends}) 4{} 6'{}' 7'{}')",
                    target(pod),
                    node.name(),
                    node.zone()
                )
            })
            .collect();
        let metadata = format!(
            "{labels} {annotation} 13(1'Service' 3'{name}' 4'{uid}' 5'v1' 6=1 7=1) {managed}"
        );
        meta.put(version, &metadata, &format!("{endpoints} 3(1'' 2'TCP' 3=8080) 4'IPv4'"))
    }

    /// Returns how many pods are not being deleted, and how many are ready.
    fn counts(&self) -> (usize, usize) {
        let count = |from| {
            self.pods.iter().filter(|pod| (from..=Stage::Ready).contains(&pod.stage)).count()
        };
        (count(Stage::Created), count(Stage::Ready))
    }

    /// Returns the labels with these further ones, and their names.
    fn labels(&self, more: &[(&str, &str)]) -> (String, String) {
        let own = [
            ("app.kubernetes.io/managed-by", "Helm"),
            (NAME, &self.name),
            ("app.kubernetes.io/part-of", self.part_of),
        ];
        map(11, &[&own, more, &[("team", &self.namespace)]].concat())
    }
}

const PROXY_SEED: u64 = 9;
const NAME: &str = "app.kubernetes.io/name";
const REVISION: &str = "deployment.kubernetes.io/revision";
/// The empty fields at the start of a template's metadata.
const NO_META: &str = "1'' 2'' 3'' 4'' 5'' 6'' 7=0 8''";
