#!/usr/bin/env python3
"""The only member of a cluster has lost files, or has files that were copied at different times.
Each failed start must suggest a command that recovers the keys, leases and users without modifying
the damaged directory."""

import glob
import json
import os
import pathlib
import re
import shutil
import subprocess
import zlib

from harness import Member, b64, check, dir, end, member_command, server

tools = {**os.environ, "PATH": os.path.dirname(server) + os.pathsep + os.environ["PATH"]}
original, early = f"{dir}/original", f"{dir}/early"


def run(command):
    return subprocess.run(command, shell=True, env=tools, capture_output=True, text=True)


def checksums(top):
    return {
        path: zlib.crc32(path.read_bytes())
        for path in pathlib.Path(top).rglob("*")
        if path.is_file()
    }


member = Member("--data-dir", original)
lease = member.post("lease/grant", {"TTL": 600})["ID"]
member.post("kv/put", {"key": b64("k/early"), "lease": lease})
member.require_passwords(ann=("secret", "k/"))
member.stop()
shutil.copytree(original, early)
member = Member("--data-dir", original)
token = member.authenticate("ann", "secret")
for key in "k/late", "k/later", "k/latest":
    member.put(key, token=token)
result = run(f"mainstayutl snapshot restore {original} --data-dir {dir}/rejected")
check(
    "a running member is rejected", result.returncode and "in use" in result.stderr, result.stderr
)
member.stop()
result = run(
    f"mainstayutl snapshot restore {original} --data-dir {dir}/rejected --initial-cluster default=http://localhost:2380,b=http://b:1"
)
check(
    "a second initial member is rejected",
    result.returncode and "one member" in result.stderr,
    result.stderr,
)


def salvage(what, keys, harm):
    """Damages a copy of the data directory with `harm`, which may return extra server flags. Then
    runs the command that the failed start suggests, and checks the result."""
    data = f"{dir}/{what}"
    shutil.copytree(original, data)
    flags = harm(f"{data}/member") or []
    start = [*member_command(), "--data-dir", data, *flags]
    rejection = subprocess.run(
        start, capture_output=True, text=True, timeout=30
    ).stderr.splitlines()[-1]
    command = re.search("`(mainstayutl snapshot restore .*?)`", json.loads(rejection)["error"])[1]
    before = checksums(data)
    result = run(command)
    check(
        f"{what}: the command works",
        result.returncode == 0,
        result.stderr if result.returncode else "",
    )
    check(f"{what}: the source is unchanged", checksums(data) == before)
    member = Member("--data-dir", f"{data}.new")
    token = member.authenticate("ann", "secret")
    found = member.post("kv/range", {"key": b64("k/"), "range_end": b64("k0")}, token)["kvs"]
    check(
        f"{what}: the keys",
        [kv["key"] for kv in found] == [b64(f"k/{key}") for key in keys.split()],
    )
    header = member.post("kv/range", {"key": b64("k/early")}, token)["header"]
    check(f"{what}: no lost revision is used again", int(header["revision"]) > 10**9)
    check(
        f"{what}: the lease",
        member.post("lease/timetolive", {"ID": lease, "keys": True}, token)["keys"]
        == [b64("k/early")],
    )
    check(
        f"{what}: the permissions",
        "permission denied" in member.timed("kv/put", {"key": b64("other")}, token)[1],
    )
    member.stop()


def older(top, part):
    shutil.rmtree(f"{top}/{part}")
    shutil.copytree(f"{early}/member/{part}", f"{top}/{part}")


def damaged_log(top):
    older(top, "snap/store")
    with open(max(glob.glob(f"{top}/wal/*.wal")), "r+b") as segment:
        segment.seek(segment.read(1 << 20).index(b"k/later"))
        segment.write(b"?")


def log_elsewhere(top):
    older(top, "snap/store")
    os.remove(f"{top}/snap/store/CURRENT")
    return ["--wal-dir", shutil.move(f"{top}/wal", f"{dir}/wal")]


everything = "early late later latest"
salvage("no log", everything, lambda top: shutil.rmtree(f"{top}/wal"))
salvage("a log older than the store", everything, lambda top: older(top, "wal"))
salvage("no store id", everything, lambda top: os.truncate(f"{top}/snap/db", 9))
salvage(
    "only a store",
    everything,
    lambda top: shutil.rmtree(f"{top}/wal") or os.remove(f"{top}/snap/db"),
)
salvage("a damaged log", "early late", damaged_log)
salvage("no current store", everything, log_elsewhere)
end()
