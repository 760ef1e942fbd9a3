#!/usr/bin/env python3
"""No flood of denied requests takes the room of a write in the audit log."""

import http.client
import json
from pathlib import Path

import harness
from harness import b64, check

log = Path(harness.dir, "audit.log")
denials = Path(f"{log}.denied")
LONG = bytes([1]) * 2000
READ = {"success": [{"request_range": {"key": b64(LONG + bytes([n]))}} for n in range(10)]}
REQUESTS = [
    ("kv/txn", READ),
    ("kv/put", {"key": b64(LONG)}),
    # This one fails before anybody asks for its user.
    ("kv/put", {}),
    ("auth/role/add", {"name": LONG.decode()}),
    ("auth/authenticate", {"name": LONG.decode(), "password": "guess"}),
    ("maintenance/defragment", {}),
]


def send(path, body, host, token=""):
    connection = http.client.HTTPConnection("127.0.0.1", member.port, source_address=(host, 0))
    headers = {"Authorization": token} if token else {}
    connection.request("POST", f"/v3/{path}", json.dumps(body), headers)
    assert "header" not in json.load(connection.getresponse())
    connection.close()


member = harness.Member(f"--audit-log={log}", "--audit-strict", "--bcrypt-cost=4")
member.require_passwords(ann=("ann", "a/"))
ann = member.authenticate("ann", "ann")
member.put("a/before", token=ann)
for _ in range(50):
    send("auth/role/add", {"name": "mine"}, "127.0.0.2", ann)
for n in range(200):
    for path, body in REQUESTS:
        send(path, body, f"127.0.1.{n + 1}")
send("auth/authenticate", {"name": "root", "password": "guess"}, "127.0.0.3", ann)
member.put("a/after", token=ann)
member.stop()

lines = log.read_text().splitlines()
first = max(n for n, it in enumerate(lines) if "a/before" in it)
between = [it for it in lines[first + 1 : -1] if "a/after" not in it]
check("the denials leave no line between two writes", not between, len(between))

texts = denials.read_text().splitlines() if denials.exists() else []
found = [json.loads(it) for it in texts if '"Stop"' not in it]
total = sum(it.get("count", 1) for it in found)
check("each one is listed or counted", total == 51 + 200 * len(REQUESTS), total)
# A slow machine may need a second minute.
check("many addresses get few lines", 0 < len(found) < 520, len(found))
check("no line is long", texts and max(map(len, texts)) < 4000)
counted = [it for it in found if it["method"] == "Denials" and it.get("user") == "ann"]
check("a count names its caller", counted and counted[0]["target"] == "RoleAdd", counted)
guesses = [it.get("user") for it in found if it.get("address", "").startswith("127.0.0.3:")]
check("a user's guess is listed with the name that it tried", guesses == ["root"], guesses)
harness.end()
