#!/usr/bin/env python3
"""A member without peers repairs a damaged index from its rows."""

import glob
import hashlib
import pathlib
import re

from harness import Member, b64, check, dir, end

flags, everything = ("--data-dir", f"{dir}/m"), {"key": b64("\0"), "range_end": b64("\0")}
member = Member(*flags)
keys = [hashlib.sha1(str(number).encode()).hexdigest() for number in range(1000)]
for at in range(0, len(keys), 100):
    puts = [
        {"request_put": {"key": b64(key), "value": b64(key * 20)}} for key in keys[at : at + 100]
    ]
    member.post("kv/txn", {"success": puts})
expected = member.post("kv/range", everything)["kvs"]
member.stop()
# Defragment to flush the recent index changes into the index's pages.
member = Member(*flags)
member.post("maintenance/defragment", {})
member.stop()

# Corrupt a key in the index, which is the only place where keys are adjacent in sorted order.
# The last block has the keys of the leases as its neighbours, whose check must not fail with it.
path = pathlib.Path(*glob.glob(f"{dir}/m/member/snap/store/*/data.mdb"))
first, second = (key[10:].encode() for key in sorted(keys)[-2:])
content, count = re.subn(b"(?s)%b(?=.{,80}%b)" % (first, second), b"x" * 30, path.read_bytes())
check("the index has the key", count > 0)
path.write_bytes(content)

member = Member(*flags)
check("all keys are back", member.post("kv/range", everything)["kvs"] == expected)
check("the old store is kept", glob.glob(f"{dir}/m/member/snap/store/quarantine/*/*/data.mdb"))
end()
