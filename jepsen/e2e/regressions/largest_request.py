#!/usr/bin/env python3
"""The default --max-request-bytes lets in the largest put that etcd accepts. Our log entries are
longer than etcd's, and the difference must not count."""

from harness import Member, b64, check, end

# With the key "huge", etcd 3.7 accepts a value of this size, and sometimes one byte less.
LARGEST_BYTES = 1_572_837

member = Member()


def error_of_put(size):
    _, error = member.timed("kv/put", {"key": b64("huge"), "value": b64("x" * size)})
    return error


error = error_of_put(LARGEST_BYTES)
check("etcd's largest value is accepted", not error, error)
check("a slightly larger one is not", "request is too large" in error_of_put(LARGEST_BYTES + 100))
end()
