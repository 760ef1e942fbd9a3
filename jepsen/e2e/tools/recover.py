#!/usr/bin/env python3
"""Leads one cluster with mutual TLS into several dead ends, and out of each with `mainstayctl
recover`. The members keep the files that `mainstayctl setup` has written."""

import glob
import json
import os
import random
import re
import shutil
import subprocess
import sys
import time
import urllib.request

from harness import check, ctl, dir, end, free_port, server, spawn

ALL = (1, 2, 3)
net, port = f"127.{random.randint(1, 250)}.250", free_port()
processes = {}


def run(*arguments, timeout=120):
    """Runs mainstayctl, and returns its exit code and its output."""
    done = subprocess.run([ctl, *arguments], capture_output=True, text=True, timeout=timeout)
    return done.returncode, done.stdout + done.stderr


def client(member, *arguments):
    files = [f"--cacert={dir}/ca.crt", f"--cert={dir}/root.crt", f"--key={dir}/root.key"]
    return run(f"--endpoints=https://{net}.{member}:{port}", *files, *arguments)[1].strip()


def recover(*flags):
    return run("recover", f"--config-file={dir}/m1/mainstay.yaml", "--yes", *flags)


def page(member, path):
    """Returns a page of the metrics port, or "" unless its status is 200."""
    try:
        url = f"http://{net}.{member}:{port + 2}/{path}"
        return urllib.request.urlopen(url, timeout=5).read().decode()
    except OSError:
        return ""


def log(member):
    with open(f"{dir}/m{member}.log") as file:
        return file.read()


def until(what, holds):
    deadline = time.time() + 60
    while not holds():
        if time.time() > deadline:
            sys.exit(f"FAILED: {what}\n" + "\n".join(log(it)[-1500:] for it in ALL))
        time.sleep(0.3)


def start(*members, setting=""):
    """Starts members. `setting` is a line that replaces the one with the same key."""
    for member in members:
        with open(f"{dir}/m{member}/mainstay.yaml") as file:
            lines = [it for it in file if it.split(":")[0] != setting.split(":")[0]]
        with open(f"{dir}/m{member}.yaml", "w") as file:
            file.writelines([*lines, setting])
        with open(f"{dir}/m{member}.log", "w") as file:
            processes[member] = spawn([server, f"--config-file={dir}/m{member}.yaml"], stderr=file)


def ready(*members):
    until(f"{members} are ready", lambda: all(page(it, "readyz") for it in members))


def waiting(*members):
    until(f"{members} name recover", lambda: all("ctl recover" in log(it) for it in members))
    check("they are alive, but not ready", all(is_waiting(it) for it in members))


def is_waiting(member):
    return page(member, "livez") and not page(member, "readyz")


def stop(*members):
    for member in members:
        processes[member].kill()
        processes[member].wait()


def wipe(*members):
    stop(*members)
    for member in members:
        shutil.rmtree(f"{dir}/m{member}.etcd")
        shutil.rmtree(f"{dir}/m{member}.backups", ignore_errors=True)


def wipe_and_freeze(member):
    """Starts a member without data, whose disk then hangs until the returned process ends."""
    wipe(member)
    start(member)
    waiting(member)
    pid = processes[member].pid
    hang = ["-etrace=fdatasync", "-einject=fdatasync:delay_enter=600s"]
    freezer = spawn(["strace", "-f", "-o/dev/null", *hang, f"-p{pid}"], stderr=subprocess.PIPE)
    freezer.stderr.readline()
    return freezer


def put(member, value):
    """Writes the test's only key, and returns the revision."""
    return json.loads(client(member, "put", "key", value, "-w", "json"))["header"]["revision"]


def recovers(what, value, *flags):
    code, output = recover(*flags)
    check(what, code == 0, output if code else "")
    ready(*ALL)
    values = [client(it, "get", "key", "--print-value-only") for it in ALL]
    check(f"all members have {value!r}", values == [value] * 3, values)
    listed = client(1, "member", "list")
    check("all of them vote", listed.count(", false") == 3, listed)
    check("no store counts as damaged", not any("store is damaged" in log(it) for it in ALL))
    return output


def refuses(what, reason, result):
    check(what, result[0] != 0 and reason in result[1], result[1].splitlines()[-1])


run("setup", f"--dir={dir}", *(f"m{it}={net}.{it}:{port}" for it in ALL))
start(*ALL)
ready(*ALL)
until("a level", lambda: re.search("mainstay_format_level_cluster [4-9]", page(1, "metrics")))
refuses("a healthy cluster is left alone", "nothing to recover", recover())

print("-- a lost majority, and a survivor that lags")
put(1, "old")
stop(1)
until("a write without m1", lambda: client(2, "put", "key", "lost") == "OK")
seen = put(2, "lost")
wipe(2, 3)
start(*ALL)
waiting(2, 3)
as_client = [f"--peer-cert-file={dir}/root.crt", f"--peer-key-file={dir}/root.key"]
refuses("a client's certificate is not enough", "no member responds", recover(*as_client))
proposal = recover("--dry-run")[1]
check("a dry run names the loss", "LOST: any writes" in proposal)
check("neither gives an order", not any("got an order" in log(it) for it in ALL))
recovers("the survivor goes on", "old")
for member in ALL:
    metric = "\nmainstay_recovery_last_timestamp_seconds [1-9]"
    check(f"m{member} remembers the recovery", re.search(metric, page(member, "metrics")))
