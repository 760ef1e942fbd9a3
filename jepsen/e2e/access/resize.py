#!/usr/bin/env python3
"""The budget follows a cgroup's memory limit up and down."""

import urllib.request

import harness


def budget():
    page = urllib.request.urlopen(f"{member.url}/metrics").read().decode()
    return float(page.split("\nmainstay_memory_budget_bytes ")[1].split()[0]) / 2**20


limit = harness.MemoryLimit(200)
member = harness.Member(through=limit.prefix)
for megabytes in (200, 1000, 160):
    limit.set(megabytes)
    follows = harness.until(lambda wanted=megabytes * 0.75: budget() == wanted, 20)
    harness.check(f"a limit of {megabytes} MB", follows and member.put("k"))
member.stop()
harness.end()
