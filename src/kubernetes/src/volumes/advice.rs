//! The kubectl commands that we print for volumes. None of them erases one.

use mainstay_types::text::{printable, quoted};
use serde_json::{Value, json};

use super::{ANNOTATION, Binding, RETAIN, Storage, created};
use crate::restore::{Entry, namespace_key};
use crate::{root_of, string};

/// A claim's deletion waits for its pods. Scaling their StatefulSet to 0 would delete all its
/// claims.
const PODS: &str = "and meanwhile delete the pods that use the claim. Do not scale them down";

/// Returns a shell command that protects all volumes. `annotate` keeps an existing annotation.
pub fn protect_with_kubectl() -> String {
    let volumes = format!(
        "{{range .items[?(@.spec.persistentVolumeReclaimPolicy!=\"{RETAIN}\")]}}{{.metadata.name}} \
         {{.spec.persistentVolumeReclaimPolicy}}{{\"\\n\"}}{{end}}"
    );
    format!(
        "kubectl get pv -o jsonpath={} | while read -r pv policy; do kubectl annotate pv \"$pv\" \
         {ANNOTATION}=\"$policy\"; kubectl patch pv \"$pv\" -p {}; done",
        quoted(&volumes),
        retaining_patch()
    )
}

/// Returns a shell command that ends the protection of each volume whose claim is intact.
pub fn unprotect_with_kubectl() -> String {
    let saved = format!(".metadata.annotations.{ANNOTATION}");
    let volumes = format!(
        "{{range .items[?(@{saved})]}}{{.metadata.name}} {{{saved}}} {{.spec.claimRef.namespace}} \
         {{.spec.claimRef.name}} {{.spec.claimRef.uid}}{{\"\\n\"}}{{end}}"
    );
    let patch = format!(
        r#"'{{"metadata":{{"annotations":{{"{ANNOTATION}":null}}}},"spec":{{"persistentVolumeReclaimPolicy":"'"$policy"'"}}}}'"#
    );
    format!(
        "kubectl get pv -o jsonpath={} | while read -r pv policy ns claim uid; do if [ -z \
         \"$claim\" ] || [ \"$(kubectl get pvc \"$claim\" -n \"$ns\" -o \
         jsonpath='{{.metadata.uid}}{{.metadata.deletionTimestamp}}')\" = \"${{uid:-none}}\" ]; \
         then kubectl patch pv \"$pv\" -p {patch}; else echo \"$pv has lost its claim\"; fi; done",
        quoted(&volumes)
    )
}

impl Storage {
    /// Says what has become of a volume's claim, and how to bind it to a claim of that name again.
    pub(super) fn way_to_bind(&self, volume: &Entry) -> String {
        let name = volume.key().map_or("", |key| key.name);
        let reference = &volume.spec()["claimRef"];
        let namespace = string(&reference["namespace"]);
        let claim = string(&reference["name"]);
        let age = created(volume).map(|time| format!(" (of {time})")).unwrap_or_default();
        let intro = format!("The volume {name}{age} belongs to the claim {namespace}/{claim}");

        // Without the UID, the volume is reserved for the next claim with that name.
        let reservation = json!({"spec": {"claimRef": {"uid": null, "resourceVersion": null}}});
        let mut commands = vec![patch(name, &quoted(&reservation.to_string()))];
        let target = format!("-n {} pvc/{}", quoted(namespace), quoted(claim));
        let deletion = format!("kubectl delete {target} --ignore-not-found");
        let situation = match self.binding(volume) {
            Binding::Unreadable => {
                let text = format!("{intro}, which is encrypted. kubectl can check it");
                return format!("{}:\n  {}\n", printable(&text), unprotect_with_kubectl());
            }
            Binding::Orphaned => {
                let patch = quoted(&json!({"metadata": {"ownerReferences": null}}).to_string());
                let text = format!("{intro}, which will go with its owner. To keep it, run");
                return format!("{}:\n  kubectl patch {target} -p {patch}\n", printable(&text));
            }
            Binding::Terminating => {
                commands.push(deletion);
                &format!("which is being deleted. `undelete` stops that. Or run these, {PODS}")
            }
            Binding::Replaced => {
                let other = self.claim_of(volume).map(|it| string(&it.spec()["volumeName"]));
                if let Some(other) = other.filter(|other| !other.is_empty() && *other != name) {
                    commands.push(patch(other, &retaining_patch()));
                }
                commands.push(deletion);
                &format!(
                    "but a new claim has that name. To use this volume instead, run these, {PODS}"
                )
            }
            _ => "which is gone. To bind it again, run",
        };
        let root = root_of(&volume.kv.key).unwrap_or_default();
        if !self.namespaces.contains(&namespace_key(root, namespace)) {
            commands.push(format!("kubectl create namespace {}", quoted(namespace)));
        }
        let manifest = claim_for(name, volume.spec()).to_string();
        commands.push(format!("echo {} | kubectl create -f -", quoted(&manifest)));

        let commands: String = commands.iter().map(|command| format!("  {command}\n")).collect();
        format!("{}:\n{commands}", printable(&format!("{intro}, {situation}")))
    }
}

fn patch(volume: &str, quoted_patch: &str) -> String {
    format!("kubectl patch pv/{} -p {quoted_patch}", quoted(volume))
}

fn retaining_patch() -> String {
    quoted(&json!({"spec": {"persistentVolumeReclaimPolicy": RETAIN}}).to_string())
}

/// Makes a claim that fits the volume `name`, which has this `spec`.
fn claim_for(name: &str, spec: &Value) -> Value {
    let reference = &spec["claimRef"];
    let mut claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": reference["namespace"], "name": reference["name"]},
        "spec": {
            "volumeName": name,
            "storageClassName": string(&spec["storageClassName"]),
            "resources": {"requests": spec["capacity"]},
        }
    });
    for field in ["accessModes", "volumeMode", "volumeAttributesClassName"] {
        if let Some(value) = spec.get(field) {
            claim["spec"][field] = value.clone();
        }
    }
    claim
}
