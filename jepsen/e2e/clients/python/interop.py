"""Tests the JSON gateway from plain Python under failover.sh. Needs only the standard library."""

import http.client
import json
import os
import ssl
from base64 import b64decode, b64encode

import scenario


def b64(text):
    return b64encode(text.encode()).decode()


def after(prefix):
    """The end of the range of all keys with this prefix."""
    return b64(prefix[:-1] + chr(ord(prefix[-1]) + 1))


KEYS = {"key": b64(scenario.PREFIX), "range_end": after(scenario.PREFIX)}


class Rejected(Exception):
    """An error from the server."""


class Client(scenario.Client):
    """Sends requests to one member until it fails, and then to the next one."""

    FAILURES = (OSError, http.client.HTTPException, ValueError, KeyError, Rejected)

    def __init__(self, password):
        self.tls = ssl.create_default_context(cafile=os.environ["CA"])
        self.tls.load_cert_chain(os.environ["CERT"], os.environ["KEY"])
        self.endpoints = list(scenario.ADDRESSES)
        self.password = password
        self.authenticate()

    def open(self, path, request, timeout=10):
        connection = http.client.HTTPSConnection(
            self.endpoints[0], timeout=timeout, context=self.tls
        )
        headers = {"Authorization": self.token} if self.token else {}
        connection.request("POST", f"/v3/{path}", json.dumps(request), headers)
        return connection.getresponse()

    def authenticate(self):
        self.token = None
        response = json.load(
            self.open(
                "auth/authenticate", {"name": os.environ["APP_USER"], "password": self.password}
            )
        )
        if "token" not in response:
            raise Rejected(response["message"])
        self.token = response["token"]

    def call(self, path, request):
        if not self.token:
            self.authenticate()
        response = json.load(self.open(path, request))
        if "invalid auth token" in response.get("message", ""):
            # The token has expired, or an auth change has invalidated it.
            self.authenticate()
            response = json.load(self.open(path, request))
        if "code" in response:
            raise Rejected(response["message"])
        return response

    def rotate(self):
        self.endpoints.append(self.endpoints.pop(0))

    def put(self, key, value, lease=None):
        self.call("kv/put", {"key": b64(key), "value": b64(value), "lease": lease or 0})

    def grant(self, ttl):
        return self.call("lease/grant", {"TTL": ttl})["ID"]

    def renew(self, lease):
        return int(self.call("lease/keepalive", {"ID": lease})["result"].get("TTL", 0))

    def revoke(self, lease):
        self.call("lease/revoke", {"ID": lease})

    def versions(self):
        kvs = self.call("kv/range", KEYS)["kvs"]
        return {b64decode(kv["key"]).decode(): int(kv["version"]) for kv in kvs}

    def watch(self, revision):
        self.authenticate()
        request = {"create_request": {**KEYS, "start_revision": revision}}
        for line in self.open("watch", request, timeout=60):
            result = json.loads(line)["result"]
            if "events" in result:
                events = [convert(event) for event in result["events"]]
                yield scenario.Response(events, int(result["header"]["revision"]))


def convert(event):
    kv = event["kv"]
    return scenario.Event(
        key=b64decode(kv["key"]).decode(),
        value=b64decode(kv.get("value", "")).decode(),
        revision=int(kv["mod_revision"]),
        version=int(kv.get("version", 0)),
        is_delete=event.get("type") == "DELETE",
    )


if __name__ == "__main__":
    scenario.run(Client)
