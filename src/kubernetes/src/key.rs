//! The keys of objects: `ROOT[GROUP/]RESOURCE/[NAMESPACE/]NAME`.

/// The prefix of all keys, unless the API server has another `--etcd-prefix`.
pub const DEFAULT_ROOT: &str = "/registry/";

pub(super) const DEFINITION: &str = "customresourcedefinitions.apiextensions.k8s.io";

/// The resources that are stored under another name for historical reasons, as
/// `(key prefix, resource name)`.
pub(super) const RENAMED: [(&str, &str); 5] = [
    ("services/specs/", "services"),
    ("services/endpoints/", "endpoints"),
    ("minions/", "nodes"),
    ("controllers/", "replicationcontrollers"),
    ("ingress/", "ingresses"),
];

/// The parts of a key.
#[derive(Debug, PartialEq, Eq)]
pub struct ObjectKey<'a> {
    /// The API server's `--etcd-prefix` with a trailing slash, such as `/registry/`.
    pub root: &'a str,
    /// The name that kubectl knows, such as `pods` or `things.example.com`.
    pub resource: String,
    /// The namespace, or `None` for a cluster-wide object.
    pub namespace: Option<&'a str>,
    pub name: &'a str,
}

/// Returns the API server's `--etcd-prefix` within a key: everything up to and including
/// `/registry/`, or else the first path component.
pub fn root_of(key: &[u8]) -> Option<&str> {
    let key = std::str::from_utf8(key).ok()?;
    let end = match key.find(DEFAULT_ROOT) {
        Some(start) => start + DEFAULT_ROOT.len(),
        None => {
            let (first, _) = key.strip_prefix('/')?.split_once('/')?;
            first.len() + "//".len()
        }
    };
    Some(&key[..end])
}

/// Returns the common prefix of all keys of `resource`, which is a name such as `pods`.
pub(super) fn prefix_of_resource(root: &str, resource: &str) -> String {
    if let Some((folder, _)) = RENAMED.iter().find(|(_, name)| *name == resource) {
        return format!("{root}{folder}");
    }
    match resource.split_once('.') {
        Some((plural, group)) => format!("{root}{group}/{plural}/"),
        None => format!("{root}{resource}/"),
    }
}

/// Splits `[GROUP/]RESOURCE/REST` into kubectl's name for the resource, and the rest.
fn split_resource(path: &str) -> Option<(String, &str)> {
    for (prefix, resource) in RENAMED {
        if let Some(rest) = path.strip_prefix(prefix) {
            return Some((resource.to_owned(), rest));
        }
    }
    let (first, rest) = path.split_once('/')?;
    // A first component with a dot is an API group, because resource names have no dots.
    if !first.contains('.') {
        return Some((first.to_owned(), rest));
    }
    let (resource, rest) = rest.split_once('/')?;
    Some((format!("{resource}.{first}"), rest))
}

impl<'a> ObjectKey<'a> {
    /// Parses `ROOT[GROUP/]RESOURCE/[NAMESPACE/]NAME`. Returns `None` for any other key.
    pub fn parse(key: &'a [u8]) -> Option<Self> {
        let root = root_of(key)?;
        let path = std::str::from_utf8(&key[root.len()..]).ok()?;
        let (resource, rest) = split_resource(path)?;
        let (namespace, name) = match rest.split_once('/') {
            Some((namespace, name)) => (Some(namespace), name),
            None => (None, rest),
        };
        if name.is_empty() || name.contains('/') {
            return None;
        }
        Some(Self { root, resource, namespace, name })
    }

    pub fn is_namespace(&self) -> bool {
        self.resource == "namespaces" && self.namespace.is_none()
    }

    /// Returns `true` for a CustomResourceDefinition.
    pub fn is_definition(&self) -> bool {
        self.resource == DEFINITION
    }

    /// Returns `true` for a custom resource, or an object of an aggregated API server.
    pub fn is_custom(&self) -> bool {
        let built_in = ["apiextensions.k8s.io", "apiregistration.k8s.io"];
        self.resource.split_once('.').is_some_and(|(_, group)| !built_in.contains(&group))
    }

    /// Returns the namespace that contains the object. A Namespace object belongs to itself.
    pub fn home(&self) -> Option<&'a str> {
        if self.is_namespace() { Some(self.name) } else { self.namespace }
    }
}
