#!/usr/bin/env python3
"""Writes the table with which `mainstayctl --decode` names the fields of Kubernetes objects. It
needs Go, to download the API.

    src/kubernetes/generate_fields.py v0.34.3    # the API of Kubernetes 1.34.3

The table has only facts: the number, the JSON name and the type of each field.
src/kubernetes/src/protobuf.rs has its format.
"""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

TABLE = Path(__file__).parent / "src/fields.txt"
# The API server stores stable versions, and these.
UNSTABLE = """admissionregistration/v1beta1 certificates/v1beta1 certificates/v1alpha1 coordination/v1beta1 flowcontrol/v1beta3
    networking/v1beta1 resource/v1beta1 resource/v1beta2 storage/v1beta1""".split()
SCALARS = {"string": "string", "bytes": "bytes", "bool": "bool", "int32": "int", "int64": "int"}
# JSON does not show these messages as objects.
SPECIAL = {
    "Time": "time",
    "MicroTime": "micro-time",
    "Quantity": "quantity",
    "IntOrString": "int-or-string",
    "FieldsV1": "json",
    "RawExtension": "json",
    "ExtraValue": "strings",
}


def download(module, version):
    with tempfile.TemporaryDirectory() as empty:
        return Path(
            json.loads(
                subprocess.check_output(
                    ["go", "mod", "download", "-json", f"k8s.io/{module}@{version}"], cwd=empty
                )
            )["Dir"]
        )


def messages_of(folder):
    """Yields the name and the fields of each message in a package."""
    package = f"{folder.parent.name}/{folder.name}"
    go = "".join(file.read_text() for file in folder.glob("*.go"))
    for message, body in re.findall(
        r"^message (\w+) \{\n(.*?)^\}", (folder / "generated.proto").read_text(), re.M | re.S
    ):
        struct = re.search(rf"^type {message} struct \{{\n(.*?)^\}}", go, re.M | re.S)
        lines = re.findall(
            r'^\t(?!//)(.*?)`(.*protobuf:"\w+,(\d+).*)`', struct[1] if struct else "", re.M
        )
        tags = {
            number: (declaration, re.search(r'json:"([^"]*)"', tag))
            for declaration, tag, number in lines
        }
        fields = []
        for rule, kind, name, number in re.findall(
            r"^  (optional |repeated |map<string, )([\w.]+)>? (\w+) = (\d+)", body, re.M
        ):
            declaration, tag = tags.get(number, ("", None))
            name, *options = tag[1].split(",") if tag else [name]
            *path, last = kind.split(".")
            kind = (
                SCALARS.get(last) or SPECIAL.get(last) or f"{'/'.join(path[-2:]) or package}.{last}"
            )
            keeps_zero = "*" in declaration or "omitempty" not in options
            shape = {"repeated ": "[]", "map<string, ": "{}"}.get(rule, "!" if keeps_zero else "")
            fields.append((number, name, shape, kind))
        yield f"{package}.{message}", fields


def main(version):
    api, machinery = download("api", version), download("apimachinery", version)
    folders = [
        it
        for it in sorted(api.glob("*/v*"))
        if re.fullmatch(r"v\d+", it.name) or str(it.relative_to(api)) in UNSTABLE
    ]
    messages = dict(
        it for folder in folders + [machinery / "pkg/apis/meta/v1"] for it in messages_of(folder)
    )
    # Stored kinds are those that can be listed, and the ranges of allocated addresses and ports.
    waiting = [it for it in messages if it + "List" in messages and not it.startswith("meta/")] + [
        "core/v1.RangeAllocation"
    ]
    used = set()
    while waiting:
        if (name := waiting.pop()) in messages and name not in used:
            used.add(name)
            waiting += [kind for *_, kind in messages[name]]
    lines = [f"# Made by `src/kubernetes/generate_fields.py {version}`."]
    for name in sorted(used):
        own = name.split(".")[0]
        fields = (
            f"{number}:{field}:{shape}{kind.replace(own + '.', '.')}"
            for number, field, shape, kind in messages[name]
        )
        lines.append(" ".join([name, *fields]))
    TABLE.write_text("\n".join(lines) + "\n")


if len(sys.argv) != 2 or not re.fullmatch(r"v0\.\d+\.\d+", sys.argv[1]):
    sys.exit(__doc__)
main(sys.argv[1])
