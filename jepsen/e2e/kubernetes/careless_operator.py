"""Plays an operator that deletes claims, for reasons that no tool can foresee.

When a `Store` of applications.py changes, it creates or deletes that store's claims. When a store
goes back to a state that it had before, it also deletes random claims, some of them seconds later.
For a ConfigMap, those are in the same namespace, and for a custom resource, in any of the story's.
"""

import collections
import random
import threading
import time
import traceback

from apiserver import call, must
from applications import CLAIMS, Name, Store
from storage_driver import claim_spec, write


class CarelessOperator:
    def __init__(self, story):
        self.story = story
        # The claims that it has deleted at random, as NAMESPACE/NAME.
        self.victims = set()
        self.crashes = []
        self.applications = [
            it.application() for it in story.changes if isinstance(it.application(), Store)
        ]
        # The states that each store has had, where None means that it did not exist.
        self.history = collections.defaultdict(list)
        self.timers = []
        self.is_stopping = threading.Event()
        self.thread = threading.Thread(target=self.work, daemon=True)
        self.thread.start()

    def stop(self):
        """Returns once all planned deletions have happened."""
        self.is_stopping.set()
        for thread in [self.thread, *self.timers]:
            thread.join(120)
            if thread.is_alive():
                self.crashes.append("a thread does not exit")

    def work(self):
        try:
            while not self.is_stopping.is_set():
                for store in self.applications:
                    self.reconcile(store)
                time.sleep(0.4)
        except Exception:
            self.crashes.append(traceback.format_exc())

    def reconcile(self, store):
        status, found = call("GET", store.named(store.resource).path())
        if status == 429:
            return
        if status not in (200, 404):
            raise OSError(f"GET {store}: {status} {found}")
        state = (found.get("data") or found["spec"]) if status == 200 else None
        history = self.history[store]
        previous = history[-1] if history else None
        if state == previous:
            return
        disks = int(state["disks"]) if state else 0
        for number in range(disks):
            claim = store.named(CLAIMS, f"-{number}")
            body = {"metadata": {"name": claim.name}, "spec": claim_spec()}
            write("POST", claim.collection(), body)
        for number in range(disks, int(previous["disks"]) if previous else 0):
            write("DELETE", store.named(CLAIMS, f"-{number}").path())
        if state and state in history:
            is_local = store.resource == "configmaps"
            reach = [store.namespace] if is_local else self.story.namespaces
            self.strike(reach, f"{store.namespace} {store.name} {len(history)}")
        history.append(state)

    def strike(self, namespaces, occasion):
        """Deletes up to two claims. The seed and `occasion` decide which ones, and when."""
        rng = random.Random(f"{self.story.seed} {occasion}")
        for _ in range(rng.randint(0, 2)):
            arguments = [rng.choice(namespaces), rng.random()]
            timer = threading.Timer(rng.choice([0, 0, 1, 5]), self.delete_claim, arguments)
            timer.start()
            self.timers.append(timer)

    def delete_claim(self, namespace, fraction):
        try:
            claims = must("GET", f"/api/v1/namespaces/{namespace}/{CLAIMS}")["items"]
            # A volume that has the policy Retain anyway is not what the protection is for.
            claims = [it for it in claims if it["spec"].get("storageClassName") != "kept"]
            if claims:
                name = claims[int(fraction * len(claims))]["metadata"]["name"]
                self.victims.add(f"{namespace}/{name}")
                write("DELETE", Name(namespace, CLAIMS, name).path())
        except Exception:
            self.crashes.append(traceback.format_exc())
