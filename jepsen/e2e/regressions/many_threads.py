#!/usr/bin/env python3
"""With many serving threads and a limit of 1,024 open files, the threads' own descriptors must be
accounted for, so that idle clients can't use up the ones that the WAL needs."""

import http.client
import json
import os
import resource
import socket
import subprocess

from harness import Member, b64, check, dir, end, server

resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
member = Member("--serving-threads=64", through=["prlimit", "--nofile=1024"])
writer = http.client.HTTPConnection("127.0.0.1", member.port, timeout=30)
# A connection that has sent no request would have to give way.
writer.request("POST", "/v3/kv/put", json.dumps({"key": b64("a")}))
writer.getresponse().read()
idle = []
for _ in range(1024):
    idle.append(socket.create_connection(("127.0.0.1", member.port)))
    idle[-1].sendall(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n")
# Write enough to make the WAL open a new segment.
put, written, most = json.dumps({"key": b64("a"), "value": b64(bytes(900_000))}), 0, 0
try:
    for _ in range(100):
        writer.request("POST", "/v3/kv/put", put)
        written += "header" in json.load(writer.getresponse())
        most = max(most, len(os.listdir(f"/proc/{member.process.pid}/fd")))
except OSError as error:
    print(error)
check("the member writes beside idle connections", written == 100, f"{written} puts")
check("descriptors are left for other members", most <= 1024 - 100, f"{most} are open")

member = Member("--serving-threads=64", through=["prlimit", "--nofile=128:1024"])
check("a low soft limit does not matter", "header" in member.put("a"))

rejected = subprocess.run(
    ["prlimit", "--nofile=1024", server, "--serving-threads=256"],
    cwd=dir,
    capture_output=True,
    text=True,
    timeout=30,
)
check(
    "too many threads are rejected with a remedy",
    rejected.returncode == 1 and "lower --serving-threads" in rejected.stderr,
)
end()
