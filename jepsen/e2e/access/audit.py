#!/usr/bin/env python3
"""The audit log has the requests that it should, no secret, and survives a failing output."""

import json
import os
import resource
import subprocess
import urllib.request
from pathlib import Path

import harness
from harness import b64, check, until

log = Path(harness.dir, "audit.log")


def lines(**fields):
    path = Path(f"{log}.denied") if fields.get("outcome") == "denied" else log
    found = [json.loads(it) for it in path.read_text().splitlines()]
    return [it for it in found if fields.items() <= it.items()]


def has_one(what, **fields):
    check(what, len(until(lambda: lines(**fields), 20) or []) == 1, fields)


def key(op, name, **more):
    return [{"op": op, "key": name, **more}]


def put_long_keys():
    puts = [{"request_put": {"key": b64(f"{n:02000}")}} for n in range(10)]
    member.post("kv/txn", {"success": puts})


def lost():
    page = urllib.request.urlopen(f"{member.url}/metrics").read().decode()
    return float(page.split("\nmainstay_audit_lines_lost_total ")[1].split()[0])


def is_ready():
    return until(lambda: urllib.request.urlopen(f"{member.url}/readyz"), 1)


def tool(*words):
    command = [harness.ctl, f"--endpoints={member.url}", *words]
    return subprocess.run(command, capture_output=True, text=True).stdout


member = harness.Member(f"--audit-log={log}", "--audit-reads=a/s", "--audit-ignore=a/noise,b/")
member.require_passwords(ann=("SECRET", "a/"))
has_one("a new user", method="UserAdd", target="ann")
ann, root = member.authenticate("ann", "SECRET"), member.authenticate("root", "root")
member.timed("auth/authenticate", {"name": "ann", "password": "SECRET2"})
has_one("a failed login", method="Authenticate", user="ann", outcome="denied")
member.timed("kv/put", {"key": b64("a/s"), "value": "SECRET!"}, ann)
revision = int(member.put("a/s", "SECRET", ann)["header"]["revision"])
has_one("a put", user="ann", via="gateway", keys=key("put", "a/s"), revision=revision)
member.put("a/noise", token=ann)
member.post("kv/range", {"key": b64("a/public")}, ann)
member.post("kv/range", {"key": b64("a/"), "range_end": b64(b"a/\xff")}, ann)
has_one("a read that meets a prefix", keys=key("read", "a/", end="a/\xff", end_latin1=True))
member.timed("kv/put", {"key": b64("b/")}, ann)
has_one("a denial is never left out", outcome="denied", keys=key("put", "b/"))
member.timed("maintenance/defragment", {})
has_one("a request without a user", method="Defragment", outcome="denied")
member.timed("election/observe", {"name": b64("b")}, ann)
has_one("a denial with another code", method="Observe", outcome="denied")
member.open("watch", {"create_request": {"key": b64("a/w")}}, ann).readline()
has_one("a watch", user="ann", keys=key("watch", "a/w"))
delete, other = ({"request_delete_range": {"key": b64(it)}} for it in ("a/s", "a/public"))
member.post("kv/txn", {"success": [delete], "failure": [other]}, ann)
has_one("only the branch that has run", keys=key("delete", "a/s"), deleted=1)
for lease, ttl in ((10, 600), (11, 4)):
    member.post("lease/grant", {"ID": lease, "TTL": ttl}, ann)
    member.post("kv/put", {"key": b64(f"a/{lease}"), "lease": lease}, ann)
member.post("lease/revoke", {"ID": 10}, root)
has_one("the keys of a revoked lease", user="root", lease="a", keys=key("delete", "a/10"))
has_one("an expired lease", method="LeaseExpire", keys=key("delete", "a/11"))
save = [harness.ctl, f"--endpoints={member.url}", "--user=root:root", "snapshot", "save", "b.db"]
subprocess.run(save, cwd=harness.dir, check=True, capture_output=True)
has_one("a backup", method="Snapshot", via="grpc", user="root", outcome="ok")
member.stop()
check("no gap", [it["line"] for it in lines()] == list(range(1, len(lines()) + 1)))
check("the last line shows an orderly stop", lines()[-1]["method"] == "Stop")
for word in ("SECRET", b64("SECRET"), ann, "$2", "a/noise", "a/public"):
    check(f"no line has {word}", word not in log.read_text() + Path(f"{log}.denied").read_text())
check("only the owner may read the file", log.stat().st_mode & 0o777 == 0o600)

member = harness.Member(f"--audit-log={log}", '--log-rotation-config-json={"maxsize":1}')
for _ in range(60):
    put_long_keys()
check("a full file is rotated", until(lambda: list(log.parent.glob("audit-*.log"))))
put_long_keys()
covering = key("put", f"{8:02000}", end=f"{9:02000}\0")
check(
    "a long line covers its last keys",
    until(lambda: lines(truncated=True))[0]["keys"][8:] == covering,
)
log.unlink()
member.put("again")
has_one("a deleted file is created again", keys=key("put", "again"))
member.stop()

# A limit on the size of files stands in for a full disk. All other files are shorter than the log.
for is_strict in (False, True):
    os.truncate(log, 1 << 28)
    flags = [f"--audit-strict={is_strict}", '--log-rotation-config-json={"maxsize":999}']
    ignoring = ["sh", "-c", "trap '' XFSZ; exec \"$@\"", "-"]
    member = harness.Member(f"--audit-log={log}", *flags, through=ignoring)
    until(lambda: log.stat().st_size > 1 << 28)
    resource.prlimit(member.process.pid, resource.RLIMIT_FSIZE, (log.stat().st_size + 9, -1))
    _, error = member.timed("kv/put", {"key": b64("k")})
    exists = "kvs" in member.post("kv/range", {"key": b64("k")})
    check(f"full disk, strict={is_strict}", ("audit" in error) == is_strict != exists, error)
    check("the lost lines are counted", until(lost))
    check("only a strict member stops being ready", bool(is_ready()) != is_strict)
    for words in ["doctor"], ["top", "--once"]:
        check(f"{words[0]} agrees", ("cannot write its audit log" in tool(*words)) == is_strict)
    resource.prlimit(member.process.pid, resource.RLIMIT_FSIZE, (-1, -1))
    check("it gets ready without a request", until(is_ready, 20))
    member.put("k")
    member.stop()
    with log.open() as file:
        file.seek(1 << 28)
        numbers = [json.loads(it)["line"] for it in file]
    check("whole lines show the gap", len(numbers) < numbers[-1], numbers)

log.unlink()
os.mkfifo(log)
unread = os.open(log, os.O_RDONLY | os.O_NONBLOCK)
member = harness.Member(f"--audit-log={log}")
for _ in range(300):
    put_long_keys()
check("writes go on while the output hangs", lost() > 0)
member.stop()
member = harness.Member(f"--audit-log={log}", "--audit-strict")
check("unless the mode is strict", "audit" in member.timed("auth/role/add", {"name": "r"})[1])
check("a member whose strict log hangs is not ready", not is_ready())
harness.end()
