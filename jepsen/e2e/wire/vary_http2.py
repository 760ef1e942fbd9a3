"""Sends requests over HTTP/2, with variations of their frames and of the connection."""

import contextlib
import gzip
import struct
from dataclasses import dataclass, field

import hpack
import http2
from http2 import Frame
from valid_calls import grpc_result
from variations import Group, Observation, observe_json, pieces

BLOCK = Group()
DATA = Group()
CONNECTION = Group()
GROUPS = [BLOCK, DATA, CONNECTION]


@dataclass
class Form:
    # The pairs of each SETTINGS frame with which the connection begins.
    settings: list = field(default_factory=lambda: [[]])
    skipped_streams: int = 0
    # Frames that are sent before HEADERS. A stream other than 0 stands for that of the request.
    earlier_frames: list = field(default_factory=list)
    table_sizes: list = field(default_factory=list)
    # "indexed", "huffman", "never indexed" or "literal names"
    hpack: str = "indexed"
    block_frames: int = 1
    block_padding: int | None = None
    # The stream on which this one depends, as an offset from its own ID.
    dependency: int | None = None
    data_frame_bytes: int = http2.FRAME_BYTES_MAX
    data_padding: int | None = None
    empty_data_frames: int = 0
    # "last data", "empty data", "trailers" or "never"
    ending: str = "last data"


BLOCK.add_form("http2/hpack", "hpack", ["huffman", "never indexed", "literal names"])
BLOCK.add_form(
    "http2/table-size", "table_sizes", [[0], [64], [100, 4096], [0, 200]], may_be_tolerated=True
)
BLOCK.add_form("http2/continuation", "block_frames", [2, 3, 5])
BLOCK.add_form("http2/continuation-many", "block_frames", [20, 200])
BLOCK.add_form("http2/headers-padded", "block_padding", [0, 1, 255])
BLOCK.add_form("http2/priority", "dependency", [-1, 2, 1000])
BLOCK.add_form("http2/priority-on-itself", "dependency", [0], may_be_tolerated=True)
BLOCK.add_form("http2/stream-id", "skipped_streams", [1, 50])


def has_body(request):
    return request.call.json is not None


def is_plain(request):
    """Without TLS, etcd uses the transport of grpc-go, which checks less than Go's HTTP server."""
    return request.route.alpn is None


def is_unary_grpc(request):
    return request.route.is_grpc and not request.call.is_stream


DATA.add_form("http2/data-split", "data_frame_bytes", [1, 3, 5, 16], only=has_body)
DATA.add_form("http2/data-padded", "data_padding", [0, 1, 255], only=has_body)
DATA.add_form("http2/data-empty", "empty_data_frames", [1, 5, 20], only=has_body)
DATA.add_form("http2/end-in-empty-data", "ending", ["empty data"], only=has_body)
DATA.add_form("grpc/unary-without-end", "ending", ["never"], only=is_unary_grpc)
DATA.add_form(
    "http2/request-trailers",
    "ending",
    ["trailers"],
    # grpc-go's own transport closes the connection, in a race with its response.
    only=lambda request: not is_plain(request),
)

# 0xFE03 is an extension of gRPC's C core.
VALID_SETTINGS = {
    1: [0, 100, 65536, (1 << 32) - 1],
    2: [0, 1],
    3: [0, 1, (1 << 32) - 1],
    4: [4096, 4 << 20, (1 << 31) - 1],
    5: [16384, (1 << 24) - 1],
    6: [8192, (1 << 32) - 1],
    8: [0, 1],
    9: [0, 1],
    0xFE03: [1],
    0x0A0A: [12345],
}


@CONNECTION.add("http2/settings")
def valid_settings(request, rng):
    def draw():
        identifiers = rng.sample(list(VALID_SETTINGS), rng.randint(1, 6))
        return [(it, rng.choice(VALID_SETTINGS[it])) for it in identifiers]

    request.form.settings = [draw() for _ in range(rng.randint(1, 3))]


CONNECTION.add_form("http2/window-opened-later", "settings", [[[(4, 0)], [(4, 65535)]]])
CONNECTION.add_form("http2/setting-repeated", "settings", [[[(4, 1), (4, 65535)]]], only=is_plain)
CONNECTION.add_form(
    "http2/setting-out-of-range",
    "settings",
    [[[(2, 2)]], [[(5, 0)]], [[(5, 1 << 24)]], [[(8, 2)]]],
    only=is_plain,
)


def add_frames(name, frames, **options):
    CONNECTION.add_form(name, "earlier_frames", [[frame] for frame in frames], **options)


