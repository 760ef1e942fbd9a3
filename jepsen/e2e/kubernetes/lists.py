"""Checks the apiserver's guarantees for lists, watches and conflicts on a custom resource. Run by
everyday.sh."""

import itertools
import time

from apiserver import call, must, watch
from harness import check, end

PATH = "/apis/example.com/v1/namespaces/shop/things"


def thing(name, spec):
    return {
        "apiVersion": "example.com/v1",
        "kind": "Thing",
        "metadata": {"name": name},
        "spec": spec,
    }


def names(objects):
    return [it["metadata"]["name"] for it in objects]


def at(version, match="Exact"):
    return f"{PATH}?resourceVersionMatch={match}&resourceVersion={version}"


def before_compaction(read):
    """Calls `read`, retrying on 410 Gone. The apiserver compacts every ten seconds here, so on a
    slow machine an old version can disappear mid-test."""
    for attempt in range(5):
        try:
            return read(attempt)
        except OSError as error:
            if ": 410 " not in str(error):
                raise
    raise OSError("the version was compacted too early five times")


def pages(attempt):
    """Returns a full list, the first page of a paginated one, and the items of all its pages. An
    object on the last page is deleted after the first page is read."""
    whole = must("GET", PATH)["items"]
    page = first = must("GET", PATH + "?limit=50")
    must("DELETE", f"{PATH}/t{110 + attempt}")
    listed = list(page["items"])
    while page["metadata"].get("continue"):
        page = must("GET", f"{PATH}?limit=50&continue={page['metadata']['continue']}")
        listed += page["items"]
    return whole, first, listed


def exact(attempt):
    """Returns a version, the objects at that time, and a later list at that version."""
    version = must("POST", PATH, thing(f"early{attempt}", 0))["metadata"]["resourceVersion"]
    then = must("GET", PATH)["items"]
    must("POST", PATH, thing(f"late{attempt}", 0))
    return version, then, must("GET", at(version))["items"]


start = must("GET", PATH)["metadata"]["resourceVersion"]
made = [must("POST", PATH, thing(f"t{number:03}", number)) for number in range(120)]
events = itertools.islice(watch(PATH, start), len(made))
check("a watch from an old version has every event", [it["object"] for it in events] == made)

whole, first, listed = before_compaction(pages)
check("a page counts the rest", first["metadata"].get("remainingItemCount") == len(whole) - 50)
check("pages show one moment", names(listed) == names(whole))
version, then, listed = before_compaction(exact)
check("a list at an exact version", names(listed) == names(then))

must("PUT", PATH + "/t000", {**made[0], "spec": 1})
check(
    "an update of an old version is a conflict",
    call("PUT", PATH + "/t000", {**made[0], "spec": 2})[0] == 409,
)
check("a version of the future times out", call("GET", at(99999999, "NotOlderThan"))[0] == 504)
status, response = call("POST", PATH, thing("huge", "x" * 1_700_000))
check(
    "an object over the store's limit is rejected",
    "request is too large" in response.get("message", ""),
    f"({status})",
)

deadline = time.monotonic() + 120
while (status := call("GET", at(version))[0]) == 200 and time.monotonic() < deadline:
    time.sleep(1)
check("a compacted version is gone", status == 410, f"({status})")
end()
