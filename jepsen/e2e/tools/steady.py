#!/usr/bin/env python3
"""Puts keys at a steady rate through the JSON gateway, until the time is up or the server fails.

Use: steady.py URL SECONDS PUTS-PER-SECOND VALUE-BYTES
For each acknowledged put, prints its revision, the time of the response, the latency in ms and the
size in bytes. Values are random hex digits, so they compress to half at best. With authentication,
set TOKEN.
"""

import base64
import http.client
import json
import os
import sys
import time

connection = http.client.HTTPConnection(sys.argv[1].split("//")[1], timeout=10)
seconds, rate, size = map(int, sys.argv[2:])
headers = {"Authorization": os.environ["TOKEN"]} if "TOKEN" in os.environ else {}
began = time.time()
for number in range(seconds * rate):
    time.sleep(max(0, began + number / rate - time.time()))
    put = {
        "key": f"/registry/pods/default/pod-{number % 500}",
        "value": os.urandom(size // 2).hex(),
    }
    body = json.dumps(
        {name: base64.b64encode(text.encode()).decode() for name, text in put.items()}
    )
    sent = time.time()
    try:
        connection.request("POST", "/v3/kv/put", body, headers)
        revision = json.load(connection.getresponse())["header"]["revision"]
    except OSError, http.client.HTTPException:
        break
    except KeyError:  # The server has rejected this put.
        continue
    now = time.time()
    print(revision, f"{now:.3f} {(now - sent) * 1000:.2f}", sum(map(len, put.values())), flush=True)
