#!/usr/bin/env python3
"""Revoking a lease with many keys must be atomic: a concurrent reader must never see the lease
without its keys, or the keys without their lease."""

import threading

from harness import Member, b64, check, end

COUNT = {"key": b64("k"), "range_end": b64("l"), "count_only": True, "serializable": True}
member = Member("--max-txn-ops=5000")
for lease in range(1, 4):
    member.post("lease/grant", {"ID": lease, "TTL": 600})
    for part in range(4):
        member.post(
            "kv/txn",
            {
                "success": [
                    {"request_put": {"key": b64(f"k{part}/{i}"), "lease": lease}}
                    for i in range(5000)
                ]
            },
        )
    revoke = threading.Thread(target=member.post, args=("lease/revoke", {"ID": lease}))
    revoke.start()
    exists, is_over = [], False
    while not is_over:
        is_over = not revoke.is_alive()
        exists += [
            "leases" in member.post("lease/leases", {}),
            "count" in member.post("kv/range", COUNT),
        ]
    check(
        "nothing is left once one of them has gone",
        exists == sorted(exists, reverse=True) and not exists[-1],
        f"{len(exists)} reads",
    )
end()
