"""An HTTP/2 client that sends any frames, and records what arrives on each stream.

It acknowledges settings and pings, and obeys flow control in `send_data`. Nothing runs in the
background: frames are only read in `receive` and `wait`.
"""

import struct
from dataclasses import dataclass, field

import hpack

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

# Frame types
DATA = 0
HEADERS = 1
PRIORITY = 2
RST_STREAM = 3
SETTINGS = 4
PING = 6
GOAWAY = 7
WINDOW_UPDATE = 8
CONTINUATION = 9

# Flags
END_STREAM = 1
ACK = 1
END_HEADERS = 4
PADDED = 8
HAS_PRIORITY = 32

# Settings
INITIAL_WINDOW_SIZE = 4

DEFAULT_WINDOW = 65535
LARGE_WINDOW = 1 << 30
FRAME_BYTES_MAX = 16384


@dataclass
class Frame:
    kind: int
    flags: int
    stream: int
    payload: bytes = b""

    def encode(self):
        length = len(self.payload).to_bytes(3, "big")
        return length + struct.pack(">BBI", self.kind, self.flags, self.stream) + self.payload


@dataclass
class Stream:
    id: int
    # Lists of (name, value), or None until they arrive. A trailers-only response of gRPC has only
    # `headers`.
    headers: list | None = None
    trailers: list | None = None
    # The payload of each DATA frame.
    data: list = field(default_factory=list)
    # The complete gRPC messages in `data`, without their prefixes, if the content type is gRPC's.
    messages: list = field(default_factory=list)
    # The error code of the server's RST_STREAM.
    reset: int | None = None
    has_ended: bool = False
    # The server's WINDOW_UPDATEs minus the bytes that we have sent.
    credit: int = 0
    _partial_message: bytearray = field(default_factory=bytearray)

    def header(self, name):
        """Returns the first value of `name` in the headers or trailers, or None."""
        fields = (self.headers or []) + (self.trailers or [])
        return next((value for key, value in fields if key == name), None)

    @property
    def is_closed(self):
        return self.has_ended or self.reset is not None

    @property
    def body(self):
        return b"".join(self.data)

    def add_data(self, payload):
        self.data.append(payload)
        if not (self.header("content-type") or "").startswith("application/grpc"):
            return
        pending = self._partial_message
        pending += payload
        while True:
            end = 5 + int.from_bytes(pending[1:5], "big")
            if len(pending) < end:
                return
            self.messages.append(bytes(pending[5:end]))
            del pending[:end]


def settings_frame(settings):
    """`settings` are pairs of an identifier and a value."""
    return Frame(SETTINGS, 0, 0, b"".join(struct.pack(">HI", *pair) for pair in settings))


def window_update(stream, increment):
    return Frame(WINDOW_UPDATE, 0, stream, struct.pack(">I", increment))


def grpc_message(message):
    return struct.pack(">BI", 0, len(message)) + message


def post_headers(path, scheme="http"):
    return [(":method", "POST"), (":scheme", scheme), (":path", path), (":authority", "localhost")]


def grpc_headers(method, scheme="http"):
    """`method` is a full name, such as "etcdserverpb.KV/Range"."""
    grpc = [("content-type", "application/grpc"), ("te", "trailers")]
    return post_headers(f"/{method}", scheme) + grpc


