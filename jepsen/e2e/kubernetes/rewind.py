"""Has a bad day under a real control plane, rewinds it, and undoes that. rewind.sh runs it."""

import json
import os
import re
import shlex
import subprocess
import threading
import time
from pathlib import Path

import harness
from apiserver import must, watch
from harness import check, until

OBJECTS = Path(__file__).parent / "objects"
KINDS = "deployments,replicasets,statefulsets,pods,pvc,secrets,configmaps,services,rolebindings"
hides_owners = "*" in os.environ["ENCRYPTED"]


def run(line, text=None):
    """Returns the output with the exit code on its last line."""
    done = subprocess.run(
        shlex.split(line),
        input=text or "",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    return f"{done.stdout}exit {done.returncode}"


def kubectl(line, text=None):
    output = run(f"kubectl {line}", text)
    if not output.endswith("exit 0"):
        raise OSError(output)
    return output.removesuffix("exit 0")


def like(what, pattern, text):
    holds = re.search(pattern, text, re.S)
    check(what, holds, "" if holds else text)


def uids(line):
    """Returns the UID of each object that is not terminating."""
    items = json.loads(kubectl(f"get {line} -o json"))["items"]
    return {
        f"{it['kind']} {it['metadata']['name']}": it["metadata"]["uid"]
        for it in items
        if "deletionTimestamp" not in it["metadata"]
    }


def same(what, expected, got):
    check(what, expected == got, "" if expected == got else f"expected {expected}, got {got}")


def image():
    return kubectl("get deployment front -o jsonpath={.spec.template.spec.containers[0].image}")


def claim(name):
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "9Gi"}}}
    return json.dumps(
        {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": name},
            "spec": spec,
        }
    )


def compact():
    header = json.loads(run("mainstayctl get a -w json").removesuffix("exit 0"))["header"]
    run(f"mainstayctl compaction {header['revision']}")


class Informer:
    """Keeps a cache from one list and one watch. It never lists again, so nothing heals it."""

    def __init__(self, path):
        self.path = path
        self.errors = []
        self.deleted = []  # UIDs
        listed = must("GET", path)
        self.cache = self.by_key(listed["items"])
        version = listed["metadata"]["resourceVersion"]
        threading.Thread(target=self.follow, args=[version], daemon=True).start()

    @staticmethod
    def by_key(items):
        found = (it["metadata"] for it in items)
        return {
            (it.get("namespace"), it["name"]): (it["uid"], it["resourceVersion"]) for it in found
        }

    def follow(self, version):
        for event in watch(self.path, version, timeout=900):
            if event["type"] == "ERROR":
                break
            [(key, (uid, version))] = self.by_key([event["object"]]).items()
            known, _ = self.cache.get(key, (None, None))
            if known != (None if event["type"] == "ADDED" else uid):
                self.errors.append(f"{event['type']} {key} has the UID {uid}, after {known}")
            if event["type"] == "DELETED":
                self.cache.pop(key, None)
                self.deleted.append(uid)
            else:
                self.cache[key] = (uid, version)
        self.errors.append("the watch has ended")

    def is_current(self):
        return self.cache == self.by_key(must("GET", self.path)["items"])


def check_informers(when):
    for informer in informers:
        is_current = until(informer.is_current, 30)
        check(
            f"{when}, the cache of {informer.path} is right",
            is_current and not informer.errors,
            informer.errors or "",
        )


def settle():
    """Waits until the controllers rest, because the rewind reports a key that they write."""
    before = None
    while (now := [dict(informer.cache) for informer in informers]) != before:
        before = now
        time.sleep(5)


def create_thing(name):
    """Creates a custom resource that owns a ConfigMap with the same name."""
    kind = {"apiVersion": "example.com/v1", "kind": "Thing"}
    owner = json.loads(
        kubectl("create -o json -f -", json.dumps({**kind, "metadata": {"name": name}}))
    )
    reference = {**kind, "name": name, "uid": owner["metadata"]["uid"]}
    owned = {"metadata": {"name": name, "ownerReferences": [reference]}}
    must("POST", "/api/v1/namespaces/default/configmaps", owned)


def is_collected(name):
    return f"ConfigMap {name}" not in uids("configmaps")


