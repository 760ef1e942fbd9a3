"""Tests the JSON gateway from plain Python under failover.sh: authentication, TLS, and a watch and
a lease that survive each member being killed. Needs only the standard library. Use: interop.py
"""

import http.client
import json
import os
import ssl
import subprocess
import threading
import time
from base64 import b64decode, b64encode

PREFIX = "app/python/"
END = time.monotonic() + 150


def b64(text):
    return b64encode(text.encode()).decode()


def after(prefix):
    """The end of the range of all keys with this prefix."""
    return b64(prefix[:-1] + chr(ord(prefix[-1]) + 1))


class Rejected(Exception):
    """An error from the server."""


class Client:
    """Sends requests to one member until it fails, and then to the next one."""

    def __init__(self, password):
        self.tls = ssl.create_default_context(cafile=os.environ["CA"])
        self.tls.load_cert_chain(os.environ["CERT"], os.environ["KEY"])
        self.endpoints = [
            url.removeprefix("https://") for url in os.environ["ENDPOINTS"].split(",")
        ]
        self.password = password
        self.token = None

    def open(self, path, request):
        connection = http.client.HTTPSConnection(self.endpoints[0], timeout=10, context=self.tls)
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

    def insist(self, path, request):
        """Retries a call until it succeeds, so it may take effect more than once."""
        while True:
            try:
                return self.call(path, request)
            except (OSError, http.client.HTTPException, ValueError, Rejected) as error:
                assert time.monotonic() < END, f"{path} does not succeed any more: {error}"
                self.endpoints.append(self.endpoints.pop(0))
                time.sleep(0.02)


class Watch(threading.Thread):
    """Collects the events under a prefix, resuming after the last event whenever the stream
    closes."""

    def __init__(self, prefix, revision):
        super().__init__(daemon=True)
        self.prefix, self.next, self.events, self.streams = prefix, revision, [], 0
        self.client = Client(os.environ["APP_PASSWORD"])

    def run(self):
        while True:
            try:
                self.client.authenticate()
                request = {
                    "key": b64(self.prefix),
                    "range_end": after(self.prefix),
                    "start_revision": self.next,
                }
                self.streams += 1
                for line in self.client.open("watch", {"create_request": request}):
                    for event in json.loads(line)["result"].get("events", []):
                        self.events.append(event)
                        self.next = int(event["kv"]["mod_revision"]) + 1
            except (OSError, http.client.HTTPException, ValueError, KeyError, Rejected):
                pass
            self.client.endpoints.append(self.client.endpoints.pop(0))
            time.sleep(0.02)


def rejected(what, reason, call, *arguments):
    try:
        call(*arguments)
    except Rejected as error:
        assert reason in str(error), f"{what}: {error}"
        return
    raise AssertionError(f"{what} was accepted")


def main():
    rejected("a wrong password", "authentication failed", Client("wrong").authenticate)
    client = Client(os.environ["APP_PASSWORD"])
    rejected("a key of others", "permission denied", client.call, "kv/put", {"key": b64("other")})
    print("ok authentication and TLS")

    lease = client.call("lease/grant", {"TTL": 9})["ID"]
    put = client.call("kv/put", {"key": b64(PREFIX + "leased"), "lease": lease})
    watch = Watch(PREFIX, int(put["header"]["revision"]))
    watch.start()
    renewed = time.monotonic()
    with subprocess.Popen([os.environ["KILL_ALL"]]) as killing:
        count = 0
        while killing.poll() is None:
            client.insist("kv/put", {"key": b64(f"{PREFIX}{count % 10}"), "value": b64("x")})
            if time.monotonic() > renewed + 2:
                client.insist("lease/keepalive", {"ID": lease})
                renewed = time.monotonic()
            count += 1
            time.sleep(0.02)
    assert killing.returncode == 0, "killing the members"
    renewal = client.insist("lease/keepalive", {"ID": lease})
    assert int(renewal["result"]["TTL"]) == 9, f"the lease has ended: {renewal}"
    last = int(client.insist("lease/revoke", {"ID": lease})["header"]["revision"])
    while watch.next <= last:
        assert time.monotonic() < END, (
            f"the watch stopped before revision {watch.next}, and the last one is {last}"
        )
        time.sleep(0.02)
    assert watch.streams > 1, "no member's death has reached the watch"

    # The watch has lost and repeated nothing if each key's versions run 1, 2, 3, and so on.
    versions = {}
    for event in watch.events:
        key = b64decode(event["kv"]["key"]).decode()
        if event.get("type") == "DELETE":
            assert key == PREFIX + "leased", f"{key} was deleted"
            del versions[key]
            continue
        versions[key] = versions.get(key, 0) + 1
        assert int(event["kv"]["version"]) == versions[key], (
            f"expected version {versions[key]}: {event}"
        )
    kept = client.insist("kv/range", {"key": b64(PREFIX), "range_end": after(PREFIX)})["kvs"]
    kept = {b64decode(kv["key"]).decode(): int(kv["version"]) for kv in kept}
    assert kept == versions, f"the keys are {kept}, but the events {versions}"
    print("ok lease and watch, while each member was killed")


if __name__ == "__main__":
    main()
