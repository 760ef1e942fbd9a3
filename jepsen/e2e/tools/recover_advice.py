#!/usr/bin/env python3
"""Follows the advice of `doctor` and `recover` where an outsider or a full disk is involved. Each
piece of advice must name the real cause, and lead to the end of the problem."""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import urllib.request
from pathlib import Path

if "HAS_OWN_MOUNTS" not in os.environ:
    os.execvp("unshare", ["unshare", "-rm", "env", "HAS_OWN_MOUNTS=1", sys.executable, *sys.argv])

from harness import check, ctl, dir, end, free_port, server, spawn, until


class Member:
    def __init__(self, name):
        self.name = name
        self.client = f"http://127.0.0.1:{free_port()}"
        self.peer = f"http://127.0.0.1:{free_port()}"
        self.data = Path(dir, self.peer.split(":")[-1] + ".etcd")
        self.log = self.data.with_suffix(".log")
        self.listed = [self]

    def start(self, *flags):
        command = [
            server,
            f"--name={self.name}",
            f"--data-dir={self.data}",
            f"--listen-client-urls={self.client}",
            f"--advertise-client-urls={self.client}",
            f"--listen-peer-urls={self.peer}",
            f"--initial-advertise-peer-urls={self.peer}",
            "--initial-cluster=" + ",".join(f"{it.name}={it.peer}" for it in self.listed),
        ]
        with self.log.open("w") as log:
            self.process = spawn([*command, *flags], stderr=log)

    def stop(self):
        self.process.terminate()
        self.process.wait()

    def call(self, *arguments):
        return run(f"--endpoints={self.client}", *arguments)

    def serves(self, value):
        return until(lambda: self.call("get", "key", "--print-value-only") == value)

    def put(self, value):
        must(f"{self.name} writes", lambda: self.call("put", "key", value) == "OK")

    def answers_peers(self):
        try:
            urllib.request.urlopen(f"{self.peer}/version", timeout=5).close()
        except OSError:
            return False
        return True

    def await_log(self, text):
        must(f"{self.name} logs {text!r}", lambda: text in self.log.read_text())


def run(*arguments):
    done = subprocess.run([ctl, *arguments], capture_output=True, text=True, timeout=120)
    return (done.stdout + done.stderr).strip()


def must(what, condition):
    if not until(condition):
        sys.exit(f"FAILED: {what}")


def shows(what, text, output):
    check(what, text in output, "" if text in output else output)


def recover(members, *flags):
    return ["recover", "--peer-urls=" + ",".join(it.peer for it in members), *flags]


def start(*members):
    for member in members:
        member.start()


def stop(*members):
    for member in members:
        member.stop()


def new_members():
    members = [Member(f"m{number}") for number in (1, 2, 3)]
    for member in members:
        member.listed = members
    return members


def form(members):
    start(*members)
    members[0].put("first")
    must("all members serve", lambda: all(it.serves("first") for it in members))
    # A cluster without a level reports level 1.
    has_level = re.compile("has format level [4-9]").search
    must("a format level", lambda: has_level(members[0].call("upgrade", "status")))


def copy(source, target):
    subprocess.run(["cp", "-a", "--sparse=always", source, target], check=True)


def advised_by_doctor(member):
    """Returns what `doctor` reports, and the arguments of the `recover` that it names."""
    must("the doctor names recover", lambda: "recover --dry-run" in member.call("doctor"))
    report = member.call("doctor")
    return report, re.search(r"mainstayctl (recover --dry-run.*)", report)[1].split()


def a_survivor_with_a_full_disk():
    members = m1, m2, m3 = new_members()
    m1.data.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m", "none", m1.data], check=True)
    form(members)
    stop(m2, m3)
    for member in (m2, m3):
        shutil.rmtree(member.data)
        member.start()
    ballast = m1.data / "ballast"
    with contextlib.suppress(OSError), ballast.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))

    # m1 may not have noticed yet that it has lost its quorum.
    progress = Path(dir, "progress")
    with progress.open("w") as file:
        command = spawn([ctl, *recover(members, "--yes")], stdout=file, stderr=file)
    until(lambda: "disk is full" in progress.read_text(), seconds=40)
    shows("the command names the full disk", "disk is full", progress.read_text())
    ballast.unlink()
    check("with room, it finishes", until(lambda: command.poll() == 0))
    check("all members serve", command.poll() == 0 and all(it.serves("first") for it in members))
    stop(*members)
    subprocess.run(["umount", m1.data], check=True)


