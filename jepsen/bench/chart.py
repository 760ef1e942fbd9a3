#!/usr/bin/env python3
"""Draws the rate ratios in the output of scripts/bench as an SVG image. Use: chart.py < jepsen/BENCH.md > jepsen/bench/rates.svg"""
import math
import re
import sys

# The light client's rows repeat those of the gRPC client with higher ratios. A fixed rate has no ratio to show.
rows = [(name.replace(", gRPC client", ""), float(ratio))
        for name, ratio in re.findall(r"^\| (.+?) \| \d+ \| \d+ \| \*\*([\d.]+)\*\* \|", sys.stdin.read(), re.M)
        if "light client" not in name and "a second" not in name]
bottom = 50 + 22 * len(rows)
x = lambda ratio: round(490 + 125 * math.log10(ratio))
print(f'<svg xmlns="http://www.w3.org/2000/svg" width="860" height="{bottom + 26}" font-family="sans-serif" font-size="13">',
      '<rect width="100%" height="100%" fill="white"/>',
      """<text x="12" y="24" font-weight="bold">Mainstay's rate divided by etcd's (log scale; etcd wins below 1)</text>""", sep="")
print(*(f'<path d="M{x(t)} 40V{bottom}" stroke="#bbb"/><text x="{x(t)}" y="{bottom + 16}" text-anchor="middle">{t}×</text>'
        for t in (0.1, 1, 10, 100)), sep="")
for place, (name, ratio) in enumerate(rows):
    y, (left, right) = 58 + 22 * place, sorted((x(1), x(ratio)))
    print(f'<text x="12" y="{y}">{name}</text><text x="{right + 6}" y="{y}">{ratio:.2f}</text>'
          f'<rect x="{left}" y="{y - 12}" width="{right - left}" height="15" fill="{"#0072b2" if ratio >= 1 else "#d55e00"}"/>')
print("</svg>")
