#!/usr/bin/env python3
"""A member whose stderr is a full pipe that is no longer read must still serve clients and exit on
SIGTERM."""

import os
import subprocess
import time

from harness import Member, check, end, until

read, write = os.pipe()
os.set_blocking(read, False)
log = bytearray()


def has_logged_its_start():
    log.extend(os.read(read, 65536))
    return b"successfully notified init daemon" in log


member = Member(stderr=write)
revision = member.put("a", "a")["header"]["revision"]
check("the start is logged", until(has_logged_its_start))
# Reopen the pipe, so that O_NONBLOCK doesn't affect the member's file description.
filler = os.open(f"/proc/self/fd/{write}", os.O_WRONLY | os.O_NONBLOCK)
try:
    while True:
        os.write(filler, b"x")
except BlockingIOError:
    pass

took, error = member.timed("kv/compaction", {"revision": revision, "physical": True}, "", 10)
check("a compaction, which logs a line, gets a response", not error, error)
errors = [member.timed("kv/put", {"key": "YQ=="}, "", 10)[1] for _ in range(20)]
check("puts get responses", not any(errors), f"{sum(map(bool, errors))} of 20 are not")
check("reads get responses", not member.timed("kv/range", {"key": "YQ=="}, "", 10)[1])
began = time.time()
member.process.terminate()
try:
    member.process.wait(30)
    check("the member ends on SIGTERM", True, f"after {time.time() - began:.1f} s")
except subprocess.TimeoutExpired:
    check("the member ends on SIGTERM", False)
end()
