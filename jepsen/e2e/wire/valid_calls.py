"""Valid calls, as protobuf and as JSON, whose results depend on every field that they set. So a
server that misreads a request gives another result."""

from dataclasses import dataclass
from collections.abc import Callable

import protobuf
from harness import b64

PREFIX = "admission/"
# The suffixes make base64 use "+" and "/", and each length of padding.
KEYS = [f"{PREFIX}{suffix}" for suffix in ["a", "b>>>", "c???>", "d>>>??"]]
KEYS_END = "admission0"
SORT_ORDERS = ["NONE", "ASCEND", "DESCEND"]


class Base64(str):
    """The JSON value of a `bytes` field."""


@dataclass(frozen=True)
class Enum:
    name: str
    number: int


@dataclass(frozen=True)
class Call:
    path: str
    # None for a page, which is fetched with GET.
    json: dict | None = None
    grpc_method: str | None = None
    fields: dict | None = None
    # Returns the parts of a `protobuf.Message` that are equal in all clusters.
    summary: Callable | None = None
    is_stream: bool = False
    # Whether the server keeps the response open after the last request.
    is_endless: bool = False


def write_keys(member):
    puts = [{"request_put": {"key": b64(key), "value": b64(key.upper())}} for key in KEYS]
    member.post("kv/txn", {"success": puts})


def range_call(rng):
    key = rng.choice(KEYS)
    limit = rng.randint(1, 3)
    order = rng.randrange(len(SORT_ORDERS))
    keys_only = rng.random() < 0.5
    return Call(
        path="/v3/kv/range",
        json={
            "key": Base64(b64(key)),
            "range_end": Base64(b64(KEYS_END)),
            "limit": limit,
            "sort_order": Enum(SORT_ORDERS[order], order),
            "keys_only": keys_only,
        },
        grpc_method="etcdserverpb.KV/Range",
        fields={1: key, 2: KEYS_END, 3: limit, 5: order, 8: keys_only},
        summary=range_summary,
    )


def range_summary(response):
    rows = {row.bytes(1): row.bytes(5) for row in response.messages(2)}
    return {"keys": list(rows), "values": list(rows.values()), "count": response.integer(4)}


def txn_call(rng):
    """Writes a value and reads it back."""
    key = "admission-written"
    value = "".join(rng.choices("ab>?", k=rng.randint(1, 40)))
    put = {"key": Base64(b64(key)), "value": Base64(b64(value))}
    return Call(
        path="/v3/kv/txn",
        json={"success": [{"request_put": put}, {"request_range": {"key": put["key"]}}]},
        grpc_method="etcdserverpb.KV/Txn",
        fields={2: [{2: {1: key, 2: value}}, {1: {1: key}}]},
        summary=lambda txn: [range_summary(it.message(1)) for it in txn.messages(3)],
    )


def lease_call(rng):
    lease = large_number(rng)
    return Call(
        path="/v3/lease/timetolive",
        json={"ID": lease},
        grpc_method="etcdserverpb.Lease/LeaseTimeToLive",
        fields={1: lease},
        summary=without_header,
    )


def keepalive_call(rng):
    lease = large_number(rng)
    return Call(
        path="/v3/lease/keepalive",
        json={"ID": lease},
        grpc_method="etcdserverpb.Lease/LeaseKeepAlive",
        fields={1: lease},
        summary=without_header,
        is_stream=True,
    )


def watch_call(rng):
    key = "admission-unwritten"
    watch = large_number(rng)
    create = {"key": Base64(b64(key)), "filters": [Enum("NODELETE", 1)], "watch_id": watch}
    return Call(
        path="/v3/watch",
        json={"create_request": create},
        grpc_method="etcdserverpb.Watch/Watch",
        fields={1: {1: key, 5: [1], 7: watch}},
        summary=without_header,
        is_stream=True,
        is_endless=True,
    )


def page_call(rng):
    return Call(path=rng.choice(["/version", "/health"]))


def large_number(rng):
    """Returns a number that ends with zeros, or one that a float would round."""
    return rng.choice([rng.randint(1, 999) * 10**15, rng.randrange(1 << 60, 1 << 63)])


def without_header(response):
    return {number: values for number, values in response.fields.items() if number != 1}


def grpc_result(call, message):
    return call.summary(protobuf.Message(message))


def json_result(value):
    """Removes whatever depends on the history of a cluster."""
    if isinstance(value, list):
        return [json_result(item) for item in value]
    if not isinstance(value, dict):
        return value
    left_out = ["header", "create_revision", "mod_revision", "version"]
    return {name: json_result(item) for name, item in value.items() if name not in left_out}


API_CALLS = [range_call, range_call, txn_call, lease_call, keepalive_call, watch_call]
