//! Plans for small clusters, which are written as words.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use serde_json::{Value, json};

use super::*;
use crate::volumes::{Storage, protect_puts};

const OLD_REVISION: i64 = 100;

const REWIND: Options = Options {
    revision: OLD_REVISION,
    overwrites: true,
    needs_intact_versions: false,
    leases: Leases::Never,
};

/// Makes objects from words such as `pods/shop/a#2<web=v`: the pod `a` has the UID `a#2`, the
/// controller `web` and the content `v`. A `!` at the end marks it as terminating, and a `?`
/// encrypts it. The content is also the address of a Service or Node, the volume of a claim, and
/// the claim of a volume, as `NAMESPACE.UID`.
pub(crate) fn objects(words: &str) -> Vec<KeyValue> {
    let mut kvs = Vec::from_iter(words.split_whitespace().map(object));
    kvs.sort_by(|a, b| a.key.cmp(&b.key));
    kvs
}

pub(crate) fn object(word: &str) -> KeyValue {
    let plain = word.trim_end_matches(['!', '?']);
    let (plain, content) = plain.split_once('=').unwrap_or((plain, ""));
    let mut parts = plain.split('<');
    let path = parts.next().expect("a key");
    let path = path.replace("crds/", &format!("{}/", crate::DEFINITIONS));
    let path = path.replace("claims/", "persistentvolumeclaims/");
    let path = path.replace("volumes/", "persistentvolumes/");
    let uid = path.rsplit('/').next().expect("a name");
    let key = format!("/registry/{}", name_of(&path));
    let ObjectKey { resource, namespace, .. } = ObjectKey::parse(key.as_bytes()).expect("a key");

    let owner = |uid| json!({"kind": "Set", "name": name_of(uid), "uid": uid, "controller": true});
    let owners = Value::from_iter(parts.map(owner));
    let mut tree = json!({
        "apiVersion": "v1",
        "kind": if resource == "persistentvolumes" { "PersistentVolume" } else { "Any" },
        "metadata": {
            "name": name_of(uid), "namespace": namespace, "uid": uid, "ownerReferences": owners
        },
        "spec": spec(&resource, name_of(uid), content),
        "status": {"storedVersions": [content]},
    });
    if word.ends_with('!') {
        tree["metadata"]["deletionTimestamp"] = "2030-01-01T00:00:00Z".into();
    }
    let value = if word.ends_with('?') {
        format!("k8s:enc:aescbc:v1:key{}:{word}", content.matches('+').count())
    } else {
        tree.to_string()
    };
    let create_revision = if uid.contains('#') { OLD_REVISION + 1 } else { 1 };
    let kv = KeyValue { create_revision, mod_revision: create_revision, ..KeyValue::default() };
    KeyValue { key: key.into(), value: value.into(), version: 1, ..kv }
}

fn name_of(uid: &str) -> &str {
    uid.split('#').next().expect("a name")
}

fn spec(resource: &str, name: &str, content: &str) -> Value {
    match resource {
        "persistentvolumes" => {
            let mut spec = json!({
                "persistentVolumeReclaimPolicy": "Delete",
                "csi": {"driver": "d", "volumeHandle": name.trim_end_matches("-twin")},
            });
            if let Some((namespace, uid)) = content.split_once('.') {
                spec["claimRef"] =
                    json!({"namespace": namespace, "name": name_of(uid), "uid": uid});
            }
            spec
        }
        _ if content.is_empty() => json!({}),
        "persistentvolumeclaims" => json!({"volumeName": content}),
        "services" => json!({"clusterIPs": [content]}),
        "nodes" => json!({"podCIDRs": [content]}),
        "cronjobs" => json!({"length": content.len()}),
        _ => json!({"versions": [{"name": content}]}),
    }
}

pub(crate) struct Present(pub Vec<KeyValue>);

impl Cluster for Present {
    type Error = ();

    async fn read(&self, key: Bytes) -> Result<Option<KeyValue>, ()> {
        Ok(find(&self.0, &key).cloned())
    }