add_frames("http2/unknown-frame", [Frame(0x0B, 255, 0, b"abc"), Frame(0xFF, 0, 1, bytes(9000))])
add_frames(
    "http2/priority-frame",
    [Frame(http2.PRIORITY, 0, 1, bytes(5)), Frame(0x10, 0, 0, b"\0\0\0\x7fu=1")],
)
add_frames("http2/ping", [Frame(http2.PING, flags, 0, b"12345678") for flags in [0, http2.ACK]])
add_frames("http2/window-update", [http2.window_update(0, size) for size in [1, 1 << 20]])
add_frames("http2/needless-settings-ack", [Frame(http2.SETTINGS, http2.ACK, 0)], only=is_plain)
add_frames(
    "http2/frame-for-unopened-stream",
    [http2.window_update(1, 100), Frame(http2.RST_STREAM, 0, 1, bytes(4))],
    only=is_plain,
)


def connect(socket, form):
    frames = b"".join(http2.settings_frame(pairs).encode() for pairs in form.settings)
    connection = http2.Connection(socket, http2.PREFACE + frames)
    connection.decoder.max_allowed_table_size = 1 << 32
    return connection


def exchange(connection, request):
    for _ in range(request.form.skipped_streams):
        connection.new_stream()
    stream = connection.new_stream()
    frames = [
        Frame(frame.kind, frame.flags, stream.id if frame.stream else 0, frame.payload)
        for frame in request.form.earlier_frames
    ]
    frames += block_frames(request.form, stream.id, header_block(connection.encoder, request))
    frames += data_frames(request.form, stream.id, request.body)
    with contextlib.suppress(ConnectionError):
        connection.send(*frames)
    connection.wait(lambda: stream.is_closed or has_all_messages(request, stream))
    return observe(request, stream)


def header_block(encoder, request):
    form = request.form
    for size in form.table_sizes:
        encoder.header_table_size = size
    headers = [(name.encode(), value.encode("latin-1")) for name, value in request.headers]
    if form.hpack == "literal names":
        return b"".join(b"\0" + literal(name) + literal(value) for name, value in headers)
    if form.hpack == "never indexed":
        headers = [hpack.NeverIndexedHeaderTuple(*header) for header in headers]
    # The library's Huffman coder takes quadratic time.
    is_short = all(len(value) < 5000 for _, value in headers)
    return encoder.encode(headers, huffman=form.hpack == "huffman" and is_short)


def literal(text):
    return bytes(hpack.hpack.encode_integer(len(text), 7)) + text


def block_frames(form, stream, block):
    size = min(len(block) // form.block_frames + 1, http2.FRAME_BYTES_MAX - 300)
    frames = [Frame(http2.CONTINUATION, 0, stream, piece) for piece in pieces(block, size)]
    frames[-1].flags |= http2.END_HEADERS
    first = frames[0]
    first.kind = http2.HEADERS
    if form.dependency is not None:
        first.flags |= http2.HAS_PRIORITY
        first.payload = struct.pack(">IB", stream + form.dependency, 200) + first.payload
    pad(first, form.block_padding)
    return frames


def data_frames(form, stream, body):
    # A long body gets longer frames, because both servers limit floods of tiny ones.
    size = min(max(form.data_frame_bytes, len(body) // 100), http2.FRAME_BYTES_MAX - 300)
    payloads = [b""] * form.empty_data_frames + pieces(body, size)
    if form.ending == "empty data" or not payloads:
        payloads.append(b"")
    frames = [Frame(http2.DATA, 0, stream, payload) for payload in payloads]
    for frame in frames:
        pad(frame, form.data_padding)
    if form.ending == "trailers":
        block = b"\0" + literal(b"x-checksum") + literal(b"1")
        frames.append(Frame(http2.HEADERS, http2.END_HEADERS, stream, block))
    if form.ending != "never":
        frames[-1].flags |= http2.END_STREAM
    return frames


def pad(frame, length):
    if length is not None:
        frame.flags |= http2.PADDED
        frame.payload = bytes([length]) + frame.payload + bytes(length)


def has_all_messages(request, stream):
    if not request.call.is_endless or stream.header(":status") != "200":
        return False
    count = len(stream.messages) if request.route.is_grpc else stream.body.count(b"\n")
    return count >= request.responses


def observe(request, stream):
    if not stream.has_ended and not has_all_messages(request, stream):
        return Observation(False, remark=f"reset with code {stream.reset}")
    status = int(stream.header(":status"))
    if not request.route.is_grpc:
        return observe_json(request, status, stream.body)
    code = int(stream.header("grpc-status") or 0)
    results = [grpc_result(request.call, inflate(message)) for message in stream.messages]
    is_served = code == 0 and len(results) == request.responses
    return Observation(is_served, status, code, results, stream.header("grpc-message") or "")


def inflate(message):
    """No protobuf message begins with gzip's magic number, whose wire type would be 7."""
    return gzip.decompress(message) if message.startswith(b"\x1f\x8b") else message