class Connection:
    """Reads raise ConnectionError if the server has closed the connection."""

    def __init__(self, socket, opening=None):
        """`opening` replaces the preface and the first frames, which open large windows."""
        self.socket = socket
        self.encoder = hpack.Encoder()
        self.decoder = hpack.Decoder()
        self.streams = {}
        # The server's settings, or None until they arrive.
        self.settings = None
        # The error code of the server's GOAWAY.
        self.goaway = None
        self._incoming = socket.makefile("rb")
        self._send_window = DEFAULT_WINDOW
        self._pings_unanswered = 0
        if opening is None:
            opening = PREFACE + settings_frame([(INITIAL_WINDOW_SIZE, LARGE_WINDOW)]).encode()
            opening += window_update(0, LARGE_WINDOW).encode()
        socket.sendall(opening)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self._incoming.close()
        self.socket.close()

    def send(self, *frames):
        self.socket.sendall(b"".join(frame.encode() for frame in frames))

    def new_stream(self):
        """Takes the next stream ID, and sends nothing."""
        stream = Stream(id=2 * len(self.streams) + 1)
        self.streams[stream.id] = stream
        return stream

    def open(self, headers):
        """Sends `headers`, a list of (name, value), on a new stream and returns the stream."""
        stream = self.new_stream()
        self.send(Frame(HEADERS, END_HEADERS, stream.id, self.encoder.encode(headers)))
        return stream

    def send_data(self, stream, data, end=False):
        """Stops early if the server closes the stream."""
        while not stream.is_closed:
            size = min(len(data), FRAME_BYTES_MAX, self._room(stream))
            if data and size == 0:
                self.receive()
                continue
            is_last = size == len(data)
            self.send(Frame(DATA, END_STREAM if end and is_last else 0, stream.id, data[:size]))
            self._send_window -= size
            stream.credit -= size
            data = data[size:]
            if is_last:
                return

    def request(self, headers, body):
        """Sends a whole request, and returns its stream once the server has closed that."""
        stream = self.open(headers)
        self.send_data(stream, body, end=True)
        self.wait(lambda: stream.is_closed)
        return stream

    def ping(self):
        """Returns when the server has acknowledged a PING."""
        self._pings_unanswered += 1
        self.send(Frame(PING, 0, 0, bytes(8)))
        self.wait(lambda: self._pings_unanswered == 0)

    def wait(self, condition):
        while not condition():
            self.receive()

    def receive(self):
        """Reads one frame, records its effect, and returns it."""
        frame = self._read_frame()
        if frame.stream == 0:
            self._on_connection_frame(frame)
        else:
            self._on_stream_frame(frame, self.streams[frame.stream])
        return frame

    def _room(self, stream):
        initial = (self.settings or {}).get(INITIAL_WINDOW_SIZE, DEFAULT_WINDOW)
        return max(0, min(self._send_window, initial + stream.credit))

    def _on_connection_frame(self, frame):
        is_ack = frame.flags & ACK
        if frame.kind == SETTINGS and not is_ack:
            self.settings = (self.settings or {}) | dict(struct.iter_unpack(">HI", frame.payload))
            self.send(Frame(SETTINGS, ACK, 0))
        elif frame.kind == PING and is_ack:
            self._pings_unanswered -= 1
        elif frame.kind == PING:
            self.send(Frame(PING, ACK, 0, frame.payload))
        elif frame.kind == WINDOW_UPDATE:
            self._send_window += int.from_bytes(frame.payload, "big")
        elif frame.kind == GOAWAY:
            self.goaway = int.from_bytes(frame.payload[4:8], "big")

    def _on_stream_frame(self, frame, stream):
        if frame.kind == DATA:
            stream.add_data(frame.payload)
        elif frame.kind == HEADERS and stream.headers is None:
            stream.headers = self._read_fields(frame)
        elif frame.kind == HEADERS:
            stream.trailers = self._read_fields(frame)
        elif frame.kind == RST_STREAM:
            stream.reset = int.from_bytes(frame.payload, "big")
        elif frame.kind == WINDOW_UPDATE:
            stream.credit += int.from_bytes(frame.payload, "big")
        if frame.kind in (DATA, HEADERS) and frame.flags & END_STREAM:
            stream.has_ended = True

    def _read_fields(self, frame):
        block = frame.payload
        while not frame.flags & END_HEADERS:
            frame = self._read_frame()
            block += frame.payload
        fields = self.decoder.decode(block, raw=True)
        return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in fields]

    def _read_frame(self):
        head = self._read(9)
        kind, flags, stream = struct.unpack(">BBI", head[3:])
        return Frame(kind, flags, stream, self._read(int.from_bytes(head[:3], "big")))

    def _read(self, size):
        data = self._incoming.read(size)
        if len(data) < size:
            raise ConnectionError("the server closed the connection")
        return data
