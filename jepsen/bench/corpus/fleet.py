"""Registers nodes, creates workloads and emulates the kubelets until all pods have started. Then it
rolls out a new image to about a fifth of the Deployments.

Use: fleet.py NODES PODS
"""

import queue
import random
import sys
import threading
import time

from apiserver import call, must, watch

APPLY, STRATEGIC = "application/apply-patch+yaml", "application/strategic-merge-patch+json"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
NAMESPACES = ["shop", "payments", "search", "media", "platform", "analytics"]
WORDS = """account audit basket billing cache catalog checkout config coupon device export feed
fraud gateway geo identity image import index invoice ledger login mail media metric notify order
partner payment price profile quota rank report review risk search session ship stock stream support
tax ticket token trace user video wallet""".split()
# User-written content (names, specs) comes from this fixed seed. Machine-generated content (IDs,
# addresses) differs between runs.
dice = random.Random(1)


def word():
    return dice.choice(WORDS)


def digits(count, source=random):
    return f"{source.getrandbits(4 * count):0{count}x}"


def uuid():
    return "-".join(digits(count) for count in (8, 4, 4, 4, 12))


def now(precise=False):
    return time.strftime("%FT%T", time.gmtime()) + (
        f".{time.time_ns() // 1000 % 10**6:06}Z" if precise else "Z"
    )


def digest(image):
    return image.split(":")[0] + "@sha256:" + digits(64, random.Random(image))


def container(name, image, secret, mounts, port):
    env = dict(
        dice.choice(
            [
                (
                    f"{word()}_{word()}_url",
                    f"https://{word()}-{word()}.{word()}.svc.cluster.local:{dice.randrange(8000, 9000)}/v1",
                ),
                (f"{word()}_timeout_ms", str(dice.randrange(100, 30000))),
                (f"{word()}_{word()}_enabled", dice.choice(["true", "false"])),
                (f"{word()}_id", digits(24, dice)),
            ]
        )
        for _ in range(dice.randrange(2, 25))
    )
    env = [{"name": key.upper(), "value": value} for key, value in env.items()]
    env += [
        {
            "name": "POD_" + path.split(".")[1].upper(),
            "valueFrom": {"fieldRef": {"fieldPath": path}},
        }
        for path in dice.sample(
            ["metadata.name", "metadata.namespace", "status.podIP", "spec.nodeName"],
            dice.randrange(4),
        )
    ]
    if secret:
        env.append(
            {
                "name": "DB_PASSWORD",
                "valueFrom": {"secretKeyRef": {"name": secret, "key": "password"}},
            }
        )
    probes = {
        kind: {
            "initialDelaySeconds": dice.randrange(30),
            **dice.choice(
                [
                    {"httpGet": {"path": f"/{word()}/health", "port": port}},
                    {"tcpSocket": {"port": port}},
                    {"exec": {"command": [f"/bin/{word()}", "check"]}},
                ]
            ),
        }
        for kind in dice.sample(
            ["livenessProbe", "readinessProbe", "startupProbe"], dice.randrange(4)
        )
    }
    hardened = {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }
    return {
        "name": name,
        "image": image,
        "env": env,
        **probes,
        "securityContext": dice.choice([hardened, None]),
        "args": [f"--{word()}-{word()}={dice.randrange(999)}" for _ in range(dice.randrange(6))],
        "ports": [{"name": f"tcp-{port}", "containerPort": port}],
        "resources": {
            "requests": {
                "cpu": f"{dice.randrange(1, 9) * 25}m",
                "memory": f"{64 << dice.randrange(4)}Mi",
            },
            "limits": {"memory": "1Gi"},
        },
        "volumeMounts": [{"name": mount, "mountPath": f"/var/{name}/{mount}"} for mount in mounts],
    }


