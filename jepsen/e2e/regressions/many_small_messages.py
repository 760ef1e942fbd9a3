#!/usr/bin/env python3
"""A client sends 20,000 lease renewals or watch creations on one stream, one per DATA frame like
the Go client, faster than the member responds. In the last case it first sends many frames for
streams that are already closed, as happens after timeouts. The connection must stay open, and every
request must get a response."""

import socket
import struct

from harness import Member, check, end

# Few enough that all requests fit into the stream's flow-control window.
COUNT = 20000
DATA, HEADERS, SETTINGS, GOAWAY, WINDOW_UPDATE = 0, 1, 4, 7, 8
WINDOW = 1 << 30


def frame(kind, flags, stream, payload):
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream) + payload


def responses(method, request, ended_calls):
    """Sends `request` COUNT times on one stream. Returns the number of responses, and the reason if
    the connection closed early."""
    fields = {
        ":method": "POST",
        ":scheme": "http",
        ":path": f"/etcdserverpb.{method}",
        "content-type": "application/grpc",
    }
    headers = b"".join(
        bytes([0, len(name)]) + name.encode() + bytes([len(value)]) + value.encode()
        for name, value in fields.items()
    )
    with socket.create_connection(("127.0.0.1", member.port), timeout=30) as connection:
        connection.sendall(
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
            + frame(SETTINGS, 0, 0, struct.pack(">HI", 4, WINDOW))
            + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW))
        )
        incoming, body, count = connection.makefile("rb"), b"", 0
        try:
            # Read the member's SETTINGS frame, which takes effect once we acknowledge it.
            incoming.read(int.from_bytes(incoming.read(9)[:3], "big"))
            stream = 2 * ended_calls + 1
            connection.sendall(frame(SETTINGS, 1, 0, b"") + frame(HEADERS, 4, stream, headers))
            connection.sendall(
                b"".join(frame(DATA, 1, ended, b"late") for ended in range(1, stream, 2))
            )
            connection.sendall(
                frame(DATA, 0, stream, struct.pack(">BI", 0, len(request)) + request) * COUNT
            )
            while count < COUNT and (head := incoming.read(9)):
                payload = incoming.read(int.from_bytes(head[:3], "big"))
                if head[3] == GOAWAY:
                    return count, payload[8:].decode()
                body += payload if head[3] == DATA else b""
                while len(body) >= (length := 5 + int.from_bytes(body[1:5], "big")):
                    body, count = body[length:], count + 1
        except OSError as failure:
            return count, str(failure)
        return count, ""


member = Member()
member.post("lease/grant", {"ID": 1, "TTL": 600})
renewal, watch = ("Lease/LeaseKeepAlive", b"\x08\x01"), ("Watch/Watch", b"\x0a\x03\x0a\x01k")
for what, case in (
    ("renewal", (*renewal, 0)),
    ("watch", (*watch, 0)),
    ("renewal after late frames", (*renewal, 2000)),
):
    count, reason = responses(*case)
    check(f"each {what} gets a response", count == COUNT, f"{count} of {COUNT} {reason}")
end()
