"""Variations of the body of a gRPC request."""

import gzip
import struct

import http2
import protobuf
from variations import Group

BODY = Group()

# Wire types
VARINT = 0
FIXED64 = 1
BYTES = 2
GROUP_START = 3
GROUP_END = 4
FIXED32 = 5


def tag(number, wire_type):
    return protobuf.varint(number << 3 | wire_type)


def encoded(request):
    return protobuf.encode(request.call.fields)


def is_unary(request):
    return not request.call.is_stream


@BODY.add("grpc/unknown-field")
def unknown_field(request, rng):
    number = rng.choice([100, 19_000, (1 << 29) - 1])
    unknown = rng.choice(
        [
            tag(number, VARINT) + protobuf.varint(-1),
            tag(number, FIXED64) + rng.randbytes(8),
            tag(number, FIXED32) + rng.randbytes(4),
            protobuf.encode({number: rng.randbytes(rng.choice([0, 9, 20_000]))}),
            tag(number, GROUP_START) + protobuf.encode({1: 7}) + tag(number, GROUP_END),
        ]
    )
    request.body = http2.grpc_message(b"".join(rng.sample([unknown, encoded(request)], 2)))


@BODY.add("grpc/field-with-another-wire-type")
def another_wire_type(request, rng):
    number = rng.choice(list(request.call.fields))
    request.body = http2.grpc_message(tag(number, FIXED32) + bytes(4) + encoded(request))


@BODY.add("grpc/field-order")
def shuffle_fields(request, rng):
    fields = list(request.call.fields.items())
    rng.shuffle(fields)
    request.body = http2.grpc_message(protobuf.encode(dict(fields)))


@BODY.add("grpc/field-repeated")
def repeat_fields(request, rng):
    request.body = http2.grpc_message(encoded(request) * rng.randint(2, 3))


@BODY.add("grpc/long-varint")
def long_first_tag(request, rng):
    message = encoded(request)
    long_tag = bytes([message[0] | 128]) + b"\x80" * rng.randint(0, 8) + b"\0"
    request.body = http2.grpc_message(long_tag + message[1:])


@BODY.add("grpc/empty-message", is_unary)
def empty_message(request, rng):
    request.body = http2.grpc_message(b"")


@BODY.add("grpc/bytes-after-unary-message", is_unary)
def trailing_bytes(request, rng):
    request.body += rng.choice([request.body, b"\0", http2.grpc_message(b"\xff")])


@BODY.add("grpc/several-messages", lambda request: request.call.is_stream)
def several_messages(request, rng):
    request.responses = rng.randint(2, 4)
    request.body *= request.responses


BODY.add_header("grpc/encoding", "grpc-encoding", ["identity", "", "gzip"])
BODY.add_header("grpc/encoding-unknown", "grpc-encoding", ["deflate", "GZIP", "gzip,identity"])


@BODY.add("grpc/encoding-repeated", may_be_tolerated=True)
def repeated_encoding(request, rng):
    request.headers += [("grpc-encoding", it) for it in rng.sample(["identity", "gzip", "br"], 2)]


def send_compressed(request, packed):
    request.set("grpc-encoding", "gzip")
    request.body = struct.pack(">BI", 1, len(packed)) + packed


@BODY.add("grpc/gzip")
def compress(request, rng):
    send_compressed(request, gzip.compress(encoded(request), rng.randint(0, 9), mtime=0))


@BODY.add("grpc/gzip-members")
def compress_in_two_members(request, rng):
    message = encoded(request)
    cut = rng.randint(0, len(message))
    members = [gzip.compress(part, mtime=0) for part in [message[:cut], message[cut:]]]
    send_compressed(request, b"".join(members))
