#!/usr/bin/env python3
"""A switch commits only after a trial and on root's order, and the parent behaves like its etcd."""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
from harness import b64, check, free_port, until

# An alarm with the tag of a switch.
TAGGED = str(0x4D53FFFFFFFFFF00)


def build(release):
    script = Path(__file__).resolve().parents[3] / "scripts/etcd"
    return subprocess.check_output([script, release], text=True).strip() + "/etcd"


class Member:
    def __init__(self, folder, name):
        self.name = name
        self.path = folder / name
        self.client = f"http://127.0.0.1:{free_port()}"
        peer = f"http://127.0.0.1:{free_port()}"
        self.process = None
        self.settings = {
            "name": name,
            "data-dir": str(self.path),
            "listen-client-urls": self.client,
            "advertise-client-urls": self.client,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "bcrypt-cost": 4,
        }

    def start(self, program):
        self.kill()
        config = self.path.with_suffix(".yaml")
        config.write_text(json.dumps(self.settings))
        with open(self.path.with_suffix(".log"), "a") as log:
            self.process = harness.spawn([program, "--config-file", config], stderr=log)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()
            # A child outlives its parent for a moment.
            until(lambda: not self.is_listening())

    def is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port_of(self.client))) == 0

    def post(self, path, **body):
        request = json.dumps(body).encode()
        return json.load(urllib.request.urlopen(f"{self.client}/v3/{path}", request, timeout=3))

    def page(self, path):
        return urllib.request.urlopen(self.client + path, timeout=3).read().decode()

    def program(self):
        return "etcd" if "etcd_server_go_version" in self.page("/metrics") else "Mainstay"

    def child(self):
        tasks = Path(f"/proc/{self.process.pid}/task").iterdir()
        return next(int(pid) for it in tasks for pid in (it / "children").read_text().split())


class Cluster:
    """Members of etcd that have a key."""

    def __init__(self, title, etcd, size=3, prepare=None):
        self.title = title
        self.etcd = etcd
        self.folder = Path(harness.dir, title)
        self.folder.mkdir()
        self.members = [Member(self.folder, f"m{n + 1}") for n in range(size)]
        self.first = self.members[0]
        if prepare:
            prepare(self.members)
        peers = [f"{it.name}={it.settings['initial-advertise-peer-urls']}" for it in self.members]
        self.configure({"initial-cluster": ",".join(peers), "etcd-programs": [etcd]})
        self.restart(etcd)
        until(lambda: self.first.post("kv/put", key=b64("k"), value=b64("v")))

    def configure(self, settings):
        for member in self.members:
            member.settings.update(settings)

    def restart(self, program=harness.server):
        for member in self.members:
            member.start(program)
        assert until(self.is_healthy), f"{self.title}: the members do not start"

    def is_healthy(self):
        return all('"true"' in it.page("/health") for it in self.members)

    def command(self, *words):
        command = [harness.ctl, f"--endpoints={self.first.client}", *words]
        done = subprocess.run(command, capture_output=True, text=True)
        return done.stdout + done.stderr

    def switch(self, *flags):
        """Repeats the command while a busy machine makes the members give up."""

        def succeeds():
            report = self.command("switch", *flags)
            assert "has replaced other data" not in report, report
            return "All members" in report

        return until(succeeds, pause=1)

    def serves_with(self, program):
        def has_key(member):
            return "kvs" in member.post("kv/range", key=b64("k")) and member.program() == program

        return until(lambda: self.is_healthy() and all(map(has_key, self.members)), 30)

    def check(self, promise, holds, details=""):
        check(f"{self.title}: {promise}", holds, "" if holds else details)

    def stop(self):
        for member in self.members:
            member.kill()


def port_of(url):
    return int(url.rsplit(":", 1)[1])