    async fn list(&self, prefix: &str, _: bool, each: impl FnMut(KeyValue)) -> Result<(), ()> {
        self.0.iter().filter(|kv| kv.key.starts_with(prefix.as_bytes())).cloned().for_each(each);
        Ok(())
    }
}

impl Present {
    pub(crate) fn storage(&self) -> Storage {
        immediately(Storage::read(self, &roots()))
    }
}

pub(crate) fn roots() -> BTreeSet<String> {
    BTreeSet::from([crate::DEFAULT_ROOT.to_owned()])
}

pub(crate) fn immediately<T>(future: impl Future<Output = Result<T, ()>>) -> T {
    let Poll::Ready(Ok(value)) = pin!(future).poll(&mut Context::from_waker(Waker::noop())) else {
        panic!("the cluster responds immediately")
    };
    value
}

/// Plans the way from `new` back to `old`. Both also have the namespace `n` and the objects `same`.
pub(crate) fn plan(role: Role, same: &str, old: &str, new: &str) -> (Present, Vec<Entry>) {
    let cluster = Present(objects(&format!("namespaces/n {same} {new}")));
    let missing = |kv: KeyValue| KeyValue { key: kv.key, ..KeyValue::default() };
    let wanted = objects(new).into_iter().map(missing).chain(objects(old));
    let entry = |kv: KeyValue| {
        let now = find(&cluster.0, &kv.key).cloned();
        Entry { role, ..Entry::new(kv, now, true) }
    };
    let wanted = BTreeMap::from_iter(wanted.map(|kv| (kv.key.clone(), kv)));
    let mut entries = Vec::from_iter(wanted.into_values().map(entry));
    immediately(decide(&cluster, &cluster.storage(), &mut entries, REWIND));
    protect_puts(&mut entries, &roots());
    (cluster, entries)
}

/// Shows the writes with `|` between steps and a comma between transactions. `+` is a creation, and
/// `~` a change. Each key that cannot be rewound follows with a `!`, and each unwanted one with
/// `-`.
fn shown(entries: &[Entry]) -> String {
    let word = |entry: &Entry| {
        let mark = match entry.action {
            Action::Put if entry.is_creation() => "+",
            Action::Put => "~",
            Action::Delete => panic!("a plan deletes no object"),
            Action::Unwanted => "-",
            _ => "!",
        };
        format!("{mark}{}", entry.key().expect("an object").name)
    };
    let group = |group: &Vec<&Entry>| Vec::from_iter(group.iter().map(|it| word(it))).join(" ");
    let steps = steps(entries);
    let steps = steps.iter().map(|step| Vec::from_iter(step.iter().map(group)).join(", "));
    let others = entries.iter().filter(|it| it.is_left_out() || it.action == Action::Unwanted);
    Vec::from_iter(steps.chain(others.map(word))).join(" | ")
}

fn writes(same: &str, old: &str, new: &str) -> String {
    shown(&plan(Role::Selected, same, old, new).1)
}

fn writes_if_named(same: &str, old: &str, new: &str) -> String {
    shown(&plan(Role::Named, same, old, new).1)
}

#[test]
fn definitions_come_first_and_namespaces_and_volumes_last() {
    let all = "crds/things.a.b a.b/things/m/t sets/m/web sets/m/rs<web pods/m/p<rs namespaces/m \
               claims/m/c=v volumes/v=m.c";
    assert_eq!(writes("", all, ""), "+things.a.b | +t +c, +web +rs | +p | +m +v");
}

#[test]
fn newer_objects_are_left_to_kubectl_with_what_has_data_apart() {
    let new = "namespaces/m sets/m/web sets/m/db pods/m/p<db claims/m/c<p secrets/m/s events/m/e \
               serviceaccounts/m/default services/endpoints/m/web configmaps/m/going! roles/n/a:b";
    let (cluster, entries) = plan(Role::Selected, "", "", new);
    assert!(steps(&entries).is_empty());
    assert_eq!(
        deletion_commands(&entries, &cluster.storage()),
        "These objects were missing or deleted then, and stay. To delete them, run:
  kubectl delete -n m --ignore-not-found secrets/s sets/web
  kubectl delete -n n --ignore-not-found roles/a:b
These objects were missing or deleted then, and stay. Deleting them can erase data:
  kubectl delete -n m --ignore-not-found persistentvolumeclaims/c sets/db
  kubectl delete --ignore-not-found namespaces/m
"
    );
}

