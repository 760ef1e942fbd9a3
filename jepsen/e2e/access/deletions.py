#!/usr/bin/env python3
"""A member with 96 MB deletes keys that would fill this memory, in each way that a client can."""

import base64
import json
import os
import random

import harness
from harness import b64

SCALE = int(os.environ.get("SCALE", "1"))
RANGE = {"key": b64("k/"), "range_end": b64("k0")}
PUT = {"request_put": {"key": b64("other")}}
# The number and the length of the keys, the number of their leases, and the request.
CASES = {
    "a range": (60_000, 1000, 0, "kv/deleterange", RANGE),
    "a lease": (600, 100_000, 1, "lease/revoke", {"ID": 1}),
    "a transaction": (
        200_000,
        20,
        50,
        "kv/txn",
        {"success": [{"request_delete_range": RANGE}, PUT]},
    ),
}


def fill(member, count, length, leases):
    """Returns the last key."""
    for lease in range(1, leases + 1):
        member.post("lease/grant", {"ID": lease, "TTL": 3600})
    step = min(1000, 200_000 // length)
    for first in range(0, count, step):
        puts = []
        for at in range(first, first + step):
            key = base64.b64encode(b"k/%08d" % at + random.randbytes(length - 10)).decode()
            puts.append({"request_put": {"key": key, "lease": leases and at % leases + 1}})
        member.post("kv/txn", {"success": puts})
    return key


for name, (count, length, leases, path, request) in CASES.items():
    limit = harness.MemoryLimit(96)
    member = harness.Member("--max-txn-ops=1000", through=limit.prefix)
    last = fill(member, count * SCALE, length, leases)
    watch, whole = (
        member.open("watch", {"create_request": it}, timeout=120) for it in ({"key": last}, RANGE)
    )
    assert watch.readline() and whole.readline()
    # On a slow machine, the request may time out before it is applied.
    _, error = member.timed(path, request)
    assert not error or "timed out" in error, error
    deleted = whole.readline().count(b'"DELETE"')
    harness.check(f"{name}: one response has all events", deleted == count * SCALE, deleted)
    [event] = json.loads(watch.readline())["result"]["events"]
    harness.check(f"{name}: the watcher of one key gets its event", event["type"] == "DELETE")
    compaction = {"revision": event["kv"]["mod_revision"], "physical": True}
    member.timed("kv/compaction", compaction, "", 120)
    left = member.post("kv/range", {**RANGE, "limit": 1})
    harness.check(f"{name}: no key is left", list(left) == ["header"] and member.put("k"), left)
    member.stop()
harness.end()
