//! Objects as kube-apiserver stores them: protobuf with field names in JSON, image names, digests and timestamps.
//!
//! Real objects of one kind have most of their bytes in common. So each value is a copy of one of a few *patterns*, with the
//! object's own names and times in the marked places. A store that compresses gains as much as with real objects.

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The kinds of objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A node renews its lease every ten seconds.
    Lease,
    /// A node reports its status every five minutes.
    Status,
    /// A pod.
    Pod,
}

impl Kind {
    /// All of them, each at its own place.
    pub const ALL: [Self; 3] = [Self::Lease, Self::Status, Self::Pod];

    /// The beginning of its keys.
    pub fn prefix(self) -> &'static str {
        ["/registry/leases/", "/registry/minions/", "/registry/pods/"][self as usize]
    }

    /// Returns the key of an object.
    pub fn key(self, object: u64) -> String {
        let name = mix(object);
        match self {
            Self::Lease => format!("/registry/leases/kube-node-lease/node-{name:016x}"),
            Self::Status => format!("/registry/minions/node-{name:016x}"),
            Self::Pod => format!("/registry/pods/team-{}/service-{name:016x}", name % 50),
        }
    }

    /// The size of a value.
    pub const fn bytes(self) -> usize {
        [500, 10_000, 8_000][self as usize]
    }
}

/// A place in a pattern for hexadecimal digits.
struct Place {
    begin: usize,
    end: usize,
    /// Whether each write has other digits there, and not only each object.
    changes: bool,
}

struct Pattern {
    bytes: Vec<u8>,
    places: Vec<Place>,
}

/// The patterns of all kinds.
pub struct Contents([Vec<Pattern>; 3]);

impl Contents {
    /// Makes the patterns. The same seed makes the same ones.
    pub fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        Self(Kind::ALL.map(|kind| (0..16).map(|_| Pattern::new(kind, &mut random)).collect()))
    }

    /// Returns the value of an object. Each `write` to it has another value.
    pub fn value(&self, kind: Kind, object: u64, write: u64) -> Bytes {
        let patterns = &self.0[kind as usize];
        let pattern = &patterns[object as usize % patterns.len()];
        let mut value = pattern.bytes.clone();
        for (number, place) in pattern.places.iter().enumerate() {
            let of = if place.changes { write } else { object };
            let mut digits = mix(mix(of) ^ number as u64);
            for byte in &mut value[place.begin..place.end] {
                *byte = b"0123456789abcdef"[digits as usize % 16];
                digits = digits.rotate_right(4).wrapping_add(0x9e37_79b9);
            }
        }
        value.into()
    }
}

