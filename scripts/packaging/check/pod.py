"""Prints one container of the manifests as JSON, with its variables replaced as the kubelet does.

Use: pod.py VOLUMES NAMESPACE ORDINAL CONTAINER FILE…
Each secret and each config map is a folder in VOLUMES. A file without a kind is a patch that adds to the StatefulSet's pods.
"""

import json
import re
import sys
from pathlib import Path

import yaml

volumes, namespace, ordinal, wanted, *files = sys.argv[1:]
documents = [document for file in files for document in yaml.safe_load_all(Path(file).read_text())]
items = [item for document in documents for item in document.get("items", [document])]


def pod_of(item):
    return item["spec"].get("jobTemplate", item)["spec"].get("template", {}).get("spec", {})


def expand(text):
    return re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], text)


[members] = [item for item in items if item.get("kind") == "StatefulSet"]
for patch in [item for item in items if "kind" not in item]:
    items.remove(patch)
    for key, added in pod_of(patch).items():
        pod_of(members).setdefault(key, []).extend(added)
[(owner, container)] = [
    (item, container)
    for item in items
    for container in pod_of(item).get("initContainers", []) + pod_of(item).get("containers", [])
    if container["name"] == wanted
]
pod = pod_of(owner)
name = f"{owner['metadata']['name']}-{ordinal}"
fields = {"metadata.name": name, "metadata.namespace": namespace}
env = {}
for source in container.get("envFrom", []):
    [reference] = source.values()
    env |= {file.name: file.read_text() for file in Path(volumes, reference["name"]).iterdir()}
for item in container["env"]:
    env[item["name"]] = expand(item["value"]) if "value" in item else fields[item["valueFrom"]["fieldRef"]["fieldPath"]]
sources = {volume["name"]: f"empty-{name}" if "emptyDir" in volume else volume["secret"]["secretName"] for volume in pod["volumes"]}
sources |= {claim["metadata"]["name"]: f"claim-{ordinal}" for claim in owner["spec"].get("volumeClaimTemplates", [])}
print(json.dumps({
    "host": f"{name}.{members['spec']['serviceName']}.{namespace}.svc",
    "user": "{runAsUser}:{runAsGroup}".format(**pod["securityContext"]),
    "volume_group": pod["securityContext"]["fsGroup"],
    "command": [expand(word) for word in container["command"]],
    "env": [f"{key}={value}" for key, value in env.items()],
    "mounts": [f"{sources[mount['name']]} {mount['mountPath']}" for mount in container["volumeMounts"]],
    **{key.removesuffix("Probe"): "{port}{path}".format(**probe["httpGet"]) for key, probe in container.items() if key.endswith("Probe")},
}))
