#!/usr/bin/env python3
"""Automatic backups of a wrong member, on a disk that damages them, and on a server that hangs."""

import hashlib
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

if "HAS_OWN_MOUNTS" not in os.environ:
    os.execvp("unshare", ["unshare", "-rm", "env", "HAS_OWN_MOUNTS=1", sys.executable, *sys.argv])

import harness
from harness import check, until

os.chdir(harness.dir)


def start(folder):
    member = harness.Member(f"--backup-dir={folder}", "--backup-interval=1s", "--backup-count=50")
    for n in range(10):
        member.put(f"{n}", os.urandom(1 << 20))
    return member


def log_of(member):
    return Path(f"{member.port}.log").read_text()


def saved(folder):
    return sorted(Path(folder).glob("auto-*.db"))


def is_intact(path):
    data = path.read_bytes()
    return hashlib.sha256(data[:-32]).digest() == data[-32:]


def halt_in_a_backup(process, folder):
    """Stops `process` while a backup is half written, and returns that file."""
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)
    for part in Path(folder).glob("*.part"):
        if 1 << 20 < part.stat().st_size < 8 << 20:
            return part
    process.send_signal(signal.SIGCONT)


def halt_between_backups(process, folder):
    """Stops `process` while it has nothing open in `folder`. Returns whether it is stopped."""
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)
    files = map(os.readlink, Path(f"/proc/{process.pid}/fd").iterdir())
    if not any(file.startswith(os.path.realpath(folder)) for file in files):
        return True
    process.send_signal(signal.SIGCONT)


def damaged_file():
    member = start("damaged")
    part = until(lambda: halt_in_a_backup(member.process, "damaged"), pause=0.003)
    with part.open("r+b") as file:
        file.seek(500_000)
        file.write(b"damage")
    member.process.send_signal(signal.SIGCONT)
    check("a damaged file is reported", until(lambda: "a backup has failed" in log_of(member), 20))
    count = len(saved("damaged"))
    check("the next backup succeeds", until(lambda: len(saved("damaged")) > count))
    member.stop()
    check("only intact files have a backup's name", all(map(is_intact, saved("damaged"))))


def corrupt_member():
    member = start("corrupt")
    own_id = member.post("maintenance/status", {})["header"]["member_id"]
    member.post("maintenance/alarm", {"action": "ACTIVATE", "alarm": "CORRUPT", "memberID": own_id})
    refusal = "this member has the alarm CORRUPT"
    check(
        "a corrupt member says why it saves nothing", until(lambda: refusal in log_of(member), 20)
    )
    before = saved("corrupt")
    until(lambda: log_of(member).count(refusal) > 2, 10)
    check("and leaves the good backups alone", saved("corrupt") == before)
    member.stop()


def hanging_server():
    if not shutil.which("mergerfs") or not os.access("/dev/fuse", os.W_OK):
        return harness.skip("a directory that hangs", "it needs mergerfs and /dev/fuse")
    os.mkdir("real")
    os.mkdir("remote")
    server = harness.spawn(["mergerfs", "-f", "-o", "minfreespace=1M", "real", "remote"])
    until(lambda: os.path.ismount("remote"))
    member = start("remote")
    until(lambda: saved("real"))
    # The kernel lets no process exit while a FUSE server owes it a response that it has begun, or
    # the flush of an open file.
    until(lambda: halt_between_backups(member.process, "remote"), pause=0.03)
    server.send_signal(signal.SIGSTOP)
    os.waitpid(server.pid, os.WUNTRACED)
    member.process.send_signal(signal.SIGCONT)
    # The member looks at the directory every second.
    time.sleep(3)
    check("the member serves while the directory hangs", member.put("k"))
    member.process.terminate()
    check("and exits", until(lambda: member.process.poll() is not None, 8))
    server.send_signal(signal.SIGCONT)
    member.process.wait()
    subprocess.run(["umount", "--lazy", "remote"], check=True)


damaged_file()
corrupt_member()
hanging_server()
harness.end()
