#!/usr/bin/env python3
"""400 clients watch through the JSON gateway (half of them over WebSocket) and stop reading, while
another writes 60 values of 1 MB. The member's memory may grow by at most 500 MB."""

import os
import socket
import time

from harness import Member, check, end

CREATE = b'{"create_request":{"key":"dw==","range_end":"eA=="}}'
UPGRADE = (
    b"GET /v3/watch HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)


def watch(by_websocket):
    """Creates a watch, and stops reading once the server has confirmed it."""
    connection, response = socket.socket(), b""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.settimeout(20)
    connection.connect(("127.0.0.1", member.port))
    # Over WebSocket, the request is one text frame with an all-zero masking key.
    begin, create = (
        (UPGRADE, bytes([0x81, 0x80 | len(CREATE), 0, 0, 0, 0]) + CREATE)
        if by_websocket
        else (
            b"POST /v3/watch HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(CREATE),
            CREATE,
        )
    )
    connection.sendall(begin + create)
    while b'"created":true' not in response:
        more = connection.recv(500)
        if not more:
            raise OSError(f"there is no watch: {response}")
        response += more
    return connection


member = Member()
watches = [watch(i % 2) for i in range(400)]
before = most = member.resident_mb()
for i in range(60):
    member.put(f"w{i % 5}", os.urandom(1_000_000))
    most = max(most, member.resident_mb())
until = time.time() + 5
while time.time() < until and most - before <= 3000:
    most = max(most, member.resident_mb())
    time.sleep(0.2)
check("unread watches use a limited amount of memory", most - before <= 500, f"{most - before} MB")
end()
