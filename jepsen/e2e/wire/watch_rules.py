"""Reads a watch stream, and checks each response against the store's events.

What depends on timing is checked by rules. What must be equal on both sides is recorded as a fact.
"""

import collections
from dataclasses import dataclass, field

import calls

RULES = [
    # A watcher that keeps up gets one response per revision, with that revision in its header.
    "watch/one-revision-per-response",
    # A short history is one response, with the current revision in its header.
    "watch/short-history",
    # A header lies between the last event that was sent and the next one.
    "watch/header-passes-event",
    "watch/header-passes-event-after-1000-revisions",
    "watch/header-goes-back",
    "watch/header-fields",
    # Events and progress come between `created` and `canceled`.
    "watch/order",
    "watch/events",
    "watch/fragments",
    # Progress comes only on request, and not before the start revision.
    "watch/progress",
    "watch/one-chunk-per-message",
    "watch/stalls",
]

# The ID of rejections, and of the progress of a whole stream.
NO_WATCHER = -1
# Well below the 256 KiB and the 1,000 revisions at which Mainstay cuts a history.
SHORT_HISTORY_BYTES = 100_000
SHORT_HISTORY_REVISIONS = 500


@dataclass(frozen=True)
class Event:
    revision: int
    key: bytes
    # 0 is a put and 1 a deletion, as in the filters of a request.
    type: int
    value_bytes: int

    @staticmethod
    def of(message):
        kv = message["kv"]
        return Event(
            kv["mod_revision"], kv["key"], message.get("type", 0), len(kv.get("value", ""))
        )


class Findings:
    def __init__(self):
        # By rule, a description of each violation.
        self.violations = collections.defaultdict(list)
        # By the name of the difference, and then by the watcher that it is about.
        self.facts = collections.defaultdict(dict)


class Log:
    """All events of the seed. Nothing is written while streams are read, so no response is ahead of
    the log."""

    def __init__(self):
        self.events = []
        self.compacted = 0

    @property
    def revision(self):
        return self.events[-1].revision

    def is_short_from(self, start):
        size = sum(100 + it.value_bytes for it in self.events if it.revision >= start)
        return size < SHORT_HISTORY_BYTES and self.revision - start < SHORT_HISTORY_REVISIONS


@dataclass
class Watcher:
    name: str
    plan: object
    # The revision of the first event that it may get.
    start: int
    # Its `created` response gives the ID.
    id: int | None = None
    # The events of the log that match, and how many of them have arrived.
    expected: list = field(default_factory=list)
    received: int = 0
    # The highest revision in the header of its events and progress.
    header: int = 0
    notified_revision: int = 0
    # Is known to get new events as they happen, and no longer from the history.
    keeps_up: bool = False
    is_cancel_sent: bool = False
    is_canceled: bool = False
    is_compacted: bool = False
    fragments: list = field(default_factory=list)

    def matches(self, event):
        request = self.plan.request
        end = request.get("range_end", request["key"] + b"\0")
        is_filtered = event.type in request.get("filters", [])
        return (
            request["key"] <= event.key < end and event.revision >= self.start and not is_filtered
        )

    @property
    def is_active(self):
        return self.id is not None and not self.is_canceled and not self.is_cancel_sent


