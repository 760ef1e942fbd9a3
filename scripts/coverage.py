"""Sums up which lines were reached, from an lcov file: by module, and by file where less than 95 % were."""

import re
import sys
from pathlib import Path

MODULES = {
    "raft": "src/raft/src/",
    "wal": "src/store/src/wal/",
    "storage": "src/store/src/storage/",
    "machine": "src/store/src/machine/",
    "mvcc": "src/store/src/mvcc/",
    "watch": "src/store/src/watch/",
    "lease": "src/store/src/lease/",
    "driver": "src/server/src/driver/",
    "frontend": "src/server/src/frontend/",
}
# Drivers of tests: not part of the server.
LEFT_OUT = re.compile(
    r"/tests?/|tests?\.rs$|_tests\.rs$|script\.rs$|model\.rs$|/golden/|/fixtures/"
)


def test_lines(path):
    """The first line of a file's `mod tests {`, or the line after its last."""
    text = Path(path).read_text().splitlines()
    for number, line in enumerate(text, 1):
        if line.startswith("#[cfg(test)]") and number < len(text) and "mod " in text[number]:
            if "{" in text[number]:
                return number
    return len(text) + 1


def main():
    root = str(Path.cwd()) + "/"
    files, name = {}, None
    for line in open(sys.argv[1]):
        key, _, value = line.strip().partition(":")
        if key == "SF":
            name = value.removeprefix(root)
            files.setdefault(name, {})
        elif key == "DA":
            number, times = (int(n) for n in value.split(",")[:2])
            files[name][number] = max(files[name].get(number, 0), times)
    rows = []
    for name, lines in files.items():
        if not name.startswith("src/") or LEFT_OUT.search(name):
            continue
        end = test_lines(name)
        own = {n: t for n, t in lines.items() if n < end}
        missed = sorted(n for n, t in own.items() if t == 0)
        rows.append((name, len(own), missed))
    for module, prefix in MODULES.items():
        of = [row for row in rows if row[0].startswith(prefix)]
        total, missed = sum(row[1] for row in of), sum(len(row[2]) for row in of)
        print(f"{module:<10} {100 * (total - missed) / max(total, 1):6.1f} %  of {total} lines")
    print("\nfiles below 95 %, and their lines that nothing reached:")
    for name, total, missed in sorted(rows, key=lambda row: -len(row[2])):
        wanted = any(name.startswith(prefix) for prefix in MODULES.values())
        if wanted and total and len(missed) * 20 > total:
            print(f"{name:<44} {100 * (total - len(missed)) / total:5.1f} %  {spans(missed)}")


def spans(numbers):
    """Consecutive numbers as spans."""
    parts, start, last = [], None, None
    for number in [*numbers, None]:
        if start is not None and (number is None or number != last + 1):
            parts.append(str(start) if start == last else f"{start}-{last}")
            start = None
        if start is None:
            start = number
        last = number
    return " ".join(parts)


main()
