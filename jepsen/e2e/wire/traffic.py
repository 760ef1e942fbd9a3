"""Draws the writes and the watchers of one seed."""

from dataclasses import dataclass, field

import calls
from calls import Request

# etcd merges revisions once 128 responses wait for a stream. A burst stays below that, even if
# each write reaches each watcher.
WATCHERS_MAX = 4
WRITES_MAX = 20


@dataclass
class WatcherPlan:
    # The create request, without its start revision.
    request: dict
    # "now", "past", "future" or "negative".
    start: str
    # From 0 to 1: where the start revision lies in the history, or in the next 10 revisions.
    position: float
    # The index of the burst during or after which the client cancels the watcher.
    cancel_during: int | None = None
    cancel_after: int | None = None


@dataclass
class StreamPlan:
    transport: calls.Transport
    # 0 is the leader.
    member: int
    watchers: list
    # Otherwise, the stream opens before the first burst, while nothing is written.
    opens_during_burst: bool
    requests_progress: bool


@dataclass
class Burst:
    # Lists of requests. Those of one list are sent concurrently.
    waves: list
    # The burst lasts until this range is empty.
    expiring: dict | None = None


@dataclass
class Plan:
    prefix: bytes
    # Waves that are written before any stream opens. Their events are the same on both sides.
    history: list = field(default_factory=list)
    # From 0 to 1: where the history is compacted.
    compaction: float | None = None
    bursts: list = field(default_factory=list)
    streams: list = field(default_factory=list)


