#!/usr/bin/env python3
"""Writes one configuration in random spellings, and compares with etcd who gets in and where the
data lies.

Some spellings have a mistake that loses a restriction. There is one listed difference: where etcd
then lets somebody in whom the configuration was meant to keep out, Mainstay must refuse to start.

Use: spellings.py DIR [--from SEED] [--seeds COUNT]
"""

import argparse
import http.client
import json
import os
import random
import shutil
import ssl
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

import harness

PORTS = {"client": 2379, "peer": 2380}
CALLERS = ["nobody", "member", "other", "foreign"]
RESTRICTIONS = ["client-cert-auth", "trusted-ca-file", "allowed-cn"]
TRUE = ["true", "True", "TRUE", "yes", "Yes", "on", "ON", "y", "!!bool true"]
FALSE = ["false", "False", "no", "NO", "off", "n", "~", ""]


class Mapping(list):
    """Pairs of a key and a value. Keys may repeat."""


@dataclass
class Alias:
    name: str


@dataclass
class Spelling:
    """One way to write a configuration."""

    rng: random.Random
    anchors: Mapping = field(default_factory=Mapping)
    second_document: Mapping = field(default_factory=Mapping)
    flags: list = field(default_factory=list)
    env: dict = field(default_factory=dict)
    has_mistake: bool = False

    def sometimes(self, chance):
        return self.rng.random() < chance

    def shared(self, value):
        """Returns `value`, or an alias of it."""
        if self.sometimes(0.3):
            return value
        self.anchors.append((f"x-{len(self.anchors)}", value))
        return Alias(self.anchors[-1][0])

    def respell(self, settings):
        """Returns a mapping that means what the dictionary `settings` does."""
        pairs = Mapping()
        for key, value in settings.items():
            if isinstance(value, dict) and len(value) > 1 and self.sometimes(0.15):
                # Sections whose keys differ in case are joined.
                first, *rest = value.items()
                pairs += [(key, Mapping([first])), (key.upper(), self.respell(dict(rest)))]
                continue
            if key == "data-dir" and self.sometimes(0.3):
                pairs.append((self.rng.choice([key, key.title(), key.upper()]), "decoy"))
            if isinstance(value, dict):
                value = self.respell(value)
            if self.sometimes(0.2):
                key = self.rng.choice([key.upper(), key.title()])
            pairs.append((key, self.shared(value) if self.sometimes(0.1) else value))
        self.rng.shuffle(pairs)
        while pairs and self.sometimes(0.4):
            count = self.rng.randint(1, len(pairs))
            merged, pairs = pairs[:count], Mapping(pairs[count:])
            if self.sometimes(0.4):
                source = [self.shared(Mapping(it)) for it in (merged[::2], merged[1::2])]
            else:
                source = self.shared(Mapping(merged))
            pairs.insert(self.rng.randint(0, len(pairs)), ("<<", source))
        return pairs

    def misplace(self, settings):
        """Moves one restriction of `settings` to where it has no effect. Returns further pairs for
        the end of the file."""
        side = self.rng.choice(list(PORTS))
        name = f"{side}-transport-security"
        section = settings[name]
        keys = [key for key in RESTRICTIONS if section.get(key)]
        if not keys:
            return []
        self.has_mistake = True
        key = self.rng.choice(keys)
        value = section.pop(key)
        flag = ("peer-" if side == "peer" else "") + key.replace("allowed", "cert-allowed")
        text = "true" if value is True else value if isinstance(value, str) else ",".join(value)
        match self.rng.randrange(7):
            case 0:
                settings[flag] = value
            case 1:
                section[key.replace("-", "_")] = value
            case 2:
                settings[self.rng.choice([f"{side}-transport-securty", "tls"])] = {key: value}
            case 3:
                self.second_document.append((name, Mapping([(key, value)])))
            case 4 if flag != "cert-allowed-cn":
                self.flags.append(f"--{flag}={text}")
            case 5:
                self.env["ETCD_" + flag.upper().replace("-", "_")] = text
            case _:
                settings[name] = {key: value}
                return [(name, Mapping(section.items()))]
        return []

    def flow(self, value):
        match value:
            case Alias(name):
                return f"*{name} "
            case Mapping():
                return "{" + ", ".join(f"{key}: {self.flow(it)}" for key, it in value) + "}"
            case list():
                return "[" + ", ".join(map(self.flow, value)) + "]"
            case bool():
                return self.rng.choice(TRUE if value else FALSE)
            case int():
                return self.rng.choice([str(value), hex(value), f"0{value:o}", f"{value}.0"])
        plain = [value] if ":" not in value else []
        return self.rng.choice([*plain, json.dumps(value), f"'{value}'", f"!!str '{value}'"])

    def block(self, pairs, indent=""):
        lines = []
        for key, value in pairs:
            anchor = f" &{key}" if key.startswith("x-") else ""
            if key != "<<" and self.sometimes(0.1):
                key = json.dumps(key)
            if isinstance(value, Mapping) and value and self.sometimes(0.7):
                lines.append(f"{indent}{key}:{anchor}")
                lines += self.block(value, indent + " " * self.rng.choice([1, 2, 4]))
            else:
                comment = self.rng.choice(["", "", "  ", " # a comment"])
                lines.append(f"{indent}{key}:{anchor} {self.flow(value)}{comment}")
        return lines

    def text(self, settings):
        last = self.misplace(settings) if self.sometimes(0.35) else []
        pairs = self.respell(settings)
        lines = self.rng.choice([[], ["---"], ["# etcd", ""], ["%YAML 1.1", "---"]])
        lines += self.block(self.anchors + pairs + last)
        if self.second_document:
            lines += ["---", *self.block(self.second_document)]
        mark = "\ufeff" if self.sometimes(0.1) else ""
        return mark + self.rng.choice(["\n", "\r\n"]).join(lines) + self.rng.choice(["", "\n"])