def workload(number, replicas):
    """Returns one application as (API group, object) pairs. The last object is the Deployment,
    StatefulSet or Job that creates the pods."""
    kind = {3: "StatefulSet", 6: "Job"}.get(number % 7, "Deployment")
    name, namespace, port = (
        f"{word()}-{word()}-{number}",
        dice.choice(NAMESPACES),
        dice.randrange(3000, 9000),
    )
    selector = {"app.kubernetes.io/name": name}
    labels = (
        selector
        | {f"example.com/{word()}": word() for _ in range(dice.randrange(6))}
        | {"app.kubernetes.io/managed-by": "Helm"}
    )
    meta = {"name": name, "namespace": namespace, "labels": labels}
    volumes = dice.sample(
        [
            {"name": "config", "configMap": {"name": name}},
            {"name": "tls", "secret": {"secretName": name}},
            {"name": "tmp", "emptyDir": {}},
            {"name": "cache", "emptyDir": {"medium": "Memory"}},
        ],
        dice.randrange(1, 5),
    )
    image = f"registry.example.com/{namespace}/{name}:1.{dice.randrange(40)}.{dice.randrange(9)}"
    containers = [container(name, image, name, [it["name"] for it in volumes], port)]
    containers += [it for it in SIDECARS if kind != "Job" and dice.random() < 0.3]
    annotations = {"checksum/config": digits(64, dice)} | dice.choice(
        [{}, {"prometheus.io/scrape": "true", "prometheus.io/port": str(port)}]
    )
    template = {
        "metadata": {"labels": labels, "annotations": annotations},
        "spec": {
            "containers": containers,
            "volumes": volumes,
            "restartPolicy": "Never" if kind == "Job" else "Always",
            "securityContext": dice.choice([{}, {"runAsNonRoot": True, "fsGroup": 2000}]),
            "nodeSelector": {"kubernetes.io/os": "linux"},
        },
    }
    spec = {"replicas": replicas, "selector": {"matchLabels": selector}, "template": template}
    if kind == "StatefulSet":
        spec |= {"serviceName": name, "podManagementPolicy": "Parallel"}
    if kind == "Job":
        spec = {"parallelism": replicas, "completions": replicas, "template": template}
    settings = "".join(
        f"{word()}.{word()}: {dice.choice([word(), dice.randrange(9999)])}\n"
        for _ in range(dice.randrange(10, 150))
    )
    service = {"selector": selector, "ports": [{"port": 80, "targetPort": port}]}
    return [
        ("/api/v1", {"kind": "ConfigMap", "metadata": meta, "data": {"app.yaml": settings}}),
        (
            "/api/v1",
            {
                "kind": "Secret",
                "metadata": meta,
                "stringData": {"password": digits(32), "tls.key": digits(2400)},
            },
        ),
        *(
            []
            if kind == "Job"
            else [("/api/v1", {"kind": "Service", "metadata": meta, "spec": service})]
        ),
        (
            "/apis/batch/v1" if kind == "Job" else "/apis/apps/v1",
            {"kind": kind, "metadata": meta, "spec": spec},
        ),
    ]


def apply(group, it):
    meta = it["metadata"]
    path = f"{group}/namespaces/{meta['namespace']}/{it['kind'].lower()}s/{meta['name']}?fieldManager=helm"
    must("PATCH", path, it | {"apiVersion": group.split("/", 2)[2]}, APPLY)


