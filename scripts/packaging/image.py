"""Writes an OCI image layout for one compressed layer. The command, the ports and the directory are those of etcd's image.

Use: image.py LAYER NAME:TAG VERSION DEBIAN_ARCHITECTURE DIR
"""

import gzip
import hashlib
import json
import os
import sys
import time
from pathlib import Path

layer_file, name, version, architecture, out = sys.argv[1:]


def digest(data):
    return "sha256:" + hashlib.sha256(data).hexdigest()


def path(descriptor):
    return "blobs/" + descriptor["digest"].replace(":", "/")


def store(kind, data):
    """Stores a blob and returns its descriptor."""
    descriptor = {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest(data), "size": len(data)}
    Path(out, path(descriptor)).write_bytes(data)
    return descriptor


Path(out, "blobs/sha256").mkdir(parents=True)
compressed = Path(layer_file).read_bytes()
platform = {"os": "linux", "architecture": {"ppc64el": "ppc64le"}.get(architecture, architecture)}
layer = store("layer.v1.tar+gzip", compressed)
config = store("config.v1+json", json.dumps({
    **platform,
    "created": time.strftime("%FT%TZ", time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"]))),
    "config": {
        # kubeadm's keys and data directory belong to root.
        "User": "0",
        "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "MAINSTAY_DEFAULT_COMPACTION_RETENTION=12h"],
        "Cmd": ["/usr/local/bin/etcd"],
        "WorkingDir": "/var/lib/etcd/",
        "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}},
        "Labels": {"org.opencontainers.image.title": "Mainstay", "org.opencontainers.image.version": version},
    },
    "rootfs": {"type": "layers", "diff_ids": [digest(gzip.decompress(compressed))]},
}).encode())
manifest = store("manifest.v1+json", json.dumps({
    "schemaVersion": 2,
    "mediaType": "application/vnd.oci.image.manifest.v1+json",
    "config": config,
    "layers": [layer],
}).encode())
names = {"io.containerd.image.name": name, "org.opencontainers.image.ref.name": name.rpartition(":")[2]}
for file, content in {
    "oci-layout": {"imageLayoutVersion": "1.0.0"},
    "index.json": {"schemaVersion": 2, "manifests": [{**manifest, "platform": platform, "annotations": names}]},
    # Older versions of `docker load` read only this file.
    "manifest.json": [{"Config": path(config), "RepoTags": [name], "Layers": [path(layer)]}],
}.items():
    Path(out, file).write_text(json.dumps(content))
