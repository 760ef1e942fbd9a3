#!/usr/bin/env python3
"""Draws the CPU ratios from the output of scripts/long/workloads as an SVG chart.

Use: workloads_chart.py < OUTPUT > jepsen/bench/workloads.svg
"""

import math
import re
import sys

found = re.findall(r"^ +CPU +([\d.]+) .*?(seed .*)", sys.stdin.read(), re.M)
rows = sorted((float(ratio), name) for ratio, name in found)


def height(ratio):
    return round(150 - 100 * math.log10(max(ratio, 0.01)))


def text(x, y, words):
    print(f'<text x="{x}" y="{y}">{words}</text>')


print('<svg xmlns="http://www.w3.org/2000/svg" width="860" height="370" font-family="sans-serif"')
print('font-size="13"><rect width="100%" height="100%" fill="white"/>')
text(12, 24, f"Mainstay's CPU time divided by etcd's in {len(rows)} workloads (etcd wins above 1)")
for ratio in (0.01, 0.1, 0.5, 1, 1.5, 5):
    print(f'<path d="M55 {height(ratio)}H850" stroke="#bbb"/>')
    text(12, height(ratio) + 4, f"{ratio}×")
for place, (ratio, _) in enumerate(rows):
    x, colour = 60 + 785 * place / len(rows), "#0072b2" if ratio < 1 else "#d55e00"
    print(f'<path d="M{x:.1f} {height(1)}V{height(ratio)}" stroke="{colour}" stroke-width="2"/>')
for place, (ratio, name) in enumerate(reversed(rows[-5:])):
    text(470, 270 + 17 * place, f"{ratio:.1f}× {name}")
print("</svg>")
