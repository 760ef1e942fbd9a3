#!/usr/bin/env python3
"""Scripts that were written for etcd's data directory do what their authors meant."""

import os
import subprocess

from harness import Member, b64, check, ctl, dir, end, member_command, server

utl, backup = f"{server}utl", f"{dir}/backup"


def run(*words):
    return subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)


def sh(script, *arguments):
    subprocess.run(["sh", "-ec", script, "sh", *arguments], check=True)


def start(data, *flags):
    return Member("--data-dir", data, *flags)


def value(data, *flags):
    """Starts a member, and returns the encoded value of its key, or None."""
    member = start(data, *flags)
    found = member.post("kv/range", {"key": b64("k")}).get("kvs")
    member.stop()
    return found[0]["value"] if found else None


def refusal(data, *flags):
    result = run(*member_command(), "--data-dir", data, *flags)
    return result.stderr if result.returncode else ""


def used(name, *flags):
    """Returns a directory with a second generation of the store and a pending rebuild."""
    data = f"{dir}/{name}"
    member = start(data, *flags)
    member.put("k", "the mistake")
    member.post("maintenance/defragment", {})
    member.stop()
    run(utl, "rebuild", data).check_returncode()
    return data


def restored(name):
    run(utl, "snapshot", "restore", backup, "--data-dir", f"{dir}/{name}").check_returncode()
    return f"{dir}/{name}"


first = f"{dir}/first"
db = f"{first}/member/snap/db"
member = start(first)
member.put("k", "backup")
run(ctl, "--endpoints", member.url, "snapshot", "save", backup).check_returncode()
check("a member with data has the file db", os.path.isfile(db))
member.stop()

sh("cp $1 $2", db, f"{dir}/copy")
salvage = (utl, "snapshot", "restore", "--skip-hash-check", "--data-dir", f"{dir}/salvaged")
result = run(*salvage, f"{dir}/copy")
check("a copy of db is no backup", result.returncode and "snapshot save" in result.stderr)
run(*salvage, db).check_returncode()
check("db in its place stands for the directory", value(f"{dir}/salvaged") == b64("backup"))

sh("cp -a $1/member/snap $1/older", first)
member = start(first)
# More than one page of the replay.
for _ in range(10):
    member.put("large", bytes(1 << 20))
member.put("k", "later")
member.stop()
for script in "rm snap/db", "rm -r snap", "rm -r snap; mv ../older snap":
    sh(f"cd $1/member; {script}", first)
    check(f"the log makes up for `{script}`", value(first) == b64("later"))

data = f"{dir}/old-log"
value(data)
sh("cp -a $1/member/wal $1/older", data)
value(data)
sh("cd $1/member; rm -r wal; mv ../older wal", data)
check("a log that is older than the store is an error", "lost its end" in refusal(data))
sh("rm -r $1/member/snap", data)
check("deleting snap does not hide that", "log incomplete" in refusal(data))

data = restored("no-store")
value(data)
sh("rm -r $1/member/snap", data)
check("the log cannot replace a restored store", "restore a backup" in refusal(data))

apart = ("--wal-dir", f"{dir}/own-log")
data = used("no-snap", *apart)
sh("rm -r $1/member/snap", data)
check("a --wal-dir fills no other directory", "is missing" in refusal(f"{dir}/typo", *apart))
check("it fills its own", value(data, *apart) == b64("the mistake"))

sh("rm -r $1/member/wal $1/member/snap", first)
check("deleting wal and snap resets the member", value(first) is None)

ways = {
    "copied": "rm -f $1/member/wal/*.wal; cp -Rf $2/member $1",
    "exchanged": "cd $1/member; rm -r wal snap; mv $2/member/wal $2/member/snap .",
}
for way, script in ways.items():
    data = used(way)
    sh(script, data, restored(f"{way}.new"))
    check(f"a restore that is {way} serves the backup", value(data) == b64("backup"))

for part in ("wal", "snap"):
    data = used(part)
    sh(f"rm -rf $1/member/{part} $1/member/snap/rebuild", data)
    sh(f"mv $2/member/{part} $1/member", data, restored(f"{part}.new"))
    check(f"exchanging only {part} is an error", "does not belong" in refusal(data))

used("apart", "--wal-dir", f"{dir}/stale")
data = restored("apart.new")
check("so is a stale --wal-dir", "does not belong" in refusal(data, "--wal-dir", f"{dir}/stale"))
check("an empty --wal-dir is fine", value(data, "--wal-dir", f"{dir}/empty") == b64("backup"))

data = f"{dir}/linked"
sh("mkdir -p $1/member $2; ln -s $2 $1/member/wal", data, f"{dir}/fast")
value(data)
check("a linked wal gets the log", any(it.endswith(".wal") for it in os.listdir(f"{dir}/fast")))
end()
