"""Runs the traffic of traffic.py on both sides, and compares what watch_rules.py finds."""

import itertools

import calls
import harness
import traffic
from sides import TIMEOUT_SECONDS, Comparison
from watch_rules import RULES, Event, Findings, Log, Stream


def compare(rng, pair, unique):
    plan = traffic.Generator(rng, unique).draw()
    ours, theirs = pair.both(lambda side: Run(plan, side).findings_of_plan())
    case = describe(plan)
    for rule in RULES:
        yield Comparison(rule, case, ours.violations[rule], [])
        # The control: a rule that etcd breaks is wrong, or is a listed difference.
        yield Comparison(f"{rule}/in-etcd", case, [], theirs.violations[rule])
    for name in sorted(ours.facts.keys() | theirs.facts.keys()):
        yield Comparison(name, case, ours.facts[name], theirs.facts[name])


def describe(plan):
    history = sum(len(wave) for wave in plan.history)
    bursts = [sum(len(wave) for wave in burst.waves) for burst in plan.bursts]
    lines = [f"{history} writes, compaction at {plan.compaction}, then bursts of {bursts} writes"]
    lines += [f"stream {index}: {stream}" for index, stream in enumerate(plan.streams)]
    return "\n            ".join(lines)


class Run:
    """One plan on one side. It alternates between writing, and reading the streams."""

    def __init__(self, plan, side):
        self.plan = plan
        self.members = side.leader_first()
        self.clients = [calls.Client(member) for member in self.members]
        self.findings = Findings()
        self.log = Log()
        # An unfiltered watch, from which the log is filled.
        self.recorder = calls.GRPC.call(self.members[0], calls.WATCH)
        self.streams = []

    def findings_of_plan(self):
        try:
            self.write_history()
            self.open_streams(during_burst=False)
            self.drain()
            for index, burst in enumerate(self.plan.bursts):
                self.run_burst(index, burst)
            for stream in self.streams:
                stream.await_progress()
                stream.check_chunks()
        except (TimeoutError, ConnectionError) as error:
            self.findings.violations["watch/stalls"].append(repr(error))
        finally:
            self.clean_up()
        return self.findings

    def clean_up(self):
        self.recorder.connection.close()
        for stream in self.streams:
            stream.call.connection.close()
        self.clients[0].call(calls.DELETE, calls.prefix_range(self.plan.prefix))
        for client in self.clients:
            client.connection.close()

    def write_history(self):
        self.recorder.send({"create_request": calls.prefix_range(self.plan.prefix)})
        calls.result(self.recorder)
        for wave in self.plan.history:
            self.finish(self.begin(wave))
        self.update_log()
        if self.plan.compaction is not None:
            first = self.log.events[0].revision
            self.log.compacted = first + int(self.plan.compaction * (self.log.revision + 1 - first))
            self.clients[0].call(calls.COMPACT, {"revision": self.log.compacted})
        self.wait_for_members()

    def open_streams(self, during_burst):
        for index, plan in enumerate(self.plan.streams):
            if plan.opens_during_burst == during_burst:
                member = self.members[plan.member]
                self.streams.append(
                    Stream(f"stream {index}", plan, member, self.log, self.findings)
                )

    def run_burst(self, index, burst):
        *earlier_waves, wave = burst.waves
        for earlier in earlier_waves:
            self.finish(self.begin(earlier))
        half = len(wave) // 2
        in_flight = self.begin(wave[:half])
        if index == 0:
            self.open_streams(during_burst=True)
        self.cancel(lambda plan: plan.cancel_during == index)
        for stream in self.streams:
            stream.request_progress()
        in_flight += self.begin(wave[half:])
        self.finish(in_flight)
        if burst.expiring:
            self.wait_until_empty(burst.expiring)
        self.update_log()
        self.wait_for_members()
        self.drain()
        self.cancel(lambda plan: plan.cancel_after == index)
        self.drain()

    def begin(self, requests):
        """Spreads the requests over the members."""
        clients = itertools.cycle(self.clients)
        return [client.begin(request) for client, request in zip(clients, requests)]

    def finish(self, in_flight):
        for call in in_flight:
            try:
                calls.result(call)
            except calls.CallFailed as error:
                # On a slow machine, a lease of one second can expire before it gets its keys.
                if "lease not found" not in str(error):
                    raise

    def cancel(self, is_due):
        for stream in self.streams:
            for watcher in stream.watchers:
                if is_due(watcher.plan):
                    stream.cancel(watcher)

    def wait_until_empty(self, keys):
        def is_empty():
            return "count" not in self.clients[0].call(calls.RANGE, keys)

        if not harness.until(is_empty, TIMEOUT_SECONDS):
            raise TimeoutError("the leases do not expire")

    def update_log(self):
        """Writes a marker, and records all events up to it."""
        marker = self.clients[0].call(calls.PUT, {"key": self.plan.prefix + b"marker"})
        while not self.log.events or self.log.revision < marker["header"]["revision"]:
            self.log.events += map(Event.of, calls.result(self.recorder)["events"])

    def wait_for_members(self):
        """A linearizable read returns when the member has applied all writes."""
        for member in {stream.member for stream in self.plan.streams}:
            self.clients[member].call(calls.RANGE, {"key": self.plan.prefix})

    def drain(self):
        for stream in self.streams:
            stream.drain()
