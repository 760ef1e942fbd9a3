#!/usr/bin/env python3
"""Runs the programs of docs/applications.md. scripts/e2e has prepared their libraries."""

import os
import re
import shutil
import subprocess
from pathlib import Path

from harness import check, ctl, dir, end, isolate, server, spawn, until

isolate()
repository = Path(__file__).resolve().parents[3]
work, page = repository / "target/e2e", (repository / "docs/applications.md").read_text()
*programs, fixture = re.findall(r"```\w+\n(.*?)```", page, re.S)
os.chdir(dir)
for name, code in zip(["main.go", "main.py", "Main.java", "main.rs"], programs, strict=True):
    Path(name).write_text(code)


def run(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


os.environ["PATH"] = f"{os.path.dirname(server)}:{os.environ['PATH']}"
exec(fixture, names := {})
with names["mainstay"]() as first, names["mainstay"]() as second:
    run(ctl, "--endpoints", first, "put", "a", "b")
    check("each test has its own server", run(ctl, "--endpoints", second, "get", "a") == "")

run("go", "build", "-C", repository / "jepsen/e2e", "-o", f"{dir}/go", f"{dir}/main.go")
# As an example in a copy of the Rust client's package, the program reuses the built libraries.
shutil.copytree(repository / "jepsen/e2e/clients/rust", "workspace")
Path("workspace/client/examples").mkdir()
Path("main.rs").rename("workspace/client/examples/page.rs")
os.environ["PROTOC"] = f"{work}/rust/debug/protoc"
paths = ["--manifest-path=workspace/Cargo.toml", f"--target-dir={work}/rust"]
run("cargo", "build", "--quiet", "--locked", *paths, "--package=interop", "--example=page")
run(ctl, "setup", "m1=127.0.0.1")
os.environ.update(re.findall(r"export (\w+)='(.*)'", Path("root.env").read_text()))
spawn([server, "--config-file", "m1/mainstay.yaml"], stderr=subprocess.DEVNULL)
run(ctl, "--command-timeout=1m", "put", "/app/last", "")
run(ctl, "compaction", "2")

tokens = [0]
for name, command in {
    "Go": ["./go"],
    "Python": ["env", f"PYTHONPATH={work}/python", "python3", "-u", "main.py"],
    "Java": ["java", "-cp", f"{work}/java/*", "Main.java"],
    "Rust": [work / "rust/debug/examples/page"],
}.items():
    with open("output", "w") as file:
        program = spawn(command, stdout=file)
    output = Path("output").read_text
    until(lambda: "reloaded" in output() or program.poll())
    run(ctl, "put", "/app/last", "")
    until(lambda: "changed" in output() or program.poll())
    program.kill()
    expected = "held: true\nreloaded: 3\nchanged: /app/last\n"
    check(f"{name} locks, reloads and watches", output().lower() == expected, repr(output()))
    token, _, tally = run(ctl, "get", "--prefix", "/app/", "--print-value-only").split("\n")
    check(
        f"{name} swaps, and its token is higher",
        len(tally) == len(tokens) and int(token) > tokens[-1],
    )
    tokens.append(int(token))
end()