for tool in (["doctor", "--verbose"], ["top", "--once"]):
    report = client(1, *tool)
    check(f"{tool[0]} mentions it", "was recovered" in report and "was repaired" not in report)
watched = client(1, "watch", "key", f"--rev={seen + 1}")
check("a watcher that resumes must reload", "has been compacted" in watched, watched)

print("-- two histories")
put(1, "only at m1")
stop(1)
wipe(2, 3)
start(2, 3, setting="initial-cluster-state: new")
ready(2, 3)
before = put(2, "second history")
start(1)
waiting(1)
until("the metric", lambda: "mainstay_history_conflict 1" in page(2, "metrics"))
refuses("the operator must choose", "--keep=m1", recover())
output = recovers("the chosen history goes on", "second history", "--keep=m2")
check("its cluster has not restarted", put(2, "later") == before + 1)
check("the loser is named", "the writes that only m1 has" in output)
until("m1 reports its old files", lambda: "keeping old files" in log(1))
kept = glob.glob(f"{dir}/m1.etcd/**/quarantine/**/*.wal", recursive=True)
check("they have its write", any(b"only at m1" in open(it, "rb").read() for it in kept), kept)
report = client(1, "doctor")
check("the doctor reports them", "m1 keeps old files" in report)
folder = max(glob.glob(f"{dir}/m1.etcd/member/snap/store/quarantine/*"))
export = [ctl.removesuffix("ctl") + "utl", "snapshot", "export", f"{dir}/old.db"]
done = subprocess.run([*export, f"--data-dir={folder}"], capture_output=True, text=True)
check("they are exported while m1 runs", done.returncode == 0, done.stderr)
with open(f"{dir}/old.db", "rb") as file:
    exported = file.read()
check("with only their history", b"only at m1" in exported and b"second history" not in exported)

print("-- one voter is left")
wipe(2, 3)
start(2)
waiting(2)
report = client(1, "doctor", "--verbose")
check("the doctor reads peer ports", "m2 responds at its peer port, and has no data" in report)
stop(2)
check("the voter goes on alone", recover()[0] == 0)
ready(1)
report = client(1, "doctor")
check("the doctor names the risk", "Only one voter" in report and "own clients" not in report)
start(2, 3)
ready(*ALL)

print("-- the command that a pod of the chart logs")
put(1, "in a pod")
wipe(2, 3)
os.environ.update(MAINSTAY_SUPERVISOR="helm", NAMESPACE="store", POD="mainstay-1")
start(2, 3)
waiting(2, 3)
in_pod = "kubectl exec -it -n ${NAMESPACE:?} pod/${POD:?} -- mainstayctl recover --dry-run"
check("the doctor names the pod", in_pod in client(1, "doctor"))
del os.environ["MAINSTAY_SUPERVISOR"]
logged = re.findall(r"`kubectl -n store exec -it mainstay-1 -- mainstayctl (.*?)`", log(2))
check("so does the log", logged)
code, output = run(*logged[-1].split(), "--yes")
check("its command works without a shell", code == 0, output if code else "")
ready(*ALL)

print("-- a recovery that is interrupted and cancelled")
before = put(1, "as before")
stop(2)
freezer = wipe_and_freeze(3)
earlier = log(1).count("a recovery has begun")
command = spawn([ctl, "recover", f"--config-file={dir}/m1/mainstay.yaml", "--yes"])
until("m1 has stopped", lambda: log(1).count("a recovery has begun") > earlier)
command.kill()
code, output = recover("--cancel")
check("the command cancels it", code == 0 and "is cancelled" in output, output if code else "")
freezer.terminate()
start(2)
ready(*ALL)
check("the members continue as before", put(1, "before the freeze") == before + 1)
refuses("nothing is left to cancel", "no recovery to cancel", recover("--cancel"))

print("-- a member with a frozen disk, and one that is left out")
stop(2)
freezer = wipe_and_freeze(3)
refuses("a misspelt name is an error", "no member is called m4", recover("--without=m4"))
check("a member can be left out", "is left out" in recover("--without=m3", "--dry-run")[1])
code, output = recover()
check("the disk does not block the recovery", code == 0 and "not taken its order" in output, output)
check("the survivor serves", client(1, "get", "key", "--print-value-only") == "before the freeze")
start(2)
waiting(2)
check("a member that has missed it follows no minority", "have not followed" in log(2))
freezer.terminate()
ready(*ALL)

print("-- a survivor with a damaged log")
put(1, "in the store")
processes[1].terminate()
processes[1].wait()
wipe(2, 3)
for segment in glob.glob(f"{dir}/m1.etcd/member/wal/*.wal"):
    with open(segment, "r+b") as file:
        file.write(b"\xff" * 64)
start(*ALL)
waiting(*ALL)
output = recovers("its store goes on", "in the store")
check("its own loss is named", "has a damaged log" in output and "missing data of m1" in output)

print("-- no data at all")
wipe(*ALL)
start(*ALL, setting="join: true")
waiting(*ALL)
refuses("an empty cluster needs consent", "add --empty", recover())
recovers("the members begin again", "", "--empty")
end()
