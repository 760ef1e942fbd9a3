"""A request as the client will send it, the variations that change it, and what came of it."""

import json
from dataclasses import dataclass, field
from collections.abc import Callable

import http2
import protobuf
from valid_calls import Call, json_result


@dataclass(frozen=True)
class Route:
    name: str
    # None for the plain port.
    alpn: str | None
    is_http2: bool
    is_grpc: bool


@dataclass
class Request:
    route: Route
    call: Call
    # Pairs of a name and a value in Latin-1. The first four are HTTP/2's pseudo-headers, from which
    # HTTP/1 makes the request line and `Host`.
    headers: list
    body: bytes
    # The options of `vary_http1.py` or `vary_http2.py` for sending it.
    form: object
    # The number of messages that the response of a stream must have.
    responses: int = 1

    def get(self, name):
        return next((value for key, value in self.headers if key == name), None)

    def set(self, name, value):
        """Replaces, adds or (with None) removes a header."""
        if value is None:
            self.headers = [header for header in self.headers if header[0] != name]
        elif self.get(name) is None:
            self.headers.append((name, value))
        else:
            self.headers = [(key, value if key == name else old) for key, old in self.headers]

    def __str__(self):
        return f"{self.headers!r:.500}, body {self.body!r:.300}, {self.form!r:.500}"


def valid_request(route, call, form):
    scheme = "https" if route.alpn else "http"
    if route.is_grpc:
        body = http2.grpc_message(protobuf.encode(call.fields))
        return Request(route, call, http2.grpc_headers(call.grpc_method, scheme), body, form)
    request = Request(route, call, http2.post_headers(call.path, scheme), b"", form)
    if call.json is None:
        request.set(":method", "GET")
    else:
        request.body = json_text(call.json)
    return request


def json_text(message, **options):
    return json.dumps(message, default=lambda enum: enum.name, **options).encode()


@dataclass(frozen=True)
class Variation:
    name: str
    # Changes a `Request`, with a `random.Random`.
    apply: Callable
    # Takes the valid `Request`.
    is_applicable: Callable
    # If etcd refuses such a request, we may serve it or refuse it in any way. Without this, both
    # must refuse it with the same status.
    may_be_tolerated: bool


class Group:
    """Variations of one aspect. A request gets at most one of each group, because they conflict."""

    def __init__(self):
        self.variations = []

    def add(self, name, only=lambda request: True, may_be_tolerated=False):
        """Returns a decorator for a function that changes a request."""

        def register(apply):
            self.variations.append(Variation(name, apply, only, may_be_tolerated))
            return apply

        return register

    def add_header(self, name, header, values, **options):
        """Adds a variation that sets `header` to one of `values`. None removes it."""
        self.add(name, **options)(lambda request, rng: request.set(header, rng.choice(values)))

    def add_form(self, name, option, values, **options):
        """Adds a variation that sets an option of the request's form to one of `values`."""

        @self.add(name, **options)
        def set_option(request, rng):
            setattr(request.form, option, rng.choice(values))


@dataclass
class Observation:
    is_served: bool
    # None if the server reset the stream, closed the connection, or did not respond.
    http_status: int | None = None
    grpc_code: int | None = None
    results: list = field(default_factory=list)
    # Only for the reader of a report.
    remark: str = field(default="", compare=False)


def observe_json(request, status, body):
    if request.call.json is None:
        return Observation(status == 200, status)
    if status != 200:
        return Observation(False, status, remark=repr(body[:200]))
    results = [json_result(json.loads(line)) for line in body.splitlines()]
    has_error = any("error" in result for result in results)
    return Observation(len(results) == request.responses and not has_error, status, None, results)


def pieces(data, size):
    return [data[start : start + size] for start in range(0, len(data), size)]
