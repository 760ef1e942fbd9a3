//! Plans for small clusters, which are written as words.

use std::collections::BTreeMap;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use serde_json::{Value, json};

use super::*;
use crate::undelete::find;

const OLD_REVISION: i64 = 100;
/// A time between the creation of old objects and that of those with `#` in their UID.
const UNDONE_AT: i64 = 1_700_000_000;

/// Makes objects from words such as `pods/shop/a#2<web=v`: the pod `a` has the UID `a#2`, the owner
/// `web` and the content `v`. A `!` at the end marks it as terminating, and a `?` encrypts it.
fn objects(words: &str, mod_revision: i64) -> Vec<KeyValue> {
    let mut kvs = Vec::from_iter(words.split_whitespace().map(|word| object(word, mod_revision)));
    kvs.sort_by(|a, b| a.key.cmp(&b.key));
    kvs
}

fn object(word: &str, mod_revision: i64) -> KeyValue {
    let plain = word.trim_end_matches(['!', '?']);
    let (plain, content) = plain.split_once('=').unwrap_or((plain, ""));
    let mut parts = plain.split('<');
    let path = parts.next().expect("a key");
    let uid = path.rsplit('/').next().expect("a name");
    let name_of = |uid: &str| uid.split('#').next().expect("a name").to_owned();
    let owner = |uid| {
        let kind = if uid == "map" { "ConfigMap" } else { "Set" };
        json!({"kind": kind, "name": name_of(uid), "uid": uid, "controller": true})
    };
    let mut tree = json!({
        "apiVersion": "v1", "kind": "Any", "data": content,
        "metadata": {
            "name": name_of(uid), "uid": uid, "ownerReferences": Value::from_iter(parts.map(owner))
        },
        "spec": {"claimRef": {"namespace": "n", "name": name_of(content), "uid": content}}
    });
    let year = if uid.contains('#') { 2030 } else { 2020 };
    tree["metadata"]["creationTimestamp"] = format!("{year}-01-01T00:00:00Z").into();
    if path.starts_with("statefulsets/") {
        tree["spec"]["replicas"] = content.len().into();
        tree["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": "Delete"});
    }
    tree["metadata"]["generation"] = content.len().into();
    tree["status"]["storedVersions"] = json!([content]);
    if path.starts_with("pods/") {
        tree["spec"]["volumes"] = json!([{"secret": {"secretName": content}}]);
    }
    if word.ends_with('!') {
        tree["metadata"]["deletionTimestamp"] = "2030-01-01T00:00:00Z".into();
    }
    if path.starts_with("services/") {
        tree["spec"]["clusterIPs"] = json!([content]);
    }
    let value = if word.ends_with('?') {
        format!("k8s:enc:aescbc:v1:key{}:{word}", content.matches('+').count())
    } else {
        tree.to_string()
    };
    let path = path.replace("crds/", &format!("{}/", crate::DEFINITIONS));
    KeyValue {
        key: format!("/registry/{}", name_of(&path)).into(),
        value: value.into(),
        create_revision: if uid.contains('#') { OLD_REVISION + 1 } else { 1 },
        mod_revision,
        version: 1,
        lease: 0,
    }
}

struct Present(Vec<KeyValue>);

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

/// Plans the way from `new` back to `old`. Both also have the namespace `n` and the objects `same`.
fn plan_with(options: Options, same: &str, old: &str, new: &str) -> Plan {
    let mut present = objects(&format!("namespaces/n {same}"), 1);
    let mut differences = BTreeMap::<Bytes, Versions>::new();
    for kv in objects(old, 2) {
        differences
            .insert(kv.key.clone(), Versions { key: kv.key.clone(), old: Some(kv), new: None });
    }
    for kv in objects(new, OLD_REVISION + 2) {
        let versions = differences.entry(kv.key.clone()).or_default();
        versions.key = kv.key.clone();
        versions.new = Some(kv.clone());
        present.push(kv);
    }
    present.sort_by(|a, b| a.key.cmp(&b.key));

    let cluster = Present(present);
    let differences = Vec::from_iter(differences.into_values());
    let options = Options { old_revision: OLD_REVISION, ..options };
    let planning = pin!(plan(&cluster, &differences, options));
    let Poll::Ready(Ok(plan)) = planning.poll(&mut Context::from_waker(Waker::noop())) else {
        panic!("the cluster responds immediately")
    };
    plan
}

