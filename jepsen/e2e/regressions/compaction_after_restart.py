#!/usr/bin/env python3
"""A compaction works only on what has changed, even the first one after a kill."""

import os
import re
import urllib.request

import harness
from harness import Member, b64, check

# A step of a compaction then reads 160 rows.
flags = [
    f"--data-dir={harness.dir}/data",
    "--compaction-batch-limit=10",
    "--compaction-sleep-interval=1ms",
]


def compact():
    """Changes one key and compacts. Returns the number of steps since the member's start."""
    revision = member.put("0/0", "new")["header"]["revision"]
    member.post("kv/compaction", {"revision": revision, "physical": True}, timeout=300)
    metrics = urllib.request.urlopen(f"{member.url}/metrics").read().decode()
    return int(re.search(r"compaction_pause_duration_milliseconds_count (\d+)", metrics)[1])


member = Member(*flags)
for batch in range(120):
    puts = [{"key": b64(f"{batch}/{n}"), "value": b64(os.urandom(2000))} for n in range(100)]
    member.post("kv/txn", {"success": [{"request_put": put} for put in puts]})
first = compact()
second = compact() - first
check("the second compaction is short", second < first / 10, f"{second} of {first} steps")

member.process.kill()
member.process.wait()
member = Member(*flags)
third = compact()
check("so is the first one after a kill", third < first / 10, f"{third} of {first} steps")
harness.end()