/// Spreads numbers over all 64 bits.
fn mix(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

impl Pattern {
    fn new(kind: Kind, random: &mut StdRng) -> Self {
        let mut pattern = Self { bytes: b"k8s\0\n\x12".to_vec(), places: Vec::new() };
        let (api, name, manager) = match kind {
            Kind::Lease => ("coordination.k8s.io/v1", "Lease", "kubelet"),
            Kind::Status => ("v1", "Node", "kubelet"),
            Kind::Pod => ("v1", "Pod", "kube-controller-manager"),
        };
        [api, name].iter().for_each(|text| pattern.text(text));
        pattern.text("node-");
        pattern.digits(16, false);
        pattern.uuid();
        pattern.text(manager);
        pattern.text("Update");
        pattern.text(r#"FieldsV1 {"f:metadata":{"f:ownerReferences":{".":{},"k:{\"uid\":\""#);
        pattern.uuid();
        match kind {
            Kind::Lease => pattern.text(
                r#"\"}":{}}},"f:spec":{"f:holderIdentity":{},"f:leaseDurationSeconds":{},"f:renewTime":{}}}"#,
            ),
            Kind::Status => pattern.text(NODE_FIELDS),
            Kind::Pod => pattern.text(POD_FIELDS),
        }
        // The seconds and the fraction of a timestamp. Its first bytes are the same for weeks.
        pattern.bytes.extend_from_slice(b"\x12\x0b\x08\xe4\xf8\xa4\xca\x06");
        pattern.digits(6, true);
        while pattern.bytes.len() < kind.bytes() {
            match kind {
                Kind::Lease => pattern.text("node.kubernetes.io/lease"),
                Kind::Status => pattern.image(random),
                Kind::Pod => pattern.container(random),
            }
        }
        pattern.bytes.truncate(kind.bytes());
        pattern.places.retain(|place| place.end <= kind.bytes());
        pattern
    }

    /// Adds a string field.
    fn text(&mut self, text: &str) {
        let tag = 10 + 8 * (self.bytes.len() % 12) as u8;
        self.bytes.extend_from_slice(&[tag, (text.len() % 128) as u8]);
        self.bytes.extend_from_slice(text.as_bytes());
    }

    fn digits(&mut self, count: usize, changes: bool) {
        let begin = self.bytes.len();
        self.bytes.resize(begin + count, b'0');
        self.places.push(Place { begin, end: begin + count, changes });
    }

    fn uuid(&mut self) {
        self.text("");
        for (place, length) in [8, 4, 4, 4, 12].into_iter().enumerate() {
            if place > 0 {
                self.bytes.push(b'-');
            }
            self.digits(length, false);
        }
    }

    /// Adds an image that a node has. Nodes share images, so its digest is a part of the pattern.
    fn image(&mut self, random: &mut StdRng) {
        let name = WORDS[random.random_range(0..WORDS.len())];
        let digest: String = (0..4).map(|_| format!("{:016x}", random.random::<u64>())).collect();
        self.text(&format!("registry.example.com/platform/{name}@sha256:{digest}"));
        let version = random.random_range(0..40);
        self.text(&format!("registry.example.com/platform/{name}:v1.{version}.0"));
        self.bytes.extend_from_slice(&random.random::<u32>().to_le_bytes());
    }

    /// Adds a container with its environment and its state.
    fn container(&mut self, random: &mut StdRng) {
        self.image(random);
        for _ in 0..random.random_range(5..12) {
            let [first, second, value] = [0; 3].map(|_| WORDS[random.random_range(0..WORDS.len())]);
            self.text(&format!("{}_{}_ADDRESS", first.to_uppercase(), second.to_uppercase()));
            let port = random.random_range(1000..10_000);
            self.text(&format!("http://{value}.{second}.svc.cluster.local:{port}"));
        }
        for text in
            ["/var/run/secrets/kubernetes.io/serviceaccount", "/dev/termination-log", "File"]
        {
            self.text(text);
        }
        self.text("containerd://");
        self.digits(64, false);
        self.text("ContainersReady");
        self.digits(6, true);
    }
}

const WORDS: [&str; 24] = [
    "payment",
    "orders",
    "catalog",
    "search",
    "session",
    "gateway",
    "profile",
    "billing",
    "invoice",
    "metrics",
    "logging",
    "tracing",
    "storage",
    "backup",
    "frontend",
    "account",
    "shipping",
    "pricing",
    "stock",
    "report",
    "message",
    "worker",
    "scheduler",
    "cache",
];

const NODE_FIELDS: &str = r#"\"}":{}}},"f:status":{"f:conditions":{"k:{\"type\":\"DiskPressure\"}":{"f:lastHeartbeatTime":{}},"k:{\"type\":\"MemoryPressure\"}":{"f:lastHeartbeatTime":{}},"k:{\"type\":\"PIDPressure\"}":{"f:lastHeartbeatTime":{}},"k:{\"type\":\"Ready\"}":{"f:lastHeartbeatTime":{},"f:lastTransitionTime":{},"f:message":{},"f:reason":{},"f:status":{}}},"f:images":{}}} kubelet has sufficient memory available KubeletHasSufficientMemory kubelet has no disk pressure KubeletHasNoDiskPressure kubelet has sufficient PID available KubeletHasSufficientPID kubelet is posting ready status KubeletReady"#;

const POD_FIELDS: &str = r#"\"}":{}}},"f:spec":{"f:containers":{"k:{\"name\":\"service\"}":{".":{},"f:env":{".":{},"k:{\"name\":\"POD_NAME\"}":{".":{},"f:name":{},"f:valueFrom":{".":{},"f:fieldRef":{}}}},"f:image":{},"f:imagePullPolicy":{},"f:livenessProbe":{".":{},"f:failureThreshold":{},"f:httpGet":{".":{},"f:path":{},"f:port":{},"f:scheme":{}},"f:periodSeconds":{},"f:successThreshold":{},"f:timeoutSeconds":{}},"f:name":{},"f:ports":{".":{},"k:{\"containerPort\":8080,\"protocol\":\"TCP\"}":{".":{},"f:containerPort":{},"f:name":{},"f:protocol":{}}},"f:resources":{".":{},"f:limits":{".":{},"f:cpu":{},"f:memory":{}},"f:requests":{".":{},"f:cpu":{},"f:memory":{}}},"f:terminationMessagePath":{},"f:terminationMessagePolicy":{}}},"f:dnsPolicy":{},"f:enableServiceLinks":{},"f:restartPolicy":{},"f:schedulerName":{},"f:securityContext":{},"f:terminationGracePeriodSeconds":{}}}"#;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_their_size_and_differ_in_little() {
        let contents = Contents::new(1);
        for kind in Kind::ALL {
            let [first, second, other] =
                [(1, 1), (1, 2), (2, 2)].map(|(object, write)| contents.value(kind, object, write));
            assert_eq!(first.len(), kind.bytes());
            let differing = first.iter().zip(&second).filter(|(one, two)| one != two).count();
            assert!((1..200).contains(&differing), "{differing} bytes of {kind:?} changed");
            assert_ne!(second, other);
        }
    }
}
