#!/usr/bin/env python3
"""Nobody reads the member's standard error any more, and the pipe is full when the member has a
line to write. It must serve its clients, and end when it is asked to."""

import os
import subprocess
import time

from harness import Member, check, end

read, write = os.pipe()
member = Member(stderr=write)
revision = member.put("a", "a")["header"]["revision"]
time.sleep(1)
# This opens the pipe once more, so the member's own end still blocks.
filler = os.open(f"/proc/self/fd/{write}", os.O_WRONLY | os.O_NONBLOCK)
try:
    while True:
        os.write(filler, b"x")
except BlockingIOError:
    pass

took, error = member.timed("kv/compaction", {"revision": revision, "physical": True}, "", 3)
check("a compaction, which logs a line, gets a response", not error, error)
errors = [member.timed("kv/put", {"key": "YQ=="}, "", 1)[1] for _ in range(20)]
check("puts get responses", not any(errors), f"{sum(map(bool, errors))} of 20 are not")
check("reads get responses", not member.timed("kv/range", {"key": "YQ=="}, "", 2)[1])
began = time.time()
member.process.terminate()
try:
    member.process.wait(8)
    check("the member ends on SIGTERM", True, f"after {time.time() - began:.1f} s")
except subprocess.TimeoutExpired:
    check("the member ends on SIGTERM", False)
end()
