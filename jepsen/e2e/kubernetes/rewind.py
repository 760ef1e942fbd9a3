"""Has bad days under a real control plane, and takes each back with one command. rewind.sh runs it.

A rewind mostly waits, so those that do not protect the same volumes run concurrently.
"""

import json
import os
import re
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
from apiserver import must, watch
from applications import Database
from commands import bindings, is_terminating, revision, run, succeed, volumes, wait
from harness import check, until
from storage_driver import StorageDriver, claim_spec

OBJECTS = Path(__file__).parent / "objects"
KINDS = "deployments,replicasets,statefulsets,pods,pvc,secrets,configmaps,services,rolebindings"
# What must come back in each namespace that loses objects.
LOST_KINDS = {"shop": f"{KINDS},things", "tools": "gadgets,serviceaccounts", "stuck": KINDS}
BACKUP = f"{harness.dir}/good.db"
SUCCESS = r"\nRewound \d+ objects?\.\n.*exit 0$"
encrypts_all = "*" in os.environ["ENCRYPTED"]
if encrypts_all:
    # The command cannot read an encrypted object's owners or its deletionTimestamp. Dependents and
    # pods therefore stay missing, and a namespace's deletion cannot be stopped.
    LOST_KINDS = {"shop": LOST_KINDS["shop"].replace("pods,", ""), "tools": "gadgets"}


def kubectl(line, text=""):
    return succeed(f"kubectl {line}", text)


def helm(line):
    return succeed(f"HOME={harness.dir} helm -n blog {line}")


def like(what, pattern, text):
    holds = re.search(pattern, str(text), re.S)
    check(what, holds, "" if holds else text)


def same(what, expected, got):
    check(what, expected == got, "" if expected == got else f"expected {expected}, got {got}")


def uids(line):
    """Returns the UID of each object that is not terminating."""
    items = json.loads(kubectl(f"get {line} -o json"))["items"]
    return {
        f"{it['kind']} {it['metadata']['name']}": it["metadata"]["uid"]
        for it in items
        if not is_terminating(it)
    }


def image(namespace, name):
    deployment = must("GET", f"/apis/apps/v1/namespaces/{namespace}/deployments/{name}")
    return deployment["spec"]["template"]["spec"]["containers"][0]["image"]


def bindings_of(namespace):
    return {claim: it for claim, it in bindings().items() if claim.startswith(f"{namespace}/")}


def await_claims(namespace, count):
    def are_bound():
        return sum(map(bool, bindings_of(namespace).values())) == count

    wait(f"{namespace} has {count} bound claims", are_bound)


def protected():
    """Returns the claims whose volumes are protected against the policy Delete."""
    found = volumes().values()
    return {it.claim for it in found if it.policy == "Retain" and it.old_policy == "Delete"}


def create_claim(namespace, name):
    body = {"metadata": {"name": name}, "spec": claim_spec()}
    must("POST", f"/api/v1/namespaces/{namespace}/persistentvolumeclaims", body)


def create_gadget(name):
    """Creates a custom resource that owns a ServiceAccount with the same name. The owner of an
    encrypted ConfigMap would be unreadable."""
    kind = {"apiVersion": "example.com/v1", "kind": "Gadget"}
    body = {**kind, "metadata": {"name": name}}
    owner = must("POST", "/apis/example.com/v1/namespaces/tools/gadgets", body)
    reference = {**kind, "name": name, "uid": owner["metadata"]["uid"]}
    owned = {"metadata": {"name": name, "ownerReferences": [reference]}}
    return must("POST", "/api/v1/namespaces/tools/serviceaccounts", owned)


def is_collected(name):
    return f"ServiceAccount {name}" not in uids("-n tools serviceaccounts")


def compact():
    succeed(f"mainstayctl compaction {revision()}")


def attempt(line):
    result = run(line, directory=tempfile.mkdtemp(dir=harness.dir))
    if os.environ.get("VERBOSE"):
        print(result, flush=True)
    return result


def restore(line):
    """Runs a rewind or an undo. If it cannot protect the volumes, we do that as it advises."""
    result = attempt(line)
    if encrypts_all and result.code == 1 and "--volumes-retained" in result.output:
        [protect] = result.kubectl_lines()
        succeed(protect)
        result = attempt(f"{line} --volumes-retained")
    return result


