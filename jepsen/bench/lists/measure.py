"""Measures one round of lists. Prints a tab-separated line per list: this script's arguments, the
kind of list, and its latency in milliseconds."""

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
    """Updates a lease continuously, as node heartbeats do, so that the store's revision stays ahead
    of the apiserver's watch cache for pods."""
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


# Ignore the status, because the lease already exists after the first round.
call("POST", LEASES, {"metadata": {"name": "busy"}})
threading.Thread(target=write, daemon=True).start()
must("GET", PODS)
measure("consistent, 20 to 40 ms apart", 75, 0.02)
measure("consistent, 250 to 500 ms apart", 15, 0.25)
measure("possibly stale, without the store", 25, 0.02, "?resourceVersion=0")