class Stream:
    def __init__(self, name, plan, member, log, findings):
        self.name = name
        self.plan = plan
        self.log = log
        self.findings = findings
        self.call = plan.transport.call(member, calls.WATCH)
        self.watchers = []
        # The revision of the last response to a progress request.
        self.progress = 0
        # Writes were in flight when the last request was sent, so its revision can't be predicted.
        self.is_racing = plan.opens_during_burst
        # The revision at which the stream was opened.
        self.opened = log.revision
        for watcher_plan in plan.watchers:
            self.create(watcher_plan)
        self.request_progress()

    # -- Requests

    def create(self, plan):
        first = self.log.events[0].revision
        start_revision = {
            "now": 0,
            "past": first + int(plan.position * (self.opened + 1 - first)),
            "future": self.opened + 1 + int(plan.position * 10),
            "negative": -1,
        }[plan.start]
        name = f"watcher {len(self.watchers)} of {self.name}"
        watcher = Watcher(name, plan, start=start_revision or self.opened + 1)
        watcher.keeps_up = watcher.start > self.opened
        self.watchers.append(watcher)
        self.call.send({"create_request": plan.request | {"start_revision": start_revision}})

    def cancel(self, watcher):
        if watcher.is_active:
            watcher.is_cancel_sent = True
            self.call.send({"cancel_request": {"watch_id": watcher.id}})

    def request_progress(self):
        if self.plan.requests_progress:
            self.call.send({"progress_request": {}})

    # -- Waiting

    def drain(self):
        """Reads until each watcher has all that it must get."""
        for watcher in self.watchers:
            watcher.expected = [it for it in self.log.events if watcher.matches(it)]
        while not all(self.has_everything(it) for it in self.watchers):
            self.read()
        for watcher in self.watchers:
            watcher.keeps_up |= self.has_left_history(watcher)

    def has_everything(self, watcher):
        if watcher.is_canceled:
            return True
        must_be_canceled = watcher.is_cancel_sent or watcher.start < self.log.compacted
        if watcher.id is None or must_be_canceled:
            return False
        return watcher.received >= len(watcher.expected) and not watcher.fragments

    def has_left_history(self, watcher):
        """A server may still be searching the history, unless it has sent the end of it."""
        if not watcher.expected:
            return False
        is_single_response = not self.is_racing and self.log.revision == self.opened
        if is_single_response and self.log.is_short_from(watcher.start):
            return True
        return watcher.expected[-1].revision == self.log.revision

    def await_progress(self):
        """Reads until the stream and its watchers have reported the current revision."""
        active = [it for it in self.watchers if it.is_active]
        ready = [it for it in active if it.keeps_up and it.start <= self.log.revision]
        # etcd ignores a request unless all watchers are ready, including those that it compacted.
        is_answered = (
            active and ready == active and not any(it.is_compacted for it in self.watchers)
        )
        if self.plan.requests_progress and is_answered:
            self.request_progress()
            while self.progress < self.log.revision:
                self.read()
        for watcher in ready:
            wants_progress = watcher.plan.request.get("progress_notify")
            while wants_progress and watcher.notified_revision < self.log.revision:
                self.read()

    def check_chunks(self):
        if self.plan.transport.is_http1:
            sizes = self.call.misframed_chunks()
            self.require("watch/one-chunk-per-message", not sizes, self, f"chunks of {sizes} bytes")

    # -- Responses

    def require(self, rule, holds, subject, details):
        if not holds:
            self.findings.violations[rule].append(f"{subject.name}: {details}")

    def read(self):
        response = self.call.receive()
        if response is None or "error" in response:
            raise ConnectionError(f"{self.name} ended: {response or self.call.response.trailers}")
        header = response["header"]
        is_complete = {"cluster_id", "member_id", "raft_term"} <= header.keys()
        self.require("watch/header-fields", is_complete, self, header)
        id = response.get("watch_id", 0)
        if response.get("created"):
            self.on_created(id, response)
        elif id == NO_WATCHER:
            self.on_stream_progress(header["revision"])
        else:
            self.on_watcher_response(id, response)

    def on_watcher_response(self, id, response):
        watcher = next((it for it in self.watchers if it.id == id and not it.is_canceled), None)
        self.require("watch/order", watcher, self, f"no such watcher: {calls.abridged(response)}")
        if watcher is None:
            return
        if response.get("canceled"):
            self.on_canceled(watcher, response)
        elif "events" in response:
            self.on_fragment(watcher, response)
        else:
            self.on_notification(watcher, response["header"]["revision"])

    def on_created(self, id, response):
        watcher = next(it for it in self.watchers if it.id is None)
        watcher.id = id
        watcher.is_canceled = bool(response.get("canceled"))
        self.record("watch/created", watcher, response, self.is_racing)

    def on_canceled(self, watcher, response):
        watcher.is_canceled = True
        watcher.is_compacted = "compact_revision" in response
        is_racing = watcher.plan.cancel_during is not None and not watcher.is_compacted
        self.record("watch/canceled", watcher, response, is_racing)

    def record(self, name, watcher, response, is_racing):
        """Records the response, with its revisions relative to those of this side."""
        fact = dict(response)
        revision = fact.pop("header").get("revision")
        if revision is not None:
            fact["revisions behind"] = "any" if is_racing else self.log.revision - revision
        if "compact_revision" in fact:
            fact["compact_revision"] -= self.log.compacted
        self.findings.facts[name][watcher.name] = fact

    def on_stream_progress(self, revision):
        self.progress = revision
        self.require("watch/progress", self.plan.requests_progress, self, "it was not requested")
        for watcher in self.watchers:
            if watcher.is_active:
                self.check_progress(watcher, revision)

    def on_notification(self, watcher, revision):
        watcher.notified_revision = revision
        is_requested = watcher.plan.request.get("progress_notify")
        self.require("watch/progress", is_requested, watcher, "it was not requested")
        self.check_progress(watcher, revision)

    def check_progress(self, watcher, revision):
        is_early = watcher.plan.start == "future" and revision < watcher.start
        details = f"r{revision} is before the start, r{watcher.start}"
        self.require("watch/progress", not is_early, watcher, details)
        self.check_header(watcher, revision, "watch/header-passes-event")

    def on_fragment(self, watcher, response):
        """A response that is not cut counts as its own last fragment."""
        watcher.fragments.append(response)
        if response.get("fragment"):
            is_allowed = watcher.plan.request.get("fragment")
            self.require("watch/fragments", is_allowed, watcher, "they were not requested")
            return
        fragments = watcher.fragments
        watcher.fragments = []
        headers = {it["header"]["revision"] for it in fragments}
        self.require("watch/fragments", len(headers) == 1, watcher, f"the headers have {headers}")
        if len(fragments) > 1 and watcher.keeps_up:
            counts = [len(it["events"]) for it in fragments]
            self.findings.facts["watch/events-per-fragment"][watcher.name] = counts
        events = [Event.of(event) for it in fragments for event in it["events"]]
        self.on_events(watcher, events, response["header"]["revision"])

    def on_events(self, watcher, events, header):
        revisions = sorted({it.revision for it in events})
        details = f"r{revisions[0]} to r{revisions[-1]} with the header r{header}"
        expected = watcher.expected[watcher.received : watcher.received + len(events)]
        self.require("watch/events", events == expected, watcher, f"{details} are not the next")
        self.require("watch/header-goes-back", header >= revisions[-1], watcher, details)
        watcher.received += len(events)
        if watcher.keeps_up:
            self.require("watch/one-revision-per-response", revisions == [header], watcher, details)
        elif not self.is_racing and self.log.revision == self.opened:
            self.on_history(watcher, events, header, details)
        suffix = "-after-1000-revisions" if self.is_etcds_batch(watcher, header) else ""
        self.check_header(watcher, header, f"watch/header-passes-event{suffix}")

    def is_etcds_batch(self, watcher, header):
        return not watcher.keeps_up and header - watcher.start >= 1000

    def on_history(self, watcher, events, header, details):
        if self.log.is_short_from(watcher.start):
            is_whole = events == watcher.expected and header == self.opened
            self.require("watch/short-history", is_whole, watcher, f"{details} at r{self.opened}")
            return
        parts = self.findings.facts["watch/parts-of-long-history"].setdefault(watcher.name, [])
        parts.append({"events": len(events), "revisions behind": self.opened - header})

    def check_header(self, watcher, header, rule):
        details = f"r{header} follows r{watcher.header}"
        self.require("watch/header-goes-back", header >= watcher.header, watcher, details)
        watcher.header = header
        if watcher.received < len(watcher.expected):
            pending = watcher.expected[watcher.received].revision
            self.require(
                rule, header < pending, watcher, f"r{header} comes before event r{pending}"
            )
