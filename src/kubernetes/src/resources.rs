//! The names under which kubectl knows each resource, and where its objects are stored.

use serde_json::Value;

use super::key::{DEFAULT_ROOT, RENAMED};
use super::{items, string};

/// The key prefix of the CustomResourceDefinitions, relative to `/registry/`.
pub const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions";

/// The built-in namespaced resources, as `[GROUP/]PLURAL[,SHORT_NAME]`. The group is given only if
/// it is part of the stored key. `CLUSTER_WIDE` has the same format.
const NAMESPACED: &str = "configmaps,cm controllerrevisions cronjobs,cj csistoragecapacities \
    daemonsets,ds deployments,deploy endpoints,ep endpointslices events,ev \
    horizontalpodautoscalers,hpa ingresses,ing jobs leases limitranges,limits \
    networkpolicies,netpol persistentvolumeclaims,pvc poddisruptionbudgets,pdb pods,po \
    podtemplates replicasets,rs replicationcontrollers,rc resourceclaims resourceclaimtemplates \
    resourcequotas,quota rolebindings roles secrets serviceaccounts,sa services,svc \
    statefulsets,sts";
const CLUSTER_WIDE: &str = "apiextensions.k8s.io/customresourcedefinitions,crd,crds \
    apiregistration.k8s.io/apiservices certificatesigningrequests,csr clusterrolebindings \
    clusterroles csidrivers csinodes deviceclasses flowschemas ingressclasses ipaddresses,ip \
    mutatingwebhookconfigurations namespaces,ns nodes,no persistentvolumes,pv priorityclasses,pc \
    prioritylevelconfigurations resourceslices runtimeclasses servicecidrs storageclasses,sc \
    validatingadmissionpolicies validatingadmissionpolicybindings \
    validatingwebhookconfigurations volumeattachments volumeattributesclasses,vac";

/// A Kubernetes resource type, such as pods.
pub struct Resource {
    /// The part of a key between the root and the namespace or name.
    folder: String,
    is_namespaced: bool,
}

impl Resource {
    /// Finds a built-in resource by a name in lower case, such as `deploy` or `deployment.apps`.
    pub fn built_in(name: &str) -> Option<Self> {
        let (name, group) = name.split_once('.').unwrap_or((name, ""));
        // A group with a domain outside `k8s.io` belongs to a custom resource.
        if group.contains('.') && !group.ends_with(".k8s.io") {
            return None;
        }
        let plurals =
            [format!("{name}s"), format!("{name}es"), format!("{}ies", name.trim_end_matches('y'))];
        let is_meant = |word: &str| {
            word == name || (word.len() > 3 && plurals.iter().any(|plural| plural == word))
        };
        let find_in = |list: &'static str| {
            list.split(' ').find(|entry| entry.split(['/', ',']).any(is_meant))
        };
        let namespaced = find_in(NAMESPACED);
        let is_namespaced = namespaced.is_some();
        let entry = namespaced.or_else(|| find_in(CLUSTER_WIDE))?;

        let plural = entry.split(',').next()?;
        let folder = RENAMED.iter().find(|(_, new)| *new == plural).map_or(plural, |(old, _)| old);
        Some(Self { folder: folder.trim_end_matches('/').to_owned(), is_namespaced })
    }

    /// Returns the resource that a CustomResourceDefinition's `spec` defines, if `name` is its
    /// plural, singular, kind or short name. `name` may end in `.GROUP`.
    pub fn custom(name: &str, spec: &Value) -> Option<Self> {
        let names = &spec["names"];
        let group = string(&spec["group"]);
        let name = name.strip_suffix(&format!(".{group}")).unwrap_or(name);
        let long = ["plural", "singular", "kind"].map(|field| &names[field]);
        let mut known = long.into_iter().chain(items(&names["shortNames"]));
        known.any(|it| string(it).eq_ignore_ascii_case(name)).then(|| Self {
            folder: format!("{group}/{}", string(&names["plural"])),
            is_namespaced: spec["scope"] == "Namespaced",
        })
    }

    /// Returns the key of the object `name`. Like kubectl, it ignores `namespace` for a
    /// cluster-wide resource.
    pub fn key(&self, namespace: &str, name: &str) -> String {
        if self.is_namespaced {
            format!("{DEFAULT_ROOT}{}/{namespace}/{name}", self.folder)
        } else {
            format!("{DEFAULT_ROOT}{}/{name}", self.folder)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubectls_names_lead_to_keys() {
        for (name, key) in [
            ("deploy", Some("/registry/deployments/shop/web")),
            ("deployment.apps", Some("/registry/deployments/shop/web")),
            ("svc", Some("/registry/services/specs/shop/web")),
            ("ingress", Some("/registry/ingress/shop/web")),
            ("networkpolicy", Some("/registry/networkpolicies/shop/web")),
            ("node", Some("/registry/minions/web")),
            ("services.example.com", None),
            ("d", None),
        ] {
            assert_eq!(Resource::built_in(name).map(|it| it.key("shop", "web")).as_deref(), key);
        }
    }
}
