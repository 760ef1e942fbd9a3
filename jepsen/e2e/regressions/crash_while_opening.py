#!/usr/bin/env python3
"""An unreadable sector kills a member with SIGBUS while it opens its store. The second such crash
must condemn the store, or the member would crash forever instead of repairing itself."""

import signal
import subprocess
import urllib.request
from pathlib import Path

from harness import check, dir, end, free_port, member_command, spawn, until

port = free_port()
command = member_command(port)
log = Path(dir, "member.log")

first = spawn(command, stderr=subprocess.DEVNULL)
check("it starts", until(lambda: urllib.request.urlopen(f"http://127.0.0.1:{port}/readyz")))
first.terminate()
first.wait()

store = next(Path(dir).glob("*.etcd/member/snap/store/*/data.mdb"))
crashing = ["strace", "-Df", "-o/dev/null", "-P", store, "-e", "inject=mmap:signal=SIGBUS"]
for number in 1, 2:
    status = spawn([*crashing, *command], stderr=subprocess.DEVNULL).wait(60)
    check(f"start {number} crashes", status == -signal.SIGBUS, status)


def has_noticed():
    return "reading the store crashes the process" in log.read_text()


def knows_why():
    with open(log, "w") as output:
        process = spawn([*crashing, *command], stderr=output)
    until(lambda: has_noticed() or process.poll() is not None, 30)
    return has_noticed()


# On a busy machine, a process may crash again before its log has been written.
check("a further start knows why", any(knows_why() for _ in range(3)))
end()