def good_day():
    kubectl(f"apply -f {OBJECTS}/cluster.yaml")
    until(lambda: kubectl(f"-n shop apply -f {OBJECTS}/shop.yaml"), pause=1)
    kubectl("create namespace office")
    kubectl("-n office create deployment mail --image mail:1 --replicas 2")
    kubectl("create deployment front --image front:1 --replicas 2")
    kubectl("create secret generic login --from-literal password=old")
    create_thing("outside")
    # The garbage collector needs up to 30 s to learn of a new resource.
    create_thing("probe")
    kubectl("delete thing probe")
    check("the garbage collector works", until(lambda: is_collected("probe"), 120, pause=1))
    until(lambda: len(uids("pods -A")) == 8, pause=1)
    until(lambda: kubectl("-n shop get pvc").count("Bound") == 2, pause=1)


def bad_day():
    kubectl("delete namespace shop office --wait=false")
    kubectl("delete crd things.example.com")
    kubectl("set image deployment/front front=front:2")
    kubectl("delete secret login")
    kubectl("create secret generic login --from-literal password=new")
    kubectl("create clusterrolebinding intruder --clusterrole=cluster-admin --user=intruder")
    kubectl("create namespace empty")
    kubectl("create namespace young")
    kubectl("-n young create deployment app --image app:1")
    kubectl("-n young create -f -", claim("data"))
    kubectl("wait --for=delete namespace/shop namespace/office --timeout=120s")
    until(lambda: uids("-n young pods") and is_collected("outside"), pause=1)


good_day()
informers = [
    Informer(path)
    for path in [
        *(f"/api/v1/{it}" for it in ["namespaces", "pods", "secrets", "configmaps", "services"]),
        *(f"/apis/apps/v1/{it}" for it in ["deployments", "replicasets"]),
    ]
]
scopes = [f"-n shop {KINDS},things", f"-n office {KINDS}", "things,secrets,configmaps,deployments"]
good = [uids(scope) for scope in scopes]
like("the backup", "exit 0", run("mainstayctl snapshot save good.db"))
bad_day()
young = uids("-n young deployments,replicasets,pods,pvc")
compact()

settle()
for informer in informers:
    informer.deleted.clear()
output = run("mainstayctl rewind --backup good.db --yes")
like("one command rewinds", r"Rewound \d+ keys.*exit 0$", output)
time.sleep(int(os.environ.get("STAY", 0)))
for scope, expected in zip(scopes, good):
    got = until(lambda it=scope: uids(it), 30) or {}
    if hides_owners:
        # Nothing is deleted beside the new pods of the Deployment, so the new Secret stays.
        got = {**got, **{name: uid for name, uid in expected.items() if name == "Secret login"}}
    same(f"the old objects are back: {scope}", expected, got)
same("the Deployment has its old image", "front:1", image())
same(
    "the claim and the pod stay, with their owners",
    young,
    uids("-n young deployments,replicasets,pods,pvc"),
)
check("a new namespace goes", "Namespace empty" not in uids("namespaces"))
if not hides_owners:
    like("so does a new binding", "NotFound", run("kubectl get clusterrolebinding intruder"))
    same("a Secret is readable", "b2xk", kubectl("get secret login -o jsonpath={.data.password}"))
returned = {uid for scope in good for uid in scope.values()}
same(
    "nothing that came back was deleted",
    [],
    [it for i in informers for it in i.deleted if it in returned],
)
check("the volumes are bound again", until(lambda: kubectl("get pv").count("Bound") == 2, pause=1))
check_informers("after the rewind")

compact()
settle()
output = run(re.search(r"To undo this rewind, run:\n(.*)", output)[1])
like("the printed command undoes it", r"Rewound \d+ keys.*exit 0$", output)
same("the Deployment has its new image", "front:2", image())
same("a deleted namespace is empty", {}, uids(f"-n office {KINDS}"))
check("and gone", "Namespace office" not in uids("namespaces"))
check("claims stay even then", len(uids("-n shop pvc")) == 2)
same("the Secret is the new one", "bmV3", kubectl("get secret login -o jsonpath={.data.password}"))
if not hides_owners:
    like("the definition is gone", "NotFound", run("kubectl get crd things.example.com"))
check_informers("after the undo")

if not hides_owners:
    # No controller removes this finalizer, so the namespace stays in Terminating.
    kubectl("""-n young patch pvc data --type merge -p '{"metadata": {"finalizers": ["a.b/c"]}}'""")
    run("mainstayctl snapshot save young.db")
    kubectl("delete namespace young --wait=false")
    until(lambda: not uids("-n young deployments,pods,pvc"), pause=1)
    output = run("mainstayctl rewind --backup young.db --namespace young --yes")
    like("a deletion that is going on is stopped", "The deletion has stopped.*exit 0$", output)
    same("and its claim is rescued", young, uids("-n young deployments,replicasets,pods,pvc"))
    check_informers("after that")
harness.end()