def parent():
    """A single member runs etcd until the command, and passes etcd's death on."""
    cluster = Cluster("parent", etcd_3_7, size=1)
    member = cluster.first
    cluster.restart()
    cluster.check("a single member is not taken over unasked", cluster.serves_with("etcd"))
    for number in signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM:
        member.process.send_signal(number)
    cluster.check("signals that etcd ignores are ignored", cluster.serves_with("etcd"))
    os.kill(member.child(), signal.SIGKILL)
    cluster.check("the parent dies of the same signal", member.process.wait() == -signal.SIGKILL)

    cluster.restart()
    cluster.command("snapshot", "save", cluster.folder / "backup.db")
    member.kill()
    shutil.rmtree(member.path)
    flags = ("name", "data-dir", "initial-cluster", "initial-advertise-peer-urls")
    restore = [etcd_3_7 + "utl", "snapshot", "restore", cluster.folder / "backup.db"]
    restore += [f"--{it}={member.settings[it]}" for it in flags]
    subprocess.run(restore, check=True, capture_output=True)
    cluster.restart()
    cluster.check("nor is a restored directory", cluster.serves_with("etcd"))
    report = cluster.command("doctor")
    cluster.check("doctor says so", "A restore has left etcd serving" in report, report)
    report = until(lambda: "snap/db" in cluster.command("switch", "--check"), 20)
    cluster.check("the command warns of backups that copy the database", report)
    cluster.check("the command switches", cluster.switch() and cluster.serves_with("Mainstay"))
    return cluster


def stranger():
    """etcd 3.5 lets anybody raise an alarm."""
    cluster = Cluster("stranger", etcd_3_5)
    member = cluster.first
    cluster.restart()
    for name in "root", "anna":
        member.post("auth/user/add", name=name, password="secret")
    member.post("auth/role/add", name="root")
    member.post("auth/user/grant", user="root", role="root")
    member.post("auth/enable")
    root = "--user=root:secret"
    until(lambda: "is ready" in cluster.command("switch", "--check", root))

    report = cluster.command("switch", "--user=anna:secret")
    cluster.check("another user cannot switch", "needs the role root" in report, report)
    side_port = f"http://127.0.0.1:{port_of(member.client) + 113}/mainstay/switch/order"
    right = {"Password": {"user": "root", "password": "secret"}}
    wrong = {"Password": {"user": "root", "password": "guess"}}
    for wish, login, why in (
        ("Begin", "Certificate", "needs the role root"),
        ("Begin", wrong, "needs the role root"),
        ({"Join": int(TAGGED)}, right, "no member has named"),
    ):
        request = json.dumps({"wish": wish, "is_back": False, "login": login}).encode()
        reply = json.load(urllib.request.urlopen(side_port, request))
        cluster.check(f"a member rejects {wish} with {login}", why in reply.get("Err", ""), reply)

    member.post("maintenance/alarm", action="ACTIVATE", alarm="CORRUPT", memberID=TAGGED)
    writes = until(lambda: "OK" in cluster.command("put", "after", "x", root), 30)
    programs = {it.program() for it in cluster.members}
    cluster.check("an alarm without an order ends by itself", writes and programs == {"etcd"})
    cluster.check("root can switch", cluster.switch(root))
    cluster.check("and switch back", cluster.switch("--back", root))
    return cluster


def late_error():
    """etcd 3.5 notices late in its start that a retention in a file has no mode."""
    cluster = Cluster("late-error", etcd_3_5)
    cluster.restart()
    cluster.switch()
    cluster.configure({"auto-compaction-retention": "1h"})
    cluster.restart()
    report = until(lambda: "unsupported compaction mode" in cluster.command("switch", "--back"), 40)
    cluster.check("the command shows etcd's error", report)
    cluster.check("Mainstay serves again", cluster.serves_with("Mainstay"))

    # Meanwhile, etcd is installed over the running program.
    cluster.configure({"auto-compaction-mode": "periodic"})
    program = shutil.copy(harness.server, cluster.folder / "etcd")
    cluster.restart(program)
    os.rename(shutil.copy(etcd_3_5, cluster.folder / "etcd.new"), program)
    cluster.check("the next attempt succeeds", cluster.switch("--back"))
    cluster.check("etcd serves", cluster.serves_with("etcd"))
    name = Path(f"/proc/{cluster.first.process.pid}/comm").read_text()
    cluster.check("the process keeps its name", name == "etcd\n", name)
    return cluster


