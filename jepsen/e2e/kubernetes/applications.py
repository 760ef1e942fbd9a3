"""Draws applications, their bad day and the user's choices from a seed. bad_days.py runs them.

An application is a value that lists its objects and its claims. A bad day replaces that value, so
the test can apply the difference, and knows which claims exist once the controllers have reacted.
"""

import dataclasses
import random
from dataclasses import dataclass, replace

from storage_driver import claim_spec

CLAIMS = "persistentvolumeclaims"
AUTOSCALERS = "horizontalpodautoscalers"
# The API version and the kind of each built-in resource.
TYPES = {
    "configmaps": ("v1", "ConfigMap"),
    "secrets": ("v1", "Secret"),
    "services": ("v1", "Service"),
    CLAIMS: ("v1", "PersistentVolumeClaim"),
    "deployments": ("apps/v1", "Deployment"),
    "statefulsets": ("apps/v1", "StatefulSet"),
    AUTOSCALERS: ("autoscaling/v2", "HorizontalPodAutoscaler"),
    "cronjobs": ("batch/v1", "CronJob"),
    "jobs": ("batch/v1", "Job"),
}


@dataclass(frozen=True)
class Name:
    namespace: str
    # A custom resource has its group, as in `stores.seed1.example.com`.
    resource: str
    name: str

    def __str__(self):
        return f"{self.namespace}/{self.resource}/{self.name}"

    def type(self):
        group = self.resource.partition(".")[2]
        version, kind = (f"{group}/v1", "Store") if group else TYPES[self.resource]
        return {"apiVersion": version, "kind": kind}

    def collection(self):
        version = self.type()["apiVersion"]
        root = "apis" if "/" in version else "api"
        return f"/{root}/{version}/namespaces/{self.namespace}/{self.resource.partition('.')[0]}"

    def path(self):
        return f"{self.collection()}/{self.name}"


@dataclass(frozen=True)
class Manifest:
    fields: dict
    owner: Name | None = None


@dataclass(frozen=True)
class Application:
    namespace: str
    # Is part of the name of each of its objects, and of no other's.
    name: str
    # The number of replicas, disks or finished Jobs.
    size: int
    # The tag of its image.
    release: int = 1

    def named(self, resource, suffix=""):
        return Name(self.namespace, resource, self.name + suffix)

    def pod(self, **spec):
        containers = [{"name": "main", "image": f"{self.name}:{self.release}"}]
        return {
            "metadata": {"labels": {"app": self.name}},
            "spec": {"containers": containers, **spec},
        }

    def workload(self):
        return {"selector": {"matchLabels": {"app": self.name}}, "template": self.pod()}

    def objects(self):
        """Returns the Manifest for each Name, with owners before their dependents."""
        raise NotImplementedError

    def claims(self):
        return {it.name for it in self.objects() if it.resource == CLAIMS}

    def claims_after(self, successor):
        """Returns the claims that remain if it becomes `successor`, or is deleted (None)."""
        return successor.claims() if successor else set()


@dataclass(frozen=True, kw_only=True)
class Database(Application):
    when_scaled: str
    when_deleted: str
    is_autoscaled: bool

    def objects(self):
        retention = {"whenScaled": self.when_scaled, "whenDeleted": self.when_deleted}
        spec = {
            **self.workload(),
            # No pod ever becomes ready, so the default policy would stop after the first one.
            "podManagementPolicy": "Parallel",
            "persistentVolumeClaimRetentionPolicy": retention,
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim_spec()}],
        }
        name = self.named("statefulsets")
        if not self.is_autoscaled:
            return {name: Manifest({"spec": {**spec, "replicas": self.size}})}
        # An autoscaler enforces its limits even without metrics.
        limits = {"minReplicas": self.size, "maxReplicas": self.size}
        target = {**name.type(), "name": self.name}
        return {
            name: Manifest({"spec": spec}),
            self.named(AUTOSCALERS): Manifest({"spec": {**limits, "scaleTargetRef": target}}),
        }

    def claims(self):
        return {f"data-{self.name}-{it}" for it in range(self.size)}

    def claims_after(self, successor):
        policy = self.when_scaled if successor else self.when_deleted
        retained = self.claims() if policy == "Retain" else set()
        return retained | super().claims_after(successor)


@dataclass(frozen=True)
class Report(Application):
    """A CronJob whose history has `size` finished Jobs, each of which owns a claim."""

    def objects(self):
        # The test creates the Jobs, because a schedule gives at most one in a minute.
        job = {"completions": 0, "template": self.pod(restartPolicy="Never")}
        spec = {
            "schedule": "@yearly",
            "suspend": True,
            "successfulJobsHistoryLimit": self.size,
            "jobTemplate": {"spec": job},
        }
        cron_job = self.named("cronjobs")
        objects = {cron_job: Manifest({"spec": spec})}
        # A Job's template is immutable.
        first = {**job, "template": replace(self, release=1).pod(restartPolicy="Never")}
        for number in range(self.size):
            owner = self.named("jobs", f"-{number}")
            objects[owner] = Manifest({"spec": first}, cron_job)
            objects[self.named(CLAIMS, f"-{number}")] = Manifest({"spec": claim_spec()}, owner)
        return objects


