#!/usr/bin/env python3
"""Tests `rewind` on plain keys, and `--backup` of the other history commands.

Use: rewind.py DIR [FIRST_SEED [SEEDS]]     SERVER may be etcd

Each seed writes a random history, and rewinds a random prefix of it with --raw. The command is
killed at random points. With odd seeds, other clients write meanwhile.
"""

import itertools
import os
import random
import re
import shlex
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path

import harness
from harness import Member, b64, check, until
from history_commands import ask, command, compact, ctl, keys, like, revision, run, undo_command

is_mainstay = "SERVER" not in os.environ
first_seed = int(sys.argv[2]) if sys.argv[2:] else 1
seeds = int(sys.argv[3]) if sys.argv[3:] else 12


def basics():
    member = Member()
    lease = member.post("lease/grant", {"TTL": 3600})["ID"]
    for key in "/app/changed", "/app/deleted", "/app/same", "/other/changed":
        member.put(key, "old")
    member.post("kv/put", {"key": b64("/app/released"), "lease": lease})
    ctl(member, "snapshot", "save", "basics.db")
    for key in "/app/changed", "/app/created", "/other/changed":
        member.put(key, "new")
    ctl(member, "del", "/app/deleted")
    ctl(member, "del", "/app/released")
    member.post("kv/put", {"key": b64("/app/lock"), "lease": lease})
    compact(member)
    bad, before = keys(member), revision(member)
    backup = "--backup=basics.db"

    like(
        "get reads a backup", "^/app/deleted.old.exit 0", ctl(member, "get", "/app/deleted", backup)
    )
    like("so does history", "3 .*created.*exit 0", ctl(member, "history", "/app/deleted", backup))
    like(
        "diff compares it with the cluster",
        "changed.*/app/changed  old → new.created.*/app/created.*deleted.*/app/deleted.*exit 0",
        ctl(member, "diff", "/app/", backup),
    )
    like(
        "undelete finds what is missing",
        "put back +key +/app/deleted.*exit 0",
        ctl(member, "undelete", "--prefix", "/app/", backup, "--dry-run"),
    )
    like("a rewind needs a state", "--at REVISION.*exit 128", ctl(member, "rewind"))
    like("a compacted one", "compacted.*--backup.*exit 1", ctl(member, "rewind", "--at=3"))
    like("a file has no times", "no times", ctl(member, "rewind", backup, "--at=1h ago"))
    like("nor later revisions", "revisions 1 to 6", ctl(member, "rewind", backup, "--at=7"))
    like("a typo in the prefix", "neither.*exit 1", ctl(member, "rewind", backup, "/ap/"))
    empty = ["rewind", backup, "", "--dry-run"]
    like("an empty prefix", "prefix is empty.*--allow-empty-prefix.*exit 1", ctl(member, *empty))
    like(
        "unless it is meant", "total +1 +2 +1.*exit 0", ctl(member, *empty, "--allow-empty-prefix")
    )
    like(
        "the plan",
        r"/app/\* +1 +1 +1 +\+/app/deleted +~/app/changed +-/app/created.*total +1 +2 +1"
        r".*stay as they are.*2 +it has a lease +/app/lock, /app/released.exit 0",
        ctl(member, "rewind", backup, "--dry-run"),
    )
    like("without a terminal, it needs --yes", "--yes.*exit 1", ctl(member, "rewind", backup))
    like(
        "it needs a place for the undo file",
        "cannot be saved.*--undo-file.*exit 1",
        ctl(member, "rewind", backup, "--yes", "--undo-file=missing/file"),
    )
    like(
        "which replaces no file",
        "cannot be saved.*exit 1",
        ctl(member, "rewind", backup, "--yes", "--undo-file=basics.db"),
    )
    damaged = bytearray(Path("basics.db").read_bytes())
    damaged[damaged.index(b"old")] ^= 1
    Path("damaged.db").write_bytes(damaged)
    like(
        "a damaged backup", "damaged.*exit 1", ctl(member, "rewind", "--backup=damaged.db", "--yes")
    )
    check("nothing was written yet", revision(member) == before and not list(Path().glob("*.undo")))

    output = ask(member, ["rewind", backup, "/app/"], lambda: member.put("/app/changed", "newer"))
    like("a key that changes meanwhile", "/app/changed: somebody.*Rewound 2 keys.*exit 1", output)
    expected = {**bad, b"/app/changed": b"newer", b"/app/deleted": b"old"}
    del expected[b"/app/created"]
    check("keeps its value, and so do locks and other prefixes", keys(member) == expected)
    [file] = Path().glob("*.undo")
    check("only the owner can read the undo file", file.stat().st_mode & 0o777 == 0o600)
    compact(member)
    like("the printed command", "Rewound 2 keys.*exit 0", run([*undo_command(output), "--yes"]))
    check("undoes only the rewind's writes", keys(member) == {**bad, b"/app/changed": b"newer"})
    again = ctl(member, "rewind", backup, "/app/", "--yes")
    like("a later rewind has its own file", "-2.undo.*exit 0", again)
    like(
        "then nothing is left",
        "No key needs a write.*exit 0",
        ctl(member, "rewind", backup, "/app/"),
    )
    member.stop()


