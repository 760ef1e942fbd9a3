#!/usr/bin/env python3
"""Clusters share --backup-dir, and their members have the same name. Each must delete and read only
its own backups. After a rejoin, those of the member's old data directory still count as its own."""

import contextlib
import os
import shutil
import subprocess
import time
from pathlib import Path

import harness
from harness import Member, check, free_port, until

os.chdir(harness.dir)
FLAGS = ["--backup-dir=backups", "--backup-interval=1s", "--backup-count=3"]


def backups():
    return set(Path("backups").glob("auto-a-*.db"))


def newest(files):
    """A backup's name ends with the time in seconds and the id of its store."""
    return max(files, key=lambda file: int(file.stem.split("-")[-2]))


def ctl(url, *words):
    command = [harness.ctl, f"--endpoints={url}", "--dial-timeout=20s", *words]
    return subprocess.run(command, capture_output=True, text=True)


def await_backups(count):
    """Waits until that many new backups have been saved."""
    old = backups()
    new = set()

    def has_enough():
        new.update(backups() - old)
        return len(new) >= count

    check(f"{count} more backups are saved", until(has_enough))


def other_cluster():
    production = Member(*FLAGS, "--data-dir=production")
    production.put("key", "production")
    await_backups(3)
    production.stop()
    theirs = backups()

    staging = Member(*FLAGS)
    for _ in range(3):
        staging.put("key", "staging")
    await_backups(5)
    staging.stop()
    check("the other cluster's backups stay", theirs <= backups())

    production = Member("--data-dir=production")
    time.sleep(1)
    output = ctl(production.url, "get", "key", "--backup=backups", "--at=0s ago")
    check("a read takes this cluster's backup", output.stdout == "key\nproduction\n", output.stdout)
    check("it mentions the others", "backups are ignored" in output.stderr, output.stderr)
    production.stop()

    def refuses(what, url):
        output = ctl(url, "get", "key", "--backup=backups", "--at=0s ago")
        has_refused = output.returncode == 1 and "Name one of the files" in output.stderr
        check(what, has_refused, output.stdout)

    refuses("a read does not guess while the cluster is down", production.url)
    restored = Member(f"--from-snapshot={newest(theirs)}")
    refuses("nor after a restore", restored.url)
    restored.stop()
    shutil.rmtree("backups")


def rejoin():
    peers = {name: f"http://127.0.0.1:{free_port()}" for name in "abc"}
    ports = {name: free_port() for name in peers}
    url = f"http://127.0.0.1:{ports['b']}"

    def start(name):
        command = [
            *harness.member_command(ports[name]),
            f"--name={name}",
            f"--data-dir={name}",
            f"--listen-peer-urls={peers[name]}",
            f"--initial-advertise-peer-urls={peers[name]}",
            "--initial-cluster=a={a},b={b},c={c}".format(**peers),
        ]
        return harness.spawn([*command, *FLAGS], stderr=subprocess.DEVNULL)

    def voter_ids():
        rows = [line.split(", ") for line in ctl(url, "member", "list").stdout.splitlines()]
        return {row[0] for row in rows if row[-1] == "false"}

    def wipe(name):
        """Returns the backups of `a` at that time, once the member votes again under a new id."""
        old_ids = until(voter_ids)
        members[name].kill()
        members[name].wait()
        old = backups()
        shutil.rmtree(name)
        start(name)
        check(f"{name} rejoins", until(lambda: voter_ids() - old_ids))
        return old

    members = {name: start(name) for name in peers}
    check("three members serve", until(lambda: ctl(url, "put", "key", "value").returncode == 0))
    await_backups(4)
    old = wipe("a")
    await_backups(4)
    check("only the last old backup stays", until(lambda: backups() & old == {newest(old)}))

    wipe("b")
    wipe("c")
    await_backups(2)
    # The members keep deleting old backups, so the command reads a copy with hard links.
    os.mkdir("linked")
    for file in backups():
        with contextlib.suppress(FileNotFoundError):
            os.link(file, f"linked/{file.name}")
    output = ctl(url, "history", "key", "--backup=linked")
    is_complete = output.returncode == 0 and "ignored" not in output.stderr
    check("no backup is ignored after all members have rejoined", is_complete, output.stderr)


other_cluster()
rejoin()
harness.end()
