"""Compares which parts of a `RangeStream` have keys, and which have the header, the count and
`more`. Kubernetes stops reading after the last key that it has asked for."""

import calls
from calls import Request
from sides import Comparison

PUTS_PER_TXN = 100


def compare(rng, pair, unique):
    prefix = b"/%016x/" % unique
    value = rng.randbytes(rng.choice([10, 1000, 600_000]))
    count = rng.randrange(1, 4) if len(value) > 1000 else rng.randrange(700)
    limit = rng.choice([0, count, count + 1, max(count - 1, 0), rng.randrange(count + 1)])
    request = Request(calls.RANGE_STREAM, calls.prefix_range(prefix) | {"limit": limit})
    role = rng.randrange(3)

    def observe(side):
        client = calls.Client(side.leader_first()[role])
        with client.connection:
            fill(client, prefix, count, value)
            call = client.begin(request)
            parts = [message["range_response"] for message in iter(call.receive, None)]
            client.call(calls.DELETE, calls.prefix_range(prefix))
        return form(parts)

    case = f"{request} of {count} values of {len(value)} bytes"
    yield Comparison("range-stream/parts", case, *pair.both(observe))


def fill(client, prefix, count, value):
    puts = [{"request_put": {"key": b"%s%d" % (prefix, n), "value": value}} for n in range(count)]
    step = 1 if len(value) > 1000 else PUTS_PER_TXN
    for first in range(0, count, step):
        client.call(calls.TXN, {"success": puts[first : first + step]})


def form(parts):
    """Leaves out where the parts are cut, which differs."""
    *earlier, last = parts
    return {
        "keys": sum(len(part.get("kvs", [])) for part in parts),
        "earlier parts have only keys": all(part.keys() == {"kvs"} for part in earlier),
        "fields of the last part": sorted(last),
        "count": last.get("count"),
    }