#[test]
fn what_exists_in_the_real_world_is_not_overwritten_even_if_it_is_named() {
    for key in
        ["pods/n/x", "minions/x", "claims/n/x", "jobs/n/x", "endpointslices/n/x", "leases/n/x"]
    {
        let new = format!("{key}=new");
        assert_eq!(writes("", key, &new), "", "{key}");
        assert_eq!(writes_if_named("", key, &new), "!x", "{key}");
    }
    assert_eq!(writes("", "volumes/x=n.old", "volumes/x=n.new"), "");
    assert_eq!(writes_if_named("", "configmaps/n/x", "configmaps/n/x=new"), "~x");
}

#[test]
fn nodes_jobs_and_bare_pods_come_back_only_by_name() {
    for key in ["minions/x", "jobs/n/x", "pods/n/x", "pods/n/x?", "jobs/n/x<cron"] {
        assert_eq!(writes("sets/n/cron", key, ""), "", "{key}");
        assert_eq!(writes_if_named("sets/n/cron", key, ""), "+x", "{key}");
    }
    assert_eq!(writes("", "namespaces/m jobs/m/j pods/m/p<j", ""), "+m");
}

#[test]
fn an_object_with_another_uid_stays() {
    assert_eq!(writes("", "secrets/n/s", "secrets/n/s#2"), "!s");
    assert_eq!(writes("", "secrets/n/s?", "secrets/n/s#2?"), "!s");
    assert_eq!(writes("", "secrets/n/s", "secrets/n/s#2!"), "!s");
    assert_eq!(writes("", "secrets/n/s?", "secrets/n/s=new?"), "~s");
    assert_eq!(writes("", "serviceaccounts/n/default", "serviceaccounts/n/default#2"), "");
    assert_eq!(writes("", "sets/n/web sets/n/rs<web", "sets/n/web#2"), "!rs | !web");
}

#[test]
fn a_change_of_the_status_alone_is_not_taken_back() {
    assert_eq!(writes("", "cronjobs/n/c=a", "cronjobs/n/c=b"), "");
    assert_eq!(writes("", "cronjobs/n/c=a", "cronjobs/n/c=bb"), "~c");
}

#[test]
fn nothing_comes_back_with_an_owner_that_stays_missing() {
    assert_eq!(writes("secrets/n/db?", "things/n/t<db", ""), "!t");
    assert_eq!(writes("sets/n/db?", "things/n/t<db", ""), "+t");
    assert_eq!(writes("", "things/n/t<db", "things/n/t"), "!t");
    assert_eq!(writes("", "things/m/t", ""), "!t");
}

#[test]
fn what_a_controller_has_dropped_stays_deleted() {
    assert_eq!(writes("sets/n/rs", "pods/n/p<rs a.b/addresses/n/a<p claims/n/c<rs", ""), "+c");
    // An interrupted rewind has written the owner, which can do nothing without its namespace.
    assert_eq!(writes("sets/m/rs", "pods/m/p<rs namespaces/m", ""), "+p | +m");
}

#[test]
fn nothing_comes_back_with_what_another_object_keeps() {
    for (old, keeper) in [
        ("services/specs/n/a=ip", "services/specs/n/b=ip"),
        ("minions/a=range", "minions/b=range"),
        ("claims/n/a=v", "claims/n/b=v"),
        ("claims/n/a=v", "volumes/v=n.b"),
        ("volumes/a", "volumes/a-twin#2"),
    ] {
        assert_eq!(writes_if_named(keeper, old, ""), "!a", "{keeper}");
        assert_eq!(writes_if_named("", old, ""), "+a", "{old}");
    }
    assert_eq!(writes("volumes/v=n.a volumes/w-twin", "claims/n/a=v volumes/w", ""), "+a | +w");
}

