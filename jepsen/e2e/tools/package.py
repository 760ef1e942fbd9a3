#!/usr/bin/env python3
"""The Debian package and the tarball can be made, and the programs in them store a key.

This is only a smoke test. scripts/long/package-check installs the packages under systemd.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import harness
from harness import check

if not shutil.which("dpkg-deb"):
    harness.skip("the packages", "dpkg-deb is not installed")
    harness.end()

REPOSITORY = Path(__file__).resolve().parents[3]
work = Path(harness.dir)


def make(kind, suffix):
    """Makes one kind of package from the programs under test, and returns its path."""
    command = [REPOSITORY / "scripts/package", "--fast", "--from", sys.argv[1]]
    maintainer = {"DEBFULLNAME": "package-check", "DEBEMAIL": "root@localhost"}
    subprocess.run(
        [*command, "--only", kind, "--out", work / kind], env=os.environ | maintainer, check=True
    )
    subprocess.run(["sha256sum", "--check", "SHA256SUMS"], cwd=work / kind, check=True)
    return next((work / kind).glob(f"*{suffix}"))


def check_programs(what, server, ctl):
    harness.server = server
    member = harness.Member()
    member.put("key", "value")
    command = [ctl, f"--endpoints={member.url}", "get", "--print-value-only", "key"]
    value = subprocess.check_output(command, text=True)
    check(f"the programs of {what} store a key", value == "value\n", repr(value))
    member.stop()


root = work / "root"
subprocess.run(["dpkg-deb", "--extract", make("deb", ".deb"), root], check=True)
check("the package has its unit", (root / "lib/systemd/system/mainstay.service").is_file())
check_programs("the package", root / "usr/bin/mainstay", root / "usr/bin/mainstayctl")

subprocess.run(["tar", "--extract", "--file", make("tarball", ".tar.gz"), "-C", work], check=True)
folder = next(work.glob("etcd-v*"))
check_programs("the tarball", folder / "etcd", folder / "etcdctl")
harness.end()
