#!/usr/bin/env python3
"""Draws the CPU ratios from the output of scripts/long/workloads as an SVG chart.

Use: workloads_chart.py < OUTPUT > jepsen/bench/workloads.svg
"""

import math
import re
import sys

found = re.findall(r"^ +CPU +([\d.]+) .*?(seed .*)", sys.stdin.read(), re.M)
# The program prints our CPU time divided by etcd's. On the benchmark's page, more is better.
rows = sorted((1 / max(float(ratio), 0.01), name) for ratio, name in found)


def height(ratio):
    return round(250 - 100 * math.log10(ratio))


def text(x, y, words):
    print(f'<text x="{x}" y="{y}">{words}</text>')


print('<svg xmlns="http://www.w3.org/2000/svg" width="860" height="370" font-family="sans-serif"')
print('font-size="13"><rect width="100%" height="100%" fill="white"/>')
text(12, 24, f"etcd's CPU time divided by Mainstay's in {len(rows)} workloads (etcd wins below 1)")
for ratio in (0.2, 0.5, 1, 2, 10, 100):
    print(f'<path d="M55 {height(ratio)}H850" stroke="#bbb"/>')
    text(12, height(ratio) + 4, f"{ratio}×")
for place, (ratio, _) in enumerate(rows):
    x = 60 + 785 * place / len(rows)
    colour = "#0072b2" if ratio > 1 else "#d55e00"
    print(f'<path d="M{x:.1f} {height(1)}V{height(ratio)}" stroke="{colour}" stroke-width="2"/>')
for place, (ratio, name) in enumerate(rows[:5]):
    text(70, 70 + 17 * place, f"{ratio:.2f}× {name}")
print("</svg>")