def inverse():
    member = Member()
    for key in "changed", "deleted", "same":
        member.put(key, "good")
    good = revision(member)
    for key in "changed", "created", "same":
        member.put(key, "bad")
    ctl(member, "del", "deleted")
    undo = undo_command(ctl(member, "rewind", f"--at={good}", "--yes"))
    member.put("created", "newer")
    member.put("same", "good")
    like(
        "an undo lists what others have written since, even with the same value",
        r"created +somebody has written it since.*same +somebody.*Rewound 2 keys.*exit 1",
        run(undo),
    )
    expected = {b"changed": b"bad", b"created": b"newer", b"same": b"good"}
    check("and takes back the rest", keys(member) == expected, keys(member))
    member.stop()


def large_values():
    member = Member("--max-request-bytes=100000")
    for key in "fits", "largest":
        member.put(key, "small")
    good = revision(member)
    member.put("fits", "x" * 99000)
    for size in itertools.count(100100, -1):
        if not member.timed("kv/put", {"key": b64("largest"), "value": b64("x" * size)})[1]:
            break
    bad = keys(member)
    output = ctl(member, "rewind", f"--at={good}", "--yes")
    like("a value that no undo could write", "largest +.*too large.*Rewound 1 key.*exit 1", output)
    run(undo_command(output))
    check("stays, and a slightly smaller one comes back", keys(member) == bad)
    member.stop()


def compacted_source():
    """The first run of each command fails at one key, which leaves it unfinished as a kill does."""
    member = Member()
    for verb, arguments in ("rewind", ["--at={}"]), ("undelete", ["--prefix"]):
        for key in "ab":
            member.put(f"/{verb}/{key}", "good")
        words = [verb, f"/{verb}/", *(it.format(revision(member)) for it in arguments)]
        ctl(member, "del", "--prefix", f"/{verb}/")
        like(f"a first {verb}", "exit 1", ask(member, words, lambda v=verb: member.put(f"/{v}/b")))
        ctl(member, "del", f"/{verb}/b")
        member.put("later")
        compact(member)
        like("completes without its source", "unfinished run.*exit 0", ctl(member, *words, "--yes"))
        check("with the wanted value", keys(member)[f"/{verb}/b".encode()] == b"good")
        like("but only once", "compacted.*exit 1", ctl(member, *words, "--yes"))
    check("an undelete that replaces nothing leaves no file", not list(Path().glob("undelete-*")))
    member.put("/undelete/a", "precious")
    lease = member.post("lease/grant", {"TTL": 3600})["ID"]
    member.post("kv/put", {"key": b64("/undelete/a"), "value": b64("bad"), "lease": lease})
    overwrite = ["undelete", "/undelete/a", f"--at={revision(member) - 1}", "--overwrite"]
    run([*undo_command(ctl(member, *overwrite, "--without-lease")), "--yes"])
    check("one that overwrites has an undo", keys(member)[b"/undelete/a"] == b"bad")
    member.stop()


def values():
    member = Member()
    member.put("colour", "blue")
    member.put("colour", "red\x1b[2J")
    member.put("/registry/secrets/a/b", "hunter2")
    like("history shows values", r"colour  blue\n.*colour  red\\", ctl(member, "history", "colour"))
    like("so does diff", r"colour  blue → red\\", ctl(member, "diff", "--from=2"))
    for words in ["history", "--prefix", ""], ["diff", "--from=1"]:
        output = ctl(member, *words, "-w", "json")
        like("also in JSON", re.escape(f'"value":"{b64("red\x1b[2J")}"'), output)
        output += ctl(member, *words) + ctl(member, *words, "--decode")
        check("but no Secret", "hunter2" not in output and b64("hunter2") not in output)
    member.stop()


