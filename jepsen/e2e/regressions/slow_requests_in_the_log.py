#!/usr/bin/env python3
"""An operator finds an expensive list by the counts and sizes in the log lines "apply request took
too long". They must describe the response that the client got, also if that is large enough to be
sent in pieces."""

import json
import os
import re
import subprocess
import sys

import harness
from harness import Member, b64, check, end, until

sys.path.append(os.path.join(os.path.dirname(__file__), "../wire"))
from protobuf import Message, encode

# etcd measures a response before it adds the cluster, the member and the term to the header.
HEADER_BYTES_MAX = 30
# Fields of a RangeRequest, by their numbers.
OPTIONS = {
    "plain": {},
    "limited": {3: 15},
    "sorted": {5: 2, 6: 3},
    "keys_only": {8: True},
    "count_only": {9: True},
}


def grpc(method, request):
    """Returns the response's messages, encoded."""
    message = encode(request)
    command = ["curl", "--silent", "--http2-prior-knowledge", "--data-binary", "@-"]
    command += ["--header", "content-type: application/grpc"]
    command += [f"{member.url}/etcdserverpb.KV/{method}"]
    body = subprocess.check_output(command, input=b"\0" + len(message).to_bytes(4, "big") + message)
    messages = []
    while body:
        length = 5 + int.from_bytes(body[1:5], "big")
        messages.append(body[5:length])
        body = body[length:]
    return messages


def logged():
    """Returns the field `response` of each line about a slow request."""
    with open(f"{harness.dir}/{member.port}.log") as log:
        lines = [line for line in log if "apply request took too long" in line]
    return [json.loads(line)["response"] for line in lines if line.endswith("\n")]


def check_line(what, index, counts, size):
    # The keys in the response to a write are read after it was applied, and have their own line.
    until(lambda: "size:" in "".join(logged()[index:]), seconds=30)
    line = "".join(logged()[index:])
    logged_counts = [int(it) for it in re.findall(r"range_response_count:(\d+)", line)]
    logged_sizes = [int(it) for it in re.findall(r"size:(\d+)", line)]
    is_size_right = len(logged_sizes) == 1 and 0 <= size - logged_sizes[0] <= HEADER_BYTES_MAX
    check(f"{what}: the log has {counts} keys", logged_counts == counts, line)
    check(f"{what}: the log has {size} bytes", is_size_right, line)


def count_keys(range_response):
    return len(range_response.messages(2))


def check_range(what, request):
    index = len(logged())
    (response,) = grpc("Range", request)
    check_line(what, index, [count_keys(Message(response))], len(response))


def check_json(what, request):
    index = len(logged())
    (response,) = grpc("Range", request)
    until(lambda: len(logged()) > index)
    listed = member.post("kv/range", {"key": b64(request[1]), "range_end": b64(request[2])})
    check_line(what, index + 1, [len(listed["kvs"])], len(response))


def check_read_only_txn(what, request):
    index = len(logged())
    (response,) = grpc("Txn", {2: [{1: request}, {1: request | OPTIONS["limited"]}]})
    counts = [count_keys(it.message(1)) for it in Message(response).messages(3)]
    check_line(what, index, counts, len(response))


def check_writing_txn(what, request):
    index = len(logged())
    (response,) = grpc("Txn", {2: [{1: request}, {2: {1: "other"}}]})
    check_line(what, index, [], len(response))


def check_stream(what, request):
    """etcd logs no streams, so the next line is that of the next request."""
    index = len(logged())
    check(f"{what}: the stream has a response", grpc("RangeStream", request))
    (response,) = grpc("Range", {1: "absent"})
    check_line(f"the request after {what}", index, [0], len(response))


def fill(prefix, count, value_bytes):
    """Returns the request that lists the new keys."""
    for first in range(0, count, 10):
        index = len(logged())
        keys = [f"{prefix}/{number}" for number in range(first, first + 10)]
        grpc("Txn", {2: [{2: {1: key, 2: os.urandom(value_bytes)}} for key in keys]})
        until(lambda: len(logged()) > index)
    return {1: f"{prefix}/", 2: f"{prefix}0"}


member = Member("--warning-apply-duration=1us")
# The line about a last request shows that those of the start have been written.
member.post("kv/txn", {"success": [{"request_range": {"key": b64("absent")}}]})
until(lambda: logged() and logged()[-1].startswith("responses:"))
for name, request in {"small": fill("s", 20, 10), "large": fill("l", 40, 100_000)}.items():
    for option, fields in OPTIONS.items():
        check_range(f"a {name} range, {option}", request | fields)
    check_json(f"a {name} range through JSON", request)
    check_read_only_txn(f"{name} ranges in a transaction", request)
    check_writing_txn(f"a {name} range beside a put", request)
    check_stream(f"a {name} RangeStream", request)
end()
