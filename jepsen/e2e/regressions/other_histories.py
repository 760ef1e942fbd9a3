#!/usr/bin/env python3
"""Members with different pasts that the generator of mistakes does not draw: a learner that an old
copy does not list, a rollback to before a recovery, restores by `etcdutl`, and removed members."""

import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

from harness import check, ctl, dir, end, free_port, server, spawn

ALL = (1, 2, 3)
script = os.path.join(os.path.dirname(__file__), "../../../scripts/etcd")
etcdutl = subprocess.check_output([script], text=True).strip() + "/etcdutl"
clients, peers = ({it: f"http://127.0.0.1:{free_port()}" for it in ALL} for _ in range(2))
processes = {}


def run(*words):
    return subprocess.run(words, capture_output=True, text=True, timeout=120)


def identity(member, cluster):
    return [
        f"--name=m{member}",
        f"--data-dir={dir}/m{member}",
        f"--initial-advertise-peer-urls={peers[member]}",
        "--initial-cluster=" + ",".join(f"m{it}={peers[it]}" for it in cluster),
    ]


def start(member, cluster=ALL, *flags):
    urls = [f"--{it}-client-urls={clients[member]}" for it in ("listen", "advertise")]
    command = [server, *identity(member, cluster), *urls, f"--listen-peer-urls={peers[member]}"]
    with open(f"{dir}/m{member}.log", "w") as file:
        processes[member] = spawn([*command, *flags], stderr=file)


def stop(*members):
    for member in members:
        processes[member].kill()
        processes[member].wait()


def shut_down(member):
    """Unlike `stop`, lets the member write all that it has applied to its store."""
    processes[member].terminate()
    processes[member].wait()


def has_places(member, *members):
    """Returns whether the store of `member` says where the directories of `members` are."""
    files = Path(dir, f"m{member}/member/snap/store").glob("*/data.mdb")
    stored = b"".join(it.read_bytes() for it in files)
    return all(os.path.realpath(f"{dir}/m{it}").encode() in stored for it in members)


def sh(script):
    subprocess.run(["sh", "-ec", script], cwd=dir, check=True)


def restore(tool, member, cluster=ALL, file="backup"):
    stop(member)
    shutil.rmtree(f"{dir}/m{member}")
    run(tool, "snapshot", "restore", f"{dir}/{file}", *identity(member, cluster)).check_returncode()


def client(member, *words):
    return run(ctl, f"--endpoints={clients[member]}", *words).stdout.strip()


def log(member):
    with open(f"{dir}/m{member}.log") as file:
        return file.read()


def until(what, holds):
    deadline = time.time() + 60
    while not holds():
        if time.time() > deadline:
            sys.exit(f"FAILED: {what}\n" + "\n".join(log(it)[-1500:] for it in ALL))
        time.sleep(0.3)
    check(what, True)


def serve(value, *members):
    return all(client(it, "get", "k", "--print-value-only") == value for it in members)


def recovers(what, value):
    until(f"{what}: m3 names recover", lambda: "mainstayctl recover" in log(3))
    until("the others serve", lambda: serve(value, 1, 2))
    done = run(ctl, "recover", f"--peer-urls={peers[1]}", "--keep=m1", "--yes")
    check("recover succeeds", done.returncode == 0, done.stderr if done.returncode else "")
    until("all members serve", lambda: serve(value, *ALL))


def put(value, *members):
    until(f"put {value}", lambda: all(client(it, "put", "k", value) == "OK" for it in members))


PAIR = (1, 2)
for it in PAIR:
    start(it, PAIR)
put("early", *PAIR)
until("the copy's store knows the members' places", lambda: has_places(1, *PAIR))
shut_down(1)
sh("cp -a m1 early")
start(1, PAIR)
add = ("member", "add", "m3", "--learner", f"--peer-urls={peers[3]}")
until("a learner is added", lambda: client(1, *add))
start(3, ALL, "--initial-cluster-state=existing", "--read-replica")
put("at the learner", 3)
until("so does the learner's", lambda: has_places(3, *ALL))
stop(*PAIR)
shut_down(3)
sh("rm -r m1 m2; mv early m1")
for it in (3, 1, 2):
    start(it, ALL if it == 3 else PAIR)
until("m2 names recover", lambda: "mainstayctl recover" in log(2))
run(ctl, "recover", "--peer-urls=" + ",".join(peers.values()), "--yes").check_returncode()
until("the learner's log goes on", lambda: serve("at the learner", *ALL))

