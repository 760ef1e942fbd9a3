#!/usr/bin/env python3
"""A value of a megabyte must not take `--decode` to gigabytes, or hide the other objects."""

import json
import os
import subprocess

from harness import Member, check, ctl, dir, end

MEMORY_MB_MAX = 250


def resource(name, spec):
    tree = {"apiVersion": "a.b/v1", "kind": "K", "metadata": {"name": name}, "spec": spec}
    return json.dumps(tree, separators=(",", ":"))


member = Member()
for version in 0, 1:
    deep = {f"{number:x}": version for number in range(90_000)}
    for _ in range(120):
        deep = {"a": deep}
    specs = {
        "deep": deep,
        "lists": [[[[[version]]]]] * 100_000,
        "named": {"n" * 20_000: {f"{number:x}": version for number in range(20_000)}},
        "plain": {"replicas": 40 + version},
    }
    for name, spec in specs.items():
        member.put(f"/registry/a.b/ks/{name}", resource(name, spec))

for command in "diff / --from=5", "history / --prefix", "get / --prefix":
    for format in "simple", "json":
        words = [ctl, f"--endpoints={member.url}", *command.split(), "--decode", "-w", format]
        with open(f"{dir}/output", "w+") as output:
            process = subprocess.Popen([*words, "--command-timeout=60s"], stdout=output)
            _, status, usage = os.wait4(process.pid, 0)
            output.seek(0)
            text = output.read(20_000_000)
        megabytes = usage.ru_maxrss // 1024
        what = f"{command} as {format}"
        check(f"{what} stays small", megabytes < MEMORY_MB_MAX, f"{megabytes} MB")
        check(f"{what} refuses", status != 0 and "too large to show" in text)
        check(f"{what} shows the ordinary object", "replicas" in text)
        if format == "json" and status != 0:
            json.loads(text)
end()
