"""Sends requests over HTTP/1, with variations of their syntax."""

import contextlib
import socket
import time
from dataclasses import dataclass
from collections.abc import Callable

import http1
from variations import Group, observe_json, pieces

HEAD = Group()
BODY = Group()
GROUPS = [HEAD, BODY]

LAST_CHUNK = b"0\r\n\r\n"


@dataclass
class Form:
    # Bytes before the request line.
    lead: str = ""
    target_prefix: str = ""
    version: str = "HTTP/1.1"
    line_end: str = "\r\n"
    spell_name: Callable = str.title
    colon: str = ": "
    # Complete lines, in addition to the request's headers.
    more_lines: str = ""
    # A template for the lines that give the length of the body.
    length_lines: str = "Content-Length: {0}\r\n"
    # None if the body is not chunked.
    chunk_bytes: int | None = None
    chunk_size_line: bytes = b"%x\r\n"
    trailers: bytes = b""
    # The pause before the end of a chunked body.
    pause_seconds: float = 0
    waits_for_continue: bool = False
    half_closes: bool = False


def has_body(request):
    return request.call.json is not None


def is_unary(request):
    return not request.call.is_stream


HEAD.add_form("http1/version-1.0", "version", ["HTTP/1.0"], only=is_unary, may_be_tolerated=True)
HEAD.add_form("http1/version-above-1.1", "version", ["HTTP/1.2"])
HEAD.add_form("http1/bare-lf", "line_end", ["\n"])
HEAD.add_form("http1/empty-line-first", "lead", ["\r\n", "\n"], may_be_tolerated=True)
HEAD.add_form("http1/name-case", "spell_name", [str.lower, str.upper])
HEAD.add_form("http1/space-after-colon", "colon", [":", ":\t", ":   "])
HEAD.add_form("http1/folded-header", "more_lines", ["X-A: b\r\n c\r\n", "X-A:\r\n\tb\r\n"])
HEAD.add_form(
    "http1/absolute-target",
    "target_prefix",
    ["http://localhost", "https://other:1", "HTTP://[::1]:2379", "http://a:b@c", "unix://a:0"],
)
HEAD.add_form("http1/absolute-target-without-host", "target_prefix", ["http://", "http:"])
HEAD.add_form(
    "http1/connection",
    "more_lines",
    [f"Connection: {value}\r\n" for value in ["close", "Keep-Alive", "TE, x", ""]],
)
HEAD.add_form(
    "http1/upgrade",
    "more_lines",
    [
        "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n",
        "Connection: Upgrade\r\nUpgrade: TLS/1.2\r\n",
    ],
)

BODY.add_form(
    "http1/content-length",
    "length_lines",
    ["Content-Length: 000{0} \r\n", "Content-Length: {0}\r\nContent-Length: {0}\r\n"],
)
BODY.add_form(
    "http1/content-length-ambiguous",
    "length_lines",
    ["Content-Length: {0}\r\nContent-Length: 1{0}\r\n", "Content-Length: +{0}\r\n"],
)
BODY.add_form(
    "http1/half-close",
    "half_closes",
    [True],
    # etcd cancels whatever has to wait, and Python's TLS cannot close one direction.
    only=lambda request: request.call.path == "/version" and request.route.alpn is None,
)


@BODY.add("http1/expect", has_body)
def expect_continue(request, rng):
    request.set("expect", rng.choice(["100-continue", "100-Continue"]))
    request.form.waits_for_continue = rng.random() < 0.5


def add_chunked(name, option, values):
    def is_applicable(request):
        # etcd stops reading the body of a stream when it sends the first response.
        return has_body(request) and is_unary(request)

    @BODY.add(name, is_applicable)
    def apply(request, rng):
        # HTTP/1.0 has no chunks.
        if request.form.version == "HTTP/1.0":
            return
        request.form.length_lines = "Transfer-Encoding: chunked\r\n"
        request.form.chunk_bytes = rng.choice([1, 7, 1000])
        setattr(request.form, option, rng.choice(values))


add_chunked("http1/chunked", "chunk_size_line", [b"%x\r\n", b"%08X\r\n", b"%x \r\n"])
add_chunked("http1/chunk-extension", "chunk_size_line", [b"%x;a\r\n", b'%x;a="b"\r\n'])
add_chunked("http1/body-ends-late", "pause_seconds", [0.02])
add_chunked("http1/request-trailers", "trailers", [b"X-Checksum: 1\r\n"])
add_chunked(
    "http1/transfer-encoding",
    "length_lines",
    ["Transfer-Encoding: Chunked\r\n", "Content-Length: 1\r\nTransfer-Encoding: chunked\r\n"],
)


def connect(stream, form):
    return http1.Connection(stream)


def exchange(connection, request):
    form = request.form
    waits = form.waits_for_continue and form.version != "HTTP/1.0" and request.body != b""
    if form.half_closes:
        # The FIN must arrive with the request. Otherwise, it would race with the response.
        connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
    with contextlib.suppress(ConnectionError):
        if waits:
            connection.send(head(request))
        else:
            send_with_body(connection, head(request), request)
    if form.half_closes:
        connection.socket.shutdown(socket.SHUT_WR)

    response = connection.read_head()
    if response.status == 100:
        if waits:
            send_with_body(connection, b"", request)
        response = connection.read_head()
    if request.call.is_endless and response.status == 200:
        read_lines(connection, response, request.responses)
    else:
        connection.read_body(response)
    if form.pause_seconds and response.status == 200 and "close" not in form.more_lines:
        # This raises an error unless the connection has survived.
        connection.send(http1.request("/version", method="GET"))
        connection.read_response()
    return observe_json(request, response.status, response.body)


def send_with_body(connection, before, request):
    data = before + body(request)
    if request.form.pause_seconds:
        connection.send(data.removesuffix(LAST_CHUNK))
        time.sleep(request.form.pause_seconds)
        data = LAST_CHUNK
    connection.send(data)


def read_lines(connection, response, count):
    while response.body.count(b"\n") < count:
        chunk = connection.read_chunk(response)
        if not chunk:
            return


def head(request):
    form = request.form
    text = f"{request.get(':method')} {form.target_prefix}{request.get(':path')} {form.version}\r\n"
    for name, value in request.headers:
        name = "host" if name == ":authority" else name
        if not name.startswith(":"):
            text += f"{form.spell_name(name)}{form.colon}{value}\r\n"
    text += form.more_lines + form.length_lines.format(len(request.body)) + "\r\n"
    return (form.lead + text.replace("\r\n", form.line_end)).encode("latin-1")


def body(request):
    form = request.form
    if form.chunk_bytes is None:
        return request.body
    chunks = pieces(request.body, form.chunk_bytes)
    text = b"".join(form.chunk_size_line % len(chunk) + chunk + b"\r\n" for chunk in chunks)
    return text + b"0\r\n" + form.trailers + b"\r\n"
