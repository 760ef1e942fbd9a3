"""Measures one round of lists. Each line has the arguments, the kind of list and its milliseconds,
separated by tabs."""

import os
import random
import sys
import threading
import time
import traceback

from apiserver import MERGE_PATCH, call, must

LEASES = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
PODS = "/api/v1/namespaces/default/pods"


def write():
    """Keeps the store's revision ahead of the apiserver's cache of pods, as the heartbeats of nodes
    do."""
    try:
        while True:
            must(
                "PATCH",
                LEASES + "/busy",
                {"spec": {"holderIdentity": str(time.time())}},
                MERGE_PATCH,
            )
            time.sleep(0.02)
    except OSError:
        # Without writes, the lists would be fast on any store.
        traceback.print_exc()
        os._exit(1)


def measure(kind, count, pause, query=""):
    for _ in range(count):
        time.sleep(random.uniform(pause, 2 * pause))
        began = time.perf_counter()
        must("GET", PODS + query)
        print(*sys.argv[1:], kind, (time.perf_counter() - began) * 1000, sep="\t")


# The lease exists from the second round on.
call("POST", LEASES, {"metadata": {"name": "busy"}})
threading.Thread(target=write, daemon=True).start()
must("GET", PODS)
measure("consistent, 20 to 40 ms apart", 75, 0.02)
measure("consistent, 250 to 500 ms apart", 15, 0.25)
measure("possibly stale, without the store", 25, 0.02, "?resourceVersion=0")
