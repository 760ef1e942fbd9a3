"""Turns the lines of measure.py into a Markdown table."""

import collections
import statistics
import sys

rows = collections.defaultdict(lambda: collections.defaultdict(list))
for line in sys.stdin:
    size, server, kind, milliseconds = line.split("\t")
    rows[size, kind][server].append(float(milliseconds))

print("| members | lists | count | median ms ours | etcd | × | p90 ms ours | etcd |")
print("|--:|---|--:|--:|--:|--:|--:|--:|")
for (size, kind), times in rows.items():
    both = [times["mainstay"], times["etcd"]]
    ours, etcd = map(statistics.median, both)
    cells = [size, kind, len(times["etcd"]), f"{ours:.1f}", f"{etcd:.1f}", f"**{etcd / ours:.2f}**"]
    cells += [f"{statistics.quantiles(it, n=10)[-1]:.1f}" for it in both]
    print("|", " | ".join(map(str, cells)), "|")