def register(number, images):
    ip, zone = f"10.1.{random.randrange(256)}.{number % 250 + 2}", f"west-1{'abc'[number % 3]}"
    name = f"ip-{ip.replace('.', '-')}.west-1.compute.internal"
    room = {
        "cpu": "32",
        "memory": f"{129_600_000 + random.randrange(9999)}Ki",
        "pods": "110",
        "ephemeral-storage": "104845292Ki",
    }
    labels = {
        "kubernetes.io/hostname": name,
        "kubernetes.io/os": "linux",
        "kubernetes.io/arch": "amd64",
        "topology.kubernetes.io/zone": zone,
        "topology.kubernetes.io/region": "west-1",
        "node.kubernetes.io/instance-type": "m6.8xlarge",
    }
    conditions = [
        {
            "type": kind,
            "status": str(kind == "Ready"),
            "reason": reason,
            "message": f"kubelet {message}",
            "lastHeartbeatTime": now(),
            "lastTransitionTime": now(),
        }
        for kind, reason, message in (
            ("MemoryPressure", "KubeletHasSufficientMemory", "has sufficient memory available"),
            ("DiskPressure", "KubeletHasNoDiskPressure", "has no disk pressure"),
            ("PIDPressure", "KubeletHasSufficientPID", "has sufficient PID available"),
            ("Ready", "KubeletReady", "is posting ready status"),
        )
    ]
    node = must(
        "POST",
        "/api/v1/nodes?fieldManager=kubelet",
        {
            "metadata": {"name": name, "labels": labels},
            "spec": {"providerID": f"cloud:///{zone}/i-{digits(17)}"},
            "status": {
                "capacity": room,
                "allocatable": room,
                "conditions": conditions,
                "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
                "addresses": [
                    {"type": "InternalIP", "address": ip},
                    {"type": "Hostname", "address": name},
                ],
                "nodeInfo": {
                    "machineID": digits(32),
                    "systemUUID": uuid(),
                    "bootID": uuid(),
                    "kernelVersion": "6.12.40",
                    "osImage": "Debian GNU/Linux 13",
                    "containerRuntimeVersion": "containerd://2.1.4",
                    "kubeletVersion": "v1.34.3",
                    "operatingSystem": "linux",
                    "architecture": "amd64",
                },
                "images": [
                    {
                        "names": [digest(it), it],
                        "sizeBytes": random.Random(it).randrange(10**7, 10**9),
                    }
                    for it in random.sample(images, min(25, len(images)))
                ],
            },
        },
    )
    owner = {"apiVersion": "v1", "kind": "Node", "name": name, "uid": node["metadata"]["uid"]}
    lease = {
        "metadata": {"name": name, "ownerReferences": [owner]},
        "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": now(True)},
    }
    leases[name], addresses[name] = must("POST", f"{LEASES}?fieldManager=kubelet", lease), ip


def renew():
    """Renews each node's lease every ten seconds."""
    while True:
        for name, lease in leases.items():
            end = time.time() + 10 / len(leases)
            lease["spec"]["renewTime"] = now(True)
            leases[name] = must("PUT", f"{LEASES}/{name}?fieldManager=kubelet", lease)
            time.sleep(max(0, end - time.time()))


def pod_lifecycle(pod):
    """Makes a kubelet's API calls for one pod. Yields between the stages, so that the writes of
    different pods interleave."""
    meta, spec = pod["metadata"], pod["spec"]
    path, host = f"/api/v1/namespaces/{meta['namespace']}", addresses[spec["nodeName"]]
    if meta.get("deletionTimestamp"):
        call("DELETE", f"{path}/pods/{meta['name']}?gracePeriodSeconds=0")
        return
    ip = f"10.{random.randrange(64, 90)}.{random.randrange(256)}.{random.randrange(2, 250)}"
    ids = {it["name"]: "containerd://" + digits(64) for it in spec["containers"]}
    began = None
    # The stages are creating, running, ready and (for a Job) completed.
    for stage in range(4 if spec["restartPolicy"] == "Never" else 3):
        began = began if stage > 1 else now()
        unready = {
            "reason": "ContainersNotReady",
            "message": f"containers with unready status: [{' '.join(ids)}]",
        }
        why = {0: unready, 3: {"reason": "PodCompleted"}}.get(
            stage, {"reason": None, "message": None}
        )
        changed = [
            {
                "PodReadyToStartContainers": False,
                "Initialized": True,
                "Ready": False,
                "ContainersReady": False,
            },
            {"PodReadyToStartContainers": True},
            {"Ready": True, "ContainersReady": True},
            {"Ready": False, "ContainersReady": False},
        ]
        conditions = [
            {
                "type": kind,
                "status": str(holds),
                "lastTransitionTime": now(),
                **(why if kind.endswith("Ready") else {}),
            }
            for kind, holds in changed[stage].items()
        ]
        states = []
        for it in spec["containers"]:
            ended = {
                "exitCode": 0,
                "reason": "Completed",
                "startedAt": began,
                "finishedAt": now(),
                "containerID": ids[it["name"]],
            }
            state = {0: {"waiting": {"reason": "ContainerCreating"}}, 3: {"terminated": ended}}.get(
                stage, {"running": {"startedAt": began}}
            )
            states.append(
                {
                    "name": it["name"],
                    "image": it["image"],
                    "imageID": "",
                    "ready": stage == 2,
                    "started": stage in (1, 2),
                    "restartCount": 0,
                    "state": state,
                    "volumeMounts": it["volumeMounts"],
                }
            )
            if stage:
                states[-1] |= {
                    "imageID": digest(it["image"]),
                    "containerID": ids[it["name"]],
                    "resources": it["resources"],
                    "allocatedResources": it["resources"]["requests"],
                }
        status = {"conditions": conditions, "containerStatuses": states}
        status |= [
            {"hostIP": host, "hostIPs": [{"ip": host}], "startTime": now()},
            {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}]},
            {},
            {"phase": "Succeeded"},
        ][stage]
        code, answer = call(
            "PATCH",
            f"{path}/pods/{meta['name']}/status?fieldManager=kubelet",
            {"status": status},
            STRATEGIC,
        )
        assert code in (200, 404), answer
        if stage < 3:
            name, image = spec["containers"][0]["name"], spec["containers"][0]["image"]
            reason, message = [
                ("Pulled", f'Container image "{image}" already present on machine'),
                ("Created", f"Created container: {name}"),
                ("Started", f"Started container {name}"),
            ][stage]
            about = {
                "kind": "Pod",
                "apiVersion": "v1",
                "fieldPath": f"spec.containers{{{name}}}",
                **{it: meta[it] for it in ("name", "namespace", "uid", "resourceVersion")},
            }
            must(
                "POST",
                f"{path}/events?fieldManager=kubelet",
                {
                    "metadata": {"name": f"{meta['name']}.{time.time_ns():x}"},
                    "involvedObject": about,
                    "reason": reason,
                    "message": message,
                    "count": 1,
                    "type": "Normal",
                    "source": {"component": "kubelet", "host": spec["nodeName"]},
                    "firstTimestamp": now(),
                    "lastTimestamp": now(),
                    "reportingComponent": "kubelet",
                    "reportingInstance": spec["nodeName"],
                },
            )
        yield True
    started.append(meta["uid"])