@dataclass(frozen=True, kw_only=True)
class Website(Application):
    storage_class: str

    def objects(self):
        service = {"selector": {"app": self.name}, "ports": [{"port": 80}]}
        deployment = {**self.workload(), "replicas": self.size}
        return {
            self.named("secrets"): Manifest({"stringData": {"password": str(self.release)}}),
            self.named(CLAIMS): Manifest({"spec": claim_spec(self.storage_class)}),
            self.named("deployments"): Manifest({"spec": deployment}),
            self.named("services"): Manifest({"spec": service}),
        }


@dataclass(frozen=True, kw_only=True)
class Store(Application):
    """A ConfigMap or a custom resource that tells careless_operator.py to keep `size` claims."""

    resource: str

    def objects(self):
        order = {"disks": str(self.size), "release": str(self.release)}
        field = "data" if self.resource == "configmaps" else "spec"
        return {self.named(self.resource): Manifest({field: order})}

    def claims(self):
        return {f"{self.name}-{it}" for it in range(self.size)}


@dataclass(frozen=True)
class Change:
    """What the bad day does to an application. None means that it does not exist."""

    before: Application | None
    after: Application | None

    def application(self):
        return self.before or self.after

    def damaged(self):
        """Returns the changed and deleted objects, except for Jobs and claims."""
        before = self.before.objects() if self.before else {}
        after = self.after.objects() if self.after else {}
        names = [name for name, manifest in before.items() if after.get(name) != manifest]
        return [it for it in names if it.resource not in ("jobs", CLAIMS)]

    def remaining_claims(self):
        return self.before.claims_after(self.after) if self.before else self.after.claims()


@dataclass
class Story:
    seed: int
    # The name of the CustomResourceDefinition.
    definition: str
    namespaces: list[str]
    changes: list[Change] = dataclasses.field(default_factory=list)
    deleted_namespace: str | None = None
    # The scope is either whole namespaces, or objects of the only namespace in `scope`.
    scope: list[str] = dataclasses.field(default_factory=list)
    named: list[Name] = dataclasses.field(default_factory=list)
    scope_arguments: str = ""
    uses_backup: bool = True
    # The step whose `kubectl delete` the user runs, if any.
    deletes_after: str | None = None
    deletes_data: bool = False

    def covers(self, name):
        return name in self.named if self.named else name.namespace in self.scope


def draw(seed):
    rng = random.Random(seed)
    namespaces = [f"seed{seed}-{it}" for it in "abc"[: rng.choice([2, 3, 3])]]
    story = Story(seed, f"stores.seed{seed}.example.com", namespaces)
    for namespace in namespaces:
        for number in range(rng.randint(2, 3)):
            before = draw_application(rng, story, namespace, number)
            # Each namespace has some damage, so that a rewind of the wrong one would show.
            is_spared = number > 0 and rng.random() < 0.2
            story.changes.append(Change(before, before if is_spared else draw_damage(rng, before)))
        if rng.random() < 0.5:
            story.changes.append(Change(None, draw_application(rng, story, namespace, 9)))
    if rng.random() < 0.25:
        story.deleted_namespace = rng.choice(namespaces)
    draw_scope(rng, story)
    story.uses_backup = rng.random() < 0.7
    story.deletes_after = rng.choice([None, None, "rewind", "undo", "second rewind"])
    story.deletes_data = rng.random() < 0.5
    return story


def draw_application(rng, story, namespace, number):
    size = rng.randint(1, 2)
    match rng.choice(["db", "db", "db", "report", "web", "store", "store"]):
        case "db":
            return Database(
                namespace,
                f"db{number}",
                size,
                when_scaled=rng.choice(["Delete", "Delete", "Retain"]),
                when_deleted=rng.choice(["Delete", "Retain"]),
                is_autoscaled=rng.random() < 0.6,
            )
        case "report":
            return Report(namespace, f"report{number}", size)
        case "web":
            storage_class = rng.choice(["erased", "kept"])
            return Website(namespace, f"web{number}", size, storage_class=storage_class)
        case "store":
            resource = rng.choice(["configmaps", story.definition])
            return Store(namespace, f"store{number}", size, resource=resource)


def draw_damage(rng, application):
    grown = replace(application, size=application.size + rng.randint(1, 2))
    damages = [grown, grown, replace(grown, release=2), replace(application, release=2), None]
    # A CronJob with a shorter history would choose for itself which Job goes.
    if application.size > 1 and not isinstance(application, Report):
        damages.append(replace(application, size=1))
    return rng.choice(damages)


def draw_scope(rng, story):
    """Always leaves out a namespace."""
    story.scope = rng.sample(story.namespaces, rng.randint(1, len(story.namespaces) - 1))
    first = story.scope[0]
    if first != story.deleted_namespace and rng.random() < 0.3:
        damaged = [name for it in story.changes for name in it.damaged() if name.namespace == first]
        story.scope = [first]
        story.named = rng.sample(damaged, min(len(damaged), rng.randint(1, 3)))
    objects = [f"{it.resource}/{it.name}" for it in story.named]
    separator = rng.choice([",", " -n "])
    story.scope_arguments = " ".join([*objects, "-n", separator.join(story.scope)])