def origins():
    member, other = Member(), Member()
    for it, value in (member, "mine"), (other, "theirs"):
        it.put("/a/key", value)
        it.put("/b/key", "equal")
    ctl(member, "snapshot", "save", "mine.db")
    ctl(other, "snapshot", "save", "theirs.db")
    rewind = ["rewind", "--backup=theirs.db", "--yes"]
    like(
        "another cluster with the same revisions",
        "another cluster: they have no member ID in common.*--from-other-cluster.*exit 1",
        ctl(member, *rewind),
    )
    undelete = ["undelete", "/a/key", "--backup=theirs.db", "--overwrite"]
    like("undelete checks that too", "another cluster.*exit 1", ctl(member, *undelete))
    output = ctl(member, *rewind, "--from-other-cluster")
    check("the flag goes on", keys(member) == keys(other))
    undo = [*undo_command(output), f"--endpoints={other.url}"]
    like("an undo file belongs to its cluster", "another cluster", run([undo[0], *undo[2:]]))
    other.put("/b/key", "changed")
    ctl(other, "snapshot", "save", "later.db")
    empty = Member()
    like("an empty cluster", "has only reached 1", ctl(empty, "rewind", "--backup=later.db"))

    ctl(member, "del", "--prefix", "/")
    output = ctl(member, "rewind", "--backup=mine.db", "--yes")
    like("a cluster that has lost all keys needs no flag", "Rewound 2 keys.*exit 0", output)
    if is_mainstay:
        restored = Member("--from-snapshot=mine.db")
        ctl(restored, "del", "/a/key")
        rewind = ["rewind", "--backup=mine.db", "--yes"]
        like("a restored one does", "a restore can cause.*exit 1", ctl(restored, *rewind))
        like("unless the plan is empty", "No key needs.*exit 0", ctl(restored, *rewind, "/b/"))
        restored.stop()
    for it in member, other, empty:
        it.stop()