/// Shows the writes with `|` between steps and a comma between transactions. `+` is a creation, `~`
/// a change and `-` a deletion. Each key that cannot be rewound follows with a `!`.
fn shown(plan: &Plan) -> String {
    let name = |entry: &Entry| entry.key().expect("an object").name.to_owned();
    let word = |entry: &&Entry| match entry.action {
        Action::Put(0) => format!("+{}", name(entry)),
        Action::Put(_) => format!("~{}", name(entry)),
        _ => format!("-{}", name(entry)),
    };
    let group = |group: &Vec<&Entry>| Vec::from_iter(group.iter().map(word)).join(" ");
    let steps = steps(&plan.entries);
    let steps = steps.iter().map(|step| Vec::from_iter(step.groups.iter().map(group)).join(", "));
    let left_out = plan.entries.iter().filter(|it| matches!(it.action, Action::LeaveOut(_)));
    Vec::from_iter(steps.chain(left_out.map(|it| format!("!{}", name(it))))).join(" | ")
}

fn writes(same: &str, old: &str, new: &str) -> String {
    shown(&plan_with(Options::default(), same, old, new))
}

#[test]
fn definitions_come_first_and_namespaces_last_and_they_go_the_other_way_round() {
    let all = "crds/things.a.b a.b/things/m/t sets/m/web sets/m/rs<web pods/m/p<rs namespaces/m";
    assert_eq!(writes("", all, ""), "+things.a.b | +t, +web +rs | +p | +m");
    let undo = Options { undone_at: Some(UNDONE_AT), ..Options::default() };
    assert_eq!(shown(&plan_with(undo, "", "", all)), "-m | -t, -p -rs -web, -things.a.b");
}

#[test]
fn the_api_server_registers_a_definition_itself() {
    let services = "apiregistration.k8s.io/apiservices";
    let old = format!("crds/things.a.b {services}/v1.a.b {services}/v1.metrics.b");
    assert_eq!(writes("", &old, ""), "+things.a.b | +v1.metrics.b");
}

#[test]
fn what_exists_in_the_real_world_is_neither_changed_nor_deleted_unless_the_rewind_is_raw() {
    for key in ["pods/n/x", "minions/x", "persistentvolumeclaims/n/x", "persistentvolumes/x"] {
        for (old, raw_writes) in [("", "-x"), (key, "~x")] {
            let new = format!("{key}=new");
            assert_eq!(writes("", old, &new), "", "{key}");
            let raw = Options { is_raw: true, ..Options::default() };
            assert_eq!(shown(&plan_with(raw, "", old, &new)), raw_writes, "{key}");
        }
        assert_eq!(writes("", key, &format!("{key}#2")), "", "{key}");
    }
    assert_eq!(writes("", "leases/n/a leases/n/b", "leases/n/b=new leases/n/c"), "");
    assert_eq!(writes("", "jobs/n/j endpointslices/n/e", "jobs/n/j=done endpointslices/n/e=2"), "");
}

#[test]
fn an_undo_keeps_claims_and_the_pods_that_others_have_created() {
    let undo = Options { undone_at: Some(UNDONE_AT), ..Options::default() };
    let new = "namespaces/m persistentvolumeclaims/m/c pods/m/p pods/m/q#2";
    assert_eq!(shown(&plan_with(undo, "", "", new)), "-p");
}

#[test]
fn a_new_pod_holds_its_owners_and_their_namespace_and_definition_and_dependents() {
    let new = "namespaces/m crds/sets.a.b a.b/sets/m/db sets/m/rs<db secrets/m/password<db \
               serviceaccounts/m/default configmaps/m/other events/m/e";
    assert_eq!(writes("", "", &format!("{new} pods/m/p<rs")), "-other");
    assert_eq!(writes("", "", new), "-m | -default -other, -rs -password -db, -sets.a.b");
}

