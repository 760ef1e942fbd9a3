#!/usr/bin/env python3
"""A member without peers repairs a damaged index from its rows."""
import glob
import os
import pathlib

from harness import Member, b64, check, dir, end

flags, everything = ("--data-dir", f"{dir}/m"), {"key": b64("\0"), "range_end": b64("\0")}
member = Member(*flags)
keys = sorted(os.urandom(20).hex() for _ in range(1000))
for at in range(0, len(keys), 100):
    puts = [{"request_put": {"key": b64(key), "value": b64(key * 20)}} for key in keys[at:at + 100]]
    member.post("kv/txn", {"success": puts})
expected = member.post("kv/range", everything)["kvs"]
member.stop()
# A defragmentation moves the recent changes of the index into its pages.
member = Member(*flags)
member.post("maintenance/defragment", {})
member.stop()

# The rows are compressed, so only the index has the end of a key in plain text.
path, ending = pathlib.Path(*glob.glob(f"{dir}/m/member/store/*/data.mdb")), keys[500][10:].encode()
content = path.read_bytes()
check("the index has the key", ending in content)
path.write_bytes(content.replace(ending, b"x" * len(ending)))

member = Member(*flags)
check("all keys are back", member.post("kv/range", everything)["kvs"] == expected)
check("the old store is kept", glob.glob(f"{dir}/m/member/store/quarantine/*/*/data.mdb"))
end()