class Generator:
    def __init__(self, rng, unique):
        """`unique` is a number that no earlier run has used for keys or leases."""
        self.rng = rng
        self.plan = Plan(prefix=b"/%016x/" % unique)
        self.last_lease = unique

    def draw(self):
        rng = self.rng
        plan = self.plan
        plan.history = [[self.write()] for _ in range(rng.randint(1, 5))]
        plan.bursts = [Burst([self.writes()]) for _ in range(rng.choice([1, 1, 1, 2]))]
        if rng.random() < 0.15:
            plan.compaction = rng.random()
        plan.streams = [self.stream() for _ in range(rng.randint(1, 2))]
        weights = {
            self.add_nothing: 68,
            self.add_revoked_leases: 10,
            self.add_expiring_leases: 5,
            self.add_large_history: 8,
            self.add_long_history: 2,
            self.add_large_deletion: 4,
            self.add_fragments: 3,
        }
        add = rng.choices(list(weights), list(weights.values()))[0]
        add()
        return plan

    # -- Writes

    def key(self):
        return self.plan.prefix + self.rng.choice([b"a/", b"b/"]) + b"%d" % self.rng.randrange(3)

    def put(self, key, size):
        return {"key": key, "value": self.rng.randbytes(size)}

    def write(self):
        kind = self.rng.choices(["put", "txn", "delete", "range"], [6, 2, 1, 1])[0]
        if kind == "put":
            size = self.rng.choices([0, 20, 1500, 6000, 70_000], [5, 70, 12, 12, 1])[0]
            return Request(calls.PUT, self.put(self.key(), size))
        if kind == "txn":
            keys = sorted({self.key() for _ in range(4)})
            return transaction([self.put(key, 20) for key in keys])
        if kind == "delete":
            return Request(calls.DELETE, {"key": self.key()})
        return Request(calls.DELETE, calls.prefix_range(self.key()[:-1]))

    def writes(self, most=WRITES_MAX):
        return [self.write() for _ in range(self.rng.randint(2, most))]

    # -- Watchers

    def stream(self):
        transport = self.rng.choice(calls.TRANSPORTS)
        opens_during_burst = self.rng.random() < 0.2
        count = 1 if transport.is_http1 else self.rng.randint(1, WATCHERS_MAX)
        watchers = [self.watcher() for _ in range(count)]
        for watcher in watchers:
            if opens_during_burst:
                watcher.start = "past"
            elif not transport.is_http1:
                self.draw_cancel(watcher)
        return StreamPlan(
            transport=transport,
            member=self.rng.randrange(3),
            watchers=watchers,
            opens_during_burst=opens_during_burst,
            requests_progress=not transport.is_http1 and self.rng.random() < 0.5,
        )

    def watcher(self):
        rng = self.rng
        prefix = self.plan.prefix
        ranges = [
            calls.prefix_range(prefix),
            calls.prefix_range(prefix + b"a/"),
            {"key": self.key()},
            {"key": prefix + b"b", "range_end": prefix + b"a"},
        ]
        request = rng.choices(ranges, [20, 10, 5, 1])[0]
        request["prev_kv"] = rng.random() < 0.4
        request["fragment"] = rng.random() < 0.3
        request["progress_notify"] = rng.random() < 0.15
        request["filters"] = rng.choices([[], [0], [1], [0, 1]], [20, 4, 4, 1])[0]
        # 0 lets the server choose, and an ID that is in use is rejected.
        request["watch_id"] = rng.choice([0, 0, 0, 0, 1, 7])
        start = rng.choices(["now", "past", "future", "negative"], [20, 15, 4, 1])[0]
        return WatcherPlan(request, start, rng.random())

    def draw_cancel(self, watcher):
        burst = self.rng.randrange(len(self.plan.bursts))
        when = self.rng.choices(["never", "during", "after"], [4, 1, 1])[0]
        if when == "during":
            watcher.cancel_during = burst
        if when == "after":
            watcher.cancel_after = burst

    def ensure_watcher(self, start, **options):
        """Replaces a stream by one that is sure to see the rare traffic of this seed."""
        request = calls.prefix_range(self.plan.prefix) | options
        stream = self.stream()
        stream.watchers = [WatcherPlan(request, start, position=0)]
        stream.opens_during_burst = False
        self.plan.streams[-1] = stream
        self.plan.compaction = None

    # -- Rare traffic, of which a seed has one kind

    def add_nothing(self):
        pass

    def add_revoked_leases(self):
        waves = self.leased_keys(ttl=600)
        revocations = [Request(calls.REVOKE, {"ID": grant.message["ID"]}) for grant in waves[0]]
        self.plan.bursts.append(Burst([*waves, revocations + self.writes(most=8)]))

    def add_expiring_leases(self):
        leased = calls.prefix_range(self.plan.prefix + b"a/leased/")
        self.plan.bursts.append(Burst(self.leased_keys(ttl=1), expiring=leased))
        self.ensure_watcher("now")

    def leased_keys(self, ttl):
        """Returns a wave of grants, and a wave that attaches keys."""
        grants = []
        writes = []
        for index in range(self.rng.randint(1, 4)):
            self.last_lease += 1
            grants.append(Request(calls.GRANT, {"ID": self.last_lease, "TTL": ttl}))
            count = self.rng.randint(1, 3)
            keys = [self.plan.prefix + b"a/leased/%d/%d" % (index, it) for it in range(count)]
            writes.append(transaction([{"key": key, "lease": self.last_lease} for key in keys]))
        return [grants, writes]

    def add_large_history(self):
        for _ in range(self.rng.randint(6, 10)):
            self.plan.history.append([Request(calls.PUT, self.put(self.key(), 60_000))])
        self.plan.history.append([self.write()])
        self.ensure_watcher("past", filters=self.rng.choice([[], [1]]))

    def add_long_history(self):
        put = Request(calls.PUT, self.put(self.key(), 1))
        self.plan.history += [[put] * 105] * 10
        self.ensure_watcher("past")

    def add_large_deletion(self):
        many = self.plan.prefix + b"b/many/"
        puts = [{"key": many + b"%d" % index} for index in range(2100)]
        fill = [transaction(puts[first : first + 128]) for first in range(0, len(puts), 128)]
        deletion = Request(calls.DELETE, calls.prefix_range(many))
        small = [Request(calls.PUT, self.put(self.key(), 20)) for _ in range(12)]
        self.plan.bursts += [Burst([fill]), Burst([[deletion, *small]])]
        self.ensure_watcher("now")

    def add_fragments(self):
        """The deletion's previous values exceed the 2 MiB above which etcd makes fragments."""
        large = self.plan.prefix + b"b/large/"
        puts = [Request(calls.PUT, self.put(large + b"%d" % index, 450_000)) for index in range(5)]
        deletion = Request(calls.DELETE, calls.prefix_range(large))
        self.plan.bursts.append(Burst([puts, [deletion]]))
        self.ensure_watcher("now", prev_kv=True, fragment=self.rng.random() < 0.8)


def transaction(puts):
    return Request(calls.TXN, {"success": [{"request_put": put} for put in puts]})
