"""Writes, lists and watches through the apiserver until SIGTERM, and checks every response.

Use: witness.py NAMESPACE [PAUSE]     each writer waits PAUSE seconds between objects

Each writer creates a ConfigMap, updates it, and deletes every second one. We check that:
- After a write, a consistent list is at least as new as that write, and shows it.
- The watch has each acknowledged write once and in order, and its events lead to the final list.
- At the end, the store has the last acknowledged version of each object.

A failed write may or may not have been applied, so the writer abandons that object. Each output
line starts with `ack`, `failed` (a request or the watch), `WRONG` (a violation) or `summary`. The
exit code is 1 if there was a violation.
"""

import http.client
import itertools
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from apiserver import call, must, watch

PATH = f"/api/v1/namespaces/{sys.argv[1]}/configmaps"
WRITERS = 4
PAUSE = float(sys.argv[2]) if sys.argv[2:] else 0.02

ending = threading.Event()
acknowledged = []  # (version, type of the event, name); a deletion returns no version
expected = {}  # the last version of each object whose state is certain, or None if it was deleted
events = []  # as in `acknowledged`
watched = {}  # the version of each object according to the watch
gaps = []  # ranges of versions that the watch missed because of 410 Gone
failures, errors, times = [], [], []


def say(*words):
    sys.stdout.write(" ".join(map(str, words)) + "\n")
    sys.stdout.flush()


def failed(*words):
    failures.append(words)
    say("failed", time.strftime("%T"), *words)


def require(holds, *words):
    if not holds:
        errors.append(words)
        say("WRONG", *words)


def version_of(it):
    return int(it["metadata"]["resourceVersion"])


def versions(listed):
    return {it["metadata"]["name"]: version_of(it) for it in listed["items"]}


def request(method, path, body=None):
    """Returns the response, or None after a failure."""
    began = time.monotonic()
    status, response = call(method, path, body)
    times.append(time.monotonic() - began)
    if 200 <= status < 300:
        return response
    # Each object has a single writer, so a conflict or a 404 means that the store lost a write.
    require(method not in ("PUT", "DELETE") or status not in (404, 409), method, path, status)
    failed(method, path, status, response.get("message"))
    time.sleep(0.2)
    return None


def write(kind, name, method, path, body=None):
    """Writes, and checks the next list. Returns the response, or None after a failure."""
    last = expected.pop(name, None)
    response = request(method, path, body)
    if response is None:
        return None
    version = expected[name] = None if kind == "DELETED" else version_of(response)
    acknowledged.append((version, kind, name))
    say("ack", kind, name, version)
    if listed := request("GET", f"{PATH}?fieldSelector=metadata.name={name}"):
        is_current = versions(listed).get(name) == version and version_of(listed) >= (
            version or last + 1
        )
        require(
            is_current,
            f"a list at {version_of(listed)} has {versions(listed)} after {kind} {name} at {version}",
        )
    return response


def writer(number):
    for count in itertools.count():
        if ending.wait(PAUSE):
            return
        name = f"w{number}-{count}"
        it = write("ADDED", name, "POST", PATH, {"metadata": {"name": name}})
        it = it and write("MODIFIED", name, "PUT", f"{PATH}/{name}", {**it, "data": {"name": name}})
        if it and count % 2:
            write("DELETED", name, "DELETE", f"{PATH}/{name}")


def follow(version):
    """Watches like an informer: resumes after an error, and relists on 410 Gone."""
    while True:
        try:
            for event in watch(PATH, version, timeout=600):
                kind, it = event["type"], event["object"]
                if kind == "ERROR":
                    if it["code"] == 410:
                        listed = must("GET", PATH)
                        gaps.append(range(version + 1, version_of(listed) + 1))
                        version = version_of(listed)
                        watched.clear()
                        watched.update(versions(listed))
                    raise OSError(it["message"])
                name = it["metadata"]["name"]
                require(
                    version_of(it) > version,
                    f"the watch has {kind} {name} at {version_of(it)} after {version}",
                )
                require(
                    (kind == "ADDED") != (name in watched),
                    f"the watch has {kind} {name} out of turn",
                )
                version = watched[name] = version_of(it)
                if kind == "DELETED":
                    del watched[name]
                events.append((None if kind == "DELETED" else version, kind, name))
            failed("the watch has ended")
        except (OSError, ValueError, http.client.HTTPException) as error:
            failed("the watch:", error)
        time.sleep(0.5)


def check_the_end():
    must("POST", PATH, {"metadata": {"name": "last"}})
    final = versions(must("GET", PATH))
    deadline = time.monotonic() + 60
    while dict(watched) != final and time.monotonic() < deadline:
        time.sleep(0.1)
    require(
        watched == final,
        "the watch and the final list differ in",
        set(watched.items()) ^ set(final.items()),
    )
    seen = set(events)
    for version, kind, name in acknowledged:
        # A deletion has no version, so any gap excuses it. The final list still covers it.
        is_excused = any(version is None or version in gap for gap in gaps)
        require(
            (version, kind, name) in seen or is_excused,
            f"the watch missed {kind} {name} at {version}",
        )
    for name, version in expected.items():
        # A list comes from the apiserver's cache, but this request goes to the store.
        status, it = call("GET", f"{PATH}/{name}")
        stored = {200: lambda: version_of(it), 404: lambda: None}.get(
            status, lambda: f"the status {status}"
        )()
        require(
            stored == version == final.get(name),
            f"{name} is lost or changed: acknowledged {version}, stored {stored}",
        )


signal.signal(signal.SIGTERM, lambda *_: ending.set())
must("POST", "/api/v1/namespaces", {"metadata": {"name": sys.argv[1]}})
first = must("GET", PATH)
watched.update(versions(first))
threading.Thread(target=follow, args=[version_of(first)], daemon=True).start()
with ThreadPoolExecutor(WRITERS) as pool:
    list(pool.map(writer, range(WRITERS)))
check_the_end()
say(
    f"summary: {len(acknowledged)} writes acknowledged, {len(events)} events, {len(times)} requests, {len(failures)} failed,",
    f"the slowest took {max(times):.1f} s, {len(errors)} wrong",
)
sys.exit(bool(errors))
