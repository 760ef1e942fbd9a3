#!/usr/bin/env python3
"""A member records that its store has failed two writes, although the verification after its start
finds the tables intact while it stops."""

import os
import pathlib
import shutil
import subprocess

import harness
from harness import check

if not shutil.which("strace"):
    harness.skip("failed writes", "strace is missing")
    harness.end()

# With this much data, the verification outlasts the first write after a start.
member = harness.Member()
for key in range(60):
    member.put(str(key), os.urandom(500_000))
member.stop()

# Each sync of the store fails. The slow sync of the folder keeps the member alive for a while.
snap = pathlib.Path(harness.dir, f"{member.port}.etcd/member/snap").resolve()
faults = ["-e", "inject=fdatasync:error=EIO", "-e", "inject=fsync:delay_exit=3000000"]
paths = ["-P", next(snap.glob("store/*/data.mdb")), "-P", snap]
strace = ["strace", "-D", "-f", "--seccomp-bpf", "-o", os.devnull, "-e", "trace=fdatasync,fsync"]
for _ in range(2):
    command = [*strace, *faults, *paths, *harness.member_command(member.port)]
    harness.spawn(command, stderr=subprocess.DEVNULL).wait(120)
record = (snap / "repair").read_bytes()
check("the store counts as damaged", b'"finding":"Damaged"' in record, record[:120])
harness.end()
