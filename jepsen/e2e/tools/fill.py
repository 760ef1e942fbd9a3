#!/usr/bin/env python3
"""Writes many keys quickly. Use: fill.py URL PREFIX KEYS VALUE_BYTES [KEYS_PER_TRANSACTION]"""

import base64
import json
import os
import sys
import urllib.request

url, prefix, keys, size, batch = *sys.argv[1:3], *map(int, (sys.argv[3:] + ["100"])[:3])
text = lambda it: base64.b64encode(it).decode()
for first in range(0, keys, batch):
    numbers = range(first, min(first + batch, keys))
    puts = [
        {"request_put": {"key": text(f"{prefix}{it:05}".encode()), "value": text(os.urandom(size))}}
        for it in numbers
    ]
    urllib.request.urlopen(f"{url}/v3/kv/txn", json.dumps({"success": puts}).encode(), 60).read()
