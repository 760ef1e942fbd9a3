"""Runs the history commands of mainstayctl against one member. SERVER may be etcd."""

import base64
import os
import pty
import re
import shlex
import subprocess
from pathlib import Path

import harness
from harness import b64, check, until

harness.server = os.environ.get("SERVER", harness.server)
os.environ["PATH"] = os.path.dirname(harness.ctl) + os.pathsep + os.environ["PATH"]
os.chdir(harness.dir)


def command(member, *words):
    limits = ["--command-timeout=60s", "--dial-timeout=60s"]
    return [harness.ctl, f"--endpoints={member.url}", *limits, *map(str, words)]


def run(words):
    """Returns the output with the exit code on its last line."""
    done = subprocess.run(
        words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    return f"{done.stdout}exit {done.returncode}"


def ctl(member, *words):
    return run(command(member, *words))


def like(what, pattern, text):
    holds = re.search(pattern, text, re.S)
    check(what, holds, "" if holds else text)


def revision(member):
    return int(member.post("kv/range", {"key": b64("a")})["header"]["revision"])


def keys(member):
    kvs = member.post("kv/range", {"key": b64("\0"), "range_end": b64("\0")}).get("kvs", [])
    return {base64.b64decode(kv["key"]): base64.b64decode(kv.get("value", "")) for kv in kvs}


def compact(member):
    member.post("kv/compaction", {"revision": revision(member), "physical": True})


def undo_command(output):
    return shlex.split(re.findall(r"To undo this \w+, run:\n(.*)", output)[-1])


def ask(member, words, meanwhile):
    """Runs a command at a terminal, calls `meanwhile` at its question, and says yes."""
    terminal, inner = pty.openpty()
    with open("asked", "w") as out:
        process = harness.spawn(command(member, *words), stdin=inner, stdout=out, stderr=out)
    until(lambda: "y/N" in Path("asked").read_text() or process.poll() is not None)
    meanwhile()
    os.write(terminal, b"y\n")
    code = process.wait()
    return f"{Path('asked').read_text()}exit {code}"
