"""Turns the lines of measure.py into a Markdown table."""

import collections
import statistics
import sys

rows = collections.defaultdict(lambda: collections.defaultdict(list))
for line in sys.stdin:
    size, server, kind, milliseconds = line.split("\t")
    rows[size, kind][server].append(float(milliseconds))

print(
    "| members | lists | count | Mainstay, median | p90 | etcd, median | p90 | ratio of the medians |"
)
print("|--:|---|--:|--:|--:|--:|--:|--:|")
for (size, kind), times in rows.items():
    ours, theirs = (
        [statistics.median(it), statistics.quantiles(it, n=10)[-1]]
        for it in (times["mainstay"], times["etcd"])
    )
    cells = [
        size,
        kind,
        len(times["etcd"]),
        *(f"{it:.1f} ms" for it in ours + theirs),
        f"{ours[0] / theirs[0]:.2f}",
    ]
    print("|", " | ".join(map(str, cells)), "|")