def rewind(scope):
    return restore(f"mainstayctl rewind {scope} --backup {BACKUP} --yes")


def concurrently(*functions):
    with ThreadPoolExecutor(len(functions)) as pool:
        return [it.result() for it in [pool.submit(function) for function in functions]]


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

    def is_quiet():
        before = [dict(it.cache) for it in informers]
        time.sleep(3)
        return before == [it.cache for it in informers]

    wait("the controllers rest", is_quiet)


def good_day():
    kubectl(f"apply -f {OBJECTS}/cluster.yaml -f {OBJECTS}/gadgets.yaml")
    for namespace in ["office", "blog", "tools", "grown", "stuck"]:
        must("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
    wait("the shop is accepted", lambda: kubectl(f"-n shop apply -f {OBJECTS}/shop.yaml"))
    wait("the definition is served", lambda: create_gadget("first"))
    create_gadget("probe")
    kubectl("create deployment front --image front:1 --replicas 2")
    kubectl("-n office create secret generic login --from-literal password=old")
    kubectl("-n office create service clusterip mail --tcp 25")
    helm(f"install blog {OBJECTS}/blog --set tag=1")
    kubectl("-n stuck create deployment app --image app:1")
    create_claim("stuck", "data")
    # No controller removes this finalizer, so a deletion of the namespace never completes.
    kubectl("""-n stuck patch pvc data --type merge -p '{"metadata": {"finalizers": ["a.b/c"]}}'""")
    database = Database(
        "grown", "db", size=1, when_scaled="Delete", when_deleted="Retain", is_autoscaled=True
    )
    for name, manifest in database.objects().items():
        must("POST", name.collection(), {"metadata": {"name": name.name}, **manifest.fields})
    wait("all pods exist", lambda: len(must("GET", "/api/v1/pods")["items"]) == 9)
    for namespace, count in {"shop": 2, "stuck": 1, "grown": 1}.items():
        await_claims(namespace, count)


# -- Bad changes


def make_bad_changes():
    kubectl("set image deployment/front front=front:2")
    helm(f"upgrade blog {OBJECTS}/blog --set tag=2,debug=true")
    kubectl("""-n office patch secret login -p '{"stringData": {"password": "new"}}'""")
    kubectl("-n office delete service mail")
    kubectl("-n office create service clusterip mail --tcp 587")
    kubectl("-n office create deployment young --image young:1")
    create_claim("office", "young")
    kubectl("""-n grown patch hpa db -p '{"spec": {"minReplicas": 3, "maxReplicas": 3}}'""")
    await_claims("grown", 3)
    await_claims("office", 1)
    wait("the new pod exists", lambda: uids("-n office pods"))


def no_scope():
    result = attempt(f"mainstayctl rewind --backup {BACKUP} --yes")
    for namespace in ["default", "blog", "office", "grown"]:
        like(f"without a scope, it names {namespace}", rf"\b{namespace}\b.*exit 1$", result)
    same("and takes nothing back", "front:2", image("default", "front"))
    same("or protects anything", set(), protected())


def bad_image():
    result = rewind("deploy/front")
    like("one command takes back a bad image", SUCCESS, result)
    same("the Deployment has its old image", "front:1", image("default", "front"))
    return result.undo()


def bad_helm_upgrade():
    def history():
        return [(it["revision"], it["status"]) for it in json.loads(helm("history blog -o json"))]

    result = rewind("-n blog")
    like("one command takes back a Helm upgrade", SUCCESS, result)
    same("the release has its old image", "blog:1", image("blog", "blog"))
    same("its new Service stays", ["Service debug"], list(uids("-n blog services")))
    for line in result.deletions():
        succeed(line)
    same("until the printed command deletes it", {}, uids("-n blog services"))
    same("Helm then knows only the good release", [(1, "deployed")], history())
    helm(f"upgrade blog {OBJECTS}/blog --set tag=3")
    same("the next upgrade follows that", [(1, "superseded"), (2, "deployed")], history())
    same("and sets its image", "blog:3", image("blog", "blog"))


def newer_objects():
    before = uids(f"-n office {KINDS}")
    result = rewind("-n office --verbose")
    if not encrypts_all:
        like("an object with another UID is left out", "leave out +Service .*mail.*exit 1$", result)
    same("no object is deleted or replaced", before, uids(f"-n office {KINDS}"))
    secret = must("GET", "/api/v1/namespaces/office/secrets/login")
    same("an encrypted Secret is the old one", harness.b64("old"), secret["data"]["password"])
    check_deletions(result, harmless=r"deploy.*\byoung", dangerous=r"(pvc|volumeclaim).*\byoung")


def check_deletions(result, harmless, dangerous):
    first = result.deletions()
    rest = [it for it in result.deletions(with_data=True) if it not in first]
    like(f"it prints the deletion of {harmless}", harmless, "\n".join(first))
    like(f"and apart from it, that of {dangerous}", dangerous, "\n".join(rest))
    risky = [
        it for it in first if re.search(r"(?<!-)\b(pvc|\w+volumeclaims?|ns|namespaces?)\b", it)
    ]
    same("no claim or namespace is among the harmless ones", [], risky)


def old_autoscaler():
    before = bindings_of("grown")
    result = rewind("-n grown")
    await_claims("grown", 1)
    like("a rewind fails if Kubernetes deletes a claim", "exit 1$", result)
    same("the volumes are protected", set(before), protected() & set(before))
    if encrypts_all:
        return
    lost = {before["grown/data-db-1"], before["grown/data-db-2"]}
    same("it has advice for each volume that lost its claim", lost, set(result.rebindings()))

    refusal = attempt("mainstayctl unprotect-volumes -n grown --yes")
    like("unprotect-volumes fails for such volumes", "exit 1$", refusal)
    same("and has advice for them too", lost, set(refusal.rebindings()))
    expected = {"grown/data-db-1", "grown/data-db-2"}
    same("it skips only them", expected, protected() & set(before))
    for lines in result.rebindings().values():
        for line in lines:
            succeed(line)
    await_claims("grown", 3)
    same("the advice binds them again", before, bindings_of("grown"))


def undo_of_bad_image(undo):
    result = restore(undo)
    if encrypts_all:
        # The controller has written the status, and ciphertext hides which field that was.
        like("an undo leaves an encrypted object after any write", "leave out.*exit 1$", result)
        return
    like("the printed command undoes a rewind after a compaction", SUCCESS, result)
    same("the Deployment has its new image", "front:2", image("default", "front"))


# -- Deletions


def make_deletions():
    # The garbage collector needs up to 30 s to learn of a new resource.
    kubectl("-n tools delete gadget probe")
    wait("the garbage collector works", lambda: is_collected("probe"), 120)
    succeed(f"mainstayctl snapshot save {BACKUP}")
    before = {name: uids(f"-n {name} {kinds}") for name, kinds in LOST_KINDS.items()}

    kubectl(f"delete namespace shop {'' if encrypts_all else 'stuck'} --wait=false")
    kubectl("delete crd things.example.com gadgets.example.com --timeout=120s")
    kubectl("delete clusterrolebinding revoked")
    kubectl("wait --for=delete namespace/shop --timeout=120s")
    wait("the dependent is gone", lambda: is_collected("first"))
    if not encrypts_all:
        kubectl("delete pv second --timeout=120s")
        wait("the deletion is stuck", lambda: not uids("-n stuck deployments,pods,pvc"))
    return before


def check_objects(namespace):
    line = f"-n {namespace} {LOST_KINDS[namespace]}"
    got = wait(f"the API server serves the objects of {namespace}", lambda: uids(line), 30)
    same(f"the objects of {namespace} are back with their UIDs", good[namespace], got)


def encrypted_volumes():
    result = attempt(f"mainstayctl rewind -n shop --backup {BACKUP} --yes")
    like("encrypted volumes are a reason to refuse", "--volumes-retained.*exit 1$", result)
    like("and nothing is written", "NotFound", run("kubectl get namespace shop"))


def deleted_namespace():
    result = rewind("-n shop")
    like("one command brings back a namespace", SUCCESS, result)
    check_objects("shop")
    await_claims("shop", 2)
    same("each claim has its retained volume", shop_bindings, bindings_of("shop"))
    secret = must("GET", "/api/v1/namespaces/shop/secrets/login")
    same("its encrypted Secret is readable", harness.b64("hunter2"), secret["data"]["password"])
    like("a revoked binding stays so", "NotFound", run("kubectl get clusterrolebinding revoked"))
    like("so does another definition", "NotFound", run("kubectl get crd gadgets.example.com"))
    return result.undo()


def deleted_definition():
    like("one command brings back a definition", SUCCESS, rewind("crd/gadgets.example.com"))
    check_objects("tools")


def namespace_in_deletion():
    result = rewind("-n stuck")
    like("a deletion that is going on is stopped", f"The deletion has stopped.*{SUCCESS}", result)
    check_objects("stuck")


def undo_of_namespace(undo):
    result = restore(undo)
    like("the undo of a namespace's return succeeds", "exit 0$", result)
    check_objects("shop")
    check_deletions(result, harmless="services/web", dangerous="namespaces/shop")
    check_deletions(result, harmless="secrets/login", dangerous="claims/data-db-0")
    # An undo leaves out an encrypted object whose status a controller has written.
    if not encrypts_all:
        check_deletions(result, harmless="deployments/web", dangerous="statefulsets/db")
    return result.deletions()


def completed_deletions(image_undo):
    """Returns the harmless `kubectl delete` lines of the namespace's undo."""
    # If `namespace_in_deletion` protected a volume concurrently, one command's guard would fail.
    wait("all volumes are protected", lambda: "stuck/data" in protected())
    undo, _ = concurrently(deleted_namespace, lambda: undo_of_bad_image(image_undo))
    deletions, _ = concurrently(lambda: undo_of_namespace(undo), deleted_definition)
    return deletions


def end_of_protection():
    claims = {it.claim for name, it in volumes().items() if name.startswith("pvc-")}
    same("a cluster-wide object has made it protect all volumes", claims, protected())
    same("those are the driver's", 5, len(claims))
    if encrypts_all:
        result = attempt("mainstayctl unprotect-volumes --yes")
        like("unprotect-volumes cannot change encrypted volumes", "exit 1$", result)
        [line] = result.kubectl_lines()
        succeed(line)
        same("its command skips the lost ones", {"grown/data-db-1", "grown/data-db-2"}, protected())
        return
    like("doctor reminds of that", "unprotect-volumes", attempt("mainstayctl doctor"))
    like("a dry run", "exit 0$", attempt("mainstayctl unprotect-volumes --dry-run"))
    same("changes nothing", claims, protected())
    like("unprotect-volumes", "exit 0$", attempt("mainstayctl unprotect-volumes --yes"))
    expected = {it: "Delete" if it.startswith("pvc-") else "Retain" for it in volumes()}
    same("restores each policy", expected, {name: it.policy for name, it in volumes().items()})
    same("and removes the annotations", {None}, {it.old_policy for it in volumes().values()})
    report = attempt("mainstayctl doctor")
    is_silent = "unprotect-volumes" not in report.output
    check("doctor no longer reminds of it", is_silent, "" if is_silent else report)


driver = StorageDriver()
good_day()
informers = [
    Informer(path)
    for path in [
        *(f"/api/v1/{it}" for it in ["namespaces", "pods", "secrets", "configmaps", "services"]),
        *(f"/apis/apps/v1/{it}" for it in ["deployments", "replicasets"]),
    ]
]
shop_bindings = bindings_of("shop")
succeed(f"mainstayctl snapshot save {BACKUP}")

make_bad_changes()
compact()
settle()
no_scope()
image_undo, *_ = concurrently(bad_image, bad_helm_upgrade, newer_objects, old_autoscaler)
if not encrypts_all:
    check("the volume of another namespace is not protected", "stuck/data" not in protected())
check_informers("after the bad changes")

good = make_deletions()
compact()
settle()
for informer in informers:
    informer.deleted.clear()
if encrypts_all:
    encrypted_volumes()
    deletions = completed_deletions(image_undo)
else:
    deletions, _ = concurrently(lambda: completed_deletions(image_undo), namespace_in_deletion)
time.sleep(int(os.environ.get("STAY", 0)))
returned = {uid for objects in good.values() for uid in objects.values()}
lost = [uid for informer in informers for uid in informer.deleted if uid in returned]
same("nothing that came back was deleted", [], lost)
check_informers("after the deletions")

end_of_protection()
for line in deletions:
    succeed(line)
same("the undo's commands delete what came back", {}, uids("-n shop services,secrets,things"))
check("but not the namespace", "Namespace shop" in uids("namespaces"))
check_informers("after the undo")
same("no volume was erased", set(), driver.erased)
same("the storage driver has worked throughout", [], driver.crashes)
harness.end()
