//! Protects the volumes of small clusters, which are written as in `restore::tests`.

use super::*;
use crate::decode;
use crate::restore::Role;
use crate::restore::tests::{Present, immediately, object, objects, plan, roots};
use crate::tests::{compressed, message, stored};

fn names(entries: &[Entry]) -> String {
    Vec::from_iter(entries.iter().map(|it| it.title().name)).join(" ")
}

fn everywhere() -> Reach {
    let mut reach = Reach::default();
    reach.add(crate::DEFAULT_ROOT, None);
    reach
}

/// Returns the cluster after `writes`.
fn apply(mut cluster: Present, writes: Vec<Entry>) -> Present {
    for write in writes {
        cluster.0.iter_mut().find(|kv| kv.key == write.kv.key).unwrap().value = write.kv.value;
    }
    cluster
}

fn protected(words: &str) -> Present {
    let cluster = Present(objects(words));
    let writes = cluster.storage().protect(&everywhere(), &[]).writes;
    apply(cluster, writes)
}

#[test]
fn the_affected_namespaces_are_protected_or_all_after_a_custom_or_cluster_wide_write() {
    let volumes = "volumes/far=m.c volumes/free volumes/named volumes/near=n.c claims/n/d=named";
    for (old, new, expected) in [
        ("configmaps/n/a", "", "named near"),
        ("", "a.b/things/n/newer", "named near"),
        ("claims/n/e=free", "", "free named near"),
        ("a.b/things/n/t", "", "far free named near"),
        ("clusterroles/r", "", "far free named near"),
        ("sets/n/replaced", "sets/n/replaced#2", "named near"),
        ("pods/n/skipped", "", ""),
    ] {
        let (cluster, entries) = plan(Role::Selected, volumes, old, new);
        let policies = cluster.storage().protect(&Reach::of(&entries, &roots()), &entries);
        assert_eq!(names(&policies.writes), expected, "{old}{new}");
    }
}

#[test]
fn an_encrypted_volume_can_neither_be_protected_nor_come_back() {
    let (cluster, entries) = plan(Role::Named, "volumes/v=m.c?", "configmaps/n/a volumes/w?", "");
    assert_eq!(cluster.storage().protect(&Reach::of(&entries, &roots()), &entries).opaque, 1);
    assert!(entries[1].is_left_out());
}

#[test]
fn a_bound_claim_in_a_store_without_volumes_cannot_be_protected() {
    for (same, old, expected) in [
        ("claims/n/c=v", "configmaps/n/a", 1),
        ("claims/n/pending claims/m/c=v", "configmaps/n/a", 0),
        ("claims/n/c=v", "volumes/v=n.c", 0),
    ] {
        let (cluster, entries) = plan(Role::Selected, same, old, "");
        let policies = cluster.storage().protect(&Reach::of(&entries, &roots()), &entries);
        assert_eq!(policies.opaque, expected, "{same} {old}");
    }
}

#[test]
fn a_volume_comes_back_protected_and_a_rescued_one_keeps_its_present_claim() {
    for (new, claim) in [("", "old"), ("volumes/v=n.new!", "new")] {
        let (_, entries) = plan(Role::Selected, "", "volumes/v=n.old", new);
        let volume = Entry::object(entries[0].kv.clone());
        assert_eq!((policy(&volume), saved_policy(&volume)), (Some(RETAIN), Some("Delete")));
        assert_eq!(volume.spec()["claimRef"]["uid"], claim);
        assert!(!volume.content.is_terminating());
    }
}

#[test]
fn no_later_run_overwrites_the_saved_policy() {
    let cluster = protected("volumes/v=n.c");
    assert!(cluster.storage().protect(&everywhere(), &[]).writes.is_empty());

    let edit = VolumeEdit { policy: "Recycle", saved_policy: Some("Delete"), ends_deletion: false };
    let mut kv = object("volumes/v=n.c");
    kv.value = edit.apply(&kv.value).unwrap().into();
    let again = Present(vec![kv]).storage().protect(&everywhere(), &[]).writes;
    assert_eq!((policy(&again[0]), saved_policy(&again[0])), (Some(RETAIN), Some("Delete")));

    let mut raw = [Entry::new(object("volumes/v=n.old"), Some(cluster.0[0].clone()), false)];
    protect_puts(&mut raw, &roots());
    assert!(is_protected(raw[0].kv.clone()), "not even with --raw");
}

#[test]
fn the_protection_ends_only_for_a_volume_with_an_intact_claim_and_depends_on_that() {
    let cluster = protected(
        "namespaces/n volumes/fine=n.a claims/n/a volumes/free volumes/going=n.b claims/n/b! \
         volumes/hidden=n.c claims/n/c? volumes/lost=n.d volumes/replaced=n.e claims/n/e#2=other \
         volumes/owned=n.f claims/n/f<db sets/n/db volumes/w-doomed=n.g claims/n/g<p pods/n/p!",
    );
    let mut storage = cluster.storage();
    immediately(storage.find_orphans(&cluster));
    let writes = storage.unprotect(&everywhere()).writes;
    assert_eq!(names(&writes), "fine free owned");
    assert_eq!((policy(&writes[0]), saved_policy(&writes[0])), (Some("Delete"), None));
    assert_eq!(writes[0].witness.as_ref().unwrap().key, object("claims/n/a").key);

    let stranded = storage.ways_to_bind(&storage.lost_claims(&everywhere()));
    assert_eq!(stranded.len(), 5);
    let retained = stranded[3].find("pv/other").expect("the new claim's volume is kept");
    assert!(retained < stranded[3].find("kubectl delete").unwrap());
}

#[test]
fn a_claim_is_lost_if_it_is_missing_terminating_or_replaced() {
    let before = Present(objects("claims/n/a claims/n/b claims/n/c claims/n/d claims/n/e!"));
    let after = Present(objects("claims/n/a claims/n/b! claims/n/c#2"));
    let lost = after.storage().lost_since(&before.storage(), &everywhere());
    let expected = objects("claims/n/b claims/n/c claims/n/d").into_iter().map(|kv| kv.key);
    assert_eq!(lost, expected.collect());
}

#[test]
fn protecting_and_unprotecting_protobuf_keeps_all_other_bytes() {
    let other = message(&[(1, b"other"), (2, b"kept")]);
    let metadata = message(&[(1, b"v"), (5, b"uid"), (12, &other), (14, b"finalizer")]);
    let mut spec = message(&[(3, b"ReadWriteOnce"), (5, b"Delete"), (99, b"of a newer release")]);
    // A field of eight bytes, and a number.
    spec.extend([0xf1, 0x06, 1, 2, 3, 4, 5, 6, 7, 8, 0xf8, 0x06, 0x96, 0x01]);
    let volume = stored("v1", "PersistentVolume", &message(&[(1, &metadata), (2, &spec)]));

    for value in [volume.clone(), compressed(&volume, volume.len())] {
        let cluster = Present(vec![KeyValue { value: value.into(), ..object("volumes/v") }]);
        let writes = cluster.storage().protect(&everywhere(), &[]).writes;
        let content = decode(&writes[0].kv.value);
        let tree = &content.object().unwrap().tree;
        assert_eq!(tree["spec"]["persistentVolumeReclaimPolicy"], RETAIN);
        let annotations = serde_json::json!({"other": "kept", ANNOTATION: "Delete"});
        assert_eq!(tree["metadata"]["annotations"], annotations);

        let writes = apply(cluster, writes).storage().unprotect(&everywhere()).writes;
        assert_eq!(writes[0].kv.value, volume);
    }
}