def forced():
    """A `--force-new-cluster` from an earlier recovery is still in the settings."""
    cluster = Cluster("forced", etcd_3_7, size=1)
    cluster.first.settings["force-new-cluster"] = True
    cluster.restart()
    # With that flag, etcd may drop its last write.
    cluster.first.post("kv/put", key=b64("k"))
    second = Member(cluster.folder, "m2")
    peer = second.settings["listen-peer-urls"]
    until(lambda: cluster.first.post("cluster/member/add", peerURLs=[peer]))
    second.settings["initial-cluster"] = f"{cluster.first.settings['initial-cluster']},m2={peer}"
    second.settings["initial-cluster-state"] = "existing"
    second.settings["etcd-programs"] = [etcd_3_7]
    second.start(harness.server)
    cluster.members.append(second)
    cluster.serves_with("etcd")
    for flags, program in ((), "Mainstay"), (("--back",), "etcd"):
        serves = cluster.switch(*flags) and cluster.serves_with(program)
        counts = [len(it.post("cluster/member/list")["members"]) for it in cluster.members]
        cluster.check(f"{program} serves as one cluster", serves and counts == [2, 2], counts)
    return cluster


def gone():
    """What a new start needs has disappeared, although the running program does not miss it."""
    cluster = Cluster("gone", etcd_3_7, size=1)
    # This script stays etcd's parent.
    script = cluster.folder / "etcd"
    script.write_text(f'#!/bin/sh\n{etcd_3_7} "$@"\n')
    script.chmod(0o755)
    key = cluster.folder / "jwt.key"
    key.write_text("secret")
    tokens = f"jwt,sign-method=HS256,priv-key={key}"
    cluster.configure({"etcd-programs": [str(script)], "auth-token": tokens})
    cluster.restart()

    def is_refused(path, why, *flags):
        path.rename(cluster.folder / "away")
        report = until(lambda: why in cluster.command("switch", "--check", *flags), 10)
        (cluster.folder / "away").rename(path)
        return report

    cluster.check("the way in needs etcd for a fallback", is_refused(script, "install it again"))
    cluster.check("a script may run etcd", cluster.switch() and cluster.serves_with("Mainstay"))
    cluster.check("the way back needs the files", is_refused(key, "invalid auth options", "--back"))
    script.write_text(f'#!/bin/sh\nexec {etcd_3_7} "$@"\n')
    cluster.check("and works with them", cluster.switch("--back") and cluster.serves_with("etcd"))
    return cluster


def pump(source, target):
    with contextlib.suppress(OSError), source, target:
        while data := source.recv(65536):
            if data.startswith(b"PRI * HTTP/2"):
                break
            target.sendall(data)
        target.shutdown(socket.SHUT_RDWR)


def proxy_for_http1(listener, port):
    while True:
        client, _ = listener.accept()
        try:
            server = socket.create_connection(("127.0.0.1", port))
        except OSError:
            client.close()
            continue
        for ends in (client, server), (server.dup(), client.dup()):
            threading.Thread(target=pump, args=ends, daemon=True).start()


def behind_proxies(members):
    for member in members:
        outer = free_port()
        inner = port_of(member.settings["listen-peer-urls"])
        member.settings["initial-advertise-peer-urls"] = f"http://127.0.0.1:{outer}"
        for offset in 0, 113:
            arguments = socket.create_server(("127.0.0.1", outer + offset)), inner + offset
            threading.Thread(target=proxy_for_http1, args=arguments, daemon=True).start()


def proxy():
    """Mainstay gets no leader, because the proxies between the members pass only HTTP/1."""
    cluster = Cluster("proxy", etcd_3_7, prepare=behind_proxies)
    cluster.restart()
    report = until(lambda: "did not get a leader" in cluster.command("switch"), 60)
    cluster.check("the command says why the members have given up", report)
    cluster.check("etcd serves again", cluster.serves_with("etcd"))
    return cluster


etcd_3_5 = build("3.5")
etcd_3_7 = build("3.7")
with ThreadPoolExecutor(2) as pool:
    list(pool.map(lambda case: case().stop(), [parent, stranger, late_error, forced, gone, proxy]))
harness.end()
