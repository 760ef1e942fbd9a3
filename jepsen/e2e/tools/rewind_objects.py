#!/usr/bin/env python3
"""Tests the scope, the refusals and the protection of volumes on objects that are written by hand.
kubernetes/rewind.py has the reactions of real controllers.

Use: rewind_objects.py DIR     SERVER may be etcd
"""

import json
import threading

import harness
from harness import Member, b64, check, until
from history_commands import ask, compact, ctl, keys, like, revision, run, undo_command

ANNOTATION = "mainstay/reclaim-policy"
DEFINITION = "apiextensions.k8s.io/customresourcedefinitions/things.example.com"


class Store(Member):
    def __init__(self):
        super().__init__()
        for name in "default", "kube-system", "shop":
            self.add(f"namespaces/{name}")

    def add(self, path, kind="Any", metadata=None, **fields):
        name = path.rsplit("/")[-1]
        metadata = {"name": name, "uid": name, **(metadata or {})}
        value = {"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}
        self.put(f"/registry/{path}", json.dumps(value))

    def add_volume(self, namespace, name):
        self.add(f"persistentvolumeclaims/{namespace}/{name}", spec={"volumeName": name})
        claim = {"namespace": namespace, "name": name, "uid": name}
        spec = {"claimRef": claim, "persistentVolumeReclaimPolicy": "Delete"}
        self.add(f"persistentvolumes/{name}", "PersistentVolume", spec=spec)

    def get(self, path):
        return json.loads(keys(self).get(f"/registry/{path}".encode(), "null"))

    def delete(self, path):
        self.post("kv/deleterange", {"key": b64(f"/registry/{path}")})

    def policies(self, name):
        """Returns the policy of a volume, and the one in its annotation."""
        volume = self.get(f"persistentvolumes/{name}")
        saved = volume["metadata"].get("annotations", {}).get(ANNOTATION)
        return volume["spec"]["persistentVolumeReclaimPolicy"], saved

    def at_now(self):
        return f"--at={revision(self)}"

    def plan(self, *words):
        return ctl(self, "rewind", "--dry-run", *words)


def scopes():
    store = Store()
    paths = "configmaps/shop/a", "configmaps/shop/ab", "secrets/shop/s", "configmaps/default/d"
    for path in paths:
        store.add(path, data="good")
    store.put("/app/key", "good")
    good = store.at_now()
    for path in paths:
        store.add(path, data="bad")
    store.put("/app/key", "bad")

    for prefix in [], ["/registry/"], ["/registry/configmaps/shop/"]:
        like(
            f"{prefix} is no scope", r"--namespace.*\n  shop  \d.*exit 1", store.plan(good, *prefix)
        )
    for words, count in (
        (["-n", "shop"], 3),
        (["-n", "shop,default"], 4),
        (["-n", "shop", "-n", "default"], 4),
        (["ns/shop", "cm/d"], 4),
        (["-n", "shop", "/registry/secrets/"], 1),
        (["-n", "shop", "cm/a", "secret/s"], 2),
        (["/registry/configmaps/shop/a"], 1),
        (["/app/"], 1),
    ):
        like(f"{words} is one", f"total +0 +{count} +0.*exit 0", store.plan(good, *words))
    narrow = store.plan(good, "-n", "shop", "/registry/configmaps/shop/a")
    like("a key is no prefix beside -n either", "total +0 +1 +0", narrow)
    like("a Namespace's key", "total +0 +3 +0", store.plan(good, "/registry/namespaces/shop"))
    like("an unused -n", "ns/NAME.*exit 128", store.plan(good, "-n", "shop", "clusterrole/a"))
    undelete = ["undelete", good, "--overwrite", "--dry-run", "--prefix"]
    like("undelete needs one too", "several resources.*exit 1", ctl(store, *undelete, "/registry/"))
    like("such as a resource", "total +0 +3", ctl(store, *undelete, "/registry/configmaps/"))
    like("a typo in a namespace", "in shpo.*exit 1", store.plan(good, "-n", "shop,shpo"))
    like("or in a name", "neither.*shop/b.*exit 1", store.plan(good, "-n", "shop", "cm/a", "cm/b"))
    like("a plan says how to keep its source", "snapshot save", store.plan(good, "-n", "shop"))

    like("--raw works without an API server", "exit 0", store.plan(good, "--raw"))
    store.add("masterleases/192.0.2.1")
    like("but not with one", "an API server runs.*exit 1", store.plan(good, "--raw"))
    undelete = ["undelete", "--prefix", "/registry/", good, "--overwrite", "--raw", "--dry-run"]
    like("nor for undelete", "an API server runs.*exit 1", ctl(store, *undelete))
    for word in "/registry/configmaps/shop/a", "/app/":
        like(f"except for {word}", "total +0 +1 +0.*exit 0", store.plan(good, "--raw", word))
    output = ctl(store, "rewind", good, "--raw", "--yes", "/registry/configmaps/shop/a")
    like("whose undo works", "Rewound 1 key.*exit 0", run(undo_command(output)))
    like("a typo in an undo", "no write of such", run([*undo_command(output), "-n", "shpo"]))

    store.put("/clusters/a/namespaces/kube-system", "k8s\0")
    good = store.at_now()
    for key in "/clusters/a/persistentvolumeclaims/shop/new", "/manifests/a/b/c":
        store.put(key, '{"apiVersion": "v1"}')
    like("a prefix of two parts", "uses /clusters/a/.*exit 1", store.plan(good, "/clusters/"))
    like("manifests are plain keys", "total +0 +0 +1.*exit 0", store.plan(good, "/manifests/"))
    store.stop()


def strange_values():
    store = Store()
    store.put("/registry/configmaps/shop/future", "\0new")
    store.put("/registry/secrets/shop/login", "k8s:enc:aescbc:v1:old:…")
    good = store.at_now()
    store.delete("configmaps/shop/future")
    store.delete("secrets/shop/login")
    future = [good, "/registry/configmaps/shop/future"]
    like("an undecodable value", "--allow-undecodable.*exit 1", store.plan(*future))
    like("with its flag", "exit 0", store.plan(*future, "--allow-undecodable"))

    login = [good, "-n", "shop", "secret/login"]
    like("a key that nothing contradicts", "exit 0", store.plan(*login))
    store.put("/registry/secrets/default/other", "k8s:enc:aescbc:v1:new:…")
    like("a retired key", "key old.*key new.*--allow-unknown-key.*exit 1", store.plan(*login))
    like("with its flag", "exit 0", store.plan(*login, "--allow-unknown-key"))
    store.put("/registry/secrets/default/first", "k8s:enc:aescbc:v1:old:…")
    store.put("/registry/secrets/default/other", "k8s:enc:aescbc:v1:new:……")
    like("a rotation that is going on", "exit 0", store.plan(*login))

    store.put("/registry/persistentvolumes/v", "k8s:enc:aescbc:v1:new:…")
    output = store.plan(*login)
    like("encrypted volumes", "--volumes-retained:\n  kubectl get pv.*exit 1", output)
    like("with their flag", "exit 0", store.plan(*login, "--volumes-retained"))
    store.stop()

    registry = Member()
    registry.put("/registry/services/web/1", "192.0.2.1")
    ctl(registry, "del", "/registry/services/web/1")
    output = ctl(registry, "rewind", "--at=2", "--yes")
    like("another program may use /registry", "Rewound 1 key.*exit 0", output)
    registry.stop()


def protection():
    store = Store()
    for namespace, name in ("shop", "kept"), ("shop", "lost"), ("default", "far"):
        store.add_volume(namespace, name)
    store.add("configmaps/shop/a", data="good")
    good = store.at_now()
    store.add("configmaps/shop/a", data="bad")
    at_first_write = []

    def controller():
        if until(lambda: store.get("configmaps/shop/a")["data"] == "good"):
            at_first_write.append(store.policies("lost"))
            store.delete("persistentvolumeclaims/shop/lost")

    def write_status():
        store.add("configmaps/shop/a", data="bad", status="newer")

    threading.Thread(target=controller).start()
    output = ask(store, ["rewind", good, "-n", "shop", "cm/a"], write_status)
    like("a new status is no conflict", "Rewound 1 object", output)
    like("a claim disappears", "The volume lost .*kubectl patch.*unprotect-vol.*exit 1", output)
    check("its volume was protected before", at_first_write == [("Retain", "Delete")])
    check("another namespace's was not", store.policies("far") == ("Delete", None))
    again = ctl(store, "rewind", good, "-n", "shop", "cm/a")
    like("a repetition still says so", "No object needs.*The volume lost .*exit 1", again)
    like("the undo", "Rewound 1 object.*exit 0", run([*undo_command(output), "--yes"]))
    check("keeps the protection", store.policies("kept") == ("Retain", "Delete"))
    like("doctor reminds of it", "protects 2 of the volumes.*unprotect-vol", ctl(store, "doctor"))

    before = revision(store)
    like("a dry run", "kept  Delete", ctl(store, "unprotect-volumes", "--dry-run"))
    like("another namespace", "of 0 volumes.*exit 0", ctl(store, "unprotect-volumes", "-n=default"))
    like("a typo", "no namespace shpo.*exit 1", ctl(store, "unprotect-volumes", "-n=shpo"))
    terminating = {"deletionTimestamp": "2030-01-01T00:00:00Z"}
    claim = "persistentvolumeclaims/shop/kept"
    output = ask(store, ["unprotect-volumes"], lambda: store.add(claim, metadata=terminating))
    like("a claim that changes meanwhile", "kept, which is being deleted.*exit 1", output)
    check("none of these changes a volume", revision(store) == before + 1)
    store.add(claim)
    like("the end", "of 1 volume.*The volume lost .*exit 1", ctl(store, "unprotect-volumes"))
    policies = [store.policies(name) for name in ("kept", "lost")]
    check("spares the volume without a claim", policies == [("Delete", None), ("Retain", "Delete")])
    store.stop()


def unfinished_definition():
    store = Store()
    store.add(DEFINITION, spec={"versions": [{"name": "v1"}]})
    store.add("example.com/things/shop/a")
    store.delete("example.com/things/shop/a")
    words = ["rewind", f"--at={revision(store) - 1}", "crd/things.example.com"]
    store.delete(DEFINITION)
    output = ask(store, words, lambda: store.add("example.com/things/shop/a", data="other"))
    like("a definition comes back without its object", "Rewound 1 object.*exit 1", output)
    store.delete("example.com/things/shop/a")
    compact(store)
    like("a repetition adds that", "Rewound 1 object.*exit 0", ctl(store, *words, "--yes"))
    store.stop()


def replaced_object():
    store = Store()
    store.add_volume("shop", "data")
    store.add("statefulsets/shop/db", data="old")
    store.delete("statefulsets/shop/db")
    store.add("statefulsets/shop/db", metadata={"uid": "new"})
    words = ["undelete", "sts/db", "-n", "shop"]
    like("a new object is in the way", "delete that with kubectl.*exit 1", ctl(store, *words))
    check("that advice is safe", store.policies("data") == ("Retain", "Delete"))
    store.delete("statefulsets/shop/db")
    like("after it, a repetition", "Put back 1 object.*exit 0", ctl(store, *words))
    check("brings back the old one", store.get("statefulsets/shop/db").get("data") == "old")
    store.stop()


def deleted_on_advice():
    store = Store()
    store.add("configmaps/shop/a", data="good")
    good = store.at_now()
    store.add("configmaps/shop/a", data="bad")
    store.add("secrets/shop/newer")
    output = ctl(store, "rewind", good, "-n", "shop", "--yes")
    like("a newer object", "kubectl delete -n shop .*secrets/newer.*exit 0", output)
    store.delete("secrets/shop/newer")
    undo = undo_command(output)
    like("an undo names it once it is deleted", "shop/newer was deleted", run([*undo, "--dry-run"]))
    undelete = ["undelete", "secret/newer", "-n", "shop", "--backup", undo[-2], "--dry-run"]
    like("and the undo file has it", r"\+newer.*exit 0", ctl(store, *undelete))
    store.stop()


scopes()
strange_values()
protection()
unfinished_definition()
replaced_object()
deleted_on_advice()
harness.end()
