"""One call of etcd's API, with the same interface over gRPC and over the JSON gateway."""

import json
from dataclasses import dataclass

import http1
import http2
import schema


@dataclass(frozen=True)
class Method:
    name: str
    # None if the gateway does not offer the method.
    gateway_path: str | None
    request: str
    response: str
    is_stream: bool = False


def unary(service, name, gateway_path):
    return Method(
        f"etcdserverpb.{service}/{name}", gateway_path, f"{name}Request", f"{name}Response"
    )


def streaming(name, gateway_path, request, response):
    return Method(name, gateway_path, request, response, is_stream=True)


RANGE = unary("KV", "Range", "kv/range")
PUT = unary("KV", "Put", "kv/put")
DELETE = unary("KV", "DeleteRange", "kv/deleterange")
TXN = unary("KV", "Txn", "kv/txn")
GRANT = unary("Lease", "LeaseGrant", "lease/grant")
REVOKE = unary("Lease", "LeaseRevoke", "lease/revoke")
TIME_TO_LIVE = unary("Lease", "LeaseTimeToLive", "lease/timetolive")
LEASES = unary("Lease", "LeaseLeases", "lease/leases")
STATUS = unary("Maintenance", "Status", "maintenance/status")
ALARM = unary("Maintenance", "Alarm", "maintenance/alarm")
MEMBER_LIST = unary("Cluster", "MemberList", "cluster/member/list")
AUTH_STATUS = unary("Auth", "AuthStatus", "auth/status")
AUTHENTICATE = unary("Auth", "Authenticate", "auth/authenticate")
COMPACT = Method(
    "etcdserverpb.KV/Compact", "kv/compaction", "CompactionRequest", "CompactionResponse"
)
CAMPAIGN = Method(
    "v3electionpb.Election/Campaign", "election/campaign", "CampaignRequest", "CampaignResponse"
)
LEADER = Method(
    "v3electionpb.Election/Leader", "election/leader", "LeaderRequest", "LeaderResponse"
)
OBSERVE = streaming(
    "v3electionpb.Election/Observe", "election/observe", "LeaderRequest", "LeaderResponse"
)
RANGE_STREAM = streaming("etcdserverpb.KV/RangeStream", None, "RangeRequest", "RangeStreamResponse")
WATCH = streaming("etcdserverpb.Watch/Watch", "watch", "WatchRequest", "WatchResponse")
KEEP_ALIVE = streaming(
    "etcdserverpb.Lease/LeaseKeepAlive",
    "lease/keepalive",
    "LeaseKeepAliveRequest",
    "LeaseKeepAliveResponse",
)
SNAPSHOT = streaming(
    "etcdserverpb.Maintenance/Snapshot",
    "maintenance/snapshot",
    "SnapshotRequest",
    "SnapshotResponse",
)


@dataclass
class Request:
    method: Method
    message: dict

    def __repr__(self):
        return f"{self.method.name} {abridged(self.message)}"


def abridged(value):
    if isinstance(value, dict):
        return {name: abridged(item) for name, item in value.items()}
    if isinstance(value, list):
        return [abridged(item) for item in value] if len(value) < 5 else f"{len(value)} items"
    if isinstance(value, bytes) and len(value) > 40:
        return f"{len(value)} bytes"
    return value


def prefix_range(prefix):
    """`prefix` ends with a slash."""
    return {"key": prefix, "range_end": prefix[:-1] + b"0"}


class GrpcCall:
    def __init__(self, connection, method, scheme="http"):
        self.connection = connection
        self.method = method
        self.response = connection.open(http2.grpc_headers(method.name, scheme))

    def send(self, message, end=False):
        encoded = schema.to_protobuf(self.method.request, message)
        self.connection.send_data(self.response, http2.grpc_message(encoded), end)

    def receive(self):
        """Returns the next message, or None at the end of the response."""
        self.connection.wait(lambda: self.response.messages or self.response.is_closed)
        if not self.response.messages:
            return None
        return schema.from_protobuf(self.method.response, self.response.messages.pop(0))


