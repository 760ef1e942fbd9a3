#!/usr/bin/env python3
"""A restore must move the revision beyond that of the data which it replaces, also if that data
came from an earlier restore. Otherwise, a client that resumes its watch misses events. Members that
are restored one by one must all get the same revision."""

import os
import re
import shutil
import subprocess

from harness import Member, check, ctl, dir, end

BILLION = 10**9
data = f"{dir}/data"
ALONE = ["--initial-cluster", "default=http://localhost:2380"]
PAIR = ["--initial-cluster", "default=http://localhost:2380,b=http://b:1"]


def run(*command):
    return subprocess.run(command, cwd=dir, capture_output=True, text=True, timeout=60)


def restore(source, *flags, into=data):
    """Returns the new revision, or None if the restore fails, and the command's messages."""
    utl = os.path.join(os.path.dirname(ctl), "mainstayutl")
    flags = "--config-file", "member.yaml", "--data-dir", into, "--replace", *flags
    result = run(utl, "snapshot", "restore", source, *flags)
    found = re.search(r'restored snapshot.*"revision": (\d+)', result.stderr)
    return int(found[1]) if result.returncode == 0 else None, result.stderr


def write_and_crash():
    """Runs the member, and returns the last revision that a client has seen."""
    member = Member("--data-dir", data)
    revisions = [int(member.put("k")["header"]["revision"]) for _ in range(5)]
    member.process.kill()
    member.process.wait()
    return revisions[-1]


with open(f"{dir}/member.yaml", "w") as file:
    file.write("name: default\n")
member = Member("--data-dir", data)
for name in "early", "late":
    member.put(name)
    run(ctl, "--endpoints", member.url, "snapshot", "save", name)
member.stop()

for what in "the first restore", "repeating it before a start":
    revision, log = restore("late", *PAIR)
    check(f"{what} adds a billion", revision == BILLION + 3, "" if revision else log)
restore("late", *ALONE)
seen = write_and_crash()

before = sorted(os.listdir(data))
for flags in [], ["--bump-revision", str(seen - 2)]:
    revision, log = restore("early", *PAIR, *flags)
    is_named = f"--bump-revision {2 * BILLION} " in log
    check(f"one of two members refuses {flags}, and names the bump", not revision and is_named)
check("a refusal changes nothing", sorted(os.listdir(data)) == before)
revisions = [
    restore("early", *PAIR, "--bump-revision", str(2 * BILLION), into=into)[0]
    for into in (data, data, f"{dir}/blank")
]
check("with that bump, all agree", revisions == [2 * BILLION + 2] * 3, revisions)

shutil.rmtree(f"{data}/member")
revision, _ = restore("early", *ALONE)
check("a sole member goes beyond member.old.*", revision == 2 * BILLION + 2, revision)
seen = write_and_crash()
revision, log = restore(data, *ALONE)
check("a salvage works in place", revision == seen + BILLION, "" if revision else log)
revision, log = restore("early", *ALONE, "--bump-revision", "0")
check("without a bump, there is a warning", revision == 2 and "revision goes back" in log)
end()