#[test]
fn services_that_both_go_back_may_swap_their_addresses() {
    let [a, b] = ["services/specs/n/a", "services/specs/n/b"];
    assert_eq!(writes("", &format!("{a}=1 {b}=2"), &format!("{a}=2 {b}=1")), "~a ~b");
    let held = "services/specs/n/c=2";
    assert_eq!(writes(held, &format!("{a}=1 {b}=2"), &format!("{a}=3 {b}=1")), "!a | !b");
}

#[test]
fn terminating_claims_and_volumes_are_rescued_but_not_pods() {
    assert_eq!(writes("", "claims/n/c", "claims/n/c!"), "~c");
    assert_eq!(writes("", "volumes/v=n.c", "volumes/v=n.c!"), "~v");
    assert_eq!(writes("", "pods/n/p", "pods/n/p!"), "");
    assert_eq!(writes_if_named("", "claims/n/c!", "claims/n/c!"), "!c");
    assert_eq!(writes("", "claims/n/c?", "claims/n/c=changed?"), "");
    assert_eq!(writes_if_named("", "claims/n/c?", "claims/n/c=changed?"), "~c");
}

#[test]
fn a_definition_and_its_objects_keep_a_version_in_common() {
    assert_eq!(writes("", "crds/sets.a.b=v1", "crds/sets.a.b=v2"), "!sets.a.b");
    let old = "crds/sets.a.b=v1 a.b/sets/n/s";
    let (cluster, mut entries) = plan(Role::Named, "", old, "crds/sets.a.b=v2");
    immediately(needs(&cluster, &cluster.storage(), &mut entries, &BTreeSet::new()));
    assert_eq!(shown(&entries), "!s | !sets.a.b");
    for (definition, expected) in [("crds/sets.a.b=v1", "+s"), ("crds/sets.a.b=v2", "!s")] {
        let (cluster, mut entries) = plan(Role::Selected, definition, "a.b/sets/n/s", "");
        immediately(needs(&cluster, &cluster.storage(), &mut entries, &BTreeSet::new()));
        assert_eq!(shown(&entries), expected);
    }
}

#[test]
fn a_namespace_needs_its_missing_definitions_and_volumes() {
    let same = "claims/n/c=going volumes/going=n.c! claims/n/d=fine volumes/fine claims/m/e=far \
                crds/here.a.b=v1";
    let old = "a.b/gone/n/x a.b/gone/n/y a.b/here/n/z claims/n/f=erased";
    let (cluster, mut entries) = plan(Role::Selected, same, old, "");
    let namespaces = BTreeSet::from(["n".to_owned()]);
    let needs = immediately(needs(&cluster, &cluster.storage(), &mut entries, &namespaces));
    let names = needs.iter().map(|it| ObjectKey::parse(&it.key).unwrap().name);
    assert_eq!(Vec::from_iter(names), ["erased", "going", "gone.a.b"]);
}

#[test]
fn a_key_is_unknown_if_no_present_object_of_the_resource_uses_it() {
    let unknown = |same, old| {
        let (cluster, entries) = plan(Role::Selected, same, old, "");
        let uses = immediately(key_uses(&cluster, &entries));
        Vec::from_iter(uses.into_iter().map(|it| (it.old, it.present.len())))
    };
    let key0 = Some("aescbc, key key0".to_owned());
    assert_eq!(unknown("secrets/n/a=+?", "secrets/n/b?"), [(key0.clone(), 1)]);
    assert_eq!(unknown("secrets/m/a? secrets/n/c#2=+?", "secrets/n/b?"), []);
    assert_eq!(unknown("configmaps/n/a=+?", "secrets/n/b?"), []);
    assert_eq!(unknown("secrets/n/a", "secrets/n/b?"), [(key0, 0)]);
    assert_eq!(unknown("secrets/n/a?", "secrets/n/b"), [(None, 1)]);
}

