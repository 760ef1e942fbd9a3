"""Compares what surrounds the messages of a response: the HTTP status, headers and trailers, the
chunks, and the fields of each message's `ResponseHeader`."""

import collections
import contextlib
import re
import urllib.parse
from dataclasses import dataclass

import calls
from calls import Request
from sides import Comparison

CASES_PER_SEED = 7
# Go's HTTP/1 server buffers this much. It sends a longer response without Content-Length, and the
# newline after a longer message in another chunk.
GO_BUFFER_BYTES = 2048


@dataclass
class Case:
    request: Request
    # For a stream that does not end, the number of messages to read.
    messages: int | None = None
    # Is sent on the same stream after the first response.
    second_message: dict | None = None


@dataclass
class Fixture:
    """A key and an election's leader, which both have `value` and are attached to `lease`."""

    prefix: bytes
    lease: int
    value: bytes

    @property
    def key(self):
        return self.prefix + b"key"

    @property
    def election(self):
        return self.prefix + b"election"

    @contextlib.contextmanager
    def on(self, member):
        client = calls.Client(member)
        with client.connection:
            client.call(calls.GRANT, {"ID": self.lease, "TTL": 600})
            try:
                leased = {"lease": self.lease, "value": self.value}
                client.call(calls.CAMPAIGN, {"name": self.election} | leased)
                client.call(calls.PUT, {"key": self.key} | leased)
                yield client
            finally:
                client.call(calls.REVOKE, {"ID": self.lease})


def compare(rng, pair, unique):
    # No response is close to GO_BUFFER_BYTES, because IDs have other lengths on each side.
    size = rng.choices([10, 3000, 40_000, 400_000], [10, 6, 3, 1])[0]
    fixture = Fixture(b"/%016x/" % unique, unique, rng.randbytes(size))
    role = rng.randrange(3)
    transports = rng.choices(calls.TRANSPORTS, k=CASES_PER_SEED)
    cases = [draw_case(rng, fixture, transport) for transport in transports]

    def observe_all(side):
        member = side.leader_first()[role]
        with fixture.on(member) as client:
            return [observe(*it, member, client) for it in zip(cases, transports)]

    for case, transport, ours, theirs in zip(cases, transports, *pair.both(observe_all)):
        place = "a follower" if role else "the leader"
        description = f"{case}, as {transport} to {place}, with values of {size} bytes"
        for name in sorted(ours.keys() | theirs.keys()):
            # The suffix keeps a listed omission from hiding a wrong value.
            suffix = "" if name in ours else "/missing"
            yield Comparison(name + suffix, description, ours.get(name), theirs.get(name))


def draw_case(rng, fixture, transport):
    groups = [
        [Case(request) for request in unary_requests(fixture)],
        [Case(request) for request in failing_requests(fixture)],
        stream_cases(fixture),
        expensive_cases(fixture, transport),
    ]
    cases = rng.choices(groups, [45, 20, 32, 3])[0]
    return rng.choice([case for case in cases if transport.offers(case.request.method)])


def unary_requests(fixture):
    key = {"key": fixture.key}
    everything = calls.prefix_range(fixture.prefix)
    put = key | {"value": fixture.value, "lease": fixture.lease, "prev_kv": True}
    absent = {"key": fixture.prefix + b"absent"}
    nested = {"request_txn": {"success": [{"request_range": key}]}}
    return [
        Request(calls.RANGE, key),
        Request(calls.RANGE, absent),
        Request(calls.RANGE, everything),
        Request(calls.RANGE, everything | {"serializable": True}),
        Request(calls.RANGE, everything | {"count_only": True}),
        Request(calls.PUT, put),
        Request(calls.DELETE, absent),
        Request(calls.TXN, {"success": [{"request_range": everything}]}),
        Request(calls.TXN, {"success": [{"request_put": put}, {"request_range": key}]}),
        Request(calls.TXN, {"success": [{"request_delete_range": absent}, nested]}),
        Request(calls.GRANT, {"TTL": 1}),
        Request(calls.TIME_TO_LIVE, {"ID": fixture.lease, "keys": True}),
        Request(calls.TIME_TO_LIVE, {"ID": fixture.lease + 1}),
        Request(calls.LEASES, {}),
        Request(calls.STATUS, {}),
        Request(calls.ALARM, {}),
        Request(calls.MEMBER_LIST, {}),
        Request(calls.MEMBER_LIST, {"linearizable": True}),
        Request(calls.AUTH_STATUS, {}),
        Request(calls.LEADER, {"name": fixture.election}),
    ]


def failing_requests(fixture):
    future = {"key": fixture.key, "revision": 1 << 60}
    put = {"request_put": {"key": fixture.key}}
    unknown = calls.Method("etcdserverpb.KV/Unknown", "kv/unknown", "RangeRequest", "RangeResponse")
    return [
        Request(calls.RANGE, {}),
        Request(calls.RANGE, future),
        Request(calls.RANGE_STREAM, {}),
        Request(calls.RANGE_STREAM, future),
        Request(calls.PUT, {"key": fixture.key, "lease": fixture.lease + 1}),
        Request(calls.TXN, {"success": [put, put]}),
        Request(calls.COMPACT, {"revision": 1 << 60}),
        Request(calls.GRANT, {"ID": fixture.lease, "TTL": 600}),
        Request(calls.REVOKE, {"ID": fixture.lease + 1}),
        Request(calls.AUTHENTICATE, {"name": "nobody"}),
        Request(calls.LEADER, {"name": fixture.prefix + b"absent"}),
        Request(unknown, {}),
    ]


