#!/usr/bin/env python3
"""Two stores differ only in keys that a user may not read. Random requests of that user must get
the same responses and errors from both. SEED chooses the requests.

Both stores have the same revision, which etcd shows to every user. Neither has a lease on a hidden
key, because etcd's permissions for a lease follow from its keys.
"""

import json
import os
import random
import urllib.error

import harness
from harness import b64

seed = int(os.environ.get("SEED", "1"))
rng = random.Random(seed)
OWN, HIDDEN = ["m/", "m/a", "m/b", "m0"], ["a", "l", "m0", "x/large", "z"]


def store(hidden):
    member = harness.Member("--bcrypt-cost=4")
    puts = [{"request_put": {"key": b64(key), "value": b64(value)}} for key, value in hidden]
    member.post("kv/txn", {"success": puts})
    member.require_passwords(guest=("g", "m/"))
    return member, member.authenticate("guest", "g")


def keys():
    pool = OWN if rng.random() < 0.7 else OWN + HIDDEN
    span = {"range_end": b64(rng.choice([*pool, "\0"]))} if rng.random() < 0.4 else {}
    return {"key": b64(rng.choice(pool)), **span}


def some(**choices):
    return {name: value for name, value in choices.items() if rng.random() < 0.2}


def operation(depth=0):
    """Returns a request's path, its field in a transaction, and its body."""
    kind = rng.choice(["range", "put", "delete_range"] + ["txn"] * 2 * (depth < 2))
    if kind == "txn":
        target = rng.choice(["VALUE", "VALUE", "VERSION", "MOD"])
        body = {"compare": [keys() | {"target": target}] * rng.choice((0, 1, 100))}
        # Repeated comparisons of a large value reach the limit on a transaction's cost.
        copies = [{"request_txn": dict(body)}] * rng.choice((0, 4))
        for branch in ("success", "failure"):
            body[branch] = [dict([operation(depth + 1)[1:]]) for _ in range(rng.randrange(2))]
        body["success"] += copies
        body["compare"] = body["compare"][:1]
    elif kind == "put":
        body = {"key": keys()["key"]} | some(prev_kv=True, ignore_value=True, lease=7)
    elif kind == "range":
        body = keys() | some(limit=1, count_only=True, revision=rng.randrange(99), sort_target=4)
    else:
        body = keys() | some(prev_kv=True)
    return "kv/" + kind.replace("_", ""), "request_" + kind, body


def respond(member, token, path, body):
    try:
        response = member.post(path, body, token)
    except urllib.error.HTTPError as error:
        return json.load(error)
    return response | {"header": response["header"]["revision"]}


twins = store([("b", "")]), store([(key, "") for key in "alz"] + [("x/large", bytes(1 << 20))])
leaks, served = [], 0
for _ in range(600):
    path, _, body = operation()
    first, second = (respond(*it, path, body) for it in twins)
    leaks += [(first, second)] * (first != second)
    served += "header" in first
harness.check(f"seed {seed}: both stores respond equally", not leaks, leaks[:1] or "")
harness.check(f"{served} of 600 requests were permitted", 100 < served < 500)
harness.end()
