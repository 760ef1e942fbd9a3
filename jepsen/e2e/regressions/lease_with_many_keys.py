#!/usr/bin/env python3
"""An unprivileged user with 150,000 keys on one lease must not delay other clients by more than a
second, whether it lists the leases 40 times concurrently or sends a transaction of 128 puts on that
lease."""

import threading
import time

from harness import Member, b64, check, end

KEYS, STEP, LEASE = 150_000, 5_000, 7


def puts(first, count):
    return {
        "success": [
            {"request_put": {"key": b64(f"k{i:07}"), "lease": LEASE}}
            for i in range(first, first + count)
        ]
    }


def beside(load, *request):
    """Runs `load` while four clients repeat `request`, starting a second earlier. Returns (ok,
    details), where ok means that nothing failed and no request took more than a second."""
    waits, errors, stop = [], [], threading.Event()

    def client():
        while not stop.is_set():
            took, error = member.timed(*request)
            waits.append(took)
            errors.extend([error] if error else [])
            time.sleep(0.01)

    clients = [threading.Thread(target=client, daemon=True) for _ in range(4)]
    for each in clients:
        each.start()
    time.sleep(1)
    began = time.time()
    errors.extend(error for error in load() if error)
    took = time.time() - began
    # Also measure the work that the member does after it has responded.
    time.sleep(0.3)
    stop.set()
    for each in clients:
        each.join()
    return max(
        waits
    ) <= 1 and not errors, f"{max(waits):.2f} s beside {took:.1f} s of load {errors[:1] or ''}"


member = Member("--bcrypt-cost", "4", "--max-txn-ops", str(STEP), "--max-request-bytes", "20000000")
member.post("lease/grant", {"ID": LEASE, "TTL": 5000})
for first in range(0, KEYS, STEP):
    member.post("kv/txn", puts(first, STEP))
member.require_passwords(service=("s", "k"))
root, service = member.authenticate("root", "root"), member.authenticate("service", "s")


def lists():
    errors, until = [], time.time() + 3
    while time.time() < until:
        ask = [
            threading.Thread(
                target=lambda: errors.append(member.timed("lease/leases", {}, service)[1])
            )
            for _ in range(40)
        ]
        for each in ask:
            each.start()
        for each in ask:
            each.join()
    return errors


read = "kv/range", {"key": b64("other"), "serializable": True}, root
check("small reads beside 40 lists of leases at once", *beside(lists, *read))
write = "kv/put", {"key": b64("other"), "value": b64("1")}, root
check(
    "puts beside a transaction of 128 puts on the lease",
    *beside(lambda: [member.timed("kv/txn", puts(0, 128), service)[1]], *write),
)
end()