def configuration(rng):
    """Returns settings, and the callers whom they admit on each port."""
    client, peer = (f"https://127.0.0.1:{port}" for port in PORTS.values())
    settings = {"name": "m", "initial-cluster": f"m={peer}", "unsafe-no-fsync": True}
    settings |= {"listen-client-urls": client, "advertise-client-urls": client}
    settings |= {"listen-peer-urls": peer, "initial-advertise-peer-urls": peer}
    settings |= {"heartbeat-interval": 10, "election-timeout": 50}
    settings |= rng.choice([{}, {"data-dir": "data"}, {"data-dir": "a b", "wal-dir": "log"}])
    admitted = set()
    for side in PORTS:
        section = {"cert-file": "../member.crt", "key-file": "../member.key"}
        callers = CALLERS
        if rng.random() < 0.8:
            section |= {"trusted-ca-file": "../ca.crt", "client-cert-auth": rng.random() < 0.7}
            callers = ["member", "other"]
            if rng.random() < 0.4:
                section["allowed-cn"] = ["member"]
                callers = ["member"]
        settings[f"{side}-transport-security"] = section
        admitted |= {(side, caller) for caller in callers}
    return settings, admitted


def gets_in(side, caller):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations("ca.crt")
    if caller != "nobody":
        context.load_cert_chain(f"{caller}.crt", f"{caller}.key")
    connection = http.client.HTTPSConnection("127.0.0.1", PORTS[side], timeout=30, context=context)
    try:
        connection.request("GET", "/version")
        return connection.getresponse().status == 200
    except TimeoutError:
        raise
    except harness.FAILURES:
        return False
    finally:
        connection.close()


@dataclass
class Outcome:
    admitted: set
    folders: list


def run(program, spelling):
    """Returns the outcome, or the end of the log if the program exits."""
    work, log = Path("work"), Path("log")
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir()
    command = [program, "--config-file=../config.yaml", *spelling.flags]
    with log.open("w") as output:
        process = harness.spawn(command, cwd=work, env=spelling.env, stderr=output)
    is_ready = lambda: "serving client traffic" in log.read_text()
    if not harness.until(lambda: process.poll() is not None or is_ready(), pause=0.01):
        raise TimeoutError(f"{program} neither serves nor exits: {log.read_text()[-1000:]}")
    if process.poll() is not None:
        return log.read_text()[-700:]
    admitted = {(side, caller) for side in PORTS for caller in CALLERS if gets_in(side, caller)}
    process.kill()
    process.wait()
    return Outcome(admitted, sorted(it.name for it in work.iterdir()))


def compare(seed):
    """Returns what has happened with this seed, and the details if that is wrong."""
    rng = random.Random(seed)
    settings, meant = configuration(rng)
    spelling = Spelling(rng)
    text = spelling.text(settings)
    Path("config.yaml").write_bytes(text.encode())
    theirs, ours = run(etcd, spelling), run(harness.server, spelling)

    is_refused = isinstance(ours, str) and ("keep somebody out" in ours or "a CA file" in ours)
    if isinstance(theirs, str):
        if isinstance(ours, str):
            return "both refuse", None
    elif is_refused and spelling.has_mistake:
        return "Mainstay refuses a mistake", None
    elif ours == theirs and ours.admitted <= meant:
        return "equal", None
    return "different", f"\n{text}\n{spelling.flags} {spelling.env}\netcd: {theirs}\nours: {ours}"


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("dir")
parser.add_argument("--from", dest="first", type=int, default=1)
parser.add_argument("--seeds", type=int, default=40)
arguments = parser.parse_args()

script = Path(__file__).resolve().parents[3] / "scripts/etcd"
etcd = subprocess.check_output(script, text=True).strip() + "/etcd"
harness.isolate()
os.chdir(harness.dir)
harness.certs("ca", "--ca", "ca")
harness.certs("foreign", "--ca", "foreign", "--subject", "/CN=member")
for name in ("member", "other"):
    harness.certs(name, "--names", "IP:127.0.0.1", "--usage", "serverAuth,clientAuth")

counts = dict.fromkeys(["equal", "Mainstay refuses a mistake", "both refuse", "different"], 0)
for seed in range(arguments.first, arguments.first + arguments.seeds):
    verdict, details = compare(seed)
    counts[verdict] += 1
    if details:
        harness.check(f"the configuration of `--from {seed} --seeds 1`", False, details)
harness.check("no configuration shows an unlisted difference", not counts["different"], counts)
harness.check("most configurations start", counts["both refuse"] <= arguments.seeds / 4)
harness.end()
