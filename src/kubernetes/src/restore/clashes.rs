//! Keeps an object from coming back with an address, a port, a volume or a disk that another one
//! has now. The API server checks that only for its own writes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;
use serde_json::Value;

use super::{Action, Cluster, Entry};
use crate::key::prefix_of_resource;
use crate::volumes::{CLAIMS, Storage, VOLUMES, volume_key};
use crate::{Title, items, string};

/// The fields of a volume that name its disk, if it has no CSI driver.
const DISKS: [&str; 6] = ["local", "hostPath", "nfs", "iscsi", "fc", "rbd"];

/// The present objects by what they have, such as `node port 30080`.
pub(super) struct Holders<'s> {
    by_allocation: BTreeMap<String, Vec<Holder>>,
    storage: &'s Storage,
}

struct Holder {
    key: Bytes,
    title: Title,
    create_revision: i64,
}

impl<'s> Holders<'s> {
    pub(super) async fn read<C: Cluster>(
        cluster: &C,
        storage: &'s Storage,
        entries: &[Entry],
    ) -> Result<Self, C::Error> {
        let mut holders = Self { by_allocation: BTreeMap::new(), storage };
        storage.volumes.values().chain(storage.claims.values()).for_each(|it| holders.add(it));

        let keys = entries.iter().filter(|it| it.is_put()).filter_map(Entry::key);
        let keys = keys.filter(|key| ["services", "nodes"].contains(&&*key.resource));
        let prefixes =
            BTreeSet::from_iter(keys.map(|key| prefix_of_resource(key.root, &key.resource)));
        for prefix in prefixes {
            let add = |kv: KeyValue| holders.add(&Entry::object(kv));
            cluster.list(&prefix, /* keys_only */ false, add).await?;
        }
        Ok(holders)
    }

    fn add(&mut self, object: &Entry) {
        for allocation in allocations(object) {
            self.by_allocation.entry(allocation).or_default().push(Holder {
                key: Bytes::copy_from_slice(&object.kv.key),
                title: object.title(),
                create_revision: object.kv.create_revision,
            });
        }
    }

    /// Leaves out the puts that clash, and returns their number. Objects that both go back to
    /// `revision` do not clash.
    pub(super) fn leave_out(&self, entries: &mut [Entry], revision: i64) -> usize {
        let objects = entries.iter().filter(|it| it.is_put() && it.is_object);
        let going_back = BTreeSet::from_iter(objects.map(|it| it.kv.key.clone()));
        let mut count = 0;
        for entry in entries.iter_mut().filter(|it| it.is_put() && it.is_object) {
            let reason = self.clash(entry, &going_back, revision);
            if let Some(reason) = reason.or_else(|| self.other_claim(entry)) {
                entry.action = Action::LeaveOut(reason);
                count += 1;
            }
        }
        count
    }

    fn clash(&self, entry: &Entry, going_back: &BTreeSet<Bytes>, revision: i64) -> Option<String> {
        // Volumes may share a disk on purpose, and did so if both existed back then.
        let may_share = entry.is_put_of(VOLUMES);
        for allocation in allocations(entry) {
            let holders = self.by_allocation.get(&allocation).map_or(&[][..], Vec::as_slice);
            if holders.iter().any(|it| it.key == entry.kv.key) {
                continue;
            }
            let keeps_it = |holder: &&Holder| {
                !going_back.contains(&holder.key)
                    && (!may_share || holder.create_revision > revision)
            };
            if let Some(Holder { title, .. }) = holders.iter().find(keeps_it) {
                return Some(format!("the {title} has its {allocation} now"));
            }
        }
        None
    }

    /// Returns a reason if `entry` is a claim whose volume is reserved for another one.
    fn other_claim(&self, entry: &Entry) -> Option<String> {
        if !entry.is_put_of(CLAIMS) {
            return None;
        }
        let volume = self.storage.volumes.get(&volume_key(entry)?)?;
        let reference = &volume.spec()["claimRef"];
        let name = format!("{}/{}", string(&reference["namespace"]), reference["name"].as_str()?);
        let uid = reference["uid"].as_str();
        let is_own =
            if uid.is_some() { uid == entry.uid.as_deref() } else { name == entry.title().name };
        (!is_own).then(|| format!("its volume belongs to another claim now ({name})"))
    }
}

/// Returns what an object has that no other one of its kind may have.
fn allocations(object: &Entry) -> Vec<String> {
    let spec = object.spec();
    let each = |noun: &str, values: &Value| {
        let values = items(values).iter().map(string).filter(|it| *it != "None");
        Vec::from_iter(values.map(|value| format!("{noun} {value}")))
    };
    match &*object.key().map(|key| key.resource).unwrap_or_default() {
        "services" => {
            let ports = items(&spec["ports"]).iter().map(|port| &port["nodePort"]);
            let ports = ports.chain([&spec["healthCheckNodePort"]]).filter_map(Value::as_u64);
            let mut all = each("address", &spec["clusterIPs"]);
            all.extend(ports.map(|port| format!("node port {port}")));
            all
        }
        "nodes" => each("address range", &spec["podCIDRs"]),
        CLAIMS => Vec::from_iter(spec["volumeName"].as_str().map(|name| format!("volume {name}"))),
        VOLUMES => Vec::from_iter(disk(spec)),
        _ => Vec::new(),
    }
}

fn disk(spec: &Value) -> Option<String> {
    if let Some(csi) = spec.get("csi") {
        return Some(format!(
            "disk {} of {}",
            string(&csi["volumeHandle"]),
            string(&csi["driver"])
        ));
    }
    let source = DISKS.iter().find_map(|field| spec.get(field))?;
    let nodes = spec.get("nodeAffinity").map(|nodes| format!(" on {nodes}")).unwrap_or_default();
    Some(format!("disk {source}{nodes}"))
}
