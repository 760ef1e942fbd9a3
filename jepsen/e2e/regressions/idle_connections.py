#!/usr/bin/env python3
"""Tests that HTTP/2 connections hold little memory: idle ones whose calls have filled HPACK's
table, and one whose requests never end."""

import contextlib
import socket
import struct
import time

from harness import Member, check, end

CONNECTIONS = 100
CALLS = 70
DATA = 0
HEADERS = 1
SETTINGS = 4
END_STREAM = 1
END_HEADERS = 4


def frame(kind, flags, stream, payload):
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def header(name, value, is_added=False):
    first = 0x40 if is_added else 0
    return bytes([first, len(name)]) + name.encode() + bytes([len(value)]) + value.encode()


def range_call(stream):
    """Returns the frames of a call that reads a key of 16,000 bytes."""
    block = header(":method", "POST") + header(":scheme", "http")
    block += header(":authority", f"host{stream}", is_added=True)
    block += header(":path", "/etcdserverpb.KV/Range") + header("content-type", "application/grpc")
    message = b"\x0a\x80\x7d" + b"k" * 16000
    body = struct.pack(">BI", 0, len(message)) + message
    return frame(HEADERS, END_HEADERS, stream, block) + frame(DATA, END_STREAM, stream, body)


def await_trailers(incoming):
    while True:
        head = incoming.read(9)
        incoming.read(int.from_bytes(head[:3], "big"))
        if head[3] == HEADERS and head[4] & END_STREAM:
            return


def connect():
    connection = socket.create_connection(("127.0.0.1", member.port), 60)
    connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, b""))
    return connection


def open_requests(count):
    """Opens GET requests for / without ending them, until the member stops reading."""
    connection = connect()
    connection.settimeout(2)
    requests = [frame(HEADERS, END_HEADERS, 2 * it + 1, b"\x82\x86\x84") for it in range(count)]
    with contextlib.suppress(OSError):
        connection.sendall(b"".join(requests))
    return connection


def used_connection():
    connection = connect()
    incoming = connection.makefile("rb")
    for stream in range(1, 2 * CALLS, 2):
        connection.sendall(range_call(stream))
        await_trailers(incoming)
    return connection


member = Member()
connections = [used_connection() for _ in range(10)]
before = member.resident_mb()
connections += [used_connection() for _ in range(CONNECTIONS)]
grown = member.resident_mb() - before
check(f"{CONNECTIONS} idle connections take less than 20 MB", grown < 20, grown)

before = member.resident_mb()
connections.append(open_requests(300_000))
# The member needs this time to read what the kernel has buffered.
time.sleep(3)
grown = member.resident_mb() - before
check("requests that never end take less than 50 MB", grown < 50, grown)
end()
