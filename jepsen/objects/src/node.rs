//! A node and its lease.

use crate::dice::Dice;
use crate::meta::{CONTROLLERS, Meta, Time, map, truth};
use crate::template::Image;
use crate::{Kind, Write};

/// The number of a node, from which everything else about it follows.
#[derive(Clone, Copy)]
pub(crate) struct Node(pub u64);

impl Node {
    pub(crate) fn address(self) -> String {
        format!("10.{}.{}.{}", self.0 / 64_000 + 1, self.0 / 250 % 256, self.0 % 250 + 2)
    }

    pub(crate) fn name(self) -> String {
        format!("ip-{}.west-1.compute.internal", self.address().replace('.', "-"))
    }

    pub(crate) fn zone(self) -> &'static str {
        ["west-1a", "west-1b", "west-1c"][(self.0 % 3) as usize]
    }

    fn meta(self, kind: Kind, seed: Dice) -> Meta {
        let namespace = if kind == Kind::Lease { "kube-node-lease" } else { "" }.into();
        let uid = seed.fork(kind as u64).fork(self.0).uid();
        Meta { kind, namespace, name: self.name(), uid, created: Time::START }
    }

    pub(crate) fn lease(self, seed: Dice, now: Time) -> Write {
        let (lease, node) = (self.meta(Kind::Lease, seed), self.meta(Kind::Node, seed));
        let fields = format!(
            "metadata(ownerReferences(. uid={})) spec(holderIdentity leaseDurationSeconds \
             renewTime)",
            node.uid
        );
        let metadata = node.owner() + &lease.managed("kubelet", now, "", &fields);
        lease.put(0, &metadata, &format!("2(1'{}' 2=40 4{})", node.name, now.with_micros()))
    }

    /// Returns the node with a new heartbeat. It has 30 of these images.
    pub(crate) fn status(self, seed: Dice, images: &[Image], now: Time) -> Write {
        let node = self.meta(Kind::Node, seed);
        let mut dice = seed.fork(Kind::Node as u64).fork(self.0).fork(0);
        let (name, address, zone, created) =
            (&node.name, self.address(), self.zone(), node.created);
        let (labels, label_names) = map(
            11,
            &[
                ("beta.kubernetes.io/arch", "amd64"),
                ("beta.kubernetes.io/os", "linux"),
                ("kubernetes.io/arch", "amd64"),
                ("kubernetes.io/hostname", name),
                ("kubernetes.io/os", "linux"),
                ("node.kubernetes.io/instance-type", "m6.4xlarge"),
                ("pool", "general"),
                ("topology.kubernetes.io/region", "west-1"),
                ("topology.kubernetes.io/zone", zone),
            ],
        );
        let (ttl, attach) = (
            "node.alpha.kubernetes.io/ttl",
            "volumes.kubernetes.io/controller-managed-attach-detach",
        );
        let metadata = [
            format!("{labels} 12(1'{ttl}' 2'0') 12(1'{attach}' 2'true')"),
            node.managed(CONTROLLERS, created, "", &format!("metadata(annotations({ttl}))")),
            node.managed(
                "kubelet",
                created,
                "",
                &format!(
                    "metadata(annotations(. {attach}) labels(. {label_names})) spec(providerID)"
                ),
            ),
            node.managed("kubelet", now, "status", HEARTBEATS),
        ];
        let memory = 64_800_000 + dice.below(9_999);
        let [capacity, allocatable] = [1, 2].map(|field| {
            format!(
                "{field}(1'cpu' 2(1'16')) {field}(1'ephemeral-storage' 2(1'104845292Ki')) \
                 {field}(1'hugepages-1Gi' 2(1'0'))
             {field}(1'hugepages-2Mi' 2(1'0')) {field}(1'memory' 2(1'{memory}Ki')) {field}(1'pods' \
                 2(1'110'))"
            )
        });
        let conditions = CONDITIONS
            .map(|(kind, reason, message)| {
                format!(
                    "4(1'{kind}' 2'{}' 3{now} 4{created} 5'Kubelet{reason}' 6'kubelet {message}')",
                    truth(kind == "Ready")
                )
            })
            .concat();
        let mut images: Vec<_> = images.iter().collect();
        let images: String = (0..30)
            .map(|_| {
                let Image { tag, digest, bytes } = images.swap_remove(dice.below(images.len()));
                format!("8(1'{digest}' 1'{tag}' 2={bytes})")
            })
            .collect();
        let (instance, machine, system, boot) =
            (dice.hex(17), dice.hex(32), dice.uid(), dice.uid());
        let body = format!(
            "2(1'' 2'' 3'cloud:///{zone}/i-{instance}' 4=0)
             3({capacity} {allocatable} 3'' {conditions} 5(1'InternalIP' 2'{address}') \
             5(1'Hostname' 2'{name}') 5(1'InternalDNS' 2'{name}')
               6(1(1=10250)) 7(1'{machine}' 2'{system}' 3'{boot}' 4'6.12.40' 5'Debian GNU/Linux \
             13' 6'containerd://2.1.4' 7'v1.34.3' 8''
               9'linux' 10'amd64') {images})"
        );
        node.put(0, &metadata.concat(), &body)
    }
}

const HEARTBEATS: &str = "status(conditions(type=DiskPressure(lastHeartbeatTime) \
                          type=MemoryPressure(lastHeartbeatTime)
    type=PIDPressure(lastHeartbeatTime) type=Ready(lastHeartbeatTime)))";

const CONDITIONS: [(&str, &str, &str); 4] = [
    ("MemoryPressure", "HasSufficientMemory", "has sufficient memory available"),
    ("DiskPressure", "HasNoDiskPressure", "has no disk pressure"),
    ("PIDPressure", "HasSufficientPID", "has sufficient PID available"),
    ("Ready", "Ready", "is posting ready status"),
];