def stream_cases(fixture):
    return [
        Case(Request(calls.RANGE_STREAM, {"key": fixture.key})),
        Case(Request(calls.RANGE_STREAM, {"key": fixture.prefix + b"absent"})),
        Case(Request(calls.KEEP_ALIVE, {"ID": fixture.lease})),
        Case(Request(calls.KEEP_ALIVE, {"ID": fixture.lease + 1})),
        Case(Request(calls.OBSERVE, {"name": fixture.election}), messages=1),
        Case(Request(calls.WATCH, {"create_request": {"key": fixture.key}}), messages=1),
    ]


def expensive_cases(fixture, transport):
    create = {"create_request": {"key": fixture.key}}
    oversized = {"create_request": {"key": bytes(2_200_000)}}
    cases = [Case(Request(calls.SNAPSHOT, {}), messages=1), Case(Request(calls.WATCH, oversized))]
    if not transport.is_http1:
        cases.append(Case(Request(calls.WATCH, create), second_message=oversized))
    return cases


def observe(case, transport, member, client):
    """Returns the observations by the names of their differences, without those that are false."""
    method = case.request.method
    call = transport.call(member, method)
    seen = {}
    with call.connection:
        if method.is_stream and not transport.is_http1:
            seen["headers-before-first-request"] = responds_early(call, client)
        messages = exchange(call, case)
    seen |= json_form(call, transport, messages) if transport.is_json else grpc_form(call.response)
    if seen.get("headers-before-first-request"):
        # They cannot be missing before an error then, so that is no further difference.
        seen.pop("headers-before-error", None)
    named = {f"{transport.family}/{name}": value for name, value in seen.items() if value}
    current = client.call(calls.RANGE, {"key": b"-"})["header"]
    named[f"response-header/{method.name}"] = response_headers(messages, current)
    return named


def responds_early(call, client):
    """Returns True if the headers arrive although no message has been sent. The server has the time
    of a ping, a read and another ping for that."""
    call.connection.ping()
    client.call(calls.RANGE, {"key": b"-"})
    call.connection.ping()
    return call.response.headers is not None


def exchange(call, case):
    call.send(case.request.message, end=case.second_message is None)
    messages = []
    while len(messages) != case.messages:
        message = call.receive()
        if message is None:
            break
        messages.append(message)
        if case.second_message and len(messages) == 1:
            call.send(case.second_message)
    return messages


def grpc_form(response):
    headers = fields("header", response.headers)
    trailers = fields("trailer", response.trailers or [])
    # An error before the first message may be in the headers, which gRPC calls "trailers-only".
    is_trailers_only = "header/grpc-status" in headers
    status_fields = headers if is_trailers_only else trailers
    kind = "header" if is_trailers_only else "trailer"
    status = status_fields.pop(f"{kind}/grpc-status", None)
    status_fields.pop(f"{kind}/grpc-message", None)
    message = response.header("grpc-message")
    form = {
        "status": status,
        "error": urllib.parse.unquote(message or ""),
        "escaped-spaces-in-error": "%20" in (message or ""),
        "empty-grpc-message": message == "",
        "headers-before-error": status and not is_trailers_only and not response.data,
    }
    return form | headers | trailers


def json_form(call, transport, messages):
    response = call.response
    form = fields("header", response.headers) | fields("trailer", response.trailers or [])
    form["final-newline"] = call.lines[-1].endswith(b"\n")
    form["error"] = messages[-1].get("error")
    if not call.is_ok():
        form["metadata-of-error"] = form.pop("header/grpc-metadata-content-type", None)
    if not call.method.is_stream or not call.is_ok():
        length = form.pop("header/content-length", None)
        form.pop("header/transfer-encoding", None)
        form |= length_form(call, length)
    if transport.is_http1:
        form |= http1_form(call)
    return form


def length_form(call, length):
    """A response without a `length` is chunked in HTTP/1.1."""
    body_bytes = sum(map(len, call.lines))
    if length is not None:
        return {"wrong-content-length": length != [str(body_bytes)]}
    if call.method.is_stream:
        return {"failed-stream-without-length": True}
    size = "large" if body_bytes > GO_BUFFER_BYTES else "small"
    return {f"{size}-response-without-length": True}


def http1_form(call):
    response = call.response
    form = {"status": f"{response.version} {response.status}"}
    form["lower-case-header-names"] = any(name.islower() for name, _ in response.headers)
    if call.method.is_stream and response.is_chunked:
        form["message-in-several-chunks"] = bool(call.misframed_chunks())
        form["newline-in-own-chunk"] = b"\n" in response.chunks
    return form


def fields(kind, pairs):
    values = collections.defaultdict(list)
    for name, value in pairs:
        without_date = re.sub(r"\w{3}, \d\d \w{3} \d{4} [\d:]{8} GMT", "a date", value)
        values[f"{kind}/{name.lower()}"].append(without_date)
    return dict(values)


def response_headers(value, current, path=""):
    """Finds each `ResponseHeader` in `value`, and says how it relates to the header `current`."""
    found = {}
    if isinstance(value, list):
        for index, item in enumerate(value):
            found |= response_headers(item, current, f"{path}{index}.")
    if isinstance(value, dict):
        for name, item in value.items():
            if name == "header":
                found[path + name] = {it: relation(item[it], current[it]) for it in item}
            else:
                found |= response_headers(item, current, f"{path}{name}.")
    return found


def relation(value, current):
    return "current" if value == current else "other"