def kubelet():
    while True:
        # Each stage of a real pod takes seconds, so requeue it behind other pods at random.
        _, _, pod = work.get()
        if next(pod, False):
            work.put((time.time() + random.uniform(0, 5), id(pod), pod))


def watch_pods():
    known, version = set(), 0
    while True:
        for event in watch("/api/v1/pods", version):
            meta = event["object"]["metadata"]
            version, state = meta["resourceVersion"], (meta["uid"], "deletionTimestamp" in meta)
            if (
                state not in known
                and "nodeName" in event["object"]["spec"]
                and event["type"] != "DELETED"
            ):
                known.add(state)
                pod = pod_lifecycle(event["object"])
                work.put((time.time(), id(pod), pod))


def until_started(count):
    end = time.time() + 300
    while len(started) < count:
        assert time.time() < end and all(it.is_alive() for it in threads), (
            f"only {len(started)} of {count} pods have started"
        )
        time.sleep(0.1)


SIDECARS = [
    container(name, f"registry.example.com/infra/{name}:1.27.3", None, [], port)
    for name, port in (("proxy", 15090), ("logs", 2020))
]
leases, addresses, started, work, workloads = {}, {}, [], queue.PriorityQueue(), []

if __name__ == "__main__":
    nodes, pods = map(int, sys.argv[1:3])
    while pods:
        replicas = min(pods, dice.choice([2, 3, 5, 10, 20, 30, 50, 80, 120, 200]))
        workloads.append((replicas, workload(len(workloads), replicas)))
        pods -= replicas
    mains = [
        objects[-1][1]["spec"]["template"]["spec"]["containers"][0] for _, objects in workloads
    ]
    for namespace in NAMESPACES:
        must("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
    for number in range(nodes):
        register(number, [it["image"] for it in mains])
    threads = [
        threading.Thread(target=it, daemon=True)
        for it in (renew, watch_pods, kubelet, kubelet, kubelet)
    ]
    for thread in threads:
        thread.start()
    asked = 0
    for number, (replicas, objects) in enumerate(workloads):
        # Let workloads overlap: start the next one once at most 250 pods are pending.
        until_started(asked - 250)
        for it in objects:
            apply(*it)
        asked += replicas
        print(
            time.strftime("%T"),
            f"{number + 1} of {len(workloads)} workloads, {len(started)} pods",
            flush=True,
        )
    until_started(asked)
    for (replicas, objects), main in list(zip(workloads, mains))[::5]:
        if objects[-1][1]["kind"] == "Deployment":
            main["image"] += "1"
            apply(*objects[-1])
            asked += replicas
    until_started(asked)
