#!/usr/bin/env python3
"""Two emptied members serve, and then find that the third runs etcd. While they set their files
aside to follow it, they must acknowledge no write. strace makes that moment last for seconds."""

import json
import os
import subprocess
import urllib.request
from pathlib import Path

from harness import b64, check, dir, end, free_port, server, spawn, until

etcd = subprocess.check_output([Path(__file__).resolve().parents[3] / "scripts/etcd"], text=True)
etcd = etcd.strip() + "/etcd"
peers, clients = ({it: f"http://127.0.0.1:{free_port()}" for it in "abc"} for _ in range(2))


def start(name, *command):
    flags = [f"--name={name}", f"--data-dir={dir}/{name}"]
    flags += ["--initial-cluster=a={a},b={b},c={c}".format(**peers)]
    flags += [f"--{it}-client-urls={clients[name]}" for it in ("listen", "advertise")]
    flags += [f"--{it}-peer-urls={peers[name]}" for it in ("listen", "initial-advertise")]
    return spawn([*command, *flags], stderr=subprocess.DEVNULL)


def post(name, path):
    body = json.dumps({"key": b64("k")}).encode()
    return json.load(urllib.request.urlopen(f"{clients[name]}/v3/kv/{path}", body, timeout=2))


def runs_etcd(name):
    return not urllib.request.urlopen(peers[name] + "/members", timeout=2).headers["server"]


old = [start(name, etcd) for name in "abc"]
check("etcd serves", until(lambda: post("c", "range")))
for process in old:
    process.kill()
    process.wait()
subprocess.run(["rm", "-r", f"{dir}/a", f"{dir}/b"], check=True)
staged = {name: f"{dir}/{name}/member/switch" for name in "ab"}
for name, path in staged.items():
    slow = ["strace", "-Df", "-P", path, "-e", "inject=?mkdir,mkdirat:delay_exit=10s:when=1"]
    own = [f"--etcd-programs={etcd}", "--serving-threads=8"]
    start(name, *slow, server, *own)
check("the emptied members serve", until(lambda: post("a", "range")))
start("c", etcd)
check("both begin to follow etcd", until(lambda: all(map(os.path.exists, staged.values()))))
acknowledged = until(lambda: post("a", "put"), 5)
check("both run etcd", until(lambda: all(map(runs_etcd, "ab"))))
check("no write is lost", not acknowledged or "kvs" in until(lambda: post("a", "range")))
end()
