"""Fills a store through the JSON gateway, using large transactions so that a million keys take
about a minute.

Use: fill.py URL KEYS
Each key is `k/` and eight digits. Every tenth key is written twice and every hundredth one is
deleted. Then the first half of the history is compacted. After that, some keys are written and
deleted again, so the history ends with old versions and tombstones that a backup must contain.
Prints the revision that was compacted.
"""

import http.client
import json
import sys
from base64 import b64encode
from urllib.parse import urlparse

OPS = 1000  # the server needs --max-txn-ops=1000


def b64(value):
    return b64encode(value.encode()).decode()


def key(number):
    return b64(f"k/{number:08}")


def put(number, word):
    return {
        "request_put": {
            "key": key(number),
            "value": b64(f"{word} value of key {number}: {'x' * 40}"),
        }
    }


def delete(number):
    return {"request_delete_range": {"key": key(number)}}


class Store:
    def __init__(self, url):
        self.connection = http.client.HTTPConnection(urlparse(url).netloc, timeout=60)

    def ask(self, path, request):
        self.connection.request(
            "POST", path, json.dumps(request), {"Content-Type": "application/json"}
        )
        response = self.connection.getresponse()
        body = response.read()
        if response.status != 200:
            sys.exit(f"{path}: {response.status} {body[:300]!r}")
        return json.loads(body)

    def write(self, operations):
        """Writes everything in transactions. Returns the last revision."""
        revision = 0
        for first in range(0, len(operations), OPS):
            reply = self.ask("/v3/kv/txn", {"success": operations[first : first + OPS]})
            revision = int(reply["header"]["revision"])
        return revision


def main():
    store, keys = Store(sys.argv[1]), int(sys.argv[2])
    for first in range(0, keys, OPS):
        store.write([put(number, "first") for number in range(first, min(first + OPS, keys))])
    store.write([put(number, "second") for number in range(0, keys, 10)])
    compacted = store.write([delete(number) for number in range(0, keys, 100)])
    store.ask("/v3/kv/compaction", {"revision": compacted, "physical": True})
    store.write([put(number, "third") for number in range(0, keys, 20)])
    store.write([delete(number) for number in range(1, keys, 50)])
    store.write([put(number, "fourth") for number in range(1, keys, 200)])
    print(compacted)


main()