class JsonCall:
    """Splits the body into messages, wherever `read_piece` of a subclass has cut it."""

    def __init__(self, connection, method):
        self.connection = connection
        self.method = method
        # The messages as text, each with its newline if it has one.
        self.lines = []
        self._unread = bytearray()

    def receive(self):
        """Returns the next message, or None at the end of the response. An error is returned as
        {"error": its text}."""
        line = self._read_line()
        if not line:
            return None
        self.lines.append(line)
        if not self.is_ok() or line.startswith(b'{"error"'):
            return {"error": line.decode()}
        parsed = json.loads(line)
        message = parsed["result"] if self.method.is_stream else parsed
        return schema.from_json(self.method.response, message)

    def _read_line(self):
        piece = self._unread
        while b"\n" not in piece:
            piece = self.read_piece()
            if piece is None:
                break
            self._unread += piece
        line, newline, self._unread = self._unread.partition(b"\n")
        return bytes(line + newline)


class JsonHttp2Call(JsonCall):
    def __init__(self, connection, method):
        super().__init__(connection, method)
        self.response = connection.open(http2.post_headers(f"/v3/{method.gateway_path}", "https"))

    def send(self, message, end=False):
        self.connection.send_data(self.response, schema.to_json(message), end)

    def is_ok(self):
        return self.response.header(":status") == "200"

    def read_piece(self):
        self.connection.wait(lambda: self.response.data or self.response.is_closed)
        return self.response.data.pop(0) if self.response.data else None


class JsonHttp1Call(JsonCall):
    """Sends only one message, because etcd stops reading the request when it begins to respond."""

    def __init__(self, connection, method):
        super().__init__(connection, method)
        self.response = None
        self._has_ended = False

    def send(self, message, end=True):
        path = f"/v3/{self.method.gateway_path}"
        self.connection.send(http1.request(path, schema.to_json(message)))

    def is_ok(self):
        return self.response.status == 200

    def read_piece(self):
        if self._has_ended:
            return None
        if self.response is None:
            self.response = self.connection.read_head()
        if not self.response.is_chunked:
            self.connection.read_body(self.response)
            self._has_ended = True
            return self.response.body
        chunk = self.connection.read_chunk(self.response)
        self._has_ended = not chunk
        return chunk

    def misframed_chunks(self):
        """Returns the sizes of the chunks that are neither one whole message nor only a newline."""
        chunks = [chunk for chunk in self.response.chunks if chunk != b"\n"]
        messages = {line.rstrip(b"\n") for line in self.lines}
        return [len(chunk) for chunk in chunks if chunk.removesuffix(b"\n") not in messages]


@dataclass(frozen=True)
class Transport:
    is_json: bool
    # None means the plain port.
    alpn: str | None

    def __repr__(self):
        protocol = "JSON" if self.is_json else "gRPC"
        version = "HTTP/1.1" if self.is_http1 else "HTTP/2"
        return f"{protocol} over {version} {'with' if self.alpn else 'without'} TLS"

    @property
    def family(self):
        """Begins the names of differences. etcd serves gRPC with grpc-go's HTTP/2 server on a plain
        port, and with Go's on a TLS port. Its gateway calls one of them, chosen at random when the
        member starts, whichever port the client uses."""
        if self.is_json:
            return "json"
        return "grpc-tls" if self.alpn else "grpc"

    @property
    def is_http1(self):
        return self.is_json and self.alpn != "h2"

    def offers(self, method):
        return not self.is_json or method.gateway_path is not None

    def call(self, member, method):
        """Begins a call on a new connection, which the caller must close."""
        socket = member.connect(self.alpn)
        if self.is_http1:
            return JsonHttp1Call(http1.Connection(socket), method)
        if self.is_json:
            return JsonHttp2Call(http2.Connection(socket), method)
        return GrpcCall(http2.Connection(socket), method, "https" if self.alpn else "http")


GRPC = Transport(is_json=False, alpn=None)
TRANSPORTS = [
    GRPC,
    Transport(is_json=False, alpn="h2"),
    Transport(is_json=True, alpn=None),
    Transport(is_json=True, alpn="http/1.1"),
    Transport(is_json=True, alpn="h2"),
]


class Client:
    """Makes unary gRPC calls for the traffic that is not itself compared."""

    def __init__(self, member):
        self.connection = http2.Connection(member.connect())

    def begin(self, request):
        call = GrpcCall(self.connection, request.method)
        call.send(request.message, end=True)
        return call

    def call(self, method, message):
        return result(self.begin(Request(method, message)))


class CallFailed(Exception):
    pass


def result(call):
    message = call.receive()
    if message is None:
        raise CallFailed(f"{call.method.name}: {call.response.header('grpc-message')}")
    return message
