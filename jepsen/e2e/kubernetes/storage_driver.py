"""Plays a CSI driver's external provisioner, and records each volume that it erases."""

import threading
import traceback

from apiserver import call, must, watch
from commands import VOLUMES, Volume, is_terminating

DRIVER = "disks.example.com"
# The reclaim policy of each storage class.
POLICIES = {"erased": "Delete", "kept": "Retain"}


def claim_spec(storage_class="erased"):
    return {
        "storageClassName": storage_class,
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    }


def write(method, path, body=None):
    """Like `must`, but it is no error if another client was faster, or the namespace is going."""
    status, response = call(method, path, body)
    if status not in (200, 201, 202, 403, 404, 409):
        raise OSError(f"{method} {path}: {status} {response.get('message')}")


class StorageDriver:
    """Follows watches, because polling would miss a volume that is released only briefly."""

    def __init__(self):
        # The names of the volumes that were released with the policy Delete.
        self.erased = set()
        # If a thread has crashed, `erased` proves nothing.
        self.crashes = []
        for name, policy in POLICIES.items():
            body = {"metadata": {"name": name}, "provisioner": DRIVER, "reclaimPolicy": policy}
            write("POST", "/apis/storage.k8s.io/v1/storageclasses", body)
        handlers = {"/api/v1/persistentvolumeclaims": self.provision, VOLUMES: self.reclaim}
        for path, handle in handlers.items():
            threading.Thread(target=self.follow, args=[path, handle], daemon=True).start()

    def follow(self, path, handle):
        try:
            listed = must("GET", path)
            for item in listed["items"]:
                handle(item)
            version = listed["metadata"]["resourceVersion"]
            while True:
                for event in watch(path, version, timeout=3600):
                    if event["type"] == "ERROR":
                        raise OSError(f"watch {path}: {event['object']}")
                    version = event["object"]["metadata"]["resourceVersion"]
                    if event["type"] != "DELETED":
                        handle(event["object"])
        except Exception:
            self.crashes.append(traceback.format_exc())

    def provision(self, claim):
        metadata = claim["metadata"]
        # The controller manager sets this annotation only if no existing volume fits the claim.
        driver = metadata.get("annotations", {}).get("volume.kubernetes.io/storage-provisioner")
        if driver != DRIVER or claim["spec"].get("volumeName") or is_terminating(claim):
            return
        storage_class = claim["spec"]["storageClassName"]
        volume = {
            "metadata": {
                "name": f"pvc-{metadata['uid']}",
                "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER},
            },
            "spec": {
                "storageClassName": storage_class,
                "persistentVolumeReclaimPolicy": POLICIES[storage_class],
                "accessModes": claim["spec"]["accessModes"],
                "capacity": claim["spec"]["resources"]["requests"],
                "csi": {"driver": DRIVER, "volumeHandle": metadata["uid"]},
                "claimRef": {it: metadata[it] for it in ["namespace", "name", "uid"]},
            },
        }
        write("POST", VOLUMES, volume)

    def reclaim(self, item):
        volume = Volume.of(item)
        if volume.phase == "Released" and volume.policy == "Delete":
            self.erased.add(item["metadata"]["name"])
            write("DELETE", f"{VOLUMES}/{item['metadata']['name']}")
