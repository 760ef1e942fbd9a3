#!/usr/bin/env python3
"""A careless operator switches real clusters between etcd and Mainstay while a client writes.

Each sequence rolls Mainstay out, and switches several times. During each switch, one mistake
happens at a random step. Once it is undone, all members must serve all acknowledged writes with one
program, and with the same voters and learners.
SEEDS=FIRST-LAST chooses the sequences, FROM the releases of etcd, and ONLY the mistake.
"""

import contextlib
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
from harness import FAILURES, b64, until

MEMBERS = (1, 2, 3)
# The log lines that mark the steps of a switch, by the program that it leaves.
STEPS = {
    "etcd": (
        "alarm raised",
        "stopping etcd for",
        "voted for the",
        "Mainstay on trial",
        "passed its trial",
        "switched from etcd",
    ),
    "Mainstay": (
        "the fence for",
        "exporting the state",
        "switches back",
        "etcd on trial",
        "passed its trial",
        "running etcd until",
    ),
}
# An alarm with the tag of a switch.
TAGGED = str(0x4D53FFFFFFFFFF00)


class Cluster:
    def __init__(self, seed, etcd):
        self.rng, self.etcd, self.dir = random.Random(seed), etcd, Path(harness.dir, str(seed))
        self.net = f"127.{1 + os.getpid() % 250}.{seed % 250}"
        self.processes, self.acknowledged, self.steps = {}, set(), []
        # The members that run with a mistake in their command line.
        self.astray = set()
        self.is_done = self.is_compacting = False
        self.writing = threading.Lock()
        # The count decides the direction of the last switch.
        self.careless_switches = 2 + seed // 2 % 2
        self.has_learner = seed % 3 == 0
        # Whether each member is a learner, by id. `None` while an addition may take effect.
        self.roles = None
        self.dir.mkdir()

    def url(self, n, port=2379):
        return f"http://{self.net}.{n}:{port}"

    def start(self, n, *flags, program=None):
        self.kill(n)
        members = ",".join(f"m{m}={self.url(m, 2380)}" for m in MEMBERS)
        command = [program] if program else [harness.server, f"--etcd-programs={self.etcd}"]
        command += [f"--name=m{n}", f"--data-dir={self.dir}/m{n}", f"--initial-cluster={members}"]
        command += [f"--{it}-client-urls={self.url(n)}" for it in ("listen", "advertise")]
        command += [
            f"--{it}-peer-urls={self.url(n, 2380)}" for it in ("listen", "initial-advertise")
        ]
        command += [f"--wal-dir={self.dir}/wal"] * (n == 3)
        with open(self.dir / f"m{n}.log", "a") as log:
            self.processes[n] = harness.spawn(
                [*command, *flags], stderr=log, start_new_session=True
            )
        (self.astray.add if program or flags else self.astray.discard)(n)

    def kill(self, n):
        if process := self.processes.pop(n, None):
            process.kill()
            process.wait()

    def is_listening(self, n):
        with socket.socket() as probe:
            return probe.connect_ex((f"{self.net}.{n}", 2379)) == 0

    def post(self, n, path, body):
        url, body = f"{self.url(n)}/v3/{path}", json.dumps(body).encode()
        return json.load(urllib.request.urlopen(url, body, timeout=3))

    def write(self, n):
        key = b64(f"k/{time.time_ns()}")
        response = self.post(n, "kv/put", {"key": key, "value": key})
        self.acknowledged.add(key)
        return response["header"]["revision"]

    def keep_writing(self):
        while not self.is_done:
            with self.writing, contextlib.suppress(*FAILURES):
                revision = self.write(n := random.choice(MEMBERS))
                if self.is_compacting:
                    self.post(n, "kv/compaction", {"revision": revision})
            time.sleep(0.03)

    def program(self, n):
        page = urllib.request.urlopen(self.url(n, 2380) + "/members", timeout=3)
        return "Mainstay" if page.headers["server"] else "etcd"

    def command(self, *flags):
        command = [harness.ctl, "switch", f"--endpoints={self.url(2)}", *flags]
        with open(self.dir / "command.log", "a") as log:
            return harness.spawn(command, stdout=log, stderr=log)

    def settle(self):
        """Undoes all mistakes, checks the data, and returns the program that serves."""

        self.is_compacting = False

        def read():
            for n in MEMBERS:
                if n in self.astray or n not in self.processes or self.processes[n].poll():
                    self.start(n)
            revision = [self.write(n) for n in MEMBERS][-1]
            wanted, everything = set(self.acknowledged), {"key": b64("k/"), "range_end": b64("k0")}
            for n in MEMBERS:
                found = self.post(n, "kv/range", everything).get("kvs", [])
                assert wanted <= {it["key"] for it in found}, f"m{n} lacks writes"
            at = {"revision": revision}
            hashes = {self.post(n, "maintenance/hashkv", at)["hash"] for n in MEMBERS}
            programs = {self.program(n) for n in MEMBERS}
            for n in MEMBERS:
                assert self.roles in (None, self.roles_at(n)), f"m{n} has other members"
            return len(hashes) == len(programs) == 1 and programs.pop()

        program = until(read)
        assert program, "the members do not all serve equal data"
        return program

    def roles_at(self, n):
        members = self.post(n, "cluster/member/list", {"linearizable": True})["members"]
        return {it["ID"]: it.get("isLearner", False) for it in members}

    def check_raft_of_etcd(self):
        """etcd lists its members from its database. Only its log shows those of its Raft."""
        for n in MEMBERS:
            lines = (self.dir / f"m{n}.log").read_text().split("switched to configuration")
            voters, _, learners = lines[-1].splitlines()[0].split('"')[0].partition("learners=")
            for member, is_learner in self.roles.items():
                listed = learners if is_learner else voters
                # etcd 3.7 writes the ids in hexadecimal.
                assert member in listed or f"{int(member):x}" in listed, f"m{n}'s Raft lacks one"

    def count(self, text):
        return sum((self.dir / f"m{n}.log").read_text().count(text) for n in MEMBERS)

    # The mistakes. Each gets some members, and the flags of the command that is running.

    def kill_members(self, members, _flags):
        for n in members:
            self.kill(n)
        if len(members) == 1:
            other = members[0] % 3 + 1
            assert until(lambda: self.write(other), 40), "two of three members do not serve"

    def roll_back(self, members, _flags):
        for n in members:
            self.start(n, program=self.etcd)

    def wrong_directory(self, members, _flags):
        wrong = f"{self.dir}/wrong{len(self.steps)}"
        self.start(members[0], f"--data-dir={wrong}", f"--wal-dir={wrong}/wal")

    def freeze(self, members, _flags):
        os.killpg(self.processes[members[0]].pid, signal.SIGSTOP)
        time.sleep(self.rng.choice((1, 7)))
        os.killpg(self.processes[members[0]].pid, signal.SIGCONT)

    def add_roles(self, members, _flags):
        added = set()
        for n in members * 10:
            with contextlib.suppress(*FAILURES):
                name = str(time.time_ns())
                self.post(n, "auth/role/add", {"name": name})
                added.add(name)
        self.settle()
        for n in MEMBERS:
            listed = until(lambda n=n: self.post(n, "auth/role/list", {}))
            assert added <= set(listed.get("roles", [])), f"m{n} lacks roles"

    def try_a_copy(self, members, flags):
        n, copy = members[0], self.dir / f"copy{len(self.steps)}"
        subprocess.run(["cp", "-rL", self.dir / f"m{n}", copy], capture_output=True)
        if n == 3:
            shutil.rmtree(copy / "member/wal", ignore_errors=True)
            subprocess.run(["cp", "-r", self.dir / "wal", copy / "member/wal"], capture_output=True)
        if "--back" in flags:
            # While the original restarts, nothing reveals the copy, and etcd does not survive one.
            until(lambda: self.program(n) == "etcd", 20)
        self.start(4, f"--name=m{n}", f"--data-dir={copy}")
        # The copy gets this long to do harm.
        time.sleep(5)
        self.kill(4)

    def add_learner(self, members, _flags):
        urls, added = [self.url(5, 2380)], None
        self.roles = None
        with contextlib.suppress(*FAILURES):
            body = {"peerURLs": urls, "isLearner": True}
            added = self.post(members[0], "cluster/member/add", body)
        self.settle()
        for n in MEMBERS:
            listed = until(lambda n=n: self.post(n, "cluster/member/list", {}))["members"]
            assert not added or urls in [it["peerURLs"] for it in listed], f"m{n} lacks a member"
        self.roles = until(lambda: self.roles_at(1))

    def break_next_program(self, members, flags):
        breaker = self.break_etcd if "--back" in flags else self.take_client_port
        with ThreadPoolExecutor() as pool:
            list(pool.map(breaker, members, [self.rng.random() for _ in members]))

    def break_etcd(self, n, chance):
        def on_trial():
            tasks = Path(f"/proc/{self.processes[n].pid}/task").iterdir()
            for child in (pid for it in tasks for pid in (it / "children").read_text().split()):
                if "switch/new" in Path(f"/proc/{child}/cmdline").read_text():
                    return int(child)

        if child := until(on_trial, 5, pause=0.01):
            time.sleep(chance * 0.4)
            number = (signal.SIGKILL, signal.SIGSTOP, signal.SIGABRT)[int(chance * 1000) % 3]
            with contextlib.suppress(ProcessLookupError):
                os.kill(child, number)

    def take_client_port(self, n, chance):
        if port := until(lambda: socket.create_server((f"{self.net}.{n}", 2379)), 5, pause=0.01):
            time.sleep(chance * 2)
            port.close()

    def raise_alarm(self, members, _flags):
        with contextlib.suppress(*FAILURES):
            alarm = {"action": "ACTIVATE", "alarm": "CORRUPT", "memberID": TAGGED}
            self.post(members[0], "maintenance/alarm", alarm)

    def damage_ballot(self, members, _flags):
        self.kill(members[0])
        (self.dir / f"m{members[0]}/member/switch/ballot").write_bytes(bytes(512))

    def repeat_command(self, _members, flags):
        self.command(*flags).wait()

    def copy_disks(self, members, source, target):
        """Stops the members, and replaces their folders in `target` with those in `source`."""
        for n in members:
            self.kill(n)
            for name in {1: ("m1", "fast"), 2: ("m2",), 3: ("m3", "wal")}[n]:
                shutil.rmtree(target / name, ignore_errors=True)
                if source:
                    shutil.copytree(source / name, target / name, symlinks=True)

    def lose_a_disk(self, source):
        """After a power cut, m2 starts first, with an old or an empty disk."""
        self.steps.append(f"m2 starts first on an {'old' if source else 'empty'} disk")
        program = self.settle()
        with self.quiet():
            self.copy_disks([2], source, self.dir)
            self.start(2)
            # m2 gets this long to act on its own.
            time.sleep(3)
            if program == "etcd":
                self.start(1)
                assert until(lambda: self.write(1), 60), "etcd has no quorum with m2"
        assert self.settle() == program, "the program has changed"

    def lose_two_disks(self, source):
        """Only m3 has etcd's data. Empty members start before it, and old ones after it."""
        self.steps.append(f"m1 and m2 get {'old' if source else 'empty'} disks")
        with self.quiet():
            self.copy_disks([1, 2], source, self.dir)
            for n in (3, 1, 2) if source else (1, 2, 3):
                self.start(n)
                until(lambda n=n: self.program(n))
                # Each member gets this long to act without the later ones.
                time.sleep(2)
            assert until(lambda: all(self.program(n) == "etcd" for n in MEMBERS)), "no etcd"
        self.settle()

    def revert_the_majority(self, source):
        """m2 then has the only copy of the last writes, so it must keep its program and files."""
        self.steps.append("m1 and m3 get old disks")
        program, text = self.settle(), "may have writes that they lack"
        with self.quiet():
            self.copy_disks([1, 3], source, self.dir)
            # Without Mainstay as their parent, they do not follow m2.
            self.start(1, program=self.etcd)
            self.start(3, program=self.etcd)
            before = self.count(text)
            self.start(2)
            assert until(lambda: self.count(text) > before), "m2 does not say why it waits"
            assert until(lambda: self.program(2)) == program, "m2 gave up"

    @contextlib.contextmanager
    def quiet(self):
        """Stops the client, and then the members once each has all acknowledged writes."""
        with self.writing:
            self.settle()
            for n in MEMBERS:
                self.kill(n)
            # An etcd that runs as Mainstay's child outlives its parent for a moment.
            assert until(lambda: not any(map(self.is_listening, MEMBERS))), "an etcd still runs"
            yield

    def careless_switch(self, program):
        mistakes = [self.kill_members, self.roll_back, self.break_next_program] * 2
        mistakes += [self.wrong_directory, self.freeze, self.add_roles, self.repeat_command]
        mistakes += [self.try_a_copy, self.add_learner, self.damage_ballot, self.raise_alarm]
        mistakes = [it for it in mistakes if os.environ.get("ONLY", "") in it.__name__]
        mistake, step = self.rng.choice(mistakes), self.rng.choice(STEPS[program])
        if mistake == self.break_next_program:
            step = STEPS[program][0]
        members = self.rng.sample(MEMBERS, self.rng.choice((1, 1, 2, 3)))
        self.steps.append(f"{program}: {mistake.__name__} {members} at '{step}'")
        with contextlib.suppress(*FAILURES):
            self.post(1, "kv/compaction", {"revision": self.write(1)})
        flags, before = ["--back"] * (program == "Mainstay"), self.count(step)
        self.is_compacting = self.rng.random() < 0.3
        command = self.command(*flags)
        until(lambda: self.count(step) > before or command.poll() is not None, pause=0.01)
        command.kill()
        # The seed chooses how far into the step the mistake happens, and how long it lasts.
        time.sleep(self.rng.random() * 0.05)
        mistake(members, flags)
        time.sleep(self.rng.choice((0, 1, 3)))

    def run(self):
        for n in MEMBERS:
            self.start(n, program=self.etcd)
        assert until(lambda: all(self.write(n) for n in MEMBERS)), "etcd does not start"
        if self.has_learner:
            learner = {"peerURLs": [self.url(6, 2380)], "isLearner": True}
            add = "cluster/member/add"
            until(lambda: len(self.roles_at(1)) > 3 or self.post(1, add, learner))
        self.roles = until(lambda: self.roles_at(1))
        threading.Thread(target=self.keep_writing, daemon=True).start()
        assert self.command().wait() == 1, "a switch before the rollout"
        # The log of m1 moves to another disk.
        self.kill(1)
        wal, fast = self.dir / "m1/member/wal", self.dir / "fast"
        wal.symlink_to(wal.rename(fast))
        assert self.settle() == "etcd", "the rollout has changed the program"
        self.raise_alarm([self.rng.choice(MEMBERS)], [])
        assert self.settle() == "etcd", "the alarm of a stranger has changed the program"
        for _ in range(self.careless_switches):
            self.careless_switch(self.settle())
        before, old = self.settle(), self.dir / "old"
        with self.quiet():
            self.copy_disks(MEMBERS, self.dir, old)
        self.settle()
        self.steps.append(f"{before}: no mistake")
        flags = ["--back"] * (before == "Mainstay")
        assert until(lambda: self.command(*flags).wait() == 0, pause=1), "the command fails"
        assert self.settle() != before, "the command has not switched"
        if before == "Mainstay":
            self.check_raft_of_etcd()
        # A member of Mainstay that has lost its disk gets a new id.
        self.roles = None
        self.lose_a_disk(self.rng.choice((old, None)))
        for process in self.processes.values():
            process.terminate()
        assert [it.wait() for it in self.processes.values()] == [-signal.SIGTERM] * 3, "SIGTERM"
        assert not self.count("of the store is missing"), "a conversion has failed"
        assert not list(self.dir.glob("m?/member/import")), "a conversion keeps old values"
        assert wal.is_symlink() and any(fast.glob("*.wal")), "the log has left its disk"
        if before == "etcd":
            self.revert_the_majority(old)
        else:
            self.lose_two_disks(self.rng.choice((old, None)))


def sequence(seed):
    release, etcd = releases[seed % len(releases)]
    cluster, failure = Cluster(seed, etcd), ""
    try:
        cluster.run()
    except AssertionError as error:
        logs = Path(f"{harness.dir}-{seed}")
        logs.mkdir()
        for log in cluster.dir.glob("*.log"):
            shutil.copy(log, logs)
        failure = f"{error}; the logs are in {logs}"
    cluster.is_done = True
    for n in MEMBERS:
        cluster.kill(n)
    shutil.rmtree(cluster.dir, ignore_errors=True)
    harness.check(f"seed {seed}, etcd {release}: {'; '.join(cluster.steps)}", not failure, failure)


def build(release):
    script = Path(__file__).resolve().parents[3] / "scripts/etcd"
    return release, subprocess.check_output([script, release], text=True).strip() + "/etcd"


releases = [build(it) for it in os.environ.get("FROM", "3.5 3.7").split()]
first, last = map(int, os.environ.get("SEEDS", "1-4").split("-"))
with ThreadPoolExecutor(int(os.environ.get("CLUSTERS", "4"))) as pool:
    list(pool.map(sequence, range(first, last + 1)))
harness.end()
