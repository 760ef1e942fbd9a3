//! The keys of objects: `ROOT[GROUP/]RESOURCE/[NAMESPACE/]NAME`.

/// The prefix of all keys, unless the API server has another `--etcd-prefix`.
pub const DEFAULT_ROOT: &str = "/registry/";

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
    let registry = key.find(DEFAULT_ROOT).map(|at| at + DEFAULT_ROOT.len());
    Some(&key[..registry.or_else(|| Some(key.strip_prefix('/')?.find('/')? + 2))?])
}

impl<'a> ObjectKey<'a> {
    /// Parses `ROOT[GROUP/]RESOURCE/[NAMESPACE/]NAME`. Returns `None` for any other key.
    pub fn parse(key: &'a [u8]) -> Option<Self> {
        let root = root_of(key)?;
        let rest = std::str::from_utf8(&key[root.len()..]).ok()?;
        let renamed = RENAMED
            .iter()
            .find_map(|(old, new)| Some(((*new).to_owned(), rest.strip_prefix(old)?)));
        let (resource, rest) = renamed.or_else(|| match rest.split_once('/')? {
            // A first component with a dot is an API group, because resource names have no dots.
            (group, rest) if group.contains('.') => {
                rest.split_once('/').map(|(resource, rest)| (format!("{resource}.{group}"), rest))
            }
            (resource, rest) => Some((resource.to_owned(), rest)),
        })?;
        let (namespace, name) =
            rest.split_once('/').map_or((None, rest), |(namespace, name)| (Some(namespace), name));
        (!name.is_empty() && !name.contains('/')).then_some(Self {
            root,
            resource,
            namespace,
            name,
        })
    }

    pub fn is_namespace(&self) -> bool {
        self.resource == "namespaces" && self.namespace.is_none()
    }

    /// Returns the namespace that contains the object. A Namespace object belongs to itself.
    pub fn home(&self) -> Option<&'a str> {
        if self.is_namespace() { Some(self.name) } else { self.namespace }
    }
}
