"""Rewinds generated bad days under a real control plane, and checks that no volume is erased.

Use: SEEDS="1 2 3" rewind.sh DIR      VERBOSE=1 also prints the commands of a seed that passes.

A seed decides the applications, their bad day and the scope (see applications.py). The user then
rewinds, undoes that, rewinds again, and ends the protection of the volumes. A seed does not decide
the controllers' timing, so a replay may take another course.
"""

import base64
import json
import os
import re
import sys
import tempfile
import time
import traceback

import harness
from apiserver import MERGE_PATCH, call, must
from applications import CLAIMS, Database, draw
from careless_operator import CarelessOperator
from commands import VOLUMES, Stuck, bindings, revision, run, succeed, volumes, wait
from storage_driver import StorageDriver, write

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
ROLES = "/apis/rbac.authorization.k8s.io/v1/clusterroles"
# The control plane writes these keys by itself. The last two follow the Services in the scope.
BOOKKEEPING = re.compile(r"/registry/(events|leases|masterleases|ranges|ipaddresses)/")
# The reasons for which a rewind may exit with 1 beside controllers that react to it.
SETBACKS = re.compile(r"^(The volume |Not rewound: | +leave out )", re.M)


class Run:
    def __init__(self, story, driver):
        self.story = story
        self.driver = driver
        self.directory = tempfile.mkdtemp(dir=harness.dir)
        self.role = f"seed{story.seed}"
        self.operator = None
        self.transcript = []
        self.failures = []
        # The volumes and the store's keys from just before the first rewind.
        self.volumes = {}
        self.volume_definitions = {}
        self.keys = {}
        # The printed `kubectl delete` lines that the user has run.
        self.deletions = []
        # The volumes that had no claim when the user began to end the protection.
        self.orphans = []

    def play(self, previous):
        """Removes the `previous` run, if any, while its own applications start."""
        if previous:
            previous.begin_removal()
        self.good_day()
        if previous:
            previous.finish_removal()
        applications = [it.before for it in self.story.changes if it.before]
        self.await_claims({f"{it.namespace}/{name}" for it in applications for name in it.claims()})
        good = self.contents()
        source = self.save()
        self.bad_day()
        bad = self.contents()
        self.volumes = volumes()
        self.volume_definitions = volume_definitions()
        self.keys = key_revisions()

        rewind = f"mainstayctl rewind {self.story.scope_arguments} {source} --yes"
        first = self.step("rewind", rewind, good)
        # An undo deletes no object.
        self.step("undo", first.undo(), {name: it for name, it in bad.items() if it})
        self.step("second rewind", rewind, good)

        self.operator.stop()
        settle()
        self.end_protection()
        self.check_outside()
        self.check_volumes_outside()

    # -- The story

    def good_day(self):
        plural, _, group = self.story.definition.partition(".")
        schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        version = {"name": "v1", "served": True, "storage": True}
        spec = {
            "group": group,
            "scope": "Namespaced",
            "names": {"plural": plural, "kind": "Store"},
            "versions": [{**version, "schema": {"openAPIV3Schema": schema}}],
        }
        must("POST", DEFINITIONS, {"metadata": {"name": self.story.definition}, "spec": spec})
        must("POST", ROLES, {"metadata": {"name": self.role}})
        for namespace in self.story.namespaces:
            must("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        wait("the definition is served", lambda: must("GET", f"/apis/{group}/v1/{plural}"))
        for namespace in self.story.namespaces:
            account = f"/api/v1/namespaces/{namespace}/serviceaccounts/default"
            wait("pods can be created", lambda: must("GET", account))
        self.operator = CarelessOperator(self.story)
        for change in self.story.changes:
            if change.before:
                apply({}, change.before.objects())

    def save(self):
        """Returns the flag that names the present state as a source."""
        if not self.story.uses_backup:
            return f"--at {revision()}"
        succeed(f"mainstayctl snapshot save {self.directory}/good.db")
        return "--backup good.db"

    def bad_day(self):
        must("DELETE", f"{ROLES}/{self.role}")
        claims = set()
        for change in self.story.changes:
            namespace = change.application().namespace
            if namespace != self.story.deleted_namespace:
                apply(*(it.objects() if it else {} for it in [change.before, change.after]))
                claims |= {f"{namespace}/{it}" for it in change.remaining_claims()}
        if self.story.deleted_namespace:
            must("DELETE", f"/api/v1/namespaces/{self.story.deleted_namespace}")
            await_deletion(self.story.deleted_namespace)
        self.await_claims(claims)

    def await_claims(self, expected):
        """Waits until the controllers and the driver are done, so that no later erasure is theirs
        alone."""

        def obstacles():
            present = {claim: it for claim, it in bindings().items() if self.owns(claim)}
            unbound = [it for it in volumes().values() if it.phase != "Bound"]
            return [
                *(f"{it} is not bound" for it in expected if not present.get(it)),
                *(f"{it} exists" for it in present.keys() - expected),
                *(f"{it} is not erased" for it in unbound if it.policy == "Delete"),
            ]

        if not harness.until(lambda: not obstacles(), pause=0.5):
            raise Stuck(f"the story's claims are not as planned: {obstacles()}")
        settle()

    def step(self, name, line, expected):
        """Runs a rewind or an undo, after which the objects must have the `expected` contents."""
        result = self.command(line)
        is_explained = result.code == 1 and SETBACKS.search(result.output)
        self.expect(result.code == 0 or is_explained, f"the {name} exits with {result.code}")
        has_written = re.search(r"^Rewound \d+ objects?\.$", result.output, re.M)
        # If the rewind has only created objects, the later steps have nothing to write.
        is_idle = name != "rewind" and "No object needs a write" in result.output
        self.expect(has_written or is_idle, f"the {name} has no summary")
        contents = self.contents()
        for object, content in expected.items():
            is_right = contents[object] == content or self.races(object, result)
            self.expect(is_right, f"after the {name}, {object} is {contents[object]}")
        if name == "rewind":
            # Each namespace of the scope has some damage, so its volumes are protected from now on.
            self.operator.strike(self.story.scope, "unprovoked")
        if name == self.story.deletes_after:
            self.deletions = result.deletions(self.story.deletes_data)
            for deletion in self.deletions:
                self.follow(deletion)
        settle(seconds=1)
        return result

    def races(self, object, result):
        """Returns True if an autoscaler may have kept `object` from getting its old state."""
        is_autoscaled = any(
            isinstance(it.before, Database)
            and it.before.is_autoscaled
            and object in it.before.objects()
            for it in self.story.changes
        )
        is_reported = result.code == 1 and f"{object.namespace}/{object.name}" in result.output
        return is_autoscaled and (object.resource == "statefulsets" or is_reported)

    def end_protection(self):
        bound = {name: it for name, it in self.volumes.items() if self.must_be_bound(it)}
        self.expect(bound, "the story has no bound volume")

        def lost():
            present = bindings()
            return sorted(name for name, it in bound.items() if present.get(it.claim) != name)

        self.orphans = lost()
        result = self.unprotect()
        # A later volume may want the same claim as an original one, so the user has to choose.
        for name, lines in result.rebindings().items():
            if name in bound:
                for line in lines:
                    self.follow(line)
        # The checks below report a timeout.
        harness.until(lambda: set(lost()) <= self.driver.erased, 45, pause=0.5)
        if result.code != 0:
            self.unprotect()
        settle(seconds=2)
        for name in lost():
            self.fail(f"{name} is not bound to {bound[name].claim} again")
        present = volumes()
        for name, before in self.volumes.items():
            now = present.get(name)
            is_same = now and now.uid == before.uid and now.policy == before.policy
            self.expect(is_same and not now.old_policy, f"{name} was {before}, and is {now}")

    def must_be_bound(self, volume):
        """A volume that had the policy Retain anyway is not protected, so there is no advice for
        it if the user has chosen to delete its claim."""
        if volume.phase != "Bound":
            return False
        namespace, name = volume.claim.split("/")
        is_given_up = any(
            namespace in words and f"{CLAIMS}/{name}" in words
            for words in map(str.split, self.deletions)
        )
        return volume.policy == "Delete" or not is_given_up

    def unprotect(self):
        result = self.command("mainstayctl unprotect-volumes --yes")
        expected = 1 if result.rebindings() else 0
        self.expect(result.code == expected, f"unprotect-volumes exits with {result.code}")
        return result

    def begin_removal(self):
        if self.operator:
            self.operator.stop()
        for namespace in self.story.namespaces:
            write("DELETE", f"/api/v1/namespaces/{namespace}")
        write("DELETE", f"{ROLES}/{self.role}")

    def finish_removal(self):
        for namespace in self.story.namespaces:
            await_deletion(namespace)
        write("DELETE", f"{DEFINITIONS}/{self.story.definition}")
        for name, volume in volumes().items():
            if self.owns(volume.claim):
                write("DELETE", f"{VOLUMES}/{name}")

    # -- The checks

    def contents(self):
        """Returns the spec or the data of each damaged object in the scope, or None if it is
        missing."""
        names = []
        for change in self.story.changes:
            if change.before and change.before.namespace == self.story.deleted_namespace:
                names += [
                    it for it in change.before.objects() if it.resource not in ("jobs", CLAIMS)
                ]
            else:
                names += change.damaged()
        contents = {}
        for name in filter(self.story.covers, names):
            status, found = call("GET", name.path())
            if status != 404:
                found = found if status == 200 else must("GET", name.path())
            contents[name] = found.get("spec") or found.get("data")
        return contents

    def check_outside(self):
        """Compares the revision of each key of the store, so that it sees any write."""
        present = key_revisions()
        outside = list(filter(self.is_outside, self.keys.keys() | present.keys()))
        left_out = set(self.story.namespaces) - set(self.story.scope)
        has_others = any(f"/{it}/" in key for it in left_out for key in outside)
        self.expect(has_others or left_out == {self.story.deleted_namespace}, "nothing is outside")
        for key in sorted(outside):
            before = self.keys.get(key)
            now = present.get(key)
            self.expect(before == now, f"{key} is outside the scope: revision {before} → {now}")

    def check_volumes_outside(self):
        """Their revisions prove nothing, because the protection has written them twice."""
        present = volume_definitions()
        for name, volume in self.volumes.items():
            if self.is_outside(f"/registry/{CLAIMS}/{volume.claim}"):
                before = self.volume_definitions[name]
                now = present.get(name)
                self.expect(before == now, f"{name} is outside the scope: {before} → {now}")

    def is_outside(self, key):
        *_, parent, name = key.split("/")
        if parent == "persistentvolumes":
            return False
        if parent == "namespaces":
            return bool(self.story.named) or name not in self.story.scope
        if f"/{CLAIMS}/" in key and f"{parent}/{name}" in self.operator.victims:
            return False
        return not self.is_inside(parent, name)

    def is_inside(self, namespace, name):
        """For named objects, the rest of their applications counts too, because controllers
        follow them."""
        is_named = any(it.name in name for it in self.story.named)
        return namespace in self.story.scope and (is_named or not self.story.named)

    def erased(self):
        return sorted(self.driver.erased & self.volumes.keys())

    def owns(self, claim):
        return bool(claim) and claim.partition("/")[0] in self.story.namespaces

    def command(self, line):
        result = run(line, directory=self.directory)
        self.transcript.append(str(result))
        return result

    def follow(self, line):
        self.expect(self.command(line).code == 0, f"the advice fails: {line}")

    def expect(self, holds, failure):
        if not holds:
            self.fail(failure)

    def fail(self, failure):
        self.failures.append(failure)


def apply(before, after):
    """Turns one set of manifests into another."""
    for name, manifest in after.items():
        if name not in before:
            metadata = {"name": name.name}
            if owner := manifest.owner:
                uid = must("GET", owner.path())["metadata"]["uid"]
                reference = {**owner.type(), "name": owner.name, "uid": uid, "controller": True}
                metadata["ownerReferences"] = [reference]
            must(
                "POST", name.collection(), {**name.type(), "metadata": metadata, **manifest.fields}
            )
        elif manifest != before[name]:
            must("PATCH", name.path(), manifest.fields, kind=MERGE_PATCH)
    for name in before:
        if name not in after:
            write("DELETE", f"{name.path()}?propagationPolicy=Background")


def await_deletion(namespace):
    path = f"/api/v1/namespaces/{namespace}"
    if not harness.until(lambda: call("GET", path)[0] == 404, 240, pause=0.5):
        raise Stuck(f"{namespace} is not deleted: {call('GET', path)[1].get('status')}")


def volume_definitions():
    """Returns each volume without its status and its record of writes."""
    found = {}
    for volume in must("GET", VOLUMES)["items"]:
        metadata = {**volume["metadata"], "resourceVersion": None, "managedFields": None}
        found[metadata["name"]] = {"metadata": metadata, "spec": volume["spec"]}
    return found


def key_revisions():
    listed = json.loads(succeed("mainstayctl get --prefix /registry/ --keys-only -w json"))
    keys = {base64.b64decode(it["key"]).decode(): it["mod_revision"] for it in listed["kvs"]}
    return {key: it for key, it in keys.items() if not BOOKKEEPING.match(key)}


def settle(seconds=3):
    """Waits until no object has changed for that long."""

    def is_quiet():
        before = key_revisions()
        time.sleep(seconds)
        return key_revisions() == before

    wait("the controllers rest", is_quiet)


def try_seed(seed, driver, previous):
    began = time.monotonic()
    attempt = Run(draw(seed), driver)
    try:
        attempt.play(previous)
    except Exception:
        attempt.fail(traceback.format_exc())
    erased = [attempt.volumes[it].claim for it in attempt.erased()]
    for claim in erased:
        note = " (deleted at random)" if claim in attempt.operator.victims else ""
        attempt.fail(f"the volume of the claim {claim}{note} was ERASED")
    attempt.failures += driver.crashes + (attempt.operator.crashes if attempt.operator else [])

    if attempt.failures or os.environ.get("VERBOSE"):
        print(*attempt.story.changes, *attempt.transcript, sep="\n")
    summary = (
        f"({len(attempt.volumes)} volumes, {len(attempt.orphans)} lost their claim, "
        f"{len(erased)} erased, {time.monotonic() - began:.0f} s)"
    )
    harness.check(f"seed {seed}", not attempt.failures, summary)
    if attempt.failures:
        print(*(f"  {it}" for it in attempt.failures), sep="\n")
        print(f"  To replay it: SEEDS={seed} jepsen/e2e/kubernetes/rewind.sh {sys.argv[1]}")
    return attempt


def main():
    driver = StorageDriver()
    previous = None
    for seed in map(int, sys.argv[2:]):
        previous = try_seed(seed, driver, previous)
    harness.end()


main()