#[test]
fn an_encrypted_secret_stays_beside_a_custom_resource_that_stays() {
    let new = "secrets/n/password<db? pods/n/p<db";
    assert_eq!(writes("", "", &format!("{new} a.b/sets/n/db")), "");
    assert_eq!(writes("", "", &format!("{new} sets/n/db")), "-password");
}

#[test]
fn a_new_object_stays_if_the_old_one_cannot_come_back() {
    let old = "services/specs/n/a=ip";
    assert_eq!(writes("services/specs/n/b=ip", old, "services/specs/n/a#2<web sets/n/web"), "!a");
}

#[test]
fn a_secret_does_not_pass_for_an_owner_with_its_name() {
    assert_eq!(writes("secrets/n/db?", "things/n/t<db", ""), "!t");
    assert_eq!(writes("sets/n/db?", "things/n/t<db", ""), "+t");
}

#[test]
fn an_orphan_stays_one() {
    assert_eq!(writes("", "sets/n/db things/n/t<db", "things/n/t"), "+db");
}

#[test]
fn a_stateful_set_does_not_lose_claims() {
    let claims = "persistentvolumeclaims/n/data-db-0 persistentvolumeclaims/n/data-db-1";
    assert_eq!(writes(claims, "statefulsets/n/db=x", "statefulsets/n/db=xx"), "");
    assert_eq!(writes(claims, "statefulsets/n/db=x", ""), "!db");
    assert_eq!(writes(claims, "statefulsets/n/db=x?", "statefulsets/n/db=xx?"), "");
    assert_eq!(writes(claims, "statefulsets/n/db=xx", "statefulsets/n/db=x"), "~db");
    assert_eq!(writes(claims, "statefulsets/n/web=x", "statefulsets/n/web=xx"), "~web");
}

#[test]
fn a_pod_holds_a_new_secret_unless_an_old_one_takes_its_place() {
    assert_eq!(writes("", "", "pods/n/p=s secrets/n/s secrets/n/other"), "-other");
    assert_eq!(writes("", "secrets/n/s", "pods/n/p=s secrets/n/s#2"), "-s, +s");
}

#[test]
fn an_encrypted_owner_of_a_claim_gets_no_missing_owner() {
    let claim = "persistentvolumeclaims/n/c<map";
    assert_eq!(writes("", "", &format!("{claim} configmaps/n/map<top? things/n/top")), "");
    assert_eq!(writes(claim, "configmaps/n/map<gone?", "configmaps/n/map?"), "");
    let old = "things/n/top sets/n/rs<top?";
    assert_eq!(writes("", old, "things/n/top#2 pods/n/p<top#2 sets/n/rs?"), "!top");
}

#[test]
fn a_definition_keeps_the_version_of_an_object_that_stays() {
    let new = "crds/sets.a.b=v2 a.b/sets/n/db";
    assert_eq!(writes("", "crds/sets.a.b=v1", new), "~sets.a.b | -db");
    assert_eq!(writes("", "crds/sets.a.b=v1", &format!("{new} pods/n/p<db")), "");
}

#[test]
fn a_cron_job_goes_back_only_if_its_spec_has_changed() {
    assert_eq!(writes("", "cronjobs/n/c=a", "cronjobs/n/c=b"), "");
    assert_eq!(writes("", "cronjobs/n/c=a", "cronjobs/n/c=bb"), "~c");
}

#[test]
fn an_old_pod_holds_the_new_owner_that_has_adopted_its_owner() {
    let old = "sets/n/web sets/n/rs<web";
    assert_eq!(writes("pods/n/p<rs", old, "sets/n/web#2 sets/n/rs<web#2"), "!web");
}

