#!/usr/bin/env python3
"""Two emptied members start first, and then find that the others run etcd."""

import json
import os
import subprocess
import urllib.request
from pathlib import Path

from harness import b64, check, dir, end, free_port, server, spawn, until

etcd = subprocess.check_output([Path(__file__).resolve().parents[3] / "scripts/etcd"], text=True)
etcd = etcd.strip() + "/etcd"
mainstay = server, f"--etcd-programs={etcd}", "--serving-threads=8"
peers, clients = {}, {}


def start(name, *command):
    flags = [f"--name={name}", f"--data-dir={dir}/{name}"]
    flags += ["--initial-cluster=" + ",".join(map("=".join, peers.items()))]
    flags += [f"--{it}-client-urls={clients[name]}" for it in ("listen", "advertise")]
    flags += [f"--{it}-peer-urls={peers[name]}" for it in ("listen", "initial-advertise")]
    with open(f"{dir}/{name}.log", "w") as log:
        return spawn([*command, *flags], stderr=log)


def has_a_peer(name):
    return "established TCP streaming connection" in Path(dir, f"{name}.log").read_text()


def post(name, path):
    body = json.dumps({"key": b64("k")}).encode()
    return json.load(urllib.request.urlopen(f"{clients[name]}/v3/kv/{path}", body, timeout=2))


def runs_etcd(name):
    return not urllib.request.urlopen(peers[name] + "/members", timeout=2).headers["server"]


def lose_two_of(names):
    """Leaves a stopped etcd cluster whose first two members have no data."""
    for urls in peers, clients:
        urls.clear()
        urls.update({it: f"http://127.0.0.1:{free_port()}" for it in names})
    old = [start(name, etcd) for name in names]
    check("etcd serves", until(lambda: all(post(it, "range") for it in names)))
    for process in old:
        process.kill()
        process.wait()
    subprocess.run(["rm", "-r", *names[:2]], cwd=dir, check=True)


lose_two_of("vwxyz")
for name in "vw":
    start(name, *mainstay)
check("the emptied members find each other", until(lambda: all(map(has_a_peer, "vw"))))
for name in "xyz":
    start(name, etcd)
check("two of five do not wait for each other", until(lambda: all(map(runs_etcd, "vw")), 60))

# Two of three have a quorum. While they set their files aside, they must acknowledge no write.
# strace makes that moment last for seconds.
lose_two_of("abc")
staged = {name: f"{dir}/{name}/member/switch" for name in "ab"}
for name, path in staged.items():
    slow = ["strace", "-Df", "-P", path, "-e", "inject=?mkdir,mkdirat:delay_exit=10s:when=1"]
    start(name, *slow, *mainstay)
check("the emptied members serve", until(lambda: post("a", "range")))
start("c", etcd)
check("both begin to follow etcd", until(lambda: all(map(os.path.exists, staged.values()))))
acknowledged = until(lambda: post("a", "put"), 5)
check("both run etcd", until(lambda: all(map(runs_etcd, "ab"))))
check("no write is lost", not acknowledged or "kvs" in until(lambda: post("a", "range")))
end()
