#!/usr/bin/env python3
"""A member that `etcdutl` has restored never mixes with members that have other data, and
`mainstayctl recover` ends its wait."""

import os
import shutil
import subprocess
import sys
import time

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


def start(member, cluster=ALL):
    urls = [f"--{it}-client-urls={clients[member]}" for it in ("listen", "advertise")]
    command = [server, *identity(member, cluster), *urls, f"--listen-peer-urls={peers[member]}"]
    with open(f"{dir}/m{member}.log", "w") as file:
        processes[member] = spawn(command, stderr=file)


def restore(tool, member, cluster=ALL):
    processes[member].kill()
    processes[member].wait()
    shutil.rmtree(f"{dir}/m{member}")
    run(tool, "snapshot", "restore", f"{dir}/backup", *identity(member, cluster)).check_returncode()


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


for it in ALL:
    start(it)
until("the cluster forms", lambda: all(client(it, "put", "k", "backup") == "OK" for it in ALL))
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
end()
