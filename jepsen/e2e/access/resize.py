#!/usr/bin/env python3
"""The budget follows a cgroup's memory limit up and down."""

import os
import urllib.request
from pathlib import Path

import harness

root = Path("/sys/fs/cgroup")
is_v2 = (root / "cgroup.controllers").exists()
group = root / ("" if is_v2 else "memory") / f"resize-{os.getpid()}"
limit = group / ("memory.max" if is_v2 else "memory.limit_in_bytes")
try:
    group.mkdir()
    limit.write_text("200M")
except OSError as error:
    harness.skip("the resize", f"it needs a cgroup: {error}")
    harness.end()


def budget():
    page = urllib.request.urlopen(f"{member.url}/metrics").read().decode()
    return float(page.split("\nmainstay_memory_budget_bytes ")[1].split()[0]) / 2**20


member = harness.Member(through=["sh", "-c", f'echo $$ >{group}/cgroup.procs && exec "$@"', "-"])
for megabytes in (200, 1000, 160):
    limit.write_text(f"{megabytes}M")
    follows = harness.until(lambda wanted=megabytes * 0.75: budget() == wanted, 20)
    harness.check(f"a limit of {megabytes} MB", follows and member.put("k"))
member.stop()
group.rmdir()
harness.end()