def twins():
    """Only the cluster's own history tells these two apart, because they have the same flags, and
    each key began equally."""
    peer = f"http://127.0.0.1:{harness.free_port()}"
    flags = [f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=a={peer}"]
    member, twin = Member(*flags), Member(*flags)
    for it, value in (member, "mine"), (twin, "theirs"):
        it.put("schema", "1")
        it.put("address", value)
    ctl(twin, "snapshot", "save", "twin.db")
    member.put("address", "wrong")
    output = ctl(member, "rewind", "--backup=twin.db", "--yes")
    like("a key that had another value then", "another cluster.*the key address.*exit 1", output)
    for it in member, twin:
        it.stop()


def tenant():
    member = Member()
    member.put("/shop/key", "good")
    ctl(member, "snapshot", "save", "tenant.db")
    member.put("/shop/key", "bad")
    member.require_passwords(shop=("secret", "/shop/"))
    output = ctl(member, "--user=shop:secret", "rewind", "/shop/", "--backup=tenant.db", "--yes")
    like("a tenant rewinds its prefix", "Rewound 1 key.*exit 0", output)
    check("its password is not printed", "secret" not in output)
    like("and undoes that", "Rewound 1 key", run([*undo_command(output), "--password=secret"]))
    member.stop()


def quota():
    member = Member("--quota-backend-bytes=14000000")
    for n in range(8):
        member.put(f"/large/{n}", os.urandom(10**6))
    before = revision(member)
    ctl(member, "del", "--prefix", "/large/")
    until(lambda: int(member.post("maintenance/status", {})["dbSizeInUse"]) > 8 * 10**6)
    output = ctl(member, "rewind", f"--at={before}", "--yes")
    like(
        "the quota is checked first",
        "nothing was changed.*quota of 14.*snapshot save.*exit 1",
        output,
    )
    check("and raises no alarm", not keys(member) and ctl(member, "alarm", "list") == "exit 0")
    output = ctl(member, "rewind", f"--at={before}", "--yes", "/large/1")
    if not is_mainstay and "defragment" in output:
        ctl(member, "defrag")
        output = ctl(member, "rewind", f"--at={before}", "--yes", "/large/1")
    like("what fits is written", "Rewound 1 key.*exit 0", output)
    before = revision(member)
    flood = (
        member.timed("kv/put", {"key": b64(f"/flood/{n}"), "value": b64(os.urandom(10**6))})
        for n in range(30)
    )
    check("a flood fills the store", any("space exceeded" in error for _, error in flood))
    output = ctl(member, "rewind", f"--at={before}", "--yes", "--ignore-quota", "/flood/")
    like("deletions work even then", r"Rewound \d+ key.*exit 0", output)
    member.stop()


def directory():
    member = Member("--backup-dir=backups", "--backup-interval=1s", "--backup-count=500")

    def backed_up():
        """Waits for a backup that begins in a later second."""
        now = time.time()
        names = f"*-r{revision(member)}-*.db"
        until(lambda: any(int(it.name.split("-")[3]) > now for it in Path("backups").glob(names)))

    member.put("/app/key", "good")
    member.put("/app/other", "good")
    backed_up()
    time.sleep(1)
    good = time.strftime("--at=%FT%TZ", time.gmtime())
    backed_up()
    ctl(member, "del", "/app/key")
    member.put("/app/other", "bad")
    compact(member)
    backed_up()
    # Keep only the last backup of the bad day, because an earlier one may precede the compaction.
    for file in sorted(Path("backups").glob("*-r[45]-*.db"))[:-1]:
        file.unlink()

    backups = "--backup=backups"
    like(
        "a directory needs a time", r"--at.*revision 3  auto-a-r3-", ctl(member, "rewind", backups)
    )
    like("one that it has", "no backup in.*exit 1", ctl(member, "rewind", backups, "--at=1h ago"))
    like(
        "history reads all backups",
        "/app/key and 0 other keys were deleted after revision 3.*created.*changed",
        ctl(member, "history", "--prefix", "/app/", backups),
    )
    Path(f"backups/auto-stranger-r2-{int(time.time())}-1.db").touch()
    like("a revision finds its backup", "good", ctl(member, "get", "/app/key", backups, "--at=2"))
    output = ctl(member, "rewind", backups, good, "--yes")
    like("so does a time", "Using the backup of 20.*auto-a-r3-.*Rewound 2 keys.*exit 0", output)
    member.stop()


def distant_backups():
    member = Member()
    Path("distant").mkdir()

    def back_up(hours_ago):
        name = f"auto-a-r{revision(member)}-{int(time.time() - hours_ago * 3600)}-1.db"
        ctl(member, "snapshot", "save", f"distant/{name}")

    def plan(at, *flags):
        return ctl(member, "rewind", "--backup=distant", f"--at={at}", "--dry-run", *flags)

    member.put("key", "good")
    back_up(hours_ago=11)
    member.put("key", "bad")
    output = plan("10m ago")
    like("a backup far before the time", "is 10h 50m older.*--allow-other-time.*exit 1", output)
    like("the time that it names works", "exit 0", plan(re.search(r"use --at (\S+Z)", output)[1]))
    like("so does the flag", "exit 0", plan("10m ago", "--allow-other-time"))
    like("and a time that is closer to the backup than to now", "exit 0", plan("6h ago"))
    future = time.strftime("%FT%TZ", time.gmtime(time.time() + 3000))
    like("a time in the future", "in the future.*--at 20.*exit 1", plan(future))
    back_up(hours_ago=10)
    back_up(hours_ago=0)
    member.put("key", "worse")
    like("nothing is far while the cluster was idle", "total +0 +1 +0.*exit 0", plan("10m ago"))
    member.stop()


def archive():
    """Also tests that an age means the same state when the command is repeated."""
    member = Member()
    url = f"file://{harness.dir}/archive"
    archiver = harness.spawn(
        command(member, "archive", "run", "--to", url, "--interval=200ms"),
        stderr=subprocess.DEVNULL,
    )
    for key in "ab":
        member.put(key, "good")
    until(lambda: "good" in ctl(member, "get", "b", "--archive", url))
    time.sleep(2)
    good = time.time()
    time.sleep(8)
    for key in "ab":
        member.put(key, "bad")
    age = time.time() - good
    rewind = ["rewind", "--archive", url, f"--at={int(age * 1000)}ms ago"]
    first = ask(member, rewind, lambda: member.put("b", "worse"))
    like("an archive is a source", "Rewound 1 key.*exit 1", first)
    time.sleep(age + 1)
    second = ctl(member, *rewind, "--yes")
    check("a repetition has the same target", set(keys(member).values()) == {b"good"})
    run(undo_command(second))
    check("and one command undoes both runs", keys(member) == {b"a": b"bad", b"b": b"worse"})
    archiver.kill()
    member.stop()


class Trial:
    """One seed of the property test."""

    def __init__(self, member, seed):
        self.member = member
        self.seed = seed
        self.random = random.Random(seed)
        self.acknowledged = {}  # the last value that a concurrent writer has written to each key
        self.is_over = False
        self.kills = 0
        self.output = ""

    def key(self):
        parts = self.random.choices([b"a", b"b", b"/", b"\xff", b"\0"], k=self.random.randint(1, 4))
        return b"".join(parts)

    def write_history(self):
        for _ in range(self.random.randint(30, 90)):
            if self.random.random() < 0.15:
                key = self.key()
                deletion = {"key": b64(key), "range_end": b64(key + b"b")}
                self.member.post("kv/deleterange", deletion)
                continue
            puts = []
            for key in sorted({self.key() for _ in range(4)}):
                value = self.random.randbytes(self.random.choice([0, 1, 1, 20, 3000]))
                puts.append({"request_put": {"key": b64(key), "value": b64(value)}})
            self.member.post("kv/txn", {"success": puts})

    def write_concurrently(self, targets):
        """Writes each key only once, because a later write could replace an earlier one."""
        for count, key in enumerate(targets):
            if self.is_over:
                return
            value = f"written by seed {self.seed} as {count};".encode()
            self.member.put(key, value)
            self.acknowledged[key] = value
            time.sleep(0.003)

    def rewind(self, words, kills):
        """Runs the command until it succeeds. The first runs are killed, mostly while they write."""
        for attempt in itertools.count():
            with open("out", "w") as out:
                process = harness.spawn(words, stdout=out, stderr=out)
            if attempt < kills:
                if self.random.random() < 0.7:
                    while process.poll() is None and "undo" not in Path("out").read_text():
                        time.sleep(0.001)
                time.sleep(self.random.random() * 0.03)
                process.kill()
            code = process.wait()
            self.output += Path("out").read_text()
            self.kills += code < 0
            if code == 0 or (code > 0 and "Repeat the command" not in Path("out").read_text()):
                return code

    def run(self):
        """Returns the violated property, or None."""
        member = self.member
        self.write_history()
        old, point = keys(member), revision(member)
        self.write_history()
        source = [f"--at={point}"]
        if self.random.random() < 0.7:
            ctl(member, "snapshot", "save", "trial.db")
            source.append("--backup=trial.db")
            self.write_history()
            compact(member)
        bad = keys(member)
        prefix = self.random.choice([b"", b"", b"a", b"/", b"\xff", b"b"])

        targets = sorted(old.keys() | bad.keys()) if self.seed % 2 else []
        self.random.shuffle(targets)
        writer = threading.Thread(target=self.write_concurrently, args=[targets[:150]])
        writer.start()
        words = [*command(member, "rewind", "--raw", "--yes", *source), *filter(None, [prefix])]
        code = self.rewind(words, kills=self.random.randint(1, 4))
        self.is_over = True
        writer.join()
        if code != 0:
            return "the command succeeds"

        written = self.acknowledged
        now = keys(member)
        for key in old.keys() | bad.keys() | now.keys():
            expected = (old if key.startswith(prefix) else bad).get(key)
            if now.get(key) != expected and (key not in written or now.get(key) != written[key]):
                return f"{key} has the value of the source"

        # A run that has finished before its kill has a file of its own, so undo the newest first.
        compact(member)
        for line in reversed(dict.fromkeys(re.findall(r"run:\n(.*)", self.output))):
            self.output += run(shlex.split(line))
        saved = b"".join(file.read_bytes() for file in Path().glob("*.undo"))
        undone = keys(member)
        for key, value in written.items():
            if now.get(key) != value and value not in saved:
                return f"the write to {key} is present or saved"
        for key in old.keys() | bad.keys() | undone.keys():
            is_written = key in written and undone.get(key) == written[key]
            if undone.get(key) != bad.get(key) and not is_written:
                return f"the undo brings {key} back"
            if key in written and now.get(key) != written[key] and not is_written:
                return f"the undo brings the write to {key} back"
        return None


def properties():
    # Small transactions give the kills more chances to hit the middle.
    member = Member("--max-txn-ops=4")
    kills = 0
    for seed in range(first_seed, first_seed + seeds):
        os.mkdir("trial")
        os.chdir("trial")
        trial = Trial(member, seed)
        violated = trial.run()
        check(f"seed {seed}", not violated, f"{violated}\n{trial.output}" if violated else "")
        kills += trial.kills
        os.chdir("..")
        shutil.rmtree("trial")
        ctl(member, "del", "--from-key", "")
    check("some runs were killed", kills > 0, kills)


if not sys.argv[2:]:
    basics()
    inverse()
    large_values()
    compacted_source()
    values()
    distant_backups()
    origins()
    twins()
    tenant()
    quota()
    archive()
    if is_mainstay:
        directory()
properties()
harness.end()
