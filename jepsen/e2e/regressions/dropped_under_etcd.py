#!/usr/bin/env python3
"""A dropped restriction must not take a running etcd down, but it blocks the switch. Mainstay itself
never serves with it."""

import os
import subprocess
from pathlib import Path

import harness
from harness import check, until

harness.isolate()
script = Path(__file__).resolve().parents[3] / "scripts/etcd"
etcd = subprocess.check_output(script, text=True).strip() + "/etcd"
os.chdir(harness.dir)
log = Path("log")
PLAIN = f"data-dir: data\netcd-programs: [{etcd}]\n"
MISPLACED = PLAIN + "client-cert-auth: true\n"
ADVICE = "Set `client-cert-auth` under `client-transport-security`"


def ctl(*words):
    return subprocess.run([harness.ctl, *words], capture_output=True, text=True)


def start(program, settings):
    """Returns the process when it serves or has exited."""
    Path("config.yaml").write_text(settings)
    process = harness.spawn([program, "--config-file=config.yaml"], stderr=log.open("w"))
    has_settled = until(lambda: process.poll() is not None or not ctl("put", "k", "v").returncode)
    assert has_settled, log.read_text()
    return process


def stop(process):
    process.terminate()
    process.wait()


stop(start(etcd, MISPLACED))
member = start(harness.server, MISPLACED)
check("etcd serves as the child", member.poll() is None)
check("the log has a warning", ADVICE in log.read_text())
refusal = until(lambda: ADVICE in (done := ctl("switch", "--check")).stderr and done)
check("the switch refuses, and names the right place", refusal and refusal.returncode != 0)
stop(member)

member = start(harness.server, PLAIN)
check("without the setting, it works", until(lambda: ctl("switch").returncode == 0))
stop(member)

member = start(harness.server, MISPLACED)
check("Mainstay does not start with it", member.poll() == 1 and ADVICE in log.read_text())
harness.end()