def a_copy_from_a_drill():
    members = m1, m2, _ = new_members()
    form(members)
    stop(*members)
    drill = Member("m1")
    copy(m1.data, drill.data)
    drill.start()
    drill.await_log("starting etcd server")
    run(*recover([drill], "--yes"))
    drill.put("drill")
    drill.stop()
    start(*members)
    m1.put("production")
    drill.start()
    m2.await_log("there are two histories")

    output = run(*recover([drill], "--keep=m1", "--yes"))
    shows("at the drill, a name is not enough", "give the peer URL", output)
    output = run(*recover([drill], f"--keep={drill.peer}", "--yes"))
    check("its URL does not reach production", "rejoin" not in output)
    report, advised = advised_by_doctor(m2)
    shows("the doctor advises stopping a copy", "a copy from a drill", report)
    shows("its command shows the copy", drill.peer, run(*advised))
    output = run(*recover([*members, drill], "--keep=m2", "--yes"))
    shows("`recover` names what is left to do", f"{drill.peer} is no member", output)

    drill.stop()
    drill.listed = members
    drill.start()
    drill.put("drill with the flags of production")
    output = run(*recover([drill], f"--keep={drill.peer}", "--yes"))
    shows("those flags do not reach production either", "you have named no member", output)
    check("production serves its own data", all(it.serves("production") for it in members))
    stop(*members, drill)


def a_new_member_with_the_only_data():
    members = m1, _, _ = new_members()
    form(members)
    stop(*members)
    for member in members:
        copy(member.data, f"{member.data}.old")
    start(*members)
    m4 = Member("m4")
    m4.listed = [*members, m4]
    must("m4 is added", lambda: "added" in m1.call("member", "add", "m4", f"--peer-urls={m4.peer}"))
    m4.start("--initial-cluster-state=existing")
    m4.put("only at m4")
    stop(*members, m4)
    for member in members:
        shutil.rmtree(member.data)
        os.rename(f"{member.data}.old", member.data)
    start(*members)
    m1.put("rolled back")
    m4.start()

    _, advised = advised_by_doctor(m1)
    shows("the doctor's command names m4", f"another history at {m4.peer}", run(*advised))
    shows("it does not take m4 unasked", "nothing to recover", run(*advised, "--keep=m1"))
    advised.append(f"--peer-urls={m4.peer}")
    shows("with that URL, it offers m4", "--keep=m4", run(*advised))
    proposal = run(*advised, "--keep=m4")
    shows("the proposal names who stops serving", "serve clients now", proposal)
    advised.remove("--dry-run")
    run(*advised, "--keep=m4", "--yes")
    check("all serve its write", all(it.serves("only at m4") for it in [*members, m4]))
    stop(*members, m4)


def a_removed_member():
    members = m1, m2, m3 = new_members()
    form(members)
    member_id = re.search(r"(\w+), started, m3", m1.call("member", "list"))[1]
    m3.stop()
    must("m3 is removed", lambda: "removed" in m1.call("member", "remove", member_id))
    stop(m1, m2)
    m3.start("--force-new-cluster")
    m3.put("forced")
    shutil.rmtree(m2.data)
    # A blank member that reaches only m3 believes its report that it was removed, and exits.
    m1.start()
    must("m1 answers its peers", m1.answers_peers)
    m2.start()
    m2.await_log("mainstayctl recover")
    proposal = run(*recover(members, "--keep=m1", "--dry-run"))
    shows("a member does not return unannounced", "m3 is not a member", proposal)
    stop(*members)


a_survivor_with_a_full_disk()
a_copy_from_a_drill()
a_new_member_with_the_only_data()
a_removed_member()
end()
