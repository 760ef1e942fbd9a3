#!/usr/bin/env python3
"""A lease that counts down causes no commits of the store, and still survives a crash."""

import pathlib
import time

import harness
from harness import check, until

member = harness.Member()
data = pathlib.Path(harness.dir, f"{member.port}.etcd")
applied = lambda: int(member.post("maintenance/status", {})["raftAppliedIndex"])
remaining = lambda: int(member.post("lease/timetolive", {"ID": 1}).get("TTL", 0))
written = lambda: next(data.glob("**/data.mdb")).stat().st_mtime_ns

# The member logs the deadline after 24 s, and then the lease time every 6 s.
member.post("lease/grant", {"ID": 1, "TTL": 48})
until(lambda: remaining() <= 18)
before, index = written(), applied()
check("the lease time is logged", until(lambda: applied() > index))
left = remaining()
# A commit of the store would follow within a second.
time.sleep(1.5)
check("the store is not written", written() == before)
member.process.kill()
member.process.wait()
member = harness.Member(f"--data-dir={data}")
check("the countdown goes on after a crash", 0 < remaining() <= left + 2, (left, remaining()))
harness.end()
