#!/usr/bin/env python3
"""Compares Mainstay with etcd in the form of their traffic: which requests get in, and how the
responses are framed. Each seed generates cases, which run on a cluster of each.

Exits with 1 if there is a difference that docs/reference/differences.md does not list under "Form
on the wire". It needs the Python packages of `scripts/e2e --prepare`.
"""

import argparse
import collections
import importlib
import multiprocessing
import random
import re
import subprocess
import sys
import traceback
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]
# The pinned packages must come before those of the system.
sys.path[1:1] = [f"{REPOSITORY}/jepsen/harness", f"{REPOSITORY}/target/e2e/wire"]
sys.dont_write_bytecode = True

import harness
from sides import Comparison, Pair, Side, make_certificates

# Modules with a function `run(rng, pair)` that yields `Comparison`s.
PARTS = [
    "responses",
    "admission",
    "handshakes",
]
SEEDS_PER_COMPACTION = 50
ATTEMPTS_MAX = 5
# Further differences with the same name are only counted.
EXAMPLES_MAX = 3


@dataclass
class Task:
    seed: int
    part: str


@dataclass
class Outcome:
    task: Task
    cases: int
    differences: list


def main():
    options = parse_options()
    parts = [options.only] if options.only else PARTS
    seeds = range(options.first, options.first + options.seeds)
    tasks = [Task(seed, part) for seed in seeds for part in parts]
    listed = listed_names()
    idle_pairs = multiprocessing.SimpleQueue()
    for pair in start_pairs(options.jobs):
        idle_pairs.put(pair)

    cases = 0
    counts = collections.Counter()
    with multiprocessing.get_context("fork").Pool(options.jobs, take_pair, [idle_pairs]) as pool:
        for outcome in pool.imap(run_task, tasks):
            cases += outcome.cases
            for difference in outcome.differences:
                counts[difference.name] += 1
                if difference.name not in listed and counts[difference.name] <= EXAMPLES_MAX:
                    print_difference(difference, outcome.task, options.dir)

    for name, count in sorted(counts.items()):
        print(f"{'listed' if name in listed else 'UNLISTED'}: {name} ({count} cases)")
    unlisted = sum(count for name, count in counts.items() if name not in listed)
    print(f"{len(seeds)} seeds, {cases} cases, {unlisted} unlisted differences")
    sys.exit(unlisted > 0)


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("dir", help="has Mainstay's programs; must be the first argument")
    parser.add_argument("--from", dest="first", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=60)
    parser.add_argument("--only", choices=PARTS)
    parser.add_argument("--jobs", type=int, default=1, help="each job has two clusters of its own")
    return parser.parse_args()


def listed_names():
    page = (REPOSITORY / "docs/reference/differences.md").read_text()
    section = page.split("\n## Form on the wire\n")[1].split("\n## ")[0]
    first_cells = re.findall(r"^\|([^|]*)\|", section, re.MULTILINE)
    return set(re.findall(r"`([^`]+)`", "".join(first_cells)))


def start_pairs(count):
    reference = subprocess.check_output([REPOSITORY / "scripts/etcd"], text=True).strip()
    certificates = make_certificates()
    pairs = []
    for _ in range(count):
        ours = Side("Mainstay", harness.server, certificates)
        theirs = Side("etcd", f"{reference}/etcd", certificates)
        ours.wait_until_ready()
        theirs.wait_until_ready()
        pairs.append(Pair(ours, theirs))
    return pairs


def take_pair(idle_pairs):
    """Runs once in each worker process."""
    global worker_pair
    worker_pair = idle_pairs.get()


def run_task(task):
    """Repeats a task that finds a difference while a cluster has an election, which a busy machine
    can cause, and which makes requests fail."""
    for _ in range(ATTEMPTS_MAX):
        terms = settled_terms(worker_pair)
        comparisons = run_part(task, worker_pair)
        differences = [it for it in comparisons if it.ours != it.theirs]
        if not differences or settled_terms(worker_pair) == terms:
            break
    return Outcome(task, len(comparisons), differences)


def settled_terms(pair):
    for side in pair:
        if not harness.until(side.members[0].revision):
            raise RuntimeError(f"{side.name} no longer serves")
    return [side.term() for side in pair]


def run_part(task, pair):
    part = importlib.import_module(task.part)
    comparisons = []
    try:
        if task.seed % SEEDS_PER_COMPACTION == 0:
            pair.both(Side.compact)
        for comparison in part.run(random.Random(f"{task.part} {task.seed}"), pair):
            comparisons.append(comparison)
    except Exception:
        failure = traceback.format_exc()
        comparisons.append(Comparison(f"{task.part}/exception", failure, "unknown", None))
    return comparisons


def print_difference(difference, task, programs):
    print(f"DIFFERENT: {difference.name}")
    print(f"  case:     {difference.case}")
    print(f"  Mainstay: {difference.ours!r:.2000}")
    print(f"  etcd:     {difference.theirs!r:.2000}")
    replay = f"jepsen/e2e/wire/compare.py {programs} --from {task.seed} --seeds 1"
    print(f"  replay:   {replay} --only {task.part}", flush=True)


if __name__ == "__main__":
    main()
