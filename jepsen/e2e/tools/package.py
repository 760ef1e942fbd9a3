#!/usr/bin/env python3
"""The Debian package and the tarball can be made, and the programs in them store a key.

The package restarts a member only with settings that it accepts. That runs against stand-ins for
systemd, and scripts/long/package-check installs the packages under systemd.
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


STAND_INS = {
    "getent": "",
    "install": "",
    "deb-systemd-invoke": 'echo "$@"',
    "systemd-run": 'while [ "$1" != -- ]; do shift; done; shift; "$@" 2>&1',
    "systemctl": """case $* in
        *MainPID*) echo 7 ;;
        *ExecStart*) echo "{ argv[]=/usr/libexec/mainstay/start ; ignore_errors=no }" ;;
        esac""",
}


def upgrade(settings):
    """Runs the package's postinst for a running member with these settings. Returns its output."""
    (root / "etc/mainstay").mkdir(exist_ok=True)
    (root / "etc/mainstay/mainstay.yaml").write_text(settings)
    scripts = {root / "usr/bin" / name: text for name, text in STAND_INS.items()}
    for path, text in (scripts | {root / "usr/libexec/mainstay/alternatives": ""}).items():
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o755)
    steps = [f"mount -t overlay -o lowerdir=.{it}:{it} none {it}" for it in ("/usr", "/etc")]
    steps += ["mount -t tmpfs none /run", "mkdir -p /run/systemd/system"]
    steps += ["PATH=/usr/bin DEBIAN/postinst configure 0.1 2>&1"]
    command = ["unshare", "--mount", "sh", "-c", " && ".join(steps)]
    return subprocess.check_output(command, cwd=root, text=True)


root = work / "root"
subprocess.run(["dpkg-deb", "--raw-extract", make("deb", ".deb"), root], check=True)
check("the package has its unit", (root / "lib/systemd/system/mainstay.service").is_file())
check_programs("the package", root / "usr/bin/mainstay", root / "usr/bin/mainstayctl")
RESTART = "try-restart mainstay.service"
output = upgrade("unknown-key: 1")
check("an upgrade restarts the member", RESTART in output, output)
output = upgrade("client-cert-auth: true")
is_kept = RESTART not in output and "keep somebody out" in output
check("it leaves the old process running if the new one would not start", is_kept, output)

subprocess.run(["tar", "--extract", "--file", make("tarball", ".tar.gz"), "-C", work], check=True)
folder = next(work.glob("etcd-v*"))
check_programs("the tarball", folder / "etcd", folder / "etcdctl")
harness.end()
