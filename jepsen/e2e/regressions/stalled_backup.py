#!/usr/bin/env python3
"""A physical compaction must complete even while a client has stalled halfway through downloading a
backup."""

import os
import socket
import subprocess

from harness import Member, check, end, until

member = Member()
for i in range(20):
    revision = member.put(f"k{i % 5}", os.urandom(900_000))["header"]["revision"]
backup = socket.socket()
backup.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
backup.connect(("127.0.0.1", member.port))
backup.sendall(b"POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n{}")
backup.recv(1000)
queued = []


def has_stalled():
    """Returns whether the member's send queue has bytes, and no more than at the last call."""
    ports = f"sport = :{member.port} and dport = :{backup.getsockname()[1]}"
    listed = subprocess.check_output(["ss", "-Htn", "state", "established", ports])
    _, send_queue, *_ = listed.split()
    queued.append(int(send_queue))
    return len(queued) > 1 and queued[-1] == queued[-2] > 0


check("the backup stalls", until(has_stalled, pause=0.3))
took, error = member.timed("kv/compaction", {"revision": revision, "physical": True}, "", 10)
check(
    "a physical compaction beside a stalled backup gets a response",
    not error,
    f"after {took:.1f} s {error}",
)
end()
