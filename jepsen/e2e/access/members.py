#!/usr/bin/env python3
"""On a cluster from `setup`: strangers, revoked and borrowed certificates, and erased values."""

import json
import os
import selectors
import socket
import subprocess
import sys
import threading
from pathlib import Path

import harness
from harness import check, until

harness.isolate()
os.chdir(harness.dir)
MEMBERS, processes = (1, 2, 3), {}


def run(*words, **options):
    errors = None if options.get("check") else subprocess.DEVNULL
    return subprocess.run(words, stdout=subprocess.PIPE, stderr=errors, **options)


def setup(*flags):
    run(harness.ctl, "setup", *flags, check=True)


def ctl(*words, at=1, user="root", **options):
    flags = [f"--endpoints=https://127.0.0.1:{at}000", "--cacert=ca.crt", "--command-timeout=20s"]
    flags += [f"--cert={user}.crt", f"--key={user}.key"]
    return run(harness.ctl, *flags, *words, **options).stdout


def curl(url, user, *flags, ca="ca", **options):
    tls = ["--cacert", f"{ca}.crt", "--cert", f"{user}.crt", "--key", f"{user}.key"]
    return run("curl", "-sm10", *tls, *flags, f"https://127.0.0.1:{url}", **options).stdout


def restart(n):
    if n in processes:
        processes[n].kill()
        processes[n].wait()
    command = ["prlimit", "--nofile=400", harness.server, f"--config-file=m{n}/mainstay.yaml"]
    processes[n] = harness.spawn(command, stderr=Path(f"m{n}.log").open("a"))


def all_write():
    return all(until(lambda n=n: ctl("put", "k", "v", at=n), 60) for n in MEMBERS)


def be_silent(port, is_done):
    watched = selectors.DefaultSelector()
    while not is_done.wait(0.1):
        for _ in range(300 - len(watched.get_map())):
            stranger = socket.socket()
            stranger.setblocking(False)
            stranger.bind(("127.0.0.77", 0))
            stranger.connect_ex(("127.0.0.1", port))
            watched.register(stranger, selectors.EVENT_READ)
        for key, _ in watched.select(0):
            watched.unregister(key.fileobj).fileobj.close()
    watched.close()


def downloads(certificate, member):
    """Asks m1's peer port for its whole state, in the name of `member`."""
    number = ids[member]
    varint = bytes([number >> 7 * n & 127 | 128 for n in range(9)] + [number >> 63])
    flags = ["-H", "content-type: application/grpc", "--http2", "--data-binary", "@-"]
    url, body = "1001/mainstay.internal.Peer/CopyState", b"\0\0\0\0\x0b\x10" + varint
    return len(curl(url, f"{certificate}/peer", *flags, ca="peer-ca", input=body)) > 100


def is_crowded(port):
    lines = Path("m1.log").read_text().splitlines()
    return any("too many connections" in it and f":{port}" in it for it in lines)


def peer_connections():
    """Returns the addresses from which m1 and m2 have open connections to each other."""
    ports = "sport = :1001 or sport = :2001"
    listed = run("ss", "-Htn", "state", "established", ports, check=True, text=True).stdout
    return {line.split()[-1] for line in listed.splitlines()}


def files_with(needle):
    return [it for it in Path().glob("m?.etcd/**/*") if it.is_file() and needle in it.read_bytes()]


setup(*(f"m{n}=127.0.0.1:{n}000" for n in MEMBERS), "--client=shop")
for n in MEMBERS:
    restart(n)
all_write() or sys.exit("the cluster does not start")
ids = {it["name"]: it["ID"] for it in json.loads(ctl("member", "list", "-w=json"))["members"]}

is_done = threading.Event()
ports = (1000, 1001, 1002)
for port in ports:
    threading.Thread(target=be_silent, args=(port, is_done), daemon=True).start()
check("strangers take all free slots", until(lambda: all(map(is_crowded, ports))))
check("a peer gets past strangers", curl("1001/version", "m2/peer", "-m5", ca="peer-ca"))
check("so does a client", curl("1000/version", "root", "-m5"))
check("and a probe", run("curl", "-sfm5", "127.0.0.1:1002/livez").stdout)
is_done.set()

# A compressor keeps random bytes as they are, also in a value that compresses well.
secret = os.urandom(16)
for name, value in {"random": secret + os.urandom(3000), "zeros": secret + bytes(3000)}.items():
    ctl("put", f"secret/{name}", input=value)
# These push the values into a block of the store, and into a recycled segment of the log.
for _ in range(50):
    ctl("put", "padding", input=bytes(1_400_000))
ctl("put", "secret/last", input=secret)
check("the search finds the values", until(lambda: len(files_with(secret)) >= 9))
ctl("del", "--prefix", "secret/")
ctl("compaction", str(json.loads(ctl("put", "k", "v", "-w=json"))["header"]["revision"]))
for n in MEMBERS:
    ctl("defrag", at=n, check=True)
restart(3)
check("no file has them after a minute", until(lambda: not files_with(secret), 60, pause=3))

check("a member downloads the state", downloads("m2", "m2"))
check("but not as another member", not downloads("m2", "m3"))
# A removal is refused until the members have been connected for some seconds.
until(lambda: ctl("member", "remove", f"{ids['m3']:x}"), 30, pause=1)
check("a removed member gets nothing", not any(downloads("m3", it) for it in ids))
setup("--remove=m3")
check("nor a connection", not curl("1001/version", "m3/peer", ca="peer-ca"))
MEMBERS = (1, 2)

run("sh", "-c", "cp shop.crt old.crt; cp shop.key old.key; cp -r m2 stolen")
setup("--renew")
check("a renewal leaves the old certificate valid", curl("1000/version", "old"))
old_connections = peer_connections()
setup("--revoke=shop,m2", "--gateway-client=proxy")
check("a revocation ends both", not any(curl("1000/version", it) for it in ("old", "shop")))
check("a stolen key of a member is useless", not downloads("stolen", "m2"))
check(
    "the connections with that key are closed",
    old_connections and until(lambda: old_connections.isdisjoint(peer_connections())),
)
check("that member goes on with its new one", all_write())
setup("--client=shop")
check("a client can get a new one", curl("1000/version", "shop"))
check("a misspelt name is an error", run(harness.ctl, "setup", "--revoke=shoq").returncode)

ctl("user", "add", "web:w")
ctl("auth", "enable", "--create-root", check=True)
login = ["-d", '{"name": "web", "password": "w"}']
check("a gateway's client logs in", b"token" in curl("1000/v3/auth/authenticate", "proxy", *login))
with open("m1/mainstay.yaml", "a") as config:
    config.write("audit-log: stdout\naudit-reads:\n- /a\n")
setup("m4=127.0.0.1:4000")
check("a new member keeps an audit log too", "\n- /a\n" in Path("m4/mainstay.yaml").read_text())
harness.end()
