"""Tests etcd3gw, OpenStack's JSON client, under failover.sh. Its watcher parses each HTTP chunk as
one message. It takes one host and has no login, so its users rotate and send the token themselves.
"""

import itertools
import os
import queue
import threading
import traceback

import etcd3gw
import requests
import scenario
from etcd3gw.exceptions import Etcd3Exception
from etcd3gw.lease import Lease
from etcd3gw.watch import Watcher


class Client(scenario.Client):
    FAILURES = (Etcd3Exception, requests.RequestException)

    def __init__(self, password):
        self.addresses = itertools.cycle(scenario.ADDRESSES)
        self.headers = {}
        self.rotate()
        account = {"name": os.environ["APP_USER"], "password": password}
        token = self.etcd.post(self.etcd.get_url("/auth/authenticate"), json=account)["token"]
        self.headers["Authorization"] = token
        self.etcd.session.headers.update(self.headers)

    def rotate(self):
        host, port = next(self.addresses).split(":")
        self.etcd = etcd3gw.client(
            host,
            port,
            protocol="https",
            ca_cert=os.environ["CA"],
            cert_cert=os.environ["CERT"],
            cert_key=os.environ["KEY"],
            timeout=5,
        )
        # Otherwise REQUESTS_CA_BUNDLE would override `ca_cert`.
        self.etcd.session.trust_env = False
        self.etcd.session.headers.update(self.headers)

    def put(self, key, value, lease=None):
        self.etcd.put(key, value, Lease(lease, self.etcd) if lease else None)

    def grant(self, ttl):
        # A `Lease` would stay with the member that has granted it.
        return self.etcd.lease(ttl).id

    def renew(self, lease):
        return Lease(lease, self.etcd).refresh()

    def revoke(self, lease):
        Lease(lease, self.etcd).revoke()

    def versions(self):
        pairs = self.etcd.get_prefix(scenario.PREFIX)
        return {kv["key"].decode(): int(kv["version"]) for _, kv in pairs}

    def watch(self, revision):
        """The library hides responses and headers, so each event counts as one response."""
        events = queue.Queue()
        end = scenario.PREFIX.removesuffix("/") + "0"
        watcher = Watcher(
            self.etcd, scenario.PREFIX, events.put, range_end=end, start_revision=revision
        )

        # etcd3gw doesn't report a broken stream, even against etcd. Its users notice the silence,
        # but a timeout would be unreliable here, so we wait for the reading thread to exit.
        def report_end():
            watcher._executor.shutdown(wait=True)
            events.put(None)

        threading.Thread(target=report_end, daemon=True).start()
        for event in map(convert, iter(events.get, None)):
            yield scenario.Response([event], event.revision)
        watcher.stop()


def convert(event):
    kv = event["kv"]
    return scenario.Event(
        key=kv["key"].decode(),
        value=kv.get("value", b"").decode(),
        revision=int(kv["mod_revision"]),
        version=int(kv.get("version", 0)),
        is_delete=event.get("type") == "DELETE",
    )


if __name__ == "__main__":
    try:
        scenario.run(Client)
    except Exception:
        traceback.print_exc()
        os._exit(1)
    # A normal exit would wait forever for the watcher's thread.
    os._exit(0)
