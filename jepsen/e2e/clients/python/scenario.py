"""What the Python clients do under failover.sh: authentication, a watch through a large value and a
burst, and a watch and a lease that survive each member being killed.
"""

import os
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

PREFIX = "app/python/"
LARGE = "x" * 1_000_000
BURST = int(os.environ["BURST"])
WRITERS = 10
ADDRESSES = os.environ["ENDPOINTS"].replace("https://", "").split(",")
END = time.monotonic() + 150


@dataclass
class Event:
    key: str
    value: str
    revision: int
    version: int
    is_delete: bool


@dataclass
class Response:
    events: list[Event]
    revision: int


class Client:
    """Adapts one library to the scenario. The constructor takes a password, and logs in."""

    # The exceptions after which a call is worth repeating.
    FAILURES = ()

    def put(self, key, value, lease=None):
        raise NotImplementedError

    def grant(self, ttl):
        """Returns a lease, in the form that the other methods take."""
        raise NotImplementedError

    def renew(self, lease):
        """Returns the lease's new TTL."""
        raise NotImplementedError

    def revoke(self, lease):
        raise NotImplementedError

    def versions(self):
        """Returns the version of each key under `PREFIX`."""
        raise NotImplementedError

    def watch(self, revision):
        """Yields a `Response` for each one with events under `PREFIX`, until the stream breaks."""
        raise NotImplementedError

    def rotate(self):
        """Turns to the next member, unless the library does that itself."""

    def insist(self, call, *arguments):
        """Retries a call until it succeeds, so it may take effect more than once."""
        while True:
            try:
                return call(*arguments)
            except self.FAILURES as error:
                assert time.monotonic() < END, f"no call succeeds any more: {error!r}"
                self.rotate()
                time.sleep(0.02)


def run(client_class):
    def connect():
        return client_class(os.environ["APP_PASSWORD"])

    rejected("a wrong password", "authentication failed", client_class, "wrong")
    client = connect()
    rejected("a key of others", "permission denied", client.put, "other", "x")
    print("ok authentication and TLS")

    watch = Watch(connect())
    watch.start()
    burst(client, watch, connect)
    print("ok a large value and a burst")

    failover(client, watch)
    check_events(watch.events(), client.insist(client.versions))
    print("ok lease and watch, while each member was killed")


class Watch(threading.Thread):
    """Collects the responses, resuming after the last header's revision when the stream breaks."""

    def __init__(self, client):
        super().__init__(daemon=True)
        self.client = client
        self.responses = []
        self.breaks = 0

    def run(self):
        revision = 1
        while True:
            try:
                for response in self.client.watch(revision):
                    self.responses.append(response)
                    revision = response.revision + 1
            except self.client.FAILURES:
                pass
            self.breaks += 1
            self.client.rotate()
            time.sleep(0.02)

    def events(self):
        return [event for response in self.responses for event in response.events]

    def keys(self):
        return {event.key for event in self.events()}


def burst(client, watch, connect):
    client.insist(client.put, PREFIX + "first", "x")
    until("the first event", watch.events)
    breaks = watch.breaks

    def receive(keys):
        until("the events", lambda: keys <= watch.keys() or watch.breaks > breaks)
        assert watch.breaks == breaks, "the watch broke, although all members were up"

    client.insist(client.put, PREFIX + "large", LARGE)
    receive({PREFIX + "large"})
    assert any(event.value == LARGE for event in watch.events()), "the large value has changed"

    def write(keys):
        writer = connect()
        for key in keys:
            writer.insist(writer.put, key, "x")

    keys = [f"{PREFIX}burst/{number}" for number in range(BURST)]
    before = len(watch.responses)
    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(write, [keys[writer::WRITERS] for writer in range(WRITERS)]))
    receive(set(keys))
    for response in watch.responses[before:]:
        revisions = [event.revision for event in response.events]
        assert revisions == [response.revision], f"{revisions} under the header {response.revision}"


def failover(client, watch):
    breaks = watch.breaks
    lease = client.insist(client.grant, 9)
    client.insist(client.put, PREFIX + "leased", "x", lease)
    renewed = time.monotonic()
    with subprocess.Popen([os.environ["KILL_ALL"]]) as killing:
        count = 0
        while killing.poll() is None:
            client.insist(client.put, f"{PREFIX}{count % 10}", "x")
            if time.monotonic() > renewed + 2:
                client.insist(client.renew, lease)
                renewed = time.monotonic()
            count += 1
            time.sleep(0.02)
    assert killing.returncode == 0, "killing the members"
    assert client.insist(client.renew, lease) == 9, "the lease has ended"
    client.insist(client.revoke, lease)
    until("the end of the lease", lambda: any(event.is_delete for event in watch.events()))
    assert watch.breaks > breaks, "no member's death has reached the watch"


def check_events(events, kept):
    """The watch has lost and repeated nothing if each key's versions run 1, 2, 3, and so on."""
    versions = {}
    revision = 0
    for event in events:
        assert event.revision > revision, f"revision {event.revision} after {revision}"
        revision = event.revision
        if event.is_delete:
            assert event.key == PREFIX + "leased", f"{event.key} was deleted"
            del versions[event.key]
            continue
        expected = versions.get(event.key, 0) + 1
        assert event.version == expected, f"{event.key}: version {event.version}, not {expected}"
        versions[event.key] = expected
    assert kept == versions, f"the keys are {kept}, but the events {versions}"


def until(what, condition):
    while not condition():
        assert time.monotonic() < END, f"{what}: nothing in time"
        time.sleep(0.05)


def rejected(what, reason, call, *arguments):
    try:
        call(*arguments)
    except Exception as error:
        # etcd3gw keeps the server's message in an attribute.
        if reason in f"{error!r} {vars(error)}":
            return
        raise
    raise AssertionError(f"{what} was accepted")
