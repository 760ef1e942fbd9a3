"""Tests Patroni's etcd3 code under failover.sh, without PostgreSQL. A primary keeps its leader lock
while each member is killed, and a replica follows it through Patroni's own watch and cache.
"""

import contextlib
import json
import logging
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from patroni.dcs import etcd3, get_dcs
from patroni.exceptions import DCSError
from scenario import ADDRESSES, BURST, END, LARGE, WRITERS, until


@dataclass
class Stream:
    start_revision: int
    responses: list[dict] = field(default_factory=list)

    def kvs(self):
        return [event["kv"] for response in self.responses for event in response["events"]]


class RecordingCache(etcd3.KVCache):
    """Patroni's cache, which also records what its watches receive."""

    def __init__(self, *arguments):
        self.streams = []
        super().__init__(*arguments)

    def _do_watch(self, revision):
        self.streams.append(Stream(int(revision)))
        super()._do_watch(revision)

    def _process_message(self, message):
        super()._process_message(message)
        if "events" in message["result"]:
            self.streams[-1].responses.append(message["result"])


def main():
    # Patroni logs a long traceback for each request that meets a dead member.
    logging.disable(logging.ERROR)
    etcd3.KVCache = RecordingCache
    replica = connect("replica")
    streams = replica._client._kv_cache.streams
    until("the replica's watch", lambda: streams)
    primary = connect("primary")

    burst(primary, streams[0])
    print("ok a large value and a burst")

    failover(primary, replica)
    assert len(streams) > 1, "no member's death has reached the watch"
    for stream in streams:
        check_events(stream)
    print("ok leader lock and watch, while each member was killed")


def connect(name, **options):
    settings = {
        "hosts": ADDRESSES,
        "protocol": "https",
        "cacert": os.environ["CA"],
        "cert": os.environ["CERT"],
        "key": os.environ["KEY"],
        "username": os.environ["APP_USER"],
        "password": os.environ["APP_PASSWORD"],
    }
    # Patroni's namespace is "/NAME/", so failover.sh also grants the keys under "/app/".
    cluster = {"namespace": "app", "scope": "patroni", "name": name}
    timing = {"ttl": 30, "loop_wait": 10, "retry_timeout": 10}
    return get_dcs({"etcd3": settings, **cluster, **timing, **options})


def burst(primary, stream):
    def receive(what, values):
        encoded = {etcd3.base64_encode(value) for value in values}
        until(what, lambda: encoded <= {kv["value"] for kv in stream.kvs()})

    insist(primary.initialize, False, "first")
    receive("the first event", ["first"])
    history = json.dumps([[1, 1, LARGE]])
    insist(primary.set_history_value, history)
    receive("the large value", [history])

    def write(configs):
        writer = connect("patronictl", patronictl=True)
        for config in configs:
            insist(writer.set_config_value, config)

    configs = [json.dumps({"number": number}) for number in range(BURST)]
    before = len(stream.responses)
    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(write, [configs[writer::WRITERS] for writer in range(WRITERS)]))
    receive("the burst", configs)
    for response in stream.responses[before:]:
        revisions = [event["kv"]["mod_revision"] for event in response["events"]]
        header = response["header"]["revision"]
        assert revisions == [header], f"{revisions} under the header {header}"


def failover(primary, replica):
    insist(acquire, primary)
    lock = insist(lambda: replica.get_cluster().leader)
    assert lock.name == "primary", f"{lock.name} leads"

    position = 0
    with subprocess.Popen([os.environ["KILL_ALL"]]) as killing:
        while killing.poll() is None:
            position += 1
            insist(heartbeat, primary, position)
            time.sleep(0.1)
    assert killing.returncode == 0, "killing the members"

    # `update_leader` ignores a failed write of the position, so we repeat it.
    def has_followed():
        return heartbeat(primary, position) and replica.get_cluster().status.last_lsn == position

    insist(has_followed)
    leader = insist(lambda: replica.get_cluster().leader)
    assert leader.version == lock.version, "the primary has lost its lock in between"
    assert not replica.attempt_to_acquire_leader(), "two nodes have the lock"
    insist(release, primary, leader)
    insist(acquire, replica)


def acquire(node):
    """Returns True if the node has the lock. An attempt that times out may still succeed."""
    node.attempt_to_acquire_leader()
    leader = node.get_cluster().leader
    return leader and leader.name == node._name


def release(node, leader):
    node.delete_leader(leader)
    return not node.get_cluster().leader


def heartbeat(primary, position):
    """Renews the lock and publishes a WAL position, as one round of Patroni's main loop does."""
    cluster = primary.get_cluster()
    return cluster.leader and primary.update_leader(cluster, position)


def check_events(stream):
    """After a broken stream, Patroni reads all keys again and watches from that revision, so we
    check each stream by itself. Each revision after the first is one write by this test."""
    revisions = [int(kv["mod_revision"]) for kv in stream.kvs()]
    first = max(stream.start_revision, 2)
    expected = list(range(first, first + len(revisions)))
    assert revisions == expected, f"a watch from revision {first} has received {revisions}"


def insist(call, *arguments):
    """Returns the first true result of a call. Patroni reports a failure as False or `DCSError`."""
    while True:
        with contextlib.suppress(DCSError):
            result = call(*arguments)
            if result:
                return result
        assert time.monotonic() < END, f"{call.__name__} does not succeed any more"
        time.sleep(0.05)


if __name__ == "__main__":
    main()
