"""Converts the output of `etcdctl watch -w json` to events.bin (record.sh describes the format),
stopping at the sentinel key /end."""

import base64
import json
import struct
import sys

for line in sys.stdin:
    for event in json.loads(line)["Events"]:
        key, value = (base64.b64decode(event["kv"].get(field, "")) for field in ("key", "value"))
        if key == b"/end":
            sys.exit()
        length = 0xFFFFFFFF if event.get("type") else len(value)
        sys.stdout.buffer.write(
            struct.pack("<I", len(key)) + key + struct.pack("<I", length) + value
        )
sys.exit("the watch ended too early")
