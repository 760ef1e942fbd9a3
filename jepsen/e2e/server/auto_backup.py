#!/usr/bin/env python3
"""--backup-dir, from the first backup to a restore after the loss of the data, and on a small disk."""

import os
import re
import shutil
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

if "HAS_OWN_MOUNTS" not in os.environ:
    os.execvp("unshare", ["unshare", "-rm", "env", "HAS_OWN_MOUNTS=1", sys.executable, *sys.argv])

from harness import (
    Member,
    b64,
    check,
    ctl,
    dir,
    end,
    free_port,
    member_command,
    server,
    spawn,
    until,
)

os.chdir(dir)
flags = ["--data-dir=data", "--backup-dir=backups", "--backup-interval=1s", "--backup-count=2"]


def files(revision="*"):
    return sorted(Path("backups").glob(f"auto-a-r{revision}-*.db"))


def put(key, value):
    return member.put(key, value)["header"]["revision"]


def next_backup_time():
    page = urllib.request.urlopen(f"{member.url}/metrics", timeout=30).read().decode()
    return float(re.search("^mainstay_backup_due_timestamp_seconds (.*)", page, re.M)[1])


def copy(source, target, data=b""):
    command = [server + "utl", "snapshot", "copy", source, target]
    return subprocess.run(command, input=data, capture_output=True)


os.mkdir("backups")
parts = [Path(f"backups/auto-{name}-{1:016x}.part") for name in ("a", "a-b")]
for part in parts:
    part.touch()
member = Member(*flags)
first_time = until(next_backup_time)
check("the first backup is put off", until(lambda: next_backup_time() > first_time + 2))
check(
    "only its own unfinished file goes", until(lambda: not parts[0].exists()) and parts[1].exists()
)
check("an empty store needs no backup", not files())
check("a write gets saved", (revision := put("a", "1")) and until(lambda: files(revision)))
Path("backups/mine.db").touch()
revision = put("a", "2")
check("two backups stay", until(lambda: len(files(revision)) == len(files()) == 2))
check("other files stay too", Path("backups/mine.db").exists())
report = subprocess.getoutput(f"{ctl} --endpoints {member.url} doctor --verbose")
check("doctor shows the age", "The last backup of a is" in report)
member.stop()

shutil.rmtree("data")
old = files()
urls = {name: f"http://127.0.0.1:{free_port()}" for name in "ab"}


def blank(name, *more):
    own = [f"--{it}-peer-urls={urls[name]}" for it in ("listen", "initial-advertise")]
    cluster = "--initial-cluster=a={a},b={b}".format(**urls), "--initial-cluster-state=unanimous"
    with open("log", "a") as log:
        return spawn([*member_command(), "--name", name, *own, *cluster, *more], stderr=log)


os.symlink("loop", "loop")
for folder, reason in ("backups", str(old[-1])), ("loop", "symbolic links"):
    Path("log").write_text("")
    pair = [blank("a", *flags, f"--backup-dir={folder}"), blank("b")]
    check(f"{folder}: the member says why", until(lambda it=reason: it in Path("log").read_text()))
    # The members decide anew every second, and must keep waiting.
    time.sleep(6)
    check(f"{folder}: no cluster begins", "serving client" not in Path("log").read_text())
    for it in pair:
        check("the member waits", it.poll() is None)
        it.kill()
        it.wait()
member = Member(*flags)
revision = [put("a", "3") for _ in range(5)][-1]
until(lambda: files(revision)[1:])
check("an empty cluster spares the old backups", until(lambda: files()[:-2] == old, 10))
member.stop()

os.mkdir("unlisted", 0o300)
member = Member(*flags, "--backup-dir=unlisted", through=["setpriv", "--bounding-set=-all"])
has_failed = until(lambda: "a backup has failed" in Path(f"{dir}/{member.port}.log").read_text())
check(
    "a directory that cannot be listed does not fill up", has_failed and not os.listdir("unlisted")
)
member.stop()

data = copy(old[-1], "-").stdout
for wrong in b"", data[:-32], data[:-100] + b"x" + data[-99:]:
    check(
        "a bad copy leaves no file",
        copy("-", "b.db", wrong).returncode and not Path("b.db").exists(),
    )
copy("-", "b.db", data).check_returncode()
typo = subprocess.run(["timeout", "20", server, "--from-snapshot=c.db"], capture_output=True)
check("a mistyped file is an error", typo.returncode == 1 and b"c.db" in typo.stderr)
# This copy of the server gets killed as soon as its restore is complete. A fork needs no backups,
# so their unreadable directory must not stop it.
Path("mainstayutl").write_text(f'#!/bin/sh\n{server}utl "$@" && kill -9 $PPID\n')
os.chmod("mainstayutl", 0o755)
fork = "--from-snapshot=b.db", "--data-dir=fork", "--wal-dir=wal", "--backup-dir=loop"
killed = subprocess.run([shutil.copy(server, dir), *fork], capture_output=True)
check("the first start is killed", killed.returncode == -9)
failed = subprocess.run([*member_command(), *fork[:2]], capture_output=True, timeout=60)
check("the next lacks its log", failed.returncode)
restored = Member(*fork).post("kv/range", {"key": b64("a")})
check("a member starts from the copy", restored["kvs"][0]["value"] == b64("2"))

subprocess.run("mkdir small && mount -t tmpfs -o size=200m none small", shell=True, check=True)
os.chdir("small")
member = Member(*flags, "--backup-count=100")
log = Path(f"{dir}/{member.port}.log").read_text
for n in range(10):
    revision = put(f"{n}", os.urandom(1 << 20))
check("old backups make room", until(lambda: "for lack of space" in log()))
# These values take next to no space in the store, but a backup of them fits nowhere.
for n in range(150):
    put(f"{n}", bytes(1 << 20))
check("a backup that does not fit says so", until(lambda: "MB more" in log()))
check("the last good one stays, and writes go on", files() and put("a", "4"))
member.stop()
subprocess.run(["umount", "--lazy", f"{dir}/small"])
end()
