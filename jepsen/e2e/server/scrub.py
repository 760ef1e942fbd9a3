#!/usr/bin/env python3
"""Corrupts the store and the WAL on disk, underneath a warm page cache. The scrub must find the
damage, and the only member must repair itself."""

import glob
import mmap
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request

# Rerun in a private mount namespace, so that the loop mount disappears when we exit.
if (
    os.geteuid() == 0
    and "SCRUB_HAS_NAMESPACE" not in os.environ
    and subprocess.run(["unshare", "-m", "true"]).returncode == 0
):
    os.execvpe(
        "unshare",
        ["unshare", "-m", sys.executable, *sys.argv],
        {**os.environ, "SCRUB_HAS_NAMESPACE": "1"},
    )

from harness import Member, b64, check, dir, end, skip

image, disk = f"{dir}/image", f"{dir}/disk"
mount = f"mount -o loop {image} {disk}"
create = f"mkdir {disk} && truncate -s 200M {image} && mkfs.ext4 -q -b 4096 {image} && {mount}"
if "SCRUB_HAS_NAMESPACE" not in os.environ or subprocess.run(create, shell=True).returncode:
    skip("damage beneath the page cache", "this user cannot mount a loop device")
    end()


def start(*flags):
    return Member("--data-dir", f"{disk}/data", "--scrub-interval=1s", *flags)


def metric(name):
    page = urllib.request.urlopen(f"{member.url}/metrics").read().decode()
    return int(re.search(f"^{re.escape(name)} (.*)", page, re.M)[1])


def findings():
    return [metric(f'mainstay_scrub_findings_total{{part="{part}"}}') for part in ("store", "wal")]


def await_scrubs(count, meanwhile=lambda: time.sleep(0.1)):
    seen, deadline = set(), time.time() + 120
    while len(seen) <= count:
        assert time.time() < deadline, (
            f"the scrub hangs {metric('mainstay_scrub_remaining_bytes')} bytes before its end"
        )
        seen.add(metric("mainstay_scrub_completed_timestamp_seconds"))
        meanwhile()


def files():
    return set(
        glob.glob(f"{disk}/data/member/wal/*.wal")
        + glob.glob(f"{disk}/data/member/snap/store/*/data.mdb")
    )


def damage(key):
    """Writes a value and flips bits in every copy of it in the disk image. Returns the paths of the
    WAL and store files."""
    values[key] = os.urandom(3000)
    member.put(key, values[key])
    await_scrubs(3)
    # Pause the member, or we might also corrupt the new files of a repair that has already begun.
    member.process.send_signal(signal.SIGSTOP)
    damaged = files()
    with open(image, "r+b") as file, mmap.mmap(file.fileno(), 0) as sectors:
        for part in values[key][500:516], values[key][2500:2516]:
            while (at := sectors.find(part)) >= 0:
                sectors[at] ^= 1
    member.process.send_signal(signal.SIGCONT)
    return damaged


values = {}
member = start()
await_scrubs(5, lambda: member.put(f"busy/{os.urandom(1).hex()}", os.urandom(2000)))
check("writes cause no finding", findings() == [0, 0], findings())

damaged = damage("repaired")
await_scrubs(3)
check("the scrub finds each damage once", findings() == [1, 1], findings())
check("both repairs are counted", metric('mainstay_repairs_total{kind="rewrite"}') == 2)
check("the damaged files are gone", len(damaged) == 2 and not damaged & files(), files())

member.process.kill()
member.process.wait()
subprocess.run(f"umount {disk} && {mount}", shell=True, check=True)
member = start("--auto-repair=false")
found = member.post("kv/range", {"key": b64("repaired")})
check("the disk has the value again", found["kvs"][0]["value"] == b64(values["repaired"]))

damaged = damage("reported")
await_scrubs(2)
check(
    "without --auto-repair, the scrub only reports",
    all(findings()) and damaged == files(),
    findings(),
)
member.stop()
subprocess.run(["umount", disk], check=True)
end()
