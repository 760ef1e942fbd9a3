#!/usr/bin/env python3
"""Draws the throughput ratios from the output of scripts/bench as an SVG bar chart.

Use: chart.py < jepsen/BENCH.md > jepsen/bench/rates.svg
"""

import re
import sys

# The chart shows the cases with three members and mTLS.
row = r"^\| (.+?), mTLS \| \d+ \| \d+ \| \*\*([\d.]+)\*\* \|"
rows = [(name, float(ratio)) for name, ratio in re.findall(row, sys.stdin.read(), re.M)]
bottom = 50 + 22 * len(rows)
x = lambda ratio: round(240 + 180 * ratio)
print(
    f'<svg xmlns="http://www.w3.org/2000/svg" width="860" height="{bottom + 26}" font-family="sans-serif" font-size="13">',
    '<rect width="100%" height="100%" fill="white"/>',
    """<text x="12" y="24" font-weight="bold">Mainstay's rate divided by etcd's (three members with
    mTLS; etcd wins below 1)</text>""",
    sep="",
)
print(
    *(
        f'<path d="M{x(t)} 40V{bottom}" stroke="#bbb"/><text x="{x(t)}" y="{bottom + 16}" text-anchor="middle">{t}×</text>'
        for t in range(4)
    ),
    sep="",
)
for place, (name, ratio) in enumerate(rows):
    y, (left, right) = 58 + 22 * place, (x(0), x(ratio))
    print(
        f'<text x="12" y="{y}">{name}</text><text x="{right + 6}" y="{y}">{ratio:.2f}</text>'
        f'<rect x="{left}" y="{y - 12}" width="{right - left}" height="15" fill="{"#0072b2" if ratio >= 1 else "#d55e00"}"/>'
    )
print("</svg>")