#[test]
fn an_object_with_another_uid_is_deleted_first() {
    assert_eq!(writes("", "secrets/n/s", "secrets/n/s#2"), "-s, +s");
    assert_eq!(writes("", "secrets/n/s?", "secrets/n/s#2?"), "-s, +s");
    assert_eq!(writes("", "secrets/n/s?", "secrets/n/s=new?"), "~s");
    let new = "sets/n/web#2 sets/n/new<web#2 configmaps/n/late";
    assert_eq!(writes("", "sets/n/web sets/n/old<web", new), "-new -web | +web +old | -late");
    assert_eq!(writes("", "secrets/n/s", "secrets/n/s#2!"), "!s");
}

#[test]
fn encryption_hides_owners_only_where_an_object_has_changed() {
    let new = "sets/n/web? configmaps/n/c clusterroles/r namespaces/m configmaps/m/far";
    assert_eq!(writes("", "", &format!("{new} pods/n/p<web?")), "-m | -far");
    assert_eq!(writes("pods/n/p?", "", "sets/n/web?"), "-web");
    assert_eq!(writes("", "secrets/n/s?", "secrets/n/s=new? configmaps/n/c"), "~s | -c");
    assert_eq!(writes("", "", "sets/n/web? pods/n/p<web"), "");
}

#[test]
fn what_a_controller_has_dropped_stays_deleted() {
    let old = "pods/n/p<rs a.b/addresses/n/a<p jobs/n/j<rs pods/n/q<j pods/n/bare pods/n/hidden?";
    assert_eq!(writes("sets/n/rs", old, ""), "+bare");
    // An interrupted rewind has written the owner, which can do nothing without its namespace.
    assert_eq!(writes("sets/m/rs", "pods/m/p<rs namespaces/m", ""), "+p | +m");
}

#[test]
fn a_volume_comes_back_only_after_its_claim() {
    let old = "persistentvolumes/v=c persistentvolumeclaims/n/c";
    assert_eq!(writes("", old, ""), "+c | +v");
    assert_eq!(writes("", old, "persistentvolumeclaims/n/c#2"), "");
    assert_eq!(writes("", "persistentvolumes/v=gone", "persistentvolumes/v=other!"), "");
}

#[test]
fn an_encrypted_volume_does_not_come_back_without_any_claim() {
    let old = "persistentvolumes/v=c? persistentvolumeclaims/n/c";
    assert_eq!(writes("", old, ""), "+c | +v");
    assert_eq!(writes("", old, "persistentvolumeclaims/n/c#2"), "!v");
}

/// Volumes are written last, so an interrupted run can leave their claims behind.
#[test]
fn a_repeated_run_does_not_succeed_without_an_encrypted_volume() {
    assert_eq!(writes("persistentvolumeclaims/n/c", "persistentvolumes/v=c?", ""), "!v");
}

#[test]
fn the_plan_warns_that_an_encrypted_volume_may_lack_its_claim() {
    let warns = |old| {
        let plan = plan_with(Options::default(), "", old, "");
        plan.warnings.iter().any(|it| it.contains("whose claim is missing"))
    };
    assert!(warns("persistentvolumes/v=gone? persistentvolumeclaims/n/c"));
    assert!(!warns("persistentvolumes/v=c persistentvolumeclaims/n/c"));
}

#[test]
fn a_terminating_claim_is_rescued() {
    assert_eq!(writes("", "persistentvolumeclaims/n/c", "persistentvolumeclaims/n/c!"), "~c");
}

#[test]
fn an_address_is_free_if_its_new_service_goes() {
    let old = "services/specs/n/a=ip";
    assert_eq!(writes("", old, "services/specs/n/b=ip"), "+a | -b");
    assert_eq!(writes("", old, "services/specs/n/b=ip pods/n/p<b"), "!a");
}

#[test]
fn another_encryption_key_is_pointed_out() {
    let warns = |same, old| {
        let plan = plan_with(Options::default(), same, old, "");
        plan.warnings.iter().any(|it| it.contains("another key"))
    };
    assert!(!warns("secrets/n/a?", "secrets/n/b? configmaps/n/c"));
    assert!(warns("secrets/n/a=+?", "secrets/n/b?"));
    assert!(warns("secrets/n/a=+?", "configmaps/n/b?"));
    assert!(warns("secrets/n/a?", "secrets/n/b"));
}