#[test]
fn each_binding_and_token_gets_a_notice() {
    let notice_of = |path: &str, fields: Value| {
        let mut kv = object(path);
        let mut tree: Value = serde_json::from_slice(&kv.value).unwrap();
        tree.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        kv.value = tree.to_string().into();
        notice(&Entry::object(kv))
    };
    let binding = json!({
        "roleRef": {"kind": "ClusterRole", "name": "admin"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "n", "name": "ci"}]
    });
    assert_eq!(
        notice_of("rolebindings/n/a", binding).unwrap(),
        "it grants the ClusterRole admin to ServiceAccount n/ci"
    );
    for kind in ["kubernetes.io/service-account-token", "bootstrap.kubernetes.io/token"] {
        assert!(notice_of("secrets/n/a", json!({"type": kind})).is_some());
    }
    assert!(notice_of("serviceaccounts/n/a", json!({})).is_some());
    assert!(notice_of("secrets/n/a", json!({"type": "Opaque"})).is_none());
}

fn version(value: &'static str, version: i64, mod_revision: i64) -> KeyValue {
    KeyValue { key: "k".into(), value: value.into(), version, mod_revision, ..KeyValue::default() }
}

#[test]
fn an_undo_takes_back_a_write_only_if_it_is_the_last() {
    let undoes = |after: Option<KeyValue>, revision, now: Option<KeyValue>| {
        Write { before: version("bad", 2, 5), after, revision }.inverse(now, false).is_write()
    };
    let good = || Some(version("good", 1, 2));
    assert!(undoes(good(), Some(9), Some(version("good", 3, 9))));
    assert!(!undoes(good(), Some(9), Some(version("good", 4, 10))), "the same value again");
    assert!(!undoes(good(), Some(9), None));
    assert!(undoes(Some(version("", 0, 0)), Some(9), None));
    assert!(!undoes(Some(version("", 0, 0)), Some(9), Some(version("new", 1, 10))));

    // The rewind was killed before the response.
    assert!(undoes(good(), None, Some(version("good", 3, 9))));
    assert!(!undoes(good(), None, Some(version("other", 3, 9))));
    assert!(!undoes(good(), None, Some(version("good", 4, 10))));
    // A file of 0.5.0.
    assert!(undoes(None, None, Some(version("good", 3, 9))));
    assert!(!undoes(None, None, Some(version("newer", 4, 10))));
}

#[test]
fn an_undo_overlooks_writes_to_status_and_metadata_unless_uid_or_labels_differ() {
    let undoes = |change: Value| {
        let after = object("sets/n/a=good");
        let mut tree: Value = serde_json::from_slice(&after.value).unwrap();
        let (part, fields) = change.as_object().unwrap().iter().next().unwrap();
        tree[part].as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let now = KeyValue { value: tree.to_string().into(), mod_revision: 10, ..after.clone() };
        let write = Write { before: object("sets/n/a=bad"), after: Some(after), revision: Some(9) };
        write.inverse(Some(now), true).is_write()
    };
    assert!(undoes(json!({"status": {"ready": 1}})));
    assert!(undoes(json!({"metadata": {"annotations": {"revision": "3"}}})));
    assert!(!undoes(json!({"metadata": {"labels": {"a": "b"}}})));
    assert!(!undoes(json!({"metadata": {"uid": "other"}})));
    assert!(!undoes(json!({"metadata": {"deletionTimestamp": "2030-01-01T00:00:00Z"}})));
    assert!(!undoes(json!({"spec": {"replicas": 2}})));
}

#[test]
fn the_undo_of_a_rescue_does_not_mark_the_object_as_deleted() {
    let cluster = Present(objects("namespaces/n claims/n/c"));
    let now = object("claims/n/c");
    let write =
        Write { before: object("claims/n/c!"), after: Some(now.clone()), revision: Some(1) };
    let mut entries = [write.inverse(Some(now), true)];
    immediately(decide(&cluster, &cluster.storage(), &mut entries, REWIND));
    assert_eq!(shown(&entries), "-c");
}
