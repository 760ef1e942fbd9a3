#!/usr/bin/env python3
"""Tests what clients of the JSON gateway rely on beyond a single request: connections that survive
an unread body, WebSocket's frames, and many watchers of a large value in little memory.
"""

import http.client
import json
import socket
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from harness import FAILURES, Member, b64, check, end, until

WATCH = json.dumps({"create_request": {"key": b64("key")}}).encode()
FINAL_TEXT = 0x81
CLOSE = 0x88


def connect():
    return http.client.HTTPConnection("127.0.0.1", member.port, timeout=60)


def statuses(path, body):
    """Returns the statuses of a POST, and of the next request on its connection."""
    connection = connect()
    seen = []
    try:
        for request in [("POST", path, body), ("GET", "/version")]:
            connection.request(*request)
            response = connection.getresponse()
            response.read()
            seen.append(response.status)
    except FAILURES as error:
        seen.append(repr(error))
    return seen


def check_unread_bodies():
    seen = statuses("/v3alpha/kv/put", b" " * 1_000_000)
    check("a connection survives a large request to an unknown path", seen == [404, 200], seen)
    seen = statuses("/v3/kv/put", json.dumps({"key": b64("a"), "value": "A" * 20_000_000}))
    check("a client learns that its request is far too large", seen == [429, 200], seen)


def check_abandoned_lock(is_chunked):
    def request():
        lease = member.post("lease/grant", {"TTL": 600})["ID"]
        return {"name": b64("lock"), "lease": lease}

    def count():
        keys = {"key": b64("lock/"), "range_end": b64("lock0"), "count_only": True}
        return int(member.post("kv/range", keys).get("count", 0))

    held = member.post("lock/lock", request())
    waiter = connect()
    body = json.dumps(request()).encode()
    # The handler has no use for the chunks after the first one.
    waiter.request("POST", "/v3/lock/lock", [body, b"\n", b"\n"] if is_chunked else body)
    until(lambda: count() == 2)
    waiter.close()
    # The member notices the closed connection within these round trips.
    for _ in range(5):
        count()
    member.post("lock/unlock", {"key": held["key"]})
    check("a client that has gone does not get the lock", until(lambda: count() == 0, seconds=20))


def check_many_watchers():
    def open_watch():
        connection = connect()
        connection.request("POST", "/v3/watch", WATCH)
        response = connection.getresponse()
        response.readline()
        return response

    def gets_event(response):
        try:
            return "events" in json.loads(response.readline())["result"]
        except (*FAILURES, KeyError):
            return False

    responses = [open_watch() for _ in range(100)]
    with ThreadPoolExecutor(len(responses)) as threads:
        results = threads.map(gets_event, responses)
        member.put("key", "x" * 1_000_000)
        served = sum(results)
    check("100 watchers get a value of 1 MB within a budget of 88 MiB", served == 100, served)


@dataclass
class Frame:
    first_byte: int
    payload: bytes


class WebSocket:
    def __init__(self, path, headers=""):
        self.socket = socket.create_connection(("127.0.0.1", member.port), 60)
        self.incoming = self.socket.makefile("rb")
        upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
        key = f"Sec-WebSocket-Key: {b64(bytes(16))}\r\n"
        self.socket.sendall(
            f"GET {path} HTTP/1.1\r\nHost: a\r\n{upgrade}{key}{headers}\r\n".encode()
        )
        while self.incoming.readline().strip():
            pass

    def send(self, first_byte, short_payload):
        mask = bytes(4)
        self.socket.sendall(bytes([first_byte, 0x80 | len(short_payload)]) + mask + short_payload)

    def receive(self):
        """Returns None if the connection is closed."""
        head = self.incoming.read(2)
        if not head:
            return None
        length = head[1]
        if length >= 126:
            length = int.from_bytes(self.incoming.read(2 if length == 126 else 8), "big")
        return Frame(head[0], self.incoming.read(length))


def check_websockets():
    watch = WebSocket("/v3/watch")
    watch.send(FINAL_TEXT, WATCH)
    watch.receive()
    for size in [10, 10_000, 1_000_000]:
        member.put("key", "x" * size)
        frame = watch.receive()
        is_whole = frame.first_byte == FINAL_TEXT and frame.payload.endswith(b"}]}}")
        check(f"an event of {size} bytes is one WebSocket frame", is_whole)
    watch.send(CLOSE, (1000).to_bytes(2, "big"))
    reply = watch.receive()
    check("a close frame gets a reply", reply and reply.first_byte == CLOSE)

    read = WebSocket("/v3/kv/range")
    read.send(FINAL_TEXT, json.dumps({"key": b64("key")}).encode())
    frames = [read.receive()]
    while not frames[-1].first_byte & 0x80:
        frames.append(read.receive())
    value = json.loads(b"".join(frame.payload for frame in frames))["kvs"][0]["value"]
    check("a large list is one WebSocket message", value == b64("x" * 1_000_000))


def check_abandoned_watches(pieces):
    """A watch survives the `pieces` after its request, but not its client."""

    def has_watchers(count):
        page = urllib.request.urlopen(f"{member.url}/metrics").read().decode()
        return f"\netcd_debugging_mvcc_watcher_total {count}\n" in page

    chunked = socket.create_connection(("127.0.0.1", member.port), 60)
    chunked.sendall(b"POST /v3/watch HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n")
    upgraded = WebSocket("/v3/watch")
    for piece in [WATCH, *pieces]:
        chunked.sendall(b"%x\r\n%s\r\n" % (len(piece), piece))
        upgraded.send(FINAL_TEXT, piece)
    check("both watches run", until(lambda: has_watchers(2), seconds=20))

    # Unread bytes would turn the end of a connection into a reset.
    upgraded.socket.shutdown(socket.SHUT_WR)
    check("a watch ends with its WebSocket", until(lambda: has_watchers(1), seconds=20))
    chunked.shutdown(socket.SHUT_WR)
    check("a watch ends with its unfinished body", until(lambda: has_watchers(0), seconds=20))


def check_cookie():
    member.require_passwords()
    token = member.authenticate("root", "root")
    for cookie, is_accepted in [(f"a=b; token={token}", True), (f"other_token={token}", False)]:
        watch = WebSocket("/v3/watch", f"Cookie: {cookie}\r\n")
        watch.send(FINAL_TEXT, WATCH)
        created = json.loads(watch.receive().payload)["result"]
        check("only the cookie `token` logs in", ("canceled" not in created) == is_accepted)


member = Member(f"--memory-budget-bytes={88 << 20}")
check_abandoned_watches([])
check_abandoned_watches([b'{"create_request":7}', *[b"{}"] * 20])
check_unread_bodies()
check_abandoned_lock(is_chunked=False)
check_abandoned_lock(is_chunked=True)
check_many_watchers()
check_websockets()
check_cookie()
end()