stop(*ALL)
sh("cp -a m1/member/snap snap")
start(1)
until("m1 has no quorum", lambda: "mainstayctl recover" in log(1))
run(ctl, "recover", f"--peer-urls={peers[1]}", "--yes").check_returncode()
put("backup", 1)
before = client(1, "endpoint", "hashkv")
stop(1)
sh("rm -r m1/member/snap; mv snap m1/member")
start(1)
until("a replay includes the recovery", lambda: serve("backup", 1))
check("and its revision", before and client(1, "endpoint", "hashkv") == before)
start(2)
start(3)
until("the others rejoin", lambda: serve("backup", *ALL))

client(1, "snapshot", "save", f"{dir}/backup")
client(1, "put", "k", "later")

restore(etcdutl, 3)
start(3)
recovers("one restored member", "later")

for it, tool in zip(ALL, (f"{server}utl", f"{server}utl", etcdutl), strict=True):
    restore(tool, it)
for it in ALL:
    start(it)
recovers("two tools", "backup")

client(1, "put", "k", "later")
restore(etcdutl, 3, [3])
start(3, [3])
until("a sole member notices its old peers", lambda: "two histories" in log(3))
until("it serves the backup beside them", lambda: serve("backup", 3) and serve("later", 1, 2))


def change(*words):
    until(" ".join(words[:2]), lambda: client(1, "member", *words))


def begin(*members):
    stop(*ALL)
    sh("rm -rf m1 m2 m3")
    for member in members:
        start(member, members)
    put("old", *members)


# Two backups with the same numbers of writes and keys.
for value in ("left", "right"):
    stop(*ALL)
    sh("rm -rf m1")
    start(1, [1])
    until("a new member serves", lambda: serve("", 1) and client(1, "member", "list"))
    put(value, 1)
    client(1, "snapshot", "save", f"{dir}/{value}")
for tool in (f"{server}utl", etcdutl):
    for it in ALL:
        restore(tool, it, file="right" if it == 3 else "left")
    for it in ALL:
        start(it)
    recovers("two backups that differ in a value", "left")

# A member that is removed before its first start knows no peer's directory.
for it in ALL:
    restore(f"{server}utl", it)
start(1)
start(2)
put("without m3", *PAIR)
change("remove", "m3")
start(3)
until("a member that has never met its peers obeys them", lambda: processes[3].poll() is not None)
check("and says why", "removed" in log(3))

# Only the blank m1 knows that m3 exists.
begin(*PAIR)
stop(2)
sh("cp -a m2 removed")
start(2, PAIR)
change("add", "m3", f"--peer-urls={peers[3]}")
start(3, ALL, "--initial-cluster-state=existing", "--auto-repair=false")
put("new", *ALL)
change("remove", "m2")
put("new", 3)
stop(*PAIR)
sh("rm -r m1 m2; mv removed m2")
start(2, PAIR)
start(1, PAIR, "--initial-cluster-state=unanimous")
plan = [ctl, "recover", f"--peer-urls={peers[1]},{peers[2]}", "--dry-run"]
until("recover finds the newest member", lambda: "m3 goes on" in run(*plan).stdout)

# The real log has a long first term, so that the second one looks like its beginning.
begin(*ALL)
put("real", *[1] * 30)
change("remove", "m3")
change("remove", "m2")
put("real", 1)
stop(*ALL)
sh("rm -r m2 m3")
for member in (2, 3):
    start(member, ALL, "--strict-reconfig-check=false")
put("second", 2, 3)
# A member that never responds delays the comparison of the histories.
silent = socket.create_server(("127.0.0.1", free_port()))
learner = ["add", "m4", "--learner", f"--peer-urls=http://127.0.0.1:{silent.getsockname()[1]}"]
until("a silent learner is added", lambda: client(2, "member", *learner))
start(1)
until("a second bootstrap notices the first", lambda: "two histories" in log(2))
# Nothing may happen while the members continue to compare their histories.
time.sleep(5)
check("nobody is told to delete it", "must be removed" not in log(2) + log(3))
silent.close()
# m1 serves if its store had the removals before the kill. Then the operator must name it too.
run(ctl, "recover", f"--peer-urls={peers[2]},{peers[1]}", "--keep=m2", "--yes")
until("recover can keep it", lambda: serve("second", *ALL))
end()
